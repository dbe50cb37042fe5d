"""Check that a Service's EndpointSlices list only existing pods that its selector matches."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.text import abbreviate_list
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.reports.lines import endpoint_list

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kubectl_onenth.explain.facts.model import CheckedPort, Facts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Report endpoints whose pod is gone, and IPs that belong to no pod that the Service selects.

    A hand-written EndpointSlice is one possible source of such IPs.
    """
    for port in facts.ports:
        yield from _stale_endpoints(facts, port)
        without_pod = [endpoint.ip for endpoint in port.endpoints if not endpoint.pod]
        if port.service.is_dns_only or not without_pod:
            continue

        pod_ips: set[str] = set()
        for pod in facts.pods.selected_by(port.service) or ():
            pod_ips.update(pod.ips.values())
        foreign_ips = [ip for ip in without_pod if ip not in pod_ips]
        if pod_ips and foreign_ips:
            text = (
                f"the EndpointSlices list {abbreviate_list(foreign_ips)}, which no selected pod has"
            )
            yield Conclusion(text, severity=Severity.NOTE)


def _stale_endpoints(facts: Facts, port: CheckedPort) -> Iterator[Conclusion]:
    """Report endpoints whose pod is gone, as a failure if a trace or a connection confirms it.

    The objects alone prove nothing, as a slice can list pods in another cluster or network.
    """
    accepting = facts.connections.accepting(port.endpoints)
    ignored_ips = facts.changed_ips.union(endpoint.ip for endpoint in accepting)
    stale = [
        endpoint
        for endpoint in port.endpoints
        if endpoint.ip not in ignored_ips and facts.pods.is_gone(port.service, endpoint)
    ]
    if not stale:
        return

    ips = {endpoint.ip for endpoint in stale}
    faults = (fault for trace in facts.all_traces() for fault in trace.faults)
    is_unrouted = any(ips.intersection(fault.endpoints) for fault in faults)
    attempts = facts.connections.attempts_to(stale)
    has_failed = is_unrouted or any(attempt.connection.has_failed for attempt in attempts)

    text = f"the EndpointSlices look stale: found no {endpoint_list(stale)}"
    text += f" at {abbreviate_list(sorted(ips))}"
    note = "The Service has no selector, so Kubernetes doesn't keep its endpoints up to date."
    notes = () if port.service.selector else (note,)
    yield Conclusion(text, notes, Severity.FAULT if has_failed else Severity.NOTE, port.family)
