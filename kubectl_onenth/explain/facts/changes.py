"""Discard failures caused by pods that started or stopped during ``kubectl onenth explain``.

API objects, rules and routes are read at different times, so a routine rollout can look like a
broken Service. The command therefore rereads the Service and its pods several times, saves each
result as a *snapshot*, and records the endpoints that changed in ``Facts.changed_ips``. Before the
results are analyzed, this module removes the failures that those changes explain. It keeps the
failures that a replacement pod would run into too: a firewall, a missing route to another node, or
a problem shared by all replicas.

Changes to other objects, such as the Service itself, are handled by ``explain.steps``,
which collects all the facts again.

A *trace* is a node's simulation of a packet, and an *attempt* is a real test connection.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.diagnostics.checks.check_firewalls import is_network_policy_rule
from agent.diagnostics.checks.connections import ConnectResult
from agent.diagnostics.checks.reachability import reachability
from agent.diagnostics.checks.stability import stable_part
from agent.diagnostics.trace.packet import ip_of
from agent.diagnostics.trace.result import Outcome, PathEnd
from agent.text import unique
from kubectl_onenth.explain.facts.attempts import Attempt, candidate_ports
from kubectl_onenth.explain.facts.node_traces import NodeTrace, service_of, traces_of
from kubectl_onenth.objects.service_facts import Expectation, ServiceEndpoint

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.checks.explain_target import ServiceDestination
    from kubectl_onenth.explain.facts.model import CheckedPort, Facts, Lookup


def discard_transient_failures(facts: Facts) -> None:
    """Remove the failures that changing endpoints explain from ``facts``, in place.

    This covers the endpoints of the Service being checked, and those of the DNS Service.
    """
    for path in facts.paths():
        _discard_from_traces(path)
        _discard_from_attempts(path)
        _discard_endpoints_without_pods(path)
    if facts.dns:
        for lookup in facts.dns.lookups():
            _discard_from_queries(lookup)


def expected_endpoints(
    facts: Facts, node: str, trace: NodeTrace, destination: ServiceDestination
) -> list[Expectation]:
    """Return the acceptable sets of endpoints for ``destination`` in ``node``'s rules.

    The rules are correct if they match any one set. If endpoints changed during the run, we don't
    know which changes the node had synced. The result then includes the sets from every snapshot,
    and allows each changed endpoint to be either present in the rules or absent.

    Rules with no endpoints at all mean an outage, so they are accepted only if some snapshot also
    has no endpoints for this node to use.
    """
    name = service_of(destination)
    if not facts.changed_ips:
        return facts.services[name].expectations(destination, trace.family, facts.nodes[node])

    expectations = []
    for snapshot in facts.snapshots:
        if service := snapshot.services.get(name):
            expectations += service.expectations(destination, trace.family, facts.nodes[node])
    if not trace.trace.endpoints:
        return expectations

    # In each expected set, include a changed endpoint exactly if the rules have it. That way, only
    # unchanged endpoints can cause a mismatch.
    changed_in_rules = _changed_among(facts, trace.trace.endpoints)
    adjusted = []
    for endpoints, intent in unique(expectations):
        unchanged = endpoints - _changed_among(facts, endpoints)
        adjusted.append(Expectation(unchanged | changed_in_rules, intent))
    return adjusted


def _changed_among(facts: Facts, endpoints: Iterable[str]) -> set[str]:
    return {endpoint for endpoint in endpoints if ip_of(endpoint) in facts.changed_ips}


def _discard_from_traces(facts: Facts) -> None:
    """Remove failures caused by a changed pod's route or NetworkPolicy chains.

    The CNI plugin creates and deletes these along with the pod.
    """
    if not facts.changed_ips:
        return
    nodes_by_ip = {endpoint.ip: endpoint.node for endpoint in facts.endpoints()}
    for node, response in facts.trace_responses():
        # A pod change can only explain a missing route on the pod's own node, which has a route per
        # pod. Other nodes reach the pod through a route that covers all pods on its node.
        local_ips = {ip for ip in facts.changed_ips if nodes_by_ip.get(ip, "") in {node, ""}}
        traces = traces_of(response)
        traces[:] = [_stable_trace(trace, facts.changed_ips, local_ips) for trace in traces]


def _stable_trace(trace: NodeTrace, changed_ips: set[str], local_ips: set[str]) -> NodeTrace:
    """Return the trace without its transient failures, and with its result recomputed.

    ``local_ips`` holds the ``changed_ips`` whose node is either the traced node or unknown.
    """
    faults = []
    unrouted_ips: set[str] = set()
    for fault in trace.faults:
        unrouted_ips |= local_ips.intersection(fault.endpoints)
        if stable_fault := stable_part(fault, local_ips):
            faults.append(stable_fault)

    outcomes = []
    for outcome in trace.trace.outcomes:
        ip = ip_of(outcome.endpoint) or trace.destination.address
        is_blocked_by_policy = outcome.by is not None and is_network_policy_rule(outcome.by)
        is_transient = ip in unrouted_ips or (ip in changed_ips and is_blocked_by_policy)
        if outcome.end is PathEnd.PASSED or not is_transient:
            outcomes.append(outcome)
    if not outcomes:
        outcomes = [
            Outcome(
                PathEnd.UNKNOWN, why="the pod changed during the check", probability=Fraction(1)
            )
        ]

    if not unrouted_ips and outcomes == trace.trace.outcomes:
        return trace
    rules = replace(trace.trace, outcomes=outcomes)
    trace = replace(trace, trace=rules, faults=tuple(faults))
    return replace(trace, result=trace.apply_faults(reachability(rules)))


def _discard_from_attempts(facts: Facts) -> None:
    """If an attempt failed due to a pod starting or stopping, drop all attempts to its endpoint."""
    connections = facts.connections
    transient = set()
    for port in facts.ports:
        attempts = connections.attempts_to(port.endpoints)
        for attempt in attempts:
            if attempt.connection.has_failed and _is_transient(facts, port, attempt, attempts):
                transient.add(attempt.endpoint)

    connections.attempts = [
        attempt for attempt in connections.attempts if attempt.endpoint not in transient
    ]
    if transient and not connections.attempts:
        facts.caveats.insert(0, "Every pod changed while being tested. Run the command again.")


def _is_transient(
    facts: Facts, port: CheckedPort, failure: Attempt, attempts: Iterable[Attempt]
) -> bool:
    """Return whether a failed attempt can be blamed on its pod starting or stopping.

    ``attempts`` holds the attempts to all endpoints of ``port``, for comparison.
    """
    endpoint = failure.endpoint
    interrupted = facts.connections.interrupted
    if endpoint in interrupted:
        return True
    if endpoint.ip not in facts.changed_ips or not failure.is_from_own_node:
        return False

    # The pod didn't change during the attempt, but an earlier or later change can still explain the
    # failure. A new pod may be marked ready before its server listens, and a server that has exited
    # looks ready until the kubelet reports the exit.
    #
    # If another replica accepted a connection, blame the change. Otherwise, look for evidence that
    # the failure is real: another replica failed too, or the pod listens on the wrong IP or port.
    has_failing_replica = False
    for attempt in attempts:
        if attempt.endpoint == endpoint or not _are_replicas(facts, attempt.endpoint, endpoint):
            continue
        if attempt.is_accepted:
            return True
        if attempt.is_from_own_node and attempt.endpoint not in interrupted:
            has_failing_replica = True
    return not (has_failing_replica or _listens_elsewhere(facts, port, endpoint))


def _are_replicas(facts: Facts, first: ServiceEndpoint, second: ServiceEndpoint) -> bool:
    """Return whether two endpoints belong to the same workload, assuming so if a pod is unknown."""
    first_pod, second_pod = facts.pods.of_endpoint(first), facts.pods.of_endpoint(second)
    if first_pod is None or second_pod is None:
        return True
    return first_pod.template_labels == second_pod.template_labels


def _listens_elsewhere(facts: Facts, port: CheckedPort, endpoint: ServiceEndpoint) -> bool:
    """Return whether the pod was found listening elsewhere, e.g. on localhost or another port."""
    pod = facts.pods.of_endpoint(endpoint)
    if pod is None:
        return False
    if facts.connections.at_localhost.get((pod.name, endpoint.port)):
        return True
    results = map(facts.connections.result_at, candidate_ports(pod, endpoint, port.spec))
    return ConnectResult.ACCEPTED in results


def _discard_endpoints_without_pods(facts: Facts) -> None:
    """Remove endpoints whose pods were deleted before we could fetch them.

    Without a pod's labels, we can't tell which selectors and NetworkPolicies match it.
    """
    for position, port in enumerate(facts.ports):
        if facts.pods.selected_by(port.service) is None:
            continue
        endpoints = [
            endpoint
            for endpoint in port.endpoints
            if endpoint.ip not in facts.changed_ips or facts.pods.of_endpoint(endpoint)
        ]
        facts.ports[position] = port._replace(endpoints=endpoints)


def _discard_from_queries(lookup: Lookup) -> None:
    """Remove queries to DNS server pods that weren't stable endpoints throughout the run."""
    path = lookup.path
    if path is None or not path.endpoints():
        return
    stable_ips = {endpoint.ip for endpoint in path.endpoints()} - path.changed_ips
    stable_ips.add(path.target.address)
    lookup.queries = [query for query in lookup.queries if ip_of(query.endpoint) in stable_ips]
