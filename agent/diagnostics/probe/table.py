"""The nftables table that turns on tracing for probes, and keeps forged packets on the node.

The table has a *checkpoint* at the end of each netfilter hook: a chain that a traced packet only
reaches if no rule stopped it.

The table stays when a run ends, because deleting a base chain drops every packet that is waiting in
an NFQUEUE, such as kindnet's. Its rules are the same for every run, and only act on packets that
are listed in its sets. Those elements expire, so a run that is killed leaves nothing in effect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.probe.model import RUN_MASK
from agent.diagnostics.probe.packets import UDP_LENGTH, VXLAN_PORTS
from agent.state.model import TRACE_TABLE, Family

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

#: Each of these hooks has a checkpoint of the same name.
CHECKPOINTS = ("prerouting", "input", "forward", "output", "postrouting")
#: Before and after other programs' chains, but before conntrack confirms a connection.
_FIRST_PRIORITY = -9999
_LAST_PRIORITY = 999_999
#: A server that misses our RST retransmits its SYN-ACK for about a minute (tcp_synack_retries).
_FORGED_TCP_SECONDS = 180
#: A UDP reply can only be recognized by its port, which a real client could use later.
_FORGED_UDP_SECONDS = 30
#: Where a probe's sequence number or acknowledgment number can be in a VXLAN packet, in bytes from
#: the UDP header: after 30 bytes of UDP, VXLAN and Ethernet headers, and an IPv4 or IPv6 header.
_TUNNEL_OFFSETS = (54, 58, 74, 78)
#: The length of a VXLAN packet with the largest reply: IPv6, and TCP with all options.
_MAX_TUNNEL_LENGTH = 130


class Forgery(NamedTuple):
    """A probe whose source is a host outside the node."""

    ip: str
    port: int
    protocol: str
    sequence: int


def trace_script(
    family: Family, run: int, seconds: int, forgeries: Collection[Forgery], inside: Iterable[int]
) -> str:
    """Return an nft script that creates the table if needed, and traces a run for ``seconds``.

    Args:
        family: The table's IP family.
        run: The bits that the run's sequence numbers have in common.
        seconds: How long to trace.
        forgeries: The probes in this IP family whose replies must be dropped.
        inside: The indexes of the interfaces that lead to local pods. A probe that still has a
            forged source is dropped on any other, because another host would reply to that address.
    """
    table = f"{family.nft_name} {TRACE_TABLE}"
    ip = family.nft_name
    lines = [
        f"add table {table}",
        f"add set {table} runs {{ typeof tcp sequence; flags timeout; }}",
        f"add set {table} forged {{ typeof {ip} saddr . tcp sequence; flags timeout; }}",
        f"add set {table} forged-udp {{ typeof {ip} saddr . udp sport; flags timeout; }}",
        f"add set {table} inside {{ typeof meta oif; }}",
    ]
    chains = _chains(family)
    lines += [f"add chain {table} {name} {{ {hook} }}" for name, (hook, _) in chains.items()]
    for name, (_, rules) in chains.items():
        lines.append(f"flush chain {table} {name}")
        lines += [f"add rule {table} {name} {rule}" for rule in rules]

    elements = [("runs", f"{run} timeout {seconds}s")]
    for address, port, protocol, sequence in forgeries:
        keys = (f"{address} . {number}" for number in (sequence, sequence + 1))
        elements += [("forged", f"{key} timeout {_FORGED_TCP_SECONDS}s") for key in keys]
        if protocol == "udp":
            elements.append(("forged-udp", f"{address} . {port} timeout {_FORGED_UDP_SECONDS}s"))
    if forgeries:
        lines.append(f"flush set {table} inside")
        elements += [("inside", str(index)) for index in inside]
    lines += [f"add element {table} {name} {{ {element} }}" for name, element in elements]
    return "\n".join(lines) + "\n"


def _chains(family: Family) -> dict[str, tuple[str, list[str]]]:
    """Map each chain's name to its hook declaration, if it is a base chain, and its rules."""
    is_traced = f"& {RUN_MASK:#x} @runs goto traced"
    tunnel_ports = ", ".join(map(str, VXLAN_PORTS))
    select = [
        "tcp flags & (syn | rst) != 0 goto handshake",
        f"udp length {UDP_LENGTH} @th,64,32 {is_traced}",
        f"udp length <= {_MAX_TUNNEL_LENGTH} udp dport {{ {tunnel_ports} }} goto tunnel",
    ]
    handshake = [
        f"tcp flags & (syn | ack) == syn tcp sequence {is_traced}",
        f"tcp flags & ack == ack tcp ackseq {is_traced}",
    ]
    chains = {
        "traced": ("", ["limit rate 1000/second burst 1000 packets meta nftrace set 1"]),
        "handshake": ("", handshake),
        "tunnel": ("", [f"@th,{8 * offset},32 {is_traced}" for offset in _TUNNEL_OFFSETS]),
    }
    for hook in ("prerouting", "output"):
        chains[f"select-{hook}"] = f"type filter hook {hook} priority {_FIRST_PRIORITY};", select
    for hook in CHECKPOINTS:
        rules = _forgery_rules(family) if hook == "postrouting" else []
        chains[hook] = f"type filter hook {hook} priority {_LAST_PRIORITY};", rules
    return chains


def _forgery_rules(family: Family) -> list[str]:
    """Return the rules that drop replies to forged probes, and such probes if they would leave."""
    ip = family.nft_name
    # An ICMP error has 8 bytes of its own, followed by the IP header of the packet that caused it.
    icmp, quoted = ("icmp", 28) if family is Family.V4 else ("ipv6-icmp", 48)
    return [
        f"tcp flags & (syn | rst) != 0 {ip} daddr . tcp ackseq @forged drop",
        f"{ip} daddr . udp dport @forged-udp drop",
        f"meta l4proto {icmp} {ip} daddr . @th,{8 * (quoted + 4)},32 @forged drop",
        f"meta l4proto {icmp} {ip} daddr . @th,{8 * (quoted + 8)},32 @forged drop",
        f"tcp flags & (syn | rst) != 0 {ip} saddr . tcp sequence @forged meta oif != @inside drop",
        f"{ip} saddr . udp sport @forged-udp meta oif != @inside drop",
    ]
