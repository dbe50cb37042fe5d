"""The nftables table that traces probes, aims them, and keeps forged packets on the node.

The table has a *checkpoint* at the end of each netfilter hook: a chain that a traced packet only
reaches if no rule stopped it.

The table stays when a run ends, because deleting a base chain drops every packet that is waiting in
an NFQUEUE, such as kindnet's. Its rules are the same for every run, and only act on packets that
are listed in its sets. Those elements expire, so a run that is killed leaves nothing in effect.

New versions of nft reserve new words, and then can't load a table that uses one as a name. Names
therefore have a hyphen, except for those of hooks, which nft's own sample rulesets give to chains.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from agent.addresses import Family, split_endpoint
from agent.diagnostics.probe.model import RUN_MASK
from agent.diagnostics.probe.packets import UDP_LENGTH, VXLAN_PORTS
from agent.linux.nftables_netlink import regular_chains, rule_comments, set_names
from agent.proxy.state.model import TRACE_TABLE

#: Each of these hooks has a checkpoint of the same name.
CHECKPOINTS = ("prerouting", "input", "forward", "output", "postrouting")
#: Every probe passes one of these first.
_ENTRY_HOOKS = ("prerouting", "output")
_IS_UDP_PROBE = f"udp length {UDP_LENGTH}"
_UDP_PAYLOAD = "@th,64,32"
#: Before and after other programs' chains, but before conntrack confirms a connection.
_FIRST_PRIORITY = -9999
_LAST_PRIORITY = 999_999
#: The earliest that the kernel allows for a NAT chain. The first chain that translates wins.
_AIM_PRIORITY = -199
#: nft's syntax has no way to escape the other characters in an interface name.
_PLAIN_NAME = re.compile(r"[\w.@-]+", re.ASCII)
_DECLARED_NAME = re.compile(r"^add (?:chain|set|map) \S+ \S+ (\S+)", re.MULTILINE)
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


class Aim(NamedTuple):
    """A probe from ``ip`` that is to be DNATed to ``endpoint`` (``ip:port``)."""

    ip: str
    sequence: int
    endpoint: str
    is_masqueraded: bool


def trace_script(
    family: Family, run: int, seconds: int, forgeries: Collection[Forgery], inside: Iterable[str]
) -> str:
    """Return an nft script that creates the table if needed, and traces a run for ``seconds``.

    Args:
        family: The table's IP family.
        run: The bits that the run's sequence numbers have in common.
        seconds: How long to trace.
        forgeries: The probes in this IP family whose replies must be dropped.
        inside: The names of the interfaces that lead to local pods. A probe that still has a
            forged source is dropped on any other, because another host would reply to that address.
    """
    table = f"{family.nft_name} {TRACE_TABLE}"
    lines = _declarations(family)

    elements = [("traced-runs", f"{run} timeout {seconds}s")]
    for address, port, protocol, sequence in forgeries:
        keys = (f"{address} . {number}" for number in (sequence, sequence + 1))
        elements += [("forged-ids", f"{key} timeout {_FORGED_TCP_SECONDS}s") for key in keys]
        if protocol == "udp":
            elements.append(("forged-udp", f"{address} . {port} timeout {_FORGED_UDP_SECONDS}s"))
    if forgeries:
        lines.append(f"flush set {table} pod-links")
        names = filter(_PLAIN_NAME.fullmatch, inside)
        elements += [("pod-links", f'"{name}" timeout {_FORGED_TCP_SECONDS}s') for name in names]
    lines += [f"add element {table} {name} {{ {element} }}" for name, element in elements]
    return "\n".join(lines) + "\n"


def challenge_script(family: Family, seconds: int, ip: str, sequence: int) -> str:
    """Return an nft script that drops a pod's answers to a challenge from the cluster IP ``ip``.

    They belong to no connection, so they would be counted as invalid packets, or leave the node.
    """
    element = f"{ip} . {sequence} timeout {seconds}s"
    return f"add element {family.nft_name} {TRACE_TABLE} forged-ids {{ {element} }}\n"


def aim_script(family: Family, seconds: int, aims: Iterable[Aim], masquerade_bit: int) -> str:
    """Return an nft script that aims probes for ``seconds``. It must follow ``trace_script``.

    An aimed probe is DNATed like any connection to a Service, which is all that firewalld forwards.
    It skips the Service's rules, so the table also sets their mark that requests masquerading.
    """
    table, ip = f"{family.nft_name} {TRACE_TABLE}", family.nft_name
    key_type = f"typeof {ip} saddr . tcp sequence"
    lines = [
        f"add map {table} aim-targets {{ {key_type} : {ip} daddr . tcp dport; flags timeout; }}",
        f"add set {table} to-snat {{ {key_type}; flags timeout; }}",
    ]
    rules = []
    for match, number in (("tcp flags syn", "tcp sequence"), (_IS_UDP_PROBE, _UDP_PAYLOAD)):
        key = f"{ip} saddr . {number}"
        rules.append(f"{match} {key} @to-snat meta mark set mark | {1 << masquerade_bit:#x}")
        rules.append(f"{match} dnat to {key} map @aim-targets")
    hooks = {hook: f"type nat hook {hook} priority {_AIM_PRIORITY};" for hook in _ENTRY_HOOKS}
    lines += _replace_chains(table, {f"aim-{name}": (hook, rules) for name, hook in hooks.items()})

    for source, sequence, endpoint, is_masqueraded in aims:
        key = f"{source} . {sequence} timeout {seconds}s"
        address, port = split_endpoint(endpoint)
        lines.append(f"add element {table} aim-targets {{ {key} : {address} . {port} }}")
        if is_masqueraded:
            lines.append(f"add element {table} to-snat {{ {key} }}")
    return "\n".join(lines) + "\n"


def undeclared_script(family: Family) -> str:
    """Return an nft script that drops what another version left in the table, or "" if nothing.

    Such a set or chain may keep a saved ruleset from loading. A base chain is only emptied.

    Raises:
        KernelError: The table can't be read.
    """
    table, declarations = f"{family.nft_name} {TRACE_TABLE}", _declarations(family)
    declared = set(_DECLARED_NAME.findall("\n".join([*declarations, aim_script(family, 0, (), 0)])))
    # A chain is deleted by its handle, because its name may have become a keyword.
    chains = regular_chains(family, TRACE_TABLE).items()
    lines = [f"delete chain {table} handle {n}" for name, n in chains if name not in declared]
    sets = filter(_PLAIN_NAME.fullmatch, set_names(family, TRACE_TABLE) - declared)
    lines += [f"delete set {table} {name}" for name in sets]
    if not (lines or rule_comments(family, TRACE_TABLE).keys() - declared):
        return ""
    # Neither can be deleted while a rule refers to it.
    return "\n".join([f"flush table {table}", *declarations, *lines, ""])


def _declarations(family: Family) -> list[str]:
    """Return the commands that create the table, and replace its rules, but not those that aim."""
    table = f"{family.nft_name} {TRACE_TABLE}"
    ip = family.nft_name
    lines = [
        f"add table {table}",
        f"add set {table} traced-runs {{ typeof tcp sequence; flags timeout; }}",
        f"add set {table} forged-ids {{ typeof {ip} saddr . tcp sequence; flags timeout; }}",
        f"add set {table} forged-udp {{ typeof {ip} saddr . udp sport; flags timeout; }}",
        # Match names, since a saved ruleset with an index doesn't load without that interface.
        f"add set {table} pod-links {{ typeof meta oifname; flags timeout; }}",
    ]
    return lines + _replace_chains(table, _chains(family))


def _replace_chains(table: str, chains: Mapping[str, tuple[str, list[str]]]) -> list[str]:
    lines = [f"add chain {table} {name} {{ {hook} }}" for name, (hook, _) in chains.items()]
    for name, (_, rules) in chains.items():
        lines.append(f"flush chain {table} {name}")
        lines += [f"add rule {table} {name} {rule}" for rule in rules]
    return lines


def _chains(family: Family) -> dict[str, tuple[str, list[str]]]:
    """Map each chain's name to its hook declaration, if it is a base chain, and its rules."""
    is_traced = f"& {RUN_MASK:#x} @traced-runs goto start-trace"
    tunnel_ports = ", ".join(map(str, VXLAN_PORTS))
    ip, icmp = family.nft_name, "icmp" if family is Family.V4 else "icmpv6"
    select = [
        "tcp flags & (syn | rst) != 0 goto select-handshake",
        f"{icmp} type echo-reply {ip} daddr . @th,32,32 @forged-ids drop",
        f"{_IS_UDP_PROBE} {_UDP_PAYLOAD} {is_traced}",
        f"udp length <= {_MAX_TUNNEL_LENGTH} udp dport {{ {tunnel_ports} }} goto select-vxlan",
    ]
    handshake = [
        f"tcp flags & (rst | ack) == rst {ip} daddr . tcp sequence @forged-ids drop",
        f"tcp flags & (syn | ack) == syn tcp sequence {is_traced}",
        f"tcp flags & ack == ack tcp ackseq {is_traced}",
        f"tcp flags & (rst | ack) == rst tcp sequence {is_traced}",
    ]
    chains = {
        "start-trace": ("", ["limit rate 1000/second burst 1000 packets meta nftrace set 1"]),
        "select-handshake": ("", handshake),
        "select-vxlan": ("", [f"@th,{8 * offset},32 {is_traced}" for offset in _TUNNEL_OFFSETS]),
    }
    for hook in _ENTRY_HOOKS:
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
    leaves_node = "oifname != @pod-links"
    return [
        f"tcp flags & (syn | rst) != 0 {ip} daddr . tcp ackseq @forged-ids drop",
        f"{ip} daddr . udp dport @forged-udp drop",
        f"meta l4proto {icmp} {ip} daddr . @th,{8 * (quoted + 4)},32 @forged-ids drop",
        f"meta l4proto {icmp} {ip} daddr . @th,{8 * (quoted + 8)},32 @forged-ids drop",
        f"tcp flags & (syn | rst) != 0 {ip} saddr . tcp sequence @forged-ids {leaves_node} drop",
        f"{ip} saddr . udp sport @forged-udp {leaves_node} drop",
    ]
