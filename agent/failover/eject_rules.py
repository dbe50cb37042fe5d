"""The rules that the level ``eject`` adds to the table ``onenth-failover``.

They only record which addresses owe an answer and when each one last answered, and they help with
resets. The agent makes all decisions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.failover.probe_rules import probe_chains
from agent.failover.sets import ENDPOINT, SERVICE, for_destinations
from agent.nft.chain import NftChain, commented
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Mapping

#: Sequence number of the SYN-ACK that makes the client of a dead endpoint send a packet.
WAKE_SEQUENCE = 0x6F6E656E


def add_to(retry_chains: Mapping[str, NftChain], family: Family) -> dict[str, NftChain]:
    """Return the chains of the level ``eject``, given those of the level ``retry``."""
    icmp = "icmp" if family is Family.V4 else "ipv6-icmp"
    is_answer = f"meta l4proto != {icmp} {ENDPOINT} != @heard"
    is_datagram = f"ct direction original meta l4proto udp {ENDPOINT} != @heard"
    first_rules = {
        "reply": (commented(f"{is_answer} jump answer", "the endpoint answers"),),
        "connect": for_destinations("eject-tcp", "jump expect"),
        "translated": (
            commented(f"{is_datagram} {SERVICE} @replying goto datagram", "UDP, unless one-way"),
        ),
        # An endpoint can be slower than any probe.
        "late": (commented("update @answered { ip saddr }", "a late answer is an answer"),),
    }
    extended = {
        name: NftChain((*first_rules.get(name, ()), *chain.rules), chain.hook)
        for name, chain in retry_chains.items()
    }
    return extended | _sensor_chains() | _reset_chains() | probe_chains()


def _sensor_chains() -> dict[str, NftChain]:
    """Return the chains that record silent addresses."""
    expect = commented(f"{ENDPOINT} != @heard add @silent {{ {ENDPOINT} }}", "owes an answer")
    answer = (
        commented(f"delete @silent {{ {ENDPOINT} }}", "owes no answer"),
        commented(f"update @answered {{ {ENDPOINT} }}", "time of the last answer"),
        commented(f"add @heard {{ {ENDPOINT} }}", "skip the next answers"),
        commented(f"meta l4proto udp update @replying {{ {SERVICE} }}", "not one-way"),
        commented(
            f"{ENDPOINT} != @probed add @due {{ {ENDPOINT} }} add @probed {{ {ENDPOINT} }}",
            "the agent checks that it answers probes",
        ),
    )
    return {
        "datagram": NftChain(for_destinations("eject-udp", "goto expect", protocol="udp")),
        "expect": NftChain((expect,)),
        "answer": NftChain(answer),
    }


def _reset_chains() -> dict[str, NftChain]:
    """Return the chains that answer a woken client with an RST.

    They run between conntrack and DNAT. The three packets belong to no tracked connection, and a
    firewall would drop them as invalid. A new connection from the same port is not affected.
    """
    source = "ip saddr . tcp sport"
    destination = "ip daddr . tcp dport"
    reject = commented(
        f"tcp flags == ack {source} . {destination} @woken reject with tcp reset",
        "the endpoint of this connection is dead",
    )
    wake = commented(
        f"tcp flags == syn | ack tcp sequence {WAKE_SEQUENCE}"
        f" notrack update @woken {{ {destination} . {source} }}",
        "the agent wakes a client",
    )
    reset = commented(
        f"tcp flags & rst == rst {destination} . {source} @woken notrack", "the client's RST"
    )
    tracked = commented("ct state established accept", "a tracked connection")
    return {
        "reset-prerouting": NftChain(
            (tracked, reject), hook="type filter hook prerouting priority -199"
        ),
        "reset-output": NftChain(
            (tracked, wake, reject, reset), hook="type filter hook output priority -199"
        ),
    }
