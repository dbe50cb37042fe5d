"""The closing lines of ``kubectl onenth explain``: what it assumed and what it didn't check."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.check_firewalls import is_network_policy_rule
from agent.state.model import FailoverLevel
from agent.text import WIDTH, abbreviate_list, pluralize, truncate, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, has_fault
from kubectl_onenth.explain.facts.isolation import is_isolated, may_deny_attempt
from kubectl_onenth.explain.facts.node_traces import service_of, traces_of
from kubectl_onenth.explain.output.verdict import checked_nodes
from kubectl_onenth.reports.lines import pod_list

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from kubectl_onenth.explain.facts.model import Facts


#: Maximum number of label keys to compare, which limits the work that a tenant can cause.
_MAX_LABELS = 100
_NO_REQUEST = "hung servers and a client's http_proxy, because no request was sent"


def list_caveats(facts: Facts, conclusions: Sequence[Conclusion]) -> list[str]:
    """Return the assumptions and limitations as distinct sentences, most important first."""
    caveats = list(facts.caveats)
    if facts.is_dns_only and not (facts.traced_nodes() or conclusions):
        caveats.append("Specify a port (svc/NAME:PORT). An ExternalName also requires --connect.")
    if facts.changed_ips:
        endpoints = pluralize(len(facts.changed_ips), "endpoint")
        caveats.append(f"{endpoints} changed during the check. Transient failures are ignored.")

    for path in facts.paths():
        caveats += _network_policy_caveats(path)
        caveats += _program_caveats(path)
    if _has_passed(facts, conclusions):
        caveats += _selected_pod_caveats(facts)
        caveats += _traffic_policy_caveats(facts)
        caveats += _failover_caveats(facts)
        caveats += _unsupported_node_caveats(facts)

    if facts.dns:
        caveats += facts.dns.caveats
    return unique(map(truncate, caveats))


def unchecked_subjects(facts: Facts, conclusions: Sequence[Conclusion]) -> dict[str, str]:
    """Return what could still break connections even though the checks passed.

    The result maps a short label, such as "return routes", to a longer description for ``-o wide``.
    It is empty if a definite failure was found or no node responded.
    """
    if not _has_passed(facts, conclusions):
        return {}

    subjects = {}
    if not facts.connections.is_requested:
        subjects["servers (--connect)"] = (
            f"application and DNS servers, and the network between nodes (--connect); {_NO_REQUEST}"
        )
    else:
        subjects["responses (no request was sent)"] = _NO_REQUEST
        if any(endpoint.protocol != "tcp" for endpoint in facts.endpoints()):
            subjects["UDP between nodes"] = "UDP and SCTP between nodes"

    if not facts.client.pod:
        subjects["clients (--from)"] = (
            "a client's own path, egress policies and DNS (--from pod/NAME)"
        )
    subjects["return routes"] = "whether replies take the same route, as strict rp_filter requires"
    if any(trace.destination.is_external for trace in facts.client_traces()):
        subjects["external network"] = "the path from external clients to the nodes"
    subjects["MTU"] = "the MTU"
    return subjects


def brief_caveats(caveats: Sequence[str], subjects: Collection[str]) -> list[str]:
    """Condense the caveats to at most two sentences, for output without ``-o wide``.

    The first is the most important caveat. The second lists up to three ``subjects``, as in "Not
    checked: return routes; see -o wide." If there are no subjects but a caveat was omitted, it just
    points to ``-o wide``.
    """
    lines = list(caveats[:1])
    if subjects:
        texts = (f"Not checked: {', '.join(list(subjects)[:n])}; see -o wide." for n in (3, 2, 1))
        lines.append(next(text for text in texts if len(text) <= WIDTH))
    elif lines != list(caveats):
        lines.append("-o wide shows all caveats.")
    return lines


def _has_passed(facts: Facts, conclusions: Sequence[Conclusion]) -> bool:
    return bool(checked_nodes(facts)) and not has_fault(conclusions)


def _failover_caveats(facts: Facts) -> Iterator[str]:
    """Yield a caveat if any nodes don't have failover, which routes around dead endpoints.

    The nodes' responses don't say why it is off, so the caveat points to the status command.
    """
    nodes = set()
    for node, response in facts.client_responses.items():
        for trace in traces_of(response):
            if trace.failover and trace.failover.node_level == str(FailoverLevel.NONE):
                nodes.add(node)
    if nodes:
        where = pluralize(len(nodes), "node")
        yield f"Failover is off or unavailable on {where}; see 'kubectl onenth status'."


def _unsupported_node_caveats(facts: Facts) -> Iterator[str]:
    nodes = unique(endpoint.node for endpoint in facts.endpoints())
    if unsupported := [node for node in nodes if facts.is_unsupported(node)]:
        yield f"The last hop wasn't traced on nodes without onenth: {abbreviate_list(unsupported)}."


def _network_policy_caveats(facts: Facts) -> Iterator[str]:
    if not is_isolated(facts):
        return
    for attempt in facts.connections.attempts:
        if not attempt.is_accepted and may_deny_attempt(facts, attempt):
            yield "Failed connections from nodes are ignored: a NetworkPolicy may deny them."
    yield "The result assumes that the CNI plugin enforces NetworkPolicies."


def _traffic_policy_caveats(facts: Facts) -> Iterator[str]:
    for trace in facts.client_traces():
        service = facts.services.get(service_of(trace.destination))
        if service is None or service.has_health_check or trace.trace.endpoints:
            continue
        is_local = service.is_local(trace.destination, trace.family, trace.sender.origin)
        if is_local and trace.destination.is_external and facts.client.is_unspecified:
            yield "Only the nodes with an endpoint serve external clients."


def _program_caveats(facts: Facts) -> Iterator[str]:
    """Mention software that handles the packets in ways that the rules don't show."""
    for trace in facts.all_traces():
        if trace.has_cilium:
            yield "Cilium bypasses these rules for pods, whose connections get no failover."
        for rule in trace.trace.queues:
            if not is_network_policy_rule(rule):
                yield f"A userspace program can drop connections queued by {rule}."


def _selected_pod_caveats(facts: Facts) -> Iterator[str]:
    """Yield up to two caveats about the selector of each Service that has endpoints.

    The first names the labels in which the endpoints' pods differ, in case the selector matches
    more than one workload. The second lists the selected pods that aren't endpoints.
    """
    serving_pods = {endpoint.pod for endpoint in facts.endpoints()}
    for service in unique(port.service for port in facts.ports if port.endpoints):
        pods = facts.pods.selected_by(service) or ()
        label_sets = [pod.template_labels for pod in pods if pod.name in serving_pods]
        differences = []
        for key in sorted({key for labels in label_sets for key in labels})[:_MAX_LABELS]:
            values = unique(labels.get(key, "unset") for labels in label_sets)
            if len(values) > 1:
                differences.append(f"{key} ({abbreviate_list(values)})")
        if differences:
            yield f"The selector matches pods that differ in {abbreviate_list(differences)}."
        if unused_pods := [pod.name for pod in pods if pod.name not in serving_pods]:
            yield f"Selected but not currently serving these ports: {pod_list(unused_pods)}."
