"""Tests for comparing the ``onenth-failover`` nftables table with its desired contents.

The contents depend on the ``failover`` setting, whose *levels* are ``none``, ``retry``, ``eject``
and ``full``. From ``retry`` up, the table lists *alternates*: endpoints on which a failed
connection attempt can be retried. From ``eject`` up, it also records *ejected* endpoints, which are
out of rotation because their node is unreachable. Each difference from the desired contents is
reported as a *finding*.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from msgspec.structs import replace

from agent.cluster.objects import Kind
from agent.diagnostics.failover.actual_table import (
    ActualTable,
    adopt_ejections,
    compare_elements,
    compare_rules,
)
from agent.failover import rules, sets
from agent.failover.elements import all_elements
from agent.nft.chain import comment_of
from agent.state.destinations import Destinations
from agent.state.model import FailoverLevel, Family, NodeConfig
from agent.state.store import Store
from tests.support.objects import NODE, convert, endpoint_slice, port, service

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.node.findings import Finding

WEB = "10.96.0.1"
PODS = ("10.64.0.1", "10.64.0.2", "10.64.0.3")


def web_store() -> Store:
    """Return a cluster state with one Service, which has node port 30080 and endpoints ``PODS``."""
    store = Store(NODE)
    web: Any = convert(
        Kind.SERVICE, service("web", WEB, type="NodePort", ports=[port(node_port=30080)])
    )
    pods: Any = convert(Kind.SLICE, endpoint_slice("web", *PODS))
    store.put_service(web)
    store.put_slice(pods)
    return store


def destinations(store: Store) -> Destinations:
    result = Destinations()
    result.update(store, NodeConfig(family=Family.V4, name=NODE))
    return result


def correct_table(level: FailoverLevel) -> ActualTable:
    """Return the table that the agent would write for ``web_store`` at the given level."""
    chains = rules.chains(Family.V4, level)
    return ActualTable(
        family=Family.V4,
        sets=frozenset(text.split()[1] for text in sets.declarations(level)),
        comments={
            name: [comment_of(rule) for rule in chain.rules] for name, chain in chains.items()
        },
        elements=frozenset(all_elements(destinations(web_store()), level)),
    )


def kinds(findings: Iterable[Finding]) -> list[tuple[str, str]]:
    """Reduce each finding to ``(kind, name of the chain or set)``."""
    return [(finding.kind.value, finding.chain) for finding in findings]


@pytest.mark.parametrize("level", list(FailoverLevel)[1:])
def test_correct_table_reports_its_level_and_has_no_findings(level: FailoverLevel) -> None:
    """The table's contents reveal its overall failover level, and that of each Service address.

    The table reports ``eject`` for an address at level ``full``. It can't tell the two levels
    apart, because both list their addresses in the same nftables sets.
    """
    table = correct_table(level)

    assert table.level is level
    destination_level = min(level, FailoverLevel.EJECT)
    assert table.level_at("tcp", (WEB, 80)) is destination_level
    assert table.level_at("tcp", (30080,)) is destination_level
    assert table.level_at("udp", (WEB, 80)) is FailoverLevel.NONE
    assert [*compare_rules(table), *compare_elements(table, destinations(web_store()), ())] == []


def test_each_change_to_sets_and_chains_is_a_finding() -> None:
    table = correct_table(FailoverLevel.RETRY)
    comments = dict(table.comments)
    del comments["finish"]
    comments["reply"] = comments["reply"][::-1]
    comments["syn"] = comments["syn"][1:]
    comments["output"] = ["", *comments["output"]]
    comments["other"] = [""]
    changed = replace(table, comments=comments, sets=table.sets - {"retry-tcp"}, is_dormant=True)

    assert sorted(kinds(compare_rules(changed))) == [
        ("chain-missing", ""),
        ("chain-missing", "finish"),
        ("chain-missing", "retry-tcp"),
        ("chain-unexpected", "other"),
        ("rule-missing", "syn"),
        ("rule-order", "reply"),
        ("rule-unexpected", "output"),
    ]


def test_wrong_elements_are_findings_except_unknown_and_loopback_node_addresses() -> None:
    table = correct_table(FailoverLevel.RETRY)
    toggled = {("retry-tcp", (WEB, 80)), ("retry-tcp", (WEB, 81)), ("node-ips", ("127.0.0.1",))}
    table = replace(table, elements=table.elements ^ toggled)
    desired = destinations(web_store())

    assert [(each.text, each.service) for each in compare_elements(table, desired, None)] == [
        (f"the element {WEB} . 80 is missing", "default/web"),
        (f"the element {WEB} . 81 is unexpected", ""),
    ]
    assert kinds(compare_elements(table, desired, ["192.168.0.2"]))[:2] == [
        ("rule-missing", "node-ips"),
        ("rule-missing", "retry-tcp"),
    ]


def test_ejections_in_the_table_are_applied_to_the_desired_state() -> None:
    """The comparison trusts the table's record of which endpoints are ejected.

    Ejected endpoints must not receive retries, so any that are still listed as alternates are
    reported.
    """
    table = correct_table(FailoverLevel.EJECT)
    table = replace(table, elements=table.elements | {("ejected", (WEB, ip)) for ip in PODS[1:]})
    store = web_store()
    adopt_ejections(table, store)
    (web,) = desired = destinations(store)

    assert table.ejected() == {WEB: list(PODS[1:])}
    assert [endpoint.ip for endpoint in web.selected] == [PODS[0]]
    assert kinds(compare_elements(table, desired, ())) == [
        ("rule-unexpected", name)
        for name, fields in sorted(table.elements)
        if name.startswith("alternate") and fields[-1] in PODS[1:]
    ]


@pytest.mark.parametrize(("has_agent", "missing"), [(True, ["alternate-port"]), (False, [])])
def test_missing_alternates_are_reported_only_while_an_agent_is_running(
    *, has_agent: bool, missing: list[str]
) -> None:
    """The agent deletes the alternates on shutdown, so their absence is normal afterward."""
    table = correct_table(FailoverLevel.RETRY)
    elements = table.elements - {("alternate-port", (WEB, 80, 8080))}
    elements -= {(name, fields) for name, fields in elements if name in sets.ALTERNATES}
    table = replace(table, elements=elements, has_agent=has_agent)

    findings = kinds(compare_elements(table, destinations(web_store()), ()))
    assert [name for _, name in findings if name not in sets.ALTERNATES] == missing
