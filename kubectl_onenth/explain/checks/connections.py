"""Interpret the failed test connections of ``explain --connect`` that no probe has explained.

Endpoints are tested both from the node that they run on (their *own node*) and from other nodes.
Comparing the results distinguishes a broken pod from a broken network between nodes.

NetworkPolicies always allow a pod's own node, but may deny other nodes while allowing the real
client pods. A failure from another node is therefore only a definite problem if no policy could
have caused it, and the user named no client pod.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.probe.model import Origin
from agent.state.model import Family
from agent.text import abbreviate_list, group_by, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.objects.readiness import why_not_ready
from kubectl_onenth.reports.lines import endpoint_list

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from kubectl_onenth.explain.evidence import Attempt
    from kubectl_onenth.explain.facts import Facts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Report failed test connections, separately for each IP family."""
    evidence = facts.evidence
    # A policy that denies other nodes doesn't explain a failure from the endpoint's own node.
    denied = {result.fate.endpoint for result in evidence.probes if result.fate.is_policy}
    traced = {r.fate.endpoint for r in evidence.probes if r.fate.has_cause and not r.fate.is_policy}
    if facts.client.origin is Origin.POD:
        # Only the pod's own probes are reported, and there are too few to cover every endpoint.
        traced &= {r.fate.endpoint for r in evidence.probes if r.probe.source.origin is Origin.POD}
    failures = (a for a in evidence.failed_attempts if a.connection.target.endpoint not in traced)
    for family, attempts in group_by(failures, lambda each: Family.of(each.endpoint.ip)).items():
        own = [attempt for attempt in attempts if attempt.is_from_own_node]
        if broken := [attempt for attempt in own if not attempt.shows_no_listener]:
            yield _fails_on_own_node(facts, broken, family)

        explained = denied | {attempt.connection.target.endpoint for attempt in own}
        remote = (each for each in attempts if each.connection.target.endpoint not in explained)
        if unreachable := [each for each in remote if not facts.ingress_policies([each.endpoint])]:
            yield _fails_from_other_nodes(facts, unreachable, family)


def _fails_on_own_node(facts: Facts, failures: Sequence[Attempt], family: Family) -> Conclusion:
    endpoints = [failure.endpoint for failure in failures]
    labels = abbreviate_list([endpoint.label for endpoint in endpoints])
    place = "its own node" if len(failures) == 1 else "their own nodes"
    text = f"connections to {labels} fail even from {place}: {_results(failures)}"
    pods = filter(None, map(facts.pods.of_endpoint, endpoints))
    notes = (f"Pod {pod.name} is not ready: {why}." for pod in pods if (why := why_not_ready(pod)))
    return Conclusion(text, tuple(notes), family=family)


def _fails_from_other_nodes(
    facts: Facts, failures: Sequence[Attempt], family: Family
) -> Conclusion:
    endpoints = unique(failure.endpoint for failure in failures)
    nodes = abbreviate_list(unique(failure.node for failure in failures))
    text = f"{nodes} cannot connect to {endpoint_list(endpoints)}: {_results(failures)}"
    accepting = facts.evidence.accepting(endpoints)
    if all(each.node and each in accepting for each in endpoints):
        own = (
            "is reachable from its own node"
            if len(endpoints) == 1
            else "are reachable from their own nodes"
        )
        text = f"{endpoint_list(endpoints)} {own}, but not from {nodes}"

    caveat = facts.unknown_policies
    if facts.client.origin is Origin.POD:
        caveat = "These connections are from nodes, and the client pod may be treated differently."
    note = caveat or "No rule on the nodes dropped the probes, and no NetworkPolicy applies."
    return Conclusion(text, (note,), Severity.NOTE if caveat else Severity.FAULT, family)


def _results(attempts: Sequence[Attempt]) -> str:
    return " or ".join(unique(attempt.connection.result.value for attempt in attempts))
