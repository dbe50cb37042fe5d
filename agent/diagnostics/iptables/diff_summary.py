"""Summarize an iptables diff for ``onenth plan``, in terms of Services and endpoints."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.changes import (
    Change,
    ChangeType,
    Group,
    Item,
    RuleText,
    group_changes,
)
from agent.diagnostics.iptables.rule_index import (
    dnat_destination,
    infer_algorithm,
    read_dispatch_rule,
)
from agent.diagnostics.iptables.tables import comment_of
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.syntax.rule_parser import parse_rule
from agent.modes.iptables.syntax.save_parser import Entry
from agent.state.model import Algorithm

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from agent.diagnostics.iptables.rule_index import RuleIndex


def group_by_service(
    index: RuleIndex, desired: Iterable[str], changes: Iterable[Change]
) -> tuple[Group, ...]:
    """Group changes by Service, with summary lines such as ``endpoint 10.0.0.5:80``.

    Args:
        index: The actual rules.
        desired: The Services that should have rules, as ``namespace/name``.
        changes: The diff between the actual and desired rules.
    """

    def describe(change: Change) -> Iterator[Item]:
        return _service_items(index, change) if change.service else _shared_items(change)

    return group_changes(
        changes,
        existing=(rule.service for rule in index.dispatch_rules),
        desired=desired,
        describe=describe,
    )


def _removed_and_added_rules(change: Change) -> Iterator[tuple[ChangeType, RuleText]]:
    yield from ((ChangeType.DELETE, rule) for rule in change.removed)
    yield from ((ChangeType.CREATE, rule) for rule in change.added)


def _shared_items(change: Change) -> Iterator[Item]:
    chain = f"{change.table} {change.chain}"
    if change.type is not ChangeType.CHANGE:
        yield Item(change.type, f"chain {chain}")
        return
    for change_type, rule in _removed_and_added_rules(change):
        yield Item(change_type, f"{chain}: {comment_of(parse_rule(rule.text)) or rule.text}")
    if change.moved:
        yield Item(ChangeType.CHANGE, f"{chain}: rule order")


def _service_items(index: RuleIndex, change: Change) -> Iterator[Item]:
    chain = change.chain
    if chain.startswith(chain_names.SEP):
        addresses = (
            dnat_destination(Entry(rule.text, 0)) for _, rule in _removed_and_added_rules(change)
        )
        address = next(filter(None, addresses), "") or index.endpoint_of(chain)
        yield Item(change.type, f"endpoint {address}")
    elif chain_names.is_service_chain(chain):
        yield from _chain_items(index, change)
    else:
        for change_type, rule in _removed_and_added_rules(change):
            parts = read_dispatch_rule(change.table, chain, chain, Entry(rule.text, 0))
            purpose = parts.purpose.removesuffix("node port").strip()
            verdict = "" if parts.target.startswith("KUBE-") else f" -> {parts.target}"
            yield Item(change_type, f"{purpose} {parts.destination}{verdict}".lstrip())
        if change.moved:
            yield Item(ChangeType.CHANGE, f"rule order in {chain}")


def _chain_items(index: RuleIndex, change: Change) -> Iterator[Item]:
    """Summarize a change to a KUBE-SVC, KUBE-SVL, KUBE-EXT or KUBE-FW chain.

    Show any change in the load-balancing algorithm or in each endpoint's share of connections.
    If there is no such change to show, the summary is just ``chain NAME``.
    """
    chain = change.chain
    actual = [entry.text for entry in index.tables.entries("nat", chain)]
    old_algorithm = infer_algorithm(actual)
    new_algorithm = infer_algorithm(rule.text for rule in change.added)
    before = _count_endpoints(actual)
    after = before + _count_endpoints(rule.text for rule in change.added)
    after -= _count_endpoints(rule.text for rule in change.removed)

    local = " on this node" if chain.startswith(chain_names.SVL) else ""
    texts = []
    if new_algorithm and new_algorithm is not (old_algorithm or Algorithm.RANDOM):
        former = f"{old_algorithm} -> " if old_algorithm else ""
        texts.append(f"algorithm for the endpoints{local}: {former}{new_algorithm}")
    if after not in {0, before}:
        shares = [f"1/{size}" if size > 1 else "1" for size in (before, after) if size]
        texts.append(f"probability of each endpoint{local}: {' -> '.join(shares)}")
    for text in texts or [f"chain {chain}"]:
        yield Item(change.type, text)


def _count_endpoints(texts: Iterable[str]) -> int:
    """Count the rules that jump to an endpoint chain, excluding session affinity rules."""
    return sum(f"-j {chain_names.SEP}" in text and "-m recent " not in text for text in texts)
