"""Infer the proxy's settings, such as its masquerade mark, from its iptables rules."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, TypeVar

from agent.diagnostics.iptables.tables import comment_of, find_match, target_name
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.syntax.rule import (
    DROP,
    AddressType,
    ConntrackState,
    Destination,
    InInterface,
    Mark,
    Masquerade,
    Nfacct,
    SetMark,
    Source,
)
from agent.state.model import DetectLocal, Family, NodeConfig

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.iptables.tables import Tables
    from agent.modes.iptables.syntax.rule import Rule

_DEFAULT_MARK = 0x4000
_ENDPOINT_JUMP = f"-j {chain_names.SEP}"
V = TypeVar("V")


# Proxy settings ------------------------------------------------------------------------------


def infer_node_config(tables: Tables, *, tcp_be_liberal: bool | None = None) -> NodeConfig:
    """Infer the settings that the proxy was using when it wrote these rules.

    The node's name and IP are left empty. See ``infer_desired_rules`` for ``tcp_be_liberal``.
    """

    def rules(table: str, chain: str) -> list[Rule]:
        return [entry.rule for entry in tables.entries(table, chain)]

    invalid = [
        rule
        for rule in rules("filter", chain_names.FORWARD)
        if rule.target == DROP and ConntrackState("INVALID") in rule.matches
    ]
    masquerading = [rule.target for rule in rules("nat", chain_names.POSTROUTING)]
    node_port_jumps = [
        rule
        for rule in rules("nat", chain_names.SERVICES)
        if target_name(rule.target) == chain_names.NODEPORTS
    ]

    marking, pods = _marking_rules(tables)
    detect, value = _detect_local(marking + pods)
    excluding_pods = [r for r in marking if find_match(r, Source) or find_match(r, InInterface)]

    # The jumps to KUBE-NODEPORTS show which IPs serve node ports. Either each IP has its own jump
    # ("-d 10.0.0.1"), or one jump matches all of the node's addresses ("--dst-type LOCAL"). If that
    # single jump has a -d match, it is there to exclude loopback ("! -d 127.0.0.0/8").
    every_address = not node_port_jumps or any(
        find_match(rule, AddressType) for rule in node_port_jumps
    )
    addresses = [match.cidr for rule in node_port_jumps if (match := find_match(rule, Destination))]
    if tables.family is not Family.V4:
        localhost = False
    elif every_address:
        localhost = bool(node_port_jumps) and not addresses
    else:
        localhost = any(address.startswith("127.") for address in addresses)

    return NodeConfig(
        tables.family,
        "",
        masquerade_bit=_infer_masquerade_mark(tables).bit_length() - 1,
        masquerade_all=len(excluding_pods) * 2 < len(marking),
        localhost_node_ports=localhost,
        drop_invalid=bool(invalid) if tcp_be_liberal is None else not tcp_be_liberal,
        random_fully=any(isinstance(t, Masquerade) and t.random_fully for t in masquerading),
        count_invalid=any(find_match(rule, Nfacct) for rule in invalid),
        count_localhost=any(find_match(r, Nfacct) for r in rules("nat", chain_names.NODEPORTS)),
        detect_local=detect,
        detect_value=value,
        node_port_ips=None if every_address else tuple(addresses),
    )


def _infer_masquerade_mark(tables: Tables) -> int:
    """Infer the masquerade mark: the single-bit mark that the proxy's rules use most often."""
    marks: list[int] = []
    for chain in (
        ("nat", chain_names.MARK_MASQ),
        ("nat", chain_names.POSTROUTING),
        ("filter", chain_names.FORWARD),
    ):
        for entry in tables.entries(*chain):
            target = entry.rule.target
            match = find_match(entry.rule, Mark)
            if isinstance(target, SetMark):
                marks.append(target.mark)
            elif match is not None:
                marks.append(match.mark)
    return _most_common(mark for mark in marks if mark.bit_count() == 1) or _DEFAULT_MARK


def _marking_rules(tables: Tables) -> tuple[list[Rule], list[Rule]]:
    """Return two lists of rules that reveal how the proxy recognizes traffic from pods.

    The first has the rules that mark cluster IP traffic for masquerading, which normally exclude
    pods. The second has the KUBE-EXT rules that let pods bypass ``externalTrafficPolicy: Local``.
    """
    marking: list[Rule] = []
    pods: list[Rule] = []
    for name, chain in tables.tables.get("nat", {}).items():
        first = chain.entries[0] if chain.entries else None
        if first is None:
            continue
        if name.startswith((chain_names.SVC, chain_names.SVL)):
            if first.text.endswith(chain_names.MARK_MASQ):
                marking.append(first.rule)
        elif name.startswith(chain_names.EXT) and comment_of(first.rule).startswith("pod traffic"):
            pods.append(first.rule)
        elif name == chain_names.SERVICES:  # before 1.22, kube-proxy marks packets here
            rules = (e.rule for e in chain.entries if e.text.endswith(chain_names.MARK_MASQ))
            marking += (rule for rule in rules if comment_of(rule).endswith("cluster IP"))
    return marking, pods


def _detect_local(marking: Iterable[Rule]) -> tuple[DetectLocal | None, str]:
    """Infer ``detectLocalMode`` and its CIDR, interface prefix or bridge name.

    Returns ``(None, "")`` if none of the rules matches on a source IP or an incoming interface.
    """
    match = _most_common(find_match(r, Source) or find_match(r, InInterface) for r in marking)
    if match is None:
        return None, ""
    if isinstance(match, Source):
        return DetectLocal.CIDR, match.cidr
    if match.name.endswith("+"):
        return DetectLocal.PREFIX, match.name[:-1]
    return DetectLocal.BRIDGE, match.name


# Services ------------------------------------------------------------------------------------


def _most_common(values: Iterable[V | None]) -> V | None:
    """Return the most frequent non-None value (the first in a tie), or None if there is none."""
    counts = Counter(value for value in values if value is not None)
    return counts.most_common(1)[0][0] if counts else None
