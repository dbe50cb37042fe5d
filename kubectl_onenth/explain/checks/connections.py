"""Interpret the failed test connections of ``kubectl onenth explain --connect``.

Endpoints are tested both from the node that they run on (their *own node*) and from other nodes.
Comparing the results distinguishes a broken pod from a broken network between nodes.

The test connections come from node IPs. NetworkPolicies always allow a pod's own node, but may deny
other nodes while allowing the real client pods. A failure from another node is therefore only
treated as a definite problem if no policy could have caused it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.diagnostics.checks.check_firewalls import is_network_policy_rule
from agent.diagnostics.trace.result import Effect
from agent.state.model import Family
from agent.text import MAX_NAMES, abbreviate_list, group_by, pluralize, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.explain.facts.isolation import may_deny_attempt
from kubectl_onenth.reports.cluster_report import group_nodes

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from kubectl_onenth.explain.facts.attempts import Attempt
    from kubectl_onenth.explain.facts.model import Facts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Report failed test connections, separately for each IP family."""
    attempts = group_by(facts.connections.attempts, lambda attempt: Family.of(attempt.endpoint.ip))
    for family in Family:
        for conclusion in _compare_nodes(facts, attempts.get(family, ())):
            yield replace(conclusion, family=family)


def _compare_nodes(facts: Facts, attempts: Sequence[Attempt]) -> Iterator[Conclusion]:
    own_attempts = {attempt.endpoint: attempt for attempt in attempts if attempt.is_from_own_node}
    local_failures = []
    remote_failures = []
    uncompared_failures = []
    for attempt in attempts:
        if not attempt.connection.has_failed or may_deny_attempt(facts, attempt):
            continue
        if attempt.shows_no_listener:
            continue  # listeners.py reports endpoints where nothing is listening.
        if attempt.is_from_own_node:
            local_failures.append(attempt)
        elif attempt.endpoint not in own_attempts:
            uncompared_failures.append(attempt)
        elif own_attempts[attempt.endpoint].is_accepted:
            remote_failures.append(attempt)

    if local_failures:
        unready = facts.published_unready_pods(failure.endpoint for failure in local_failures)
        yield _fails_on_own_node(local_failures).with_unready_pods(unready)
    if remote_failures:
        yield _reachable_only_from_own_node(facts, remote_failures)
    if uncompared_failures:
        yield _fails_from_other_nodes(facts, uncompared_failures)


def _fails_on_own_node(failures: Sequence[Attempt]) -> Conclusion:
    place = "its own node" if len(failures) == 1 else "their own nodes"
    endpoints = _format_endpoints(failures)
    text = f"connections to {endpoints} fail even from {place}: {_format_results(failures)}"
    return Conclusion(text, tuple(_failure_notes(failures)), _severity(failures))


def _severity(failures: Sequence[Attempt]) -> Severity:
    """Return NOTE if the connecting nodes' own rules explain every failure, or else FAULT.

    A firewall that blocks a node's own connections may still forward those of its pods.
    """
    return Severity.NOTE if all(failure.connection.rule for failure in failures) else Severity.FAULT


def _reachable_only_from_own_node(facts: Facts, failures: Sequence[Attempt]) -> Conclusion:
    """Report endpoints that are reachable from their own node but not from some other nodes."""
    notes = _failure_notes(failures)

    # Look for a single node that is involved in every failure, sometimes as the source and
    # sometimes as the destination. Such a node is the likely culprit.
    client_nodes = unique(failure.node for failure in failures)
    nodes_in_both_roles = {failure.endpoint_node for failure in failures}.intersection(client_nodes)
    common_nodes = set(nodes_in_both_roles)
    for failure in failures:
        common_nodes &= {failure.node, failure.endpoint_node}
    if len(common_nodes) == 1:
        notes.append(f"Every failed connection is to or from {common_nodes.pop()}.")

    caveat = _unknown_policies_caveat(facts)
    notes.append(caveat or "No NetworkPolicy denies these connections.")

    first = failures[0]
    if any(failure.label != first.label for failure in failures):
        kind = "pods" if all(failure.pod for failure in failures) else "endpoints"
        text = f"{kind} are reachable from their own nodes"
    elif first.pod:
        text = f"pod {first.pod} is reachable from its own node"
    else:
        text = f"{first.label} is reachable from its own node"
    severity = Severity.NOTE if caveat else _severity(failures)
    clients = "some other nodes" if nodes_in_both_roles else abbreviate_list(client_nodes)
    return Conclusion(f"{text}, but not from {clients}", tuple(notes), severity)


def _fails_from_other_nodes(facts: Facts, failures: Sequence[Attempt]) -> Conclusion:
    """Report failures to reach endpoints whose own node is unknown or couldn't run the test."""
    text = f"nodes cannot connect to {_format_endpoints(failures)}: {_format_results(failures)}"
    notes = _failure_notes(failures)
    if caveat := _unknown_policies_caveat(facts):
        return Conclusion(text, (*notes, caveat), severity=Severity.NOTE)
    endpoints = {failure.endpoint for failure in failures}
    unreachable = endpoints.difference(facts.connections.accepting(endpoints))
    return Conclusion(text, tuple(notes), _severity(failures) if unreachable else Severity.NOTE)


def _unknown_policies_caveat(facts: Facts) -> str:
    """Return a caveat if policies that we haven't seen could explain a failure, or else "".

    That is the case if NetworkPolicies couldn't be listed, or if the CNI plugin may have its own
    policy types, as Cilium and Calico do.
    """
    if facts.policies is None:
        return "NetworkPolicies could not be read, and may deny nodes but allow pods."
    for trace in facts.all_traces():
        if trace.has_cilium or any(
            map(is_network_policy_rule, trace.trace.rules_with(Effect.JUMP))
        ):
            return "The CNI plugin may have its own policies that deny nodes but allow pods."
    return ""


def _format_results(attempts: Sequence[Attempt]) -> str:
    return " or ".join(unique(attempt.connection.result.value for attempt in attempts))


def _format_endpoints(attempts: Sequence[Attempt]) -> str:
    labels = {attempt.label for attempt in attempts}
    return labels.pop() if len(labels) == 1 else pluralize(len(labels), "endpoint")


def _failure_notes(failures: Iterable[Attempt]) -> list[str]:
    """Summarize failures in a few lines of the form "from NODES to ENDPOINTS on NODE: RESULT"."""
    # Group the source nodes that got the same result from an endpoint.
    results = [(failure.node, (failure.label, _format_outcome(failure))) for failure in failures]
    endpoint_results = []
    for (endpoint, outcome), nodes in group_nodes(results).items():
        endpoint_results.append((endpoint, (abbreviate_list(nodes), outcome)))

    # Then merge the endpoints that failed in the same way from the same nodes.
    notes = []
    for (node_names, outcome), endpoints in group_nodes(endpoint_results).items():
        notes.append(f"from {node_names} to {abbreviate_list(endpoints)}{outcome}")
    if len(notes) > MAX_NAMES + 1:
        return [*notes[:MAX_NAMES], f"... and {len(notes) - MAX_NAMES} more (-o wide shows all)"]
    return notes


def _format_outcome(attempt: Attempt) -> str:
    """Format the end of a failure note, such as " on node-2, routed through eth0: refused"."""
    connection = attempt.connection
    text = ""
    if attempt.endpoint_node:
        text += f" on {attempt.endpoint_node}"
    if connection.interface and not attempt.is_from_own_node:
        text += f", routed through {connection.interface}"
    text += f": {connection.result.value}"
    if connection.rule:
        text += f"; {connection.rule} on the connecting node may be the cause"
    return text
