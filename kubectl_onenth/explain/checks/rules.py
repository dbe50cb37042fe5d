"""Report nodes whose netfilter rules, routes or sysctls break connections to the target.

The *target* is the Service, IP or node port that the user asked about. It has one or more
*destinations*, such as a cluster IP and port, or a node port. Each node has simulated a connection
to each destination. Nodes with the same result for a destination form a *group*.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.reachability import Reachability
from agent.diagnostics.trace.result import PathEnd
from agent.text import MAX_NAMES, abbreviate_list, group_by, pluralize
from kubectl_onenth.explain.checks import pods, service
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault
from kubectl_onenth.explain.facts.diagnosis import DELETED
from kubectl_onenth.explain.facts.node_groups import (
    DestinationGroups,
    NodeGroup,
    group_by_destination,
)
from kubectl_onenth.reports.lines import format_node_count

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from kubectl_onenth.explain.facts.model import Facts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield the first failure in each IP family or, if there is none, the first possible problem.

    One is enough for the summary, because the report goes on to show every group's result.
    """
    if _is_explained_by_service_or_pods(facts):
        return
    destinations = group_by_destination(facts)
    with_faults = (destination for destination in destinations if destination.faults)
    failing_by_family = group_by(with_faults, lambda destination: destination.family)
    for family, failing in failing_by_family.items():
        yield Conclusion(_fault_text(facts, failing), family=family)
    if not failing_by_family and (warning := _first_warning(facts, destinations)):
        yield Conclusion(warning, severity=Severity.NOTE)


def _is_explained_by_service_or_pods(facts: Facts) -> bool:
    """Return whether the Service and pod checks already explain the failure.

    If the Service is missing or has no endpoints, the state of the rules is only a symptom. If
    another proxy serves it, it isn't supposed to have rules.
    """
    if facts.service and facts.service.other_proxy is not None and not facts.client_traces():
        return True
    if facts.ports and all(port.endpoints for port in facts.ports):
        return False
    return has_fault(service.check(facts)) or has_fault(pods.check(facts))


def _fault_text(facts: Facts, failing: Sequence[DestinationGroups]) -> str:
    """Describe the first failing group, and say how many other nodes fail too."""
    first = failing[0]
    first_group = first.faults[0]
    if first_group.diagnosis == DELETED:
        return f"the rules of a deleted Service remain on {_nodes_text(facts, first_group)}"
    text = _group_text(facts, first, first_group, "fail")
    if is_address_without_service(facts):
        return first_group.diagnosis.cause or text

    # Count the other nodes where connections fail. If ``text`` describes an internal destination,
    # such as a cluster IP, ignore failures of external ones, such as node ports. Counting them
    # would wrongly suggest that the cluster IP fails on those nodes too.
    failing_nodes: set[str] = set()
    for destination in failing:
        if first.external or not destination.external:
            for group in destination.faults:
                failing_nodes.update(group.nodes)
    other_nodes = failing_nodes.difference(first_group.nodes)
    if other_nodes:
        text += f"; they also fail on {pluralize(len(other_nodes), 'other node')}"
    return text


def _first_warning(facts: Facts, destinations: Sequence[DestinationGroups]) -> str:
    """Describe the first group where connections might fail, or are dropped on purpose.

    Returns "" if there is no such group.
    """
    has_health_check = any(port.service.has_health_check for port in facts.ports)
    # With externalTrafficPolicy: Local, nodes without an endpoint are supposed to drop external
    # traffic. Don't mention that if a load balancer's health check avoids those nodes, or if the
    # user asked about the Service by name without specifying a client.
    is_about_service = facts.client.is_unspecified and bool(facts.target.service)

    for destination in destinations:
        is_avoided = has_health_check and not destination.fails_everywhere
        for group in destination.groups:
            if group.diagnosis.result is Reachability.PASSES:
                continue
            if not group.diagnosis.intent:
                return _group_text(facts, destination, group, "may fail")
            if not (destination.external and (is_avoided or is_about_service)):
                return _group_text(facts, destination, group, "are dropped")
    return ""


def is_address_without_service(facts: Facts) -> bool:
    """Return whether the target is a plain IP: no node has Service rules for it or blocks it."""
    for trace in facts.client_traces():
        is_blocked = any(outcome.end is not PathEnd.PASSED for outcome in trace.trace.outcomes)
        if is_blocked or trace.has_rules:
            return False
    return bool(facts.target.address)


def _group_text(facts: Facts, destination: DestinationGroups, group: NodeGroup, verb: str) -> str:
    diagnosis = group.diagnosis
    cause = diagnosis.cause or diagnosis.text
    if diagnosis.intent:
        cause = f"no local endpoints, and {diagnosis.intent}"
    subject = "connections"
    if destination.external:
        subject += f" to {destination.external}"
    return f"{subject} {verb} on {_nodes_text(facts, group)}: {cause}"


def _nodes_text(facts: Facts, group: NodeGroup) -> str:
    total = len(facts.traced_nodes())
    if len(group.nodes) <= MAX_NAMES and len(group.nodes) < total:
        return abbreviate_list(group.nodes)
    return format_node_count(group.nodes, total)
