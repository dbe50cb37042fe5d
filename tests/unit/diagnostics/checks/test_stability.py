"""Tests that ``onenth verify`` ignores problems caused by Services changing while it runs.

``verify`` rechecks the node up to three times, and reports only the findings (detected problems)
that persist.
"""

from __future__ import annotations

from typing import Any

from agent.diagnostics.checks.stability import (
    TERMINATING,
    Observation,
    persistent_findings,
    stable_part,
)
from agent.node.findings import Finding, FindingKind, endpoints_text, missing_route
from agent.state.model import Family


def finding(kind: str, text: str, service: str = "shop/web", **fields: Any) -> Finding:
    return Finding(kind=FindingKind(kind), family=Family.V4, text=text, service=service, **fields)


def without_route(*ips: str, state: str = "ready") -> Observation:
    """Return the result of a check that found no route to the given endpoint IPs."""
    route = finding("route-missing", f"no route to {endpoints_text(ips)}", "", endpoints=ips)
    return Observation([route], dict.fromkeys(ips, state))


def check(*findings: Finding, version: int = 0) -> Observation:
    """Return the result of one check. A different ``version`` means that shop/web has changed."""
    return Observation(findings, {"shop/web": version})


def reported_findings(first: Observation, *later: Observation) -> list[Finding]:
    """Return the findings that ``verify`` reports if successive checks have the given results.

    Raises StopIteration if it runs more checks than the test supplies.
    """
    checks = iter(later)
    return persistent_findings(first, lambda: next(checks))


def test_only_persistent_findings_are_reported() -> None:
    """A finding is reported only if a recheck finds it too.

    It counts as the same finding even if the affected rule's position in its chain has changed.
    """
    stays, moved = (finding("endpoint-missing", "a", number=number) for number in (3, 4))
    gone, new = finding("endpoint-missing", "a", "shop/api"), finding("endpoint-missing", "b")

    assert reported_findings(check(stays, gone), check(moved, new)) == [moved]


def test_finding_persists_even_if_the_count_in_its_message_changes() -> None:
    first, second = (finding("service-missing", f"{count} endpoints") for count in (3, 4))

    assert reported_findings(check(first), check(second)) == [second]


def test_same_message_about_different_rules_is_not_the_same_finding() -> None:
    first, second = (finding("rule-differs", "different content", rule=rule) for rule in "ab")

    assert reported_findings(check(first), check(second)) == []


def test_different_elements_without_a_service_are_different_findings() -> None:
    first, second = (finding("rule-unexpected", f"the element {name}", "") for name in "ab")

    assert reported_findings(check(first), check(second)) == []


def test_findings_that_recur_by_chance_during_a_rollout_are_not_reported() -> None:
    """During a rollout, the rules lag behind the Service, so two checks can see the same problem.

    Because the Service changed between those checks, ``verify`` runs a third, which finds that the
    rules have caught up.
    """
    behind = finding("rule-differs", "3 endpoints"), finding("chain-missing", "for 4", "")

    assert reported_findings(check(*behind), check(*behind, version=1), check(version=2)) == []


def test_a_wrong_rule_that_outlasts_three_changes_of_its_service_is_reported() -> None:
    wrong = finding("rule-missing", "no jump")

    assert reported_findings(*(check(wrong, version=version) for version in range(4))) == [wrong]


def test_missing_route_to_a_different_pod_in_each_check_is_not_reported() -> None:
    assert reported_findings(*(without_route(f"10.64.0.{number}") for number in range(4))) == []


def test_a_terminating_pod_needs_no_route() -> None:
    assert reported_findings(*[without_route("10.64.0.1", state=TERMINATING)] * 4) == []


def test_missing_route_is_reported_only_for_endpoints_present_in_both_checks() -> None:
    checks = without_route("10.64.0.1", "10.64.0.9"), without_route("10.64.0.2", "10.64.0.9")

    assert [route.text for route in reported_findings(*checks)] == ["no route to 10.64.0.9"]


def test_missing_route_keeps_its_example_when_an_endpoint_changes() -> None:
    route = missing_route(Family.V4, ["10.64.0.8", "10.64.0.9"], "10.64.1.0/24 via 192.0.2.1")
    stable = stable_part(route, {"10.64.0.8"})

    assert stable
    assert stable.text == "no route to 10.64.0.9 except the default route"
    assert "like 10.64.1.0/24 via 192.0.2.1" in stable.expected
