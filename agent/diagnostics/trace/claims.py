"""Keep the conditions along a traced path from contradicting each other.

If a packet's interface or source IP is unknown, the tracer follows both results of a match on it.
Each branch records its result as a *claim*, which can decide later matches: a packet that arrived
on eth0 didn't also arrive on eth1.
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.trace.packet import PacketState


class Claim(NamedTuple):
    """States that an unknown ``field`` starts with ``prefix``, or doesn't if ``holds`` is False."""

    field: str
    prefix: str
    holds: bool

    def given(self, known: Iterable[Claim]) -> bool | None:
        """Return whether this claim is true, or None if the known claims don't decide it."""
        for other in known:
            if other.field != self.field:
                continue
            is_narrower = self.prefix.startswith(other.prefix)
            if other.holds and other.prefix.startswith(self.prefix):
                return self.holds
            if (other.holds and not is_narrower) or (is_narrower and not other.holds):
                return not self.holds
        return None


def claim_for(option: str, value: str, state: PacketState, *, holds: bool) -> Claim | None:
    """Return what a match claims about the packet, or None if that can't be expressed.

    Args:
        option: The iptables option. ``-i``, ``-o`` and ``-s`` are supported.
        value: A CIDR, an IP, an interface name, or an interface name prefix followed by ``+``.
        state: The packet's state. NAT makes earlier claims about the source or route irrelevant.
        holds: False if the match is negated.
    """
    if option in {"-i", "-o"}:
        field = "incoming" if option == "-i" else f"route to {state.destination}"
        prefix = value.removesuffix("+") if value.endswith("+") else f"{value}\0"
        return Claim(field, prefix, holds)
    if option != "-s" or state.masqueraded or state.source:
        return None

    try:
        network = ipaddress.ip_network(value, strict=False)
    except ValueError:  # iptables also allows noncontiguous masks
        return None
    bits = f"{network.network_address:b}"
    return Claim("source", bits[: network.prefixlen], holds)
