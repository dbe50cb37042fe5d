"""The packet and node models used to simulate a packet's path through netfilter rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from agent.state.addresses import is_loopback, mask_and_value, split_endpoint
from agent.state.model import Family


class Packet(msgspec.Struct, frozen=True):
    """The packet to trace: the first of a connection, before any rule has modified it.

    The source IP and the incoming interface can be left partly unspecified, so that one trace
    covers a whole class of clients.

    Attributes:
        protocol: The name used by ``iptables -p``: ``tcp``, ``udp``, ``sctp`` or ``icmp``.
        port: The destination port, or 0 if the protocol has no ports.
        interface: The incoming interface. Empty for a locally generated packet, or None if unknown.
        avoids: If the interface is unknown, patterns that it is known not to match, like ``veth+``.
        interface_prefix: If the interface is unknown, a prefix that its name is known to have.
        source_avoids: If not None, the source IP is treated as unknown, except that it is outside
            these CIDRs.
        is_example: Whether ``source`` is a placeholder rather than a specific client's IP. If so, a
            rule that hashes the source IP can produce any value.
    """

    family: Family
    protocol: str
    source: str
    destination: str
    port: int
    interface: str | None = ""
    avoids: tuple[str, ...] = ()
    interface_prefix: str = ""
    mark: int = 0
    source_avoids: tuple[str, ...] | None = None
    is_example: bool = True

    def avoids_sources(self, cidr: str) -> bool:
        """Return whether ``source_avoids`` guarantees that the source IP is outside ``cidr``.

        Returns False if ``cidr`` is malformed.
        """
        try:
            mask, value = mask_and_value(cidr)
        except ValueError:
            return False
        avoided = map(mask_and_value, self.source_avoids or ())
        return any(mask & bits == bits and value & bits == base for bits, base in avoided)

    def matches_unknown_interface(self, pattern: str) -> bool | None:
        """Match a pattern against an unknown incoming interface, using what is known of its name.

        As in iptables, the pattern is an interface name, or a prefix followed by ``+``. Returns
        None if ``avoids`` and ``interface_prefix`` aren't enough to tell.
        """
        name = pattern.removesuffix("+")
        if pattern in self.avoids:
            return False
        if name != pattern and self.interface_prefix.startswith(name):
            return True
        return None if name.startswith(self.interface_prefix) else False


class SetEntry(NamedTuple):
    """A lookup key for an IP set. ``port`` is 0 if it is unknown or not part of the lookup."""

    address: str
    protocol: str
    port: int


def _no_route(_address: str) -> str | None:
    return None


class Host(msgspec.Struct, frozen=True):
    """The state of the node that rules can depend on: its addresses, routes and IP sets.

    Attributes:
        addresses: The IPs of the node's interfaces. May include loopback addresses, which count as
            local whether or not they are listed.
        route: A function that maps a destination IP to the outgoing interface (None if unknown).
        source: A function that maps a destination IP to the source IP that the node would use (None
            if there is no route). Only set if the node's routes are available.
        is_in_ip_set: A function that returns whether the named IP set contains an entry (None if
            unknown). Only set if the node's IP sets are available.
    """

    addresses: frozenset[str] = frozenset()
    route: Callable[[str], str | None] = _no_route
    source: Callable[[str], str | None] | None = None
    is_in_ip_set: Callable[[str, SetEntry], bool | None] | None = None

    def is_local(self, address: str) -> bool:
        """Return whether packets to this IP are delivered locally rather than routed elsewhere."""
        return address in self.addresses or is_loopback(address)


class PacketState(msgspec.Struct, frozen=True):
    """The parts of a packet that rules can change.

    Attributes:
        endpoint: The DNAT target as ``ip:port``, or empty if the packet hasn't been DNATed.
        source: The SNAT address, or a phrase such as "one of several addresses". Empty if the
            packet hasn't been SNATed. Masquerading sets ``masqueraded`` instead.
        tracked: False if the packet is exempt from conntrack.
        has_connection_mark: Whether a rule has set the conntrack mark.
    """

    destination: str
    port: int
    mark: int
    endpoint: str = ""
    masqueraded: bool = False
    source: str = ""
    tracked: bool = True
    has_connection_mark: bool = False


class PacketAtHook(msgspec.Struct, frozen=True):
    """Everything that a rule at a particular netfilter hook can match on.

    Attributes:
        packet: The packet as it was originally sent.
        state: The packet's current state, including changes made by earlier rules.
        incoming: The input interface. Empty if there is none at this hook, or None if unknown.
        outgoing: The output interface, with the same conventions.
        has_connection: False in chains that run before conntrack, such as the raw table's.
    """

    packet: Packet
    host: Host
    state: PacketState
    incoming: str | None
    outgoing: str | None
    has_connection: bool = True


def ip_of(endpoint: str) -> str:
    """Return the address in ``ip:port`` or ``[ip]:port``."""
    return split_endpoint(endpoint)[0]
