"""Compare each targetPort of a Service with the container ports that its pods declare.

A pod can listen on a port without declaring it, so mismatches are reported as notes, not failures.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.text import unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.objects.labels import labels_text
from kubectl_onenth.reports.lines import pod_list

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kubectl_onenth.explain.facts.model import CheckedPort, Facts
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import ServiceEndpoint

#: Maximum number of endpoints to examine per Service port.
_MAX_ENDPOINTS_PER_PORT = 200
_UNDECLARED_PORT_NOTE = "A pod can listen on an undeclared port. Run with --connect to test it."


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield a note for each targetPort that looks wrong, skipping ports without endpoints."""
    for port in facts.ports:
        if not port.endpoints:
            continue
        if port.service.is_dns_only:
            yield from _untranslated_port(facts, port)
        else:
            yield from _undeclared_port(facts, port)
            yield from _swapped_port(facts, port)


def _untried_pods(facts: Facts, port: CheckedPort) -> Iterator[tuple[ServiceEndpoint, PodObject]]:
    """Yield a limited number of the port's endpoints, each with its pod.

    Yields nothing if any endpoint accepted or refused a test connection (``--connect``). A real
    connection is better evidence than the ports declared in a pod's spec.
    """
    if facts.connections.accepting(port.endpoints) or facts.connections.refusals(port.endpoints):
        return
    for endpoint in port.endpoints[:_MAX_ENDPOINTS_PER_PORT]:
        if pod := facts.pods.of_endpoint(endpoint):
            yield endpoint, pod


def _untranslated_port(facts: Facts, port: CheckedPort) -> Iterator[Conclusion]:
    """Report a headless or ExternalName Service that seems to rely on its targetPort.

    Traffic to these Services isn't DNATed, so the port is never translated to the targetPort.
    """
    spec = port.spec
    no_effect = f"does not translate port {spec.port} to its targetPort"
    if port.service.external_name and spec.target != spec.port:
        yield Conclusion(f"an ExternalName {no_effect} {spec.target}", severity=Severity.NOTE)
        return

    for _, pod in _untried_pods(facts, port):
        target_port = pod.port_number(spec.target, spec.protocol)
        if target_port not in {0, spec.port} and not pod.declared_port(spec.port, spec.protocol):
            text = f"a headless Service {no_effect} {target_port}"
            yield Conclusion(text, (_UNDECLARED_PORT_NOTE,), severity=Severity.NOTE)
            return
    yield from _undeclared_port(facts, port)


def _undeclared_port(facts: Facts, port: CheckedPort) -> Iterator[Conclusion]:
    """Report pods that don't declare the targetPort, if the omission looks like a mistake."""
    pods_without_port = []
    workloads_with_port = set()
    untried_pods = list(_untried_pods(facts, port))
    # A terminating pod may predate a port change, so ignore it unless all pods are terminating.
    has_successor = any(not pod.metadata.deletion_timestamp for _, pod in untried_pods)
    for endpoint, pod in untried_pods:
        if not endpoint.port or pod.declared_port(endpoint.port, endpoint.protocol):
            workloads_with_port.add(labels_text(pod.template_labels))
        elif not (pod.metadata.deletion_timestamp and has_successor):
            pods_without_port.append(pod)

    # Declaring ports is optional, so a missing one is only suspicious in two cases: another
    # workload behind the Service does declare it, or every container in the pod declares some other
    # port.
    names = []
    declared_ports: list[str] = []
    for pod in pods_without_port:
        other_workloads = workloads_with_port - {labels_text(pod.template_labels)}
        if other_workloads or (pod.ports and pod.declares_ports):
            names.append(pod.name)
            declared_ports += (declared.describe(port.spec.protocol) for declared in pod.ports)
    if not names:
        return

    target_port = f"{port.spec.target}/{port.spec.protocol}".removesuffix("/TCP")
    text = f"targetPort {target_port} is not declared in {pod_list(names)}"
    if declared_ports:
        text += f", only {', '.join(unique(declared_ports))}"
    yield Conclusion(text, (_UNDECLARED_PORT_NOTE,), severity=Severity.NOTE)


def _swapped_port(facts: Facts, port: CheckedPort) -> Iterator[Conclusion]:
    """Report mixed-up ports, such as Service port "http" targeting container port "metrics"."""
    endpoint, spec = port.endpoints[0], port.spec
    pod = facts.pods.of_endpoint(endpoint)
    if not (pod and spec.name and pod.declared_port(spec.name, spec.protocol)):
        return
    for other_spec in port.service.port_specs:
        name = other_spec.name
        if name not in {"", spec.name} and pod.declared_port(name, spec.protocol) == endpoint.port:
            text = f"port {spec.name} targets {endpoint.port}, which the pods call {name}"
            yield Conclusion(text, severity=Severity.NOTE)
