"""Compare a Service with its pods: why it has no endpoints, and whether its ports match."""

from __future__ import annotations

import difflib
import operator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.text import MAX_NAMES, abbreviate_list, pluralize, truncate, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.objects.pod_object import labels_text
from kubectl_onenth.objects.readiness import (
    pods_by_state,
    quoted_cause,
    unready_container,
    why_not_ready,
)
from kubectl_onenth.reports.lines import pod_list

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from kubectl_onenth.explain.facts import CheckedPort, Facts
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import PortSpec, ServiceEndpoint, ServiceFacts

#: Two label values with at least this difflib similarity ratio are treated as a likely typo.
_TYPO_SIMILARITY = 0.8
#: Limits on the cost of the typo search: how many distinct label sets are compared with the
#: selector, and how many characters of each value (63 is the maximum that Kubernetes allows).
_MAX_LABEL_SETS = 2000
_MAX_VALUE_LENGTH = 63
#: About how much of a pod's error message goes on the first line.
_MAX_CAUSE_LENGTH = 120
#: The termination reasons with which containerd and CRI-O say that there is no log.
_NEVER_STARTED = {"StartError", "ContainerCannotRun"}
#: Maximum number of endpoints to examine per Service port.
_MAX_ENDPOINTS_PER_PORT = 200
_UNDECLARED_PORT_NOTE = "A pod can listen on an undeclared port. Run with --connect to test it."


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield the cause for each port without endpoints, and notes about undeclared ports."""
    for port in facts.ports:
        if port.endpoints:
            yield from _undeclared_port(facts, port)
        elif not port.service.external_name:
            yield replace(why_no_endpoints(facts, port), family=port.family)


def why_no_endpoints(facts: Facts, port: CheckedPort) -> Conclusion:
    """Return the cause for a port that has no endpoints."""
    service, spec, family, _ = port
    pods = facts.pods.selected_by(service)
    if pods is None:
        # The Service has no selector, or its pods couldn't be listed.
        reasons = service.why_no_endpoints(spec, family) or ["no address is ready"]
        selector = "" if service.selector else " and no selector"
        return Conclusion(f"the Service has no endpoints{selector}: {' and '.join(reasons)}")
    if not pods:
        return _unmatched_selector(facts, service)

    has_target_port = any(pod.port_number(spec.target, spec.protocol) for pod in pods)
    if not (has_target_port or service.is_dns_only):
        return _unknown_port_name(spec, pods)
    ready_pods = [pod for pod in pods if not why_not_ready(pod)]
    if not ready_pods:
        return _no_ready_pod(facts, pods)
    if not any(family in pod.ips for pod in ready_pods):
        return Conclusion(f"the pods have no {family.value} address")

    names = pod_list(pod.name for pod in ready_pods)
    notes = tuple(service.why_no_endpoints(spec, family))
    return Conclusion(f"the EndpointSlices are missing the ready {names} for port {spec}", notes)


def _unknown_port_name(spec: PortSpec, pods: Sequence[PodObject]) -> Conclusion:
    named_ports = []
    for pod in pods:
        named_ports += [port.describe(spec.protocol) for port in pod.ports if port.name]
    return Conclusion(
        f"targetPort is {spec.target}, but no pod has a {spec.protocol} port with this name",
        (f"The pods have {', '.join(unique(named_ports)) or 'no named ports'}.",),
    )


def _no_ready_pod(facts: Facts, pods: Sequence[PodObject]) -> Conclusion:
    """Report the most common reason why the pods aren't ready, with other reasons in the notes."""
    (state, affected), *others = pods_by_state(pods).items()
    pod = affected[0]
    text = f"no pod is ready: {state}"
    notes = [f"This affects {pod_list(each.name for each in affected)}."]
    notes += [f"{pod_list(each.name for each in group)}: {other}" for other, group in others]

    cause = " ".join(quoted_cause(pod, facts.events.get((pod.namespace, pod.name), ())).split())
    if cause:
        text += f": {_shorten_error_chain(cause)}"
    if cause and cause not in text:
        notes.append(f"The full message: {cause}")

    status = unready_container(pod)
    exited = (status.last_state or {}).get("terminated") if status else None
    if status and exited and exited.reason not in _NEVER_STARTED:
        command = f"kubectl -n {pod.namespace} logs {pod.name} -c {status.name} --previous"
        notes.append(f"'{command}' shows the log of the last run.")
    elif not cause:
        notes.append(f"'kubectl -n {pod.namespace} describe pod {pod.name}' shows its events.")
    return Conclusion(text, tuple(notes))


def _shorten_error_chain(message: str) -> str:
    """Shorten a wrapped Go error to its innermost causes, which say what actually went wrong."""
    errors = truncate(message, keep_end=True).removesuffix(": unknown").split(": ")
    while len(errors) > 1 and len(": ".join(errors)) > _MAX_CAUSE_LENGTH:
        del errors[0]
    return truncate(": ".join(errors), 2 * _MAX_CAUSE_LENGTH, keep_end=True)


def _unmatched_selector(facts: Facts, service: ServiceFacts) -> Conclusion:
    pods = facts.pods.in_namespace(service.namespace)
    subject = "no pod"
    notes = []
    terminated_pods = [pod.name for pod in pods if pod.has_terminated and service.selects(pod)]
    if terminated_pods:
        subject = "no running pod"
        notes.append(f"Matching, but completed or failed: {pod_list(terminated_pods)}.")
    for labels, names in _similar_labels(service.selector, pods):
        notes.append(
            f"{pluralize(len(names), 'pod has', 'pods have')} {labels}: {abbreviate_list(names)}"
        )
    if facts.other_namespaces:
        notes.append(
            f"Pods in {abbreviate_list(facts.other_namespaces)} match, but a Service selects"
            " only pods in its own namespace."
        )
    if not notes:
        notes.append("No pod in the namespace has a similar label.")
    notes.append("Not checked: whether its workload is scaled to 0, or cannot create pods.")
    text = f"{subject} matches the selector {labels_text(service.selector)}"
    return Conclusion(text, tuple(notes))


def _similar_labels(
    selector: Mapping[str, str], pods: Iterable[PodObject]
) -> list[tuple[str, list[str]]]:
    """Find pod labels that nearly match the selector, which suggests a typo.

    Returns up to ``MAX_NAMES`` pairs of formatted labels and the names of the pods that have them.
    Label sets with the most exact matches come first.
    """
    values = set(selector.values())
    names_by_labels: dict[frozenset[tuple[str, str]], list[str]] = {}
    for pod in pods:
        # Keep the labels that share a key or a value with the selector. A label is unlikely to have
        # a typo in both its key and its value.
        related = [
            (key, value) for key, value in pod.labels.items() if key in selector or value in values
        ]
        if related and not pod.has_terminated:
            names_by_labels.setdefault(frozenset(related), []).append(pod.name)

    wanted = set(selector.items())
    best_first = sorted(names_by_labels, key=lambda labels: -len(labels & wanted))
    similar = []
    for labels in best_first[:_MAX_LABEL_SETS]:
        can_be_typo = all(_is_similar(selector.get(key, value), value) for key, value in labels)
        if can_be_typo:
            similar.append((labels_text(dict(labels)), names_by_labels[labels]))
    return similar[:MAX_NAMES]


def _is_similar(wanted: str, actual: str) -> bool:
    """Return whether two label values are equal, or close enough for one to be a typo."""
    wanted, actual = wanted.lower()[:_MAX_VALUE_LENGTH], actual.lower()[:_MAX_VALUE_LENGTH]
    if sorted(wanted) == sorted(actual) or wanted.startswith(actual) or actual.startswith(wanted):
        return True
    if len(wanted) == len(actual) and sum(map(operator.ne, wanted, actual)) == 1:
        return True
    return difflib.SequenceMatcher(None, wanted, actual).ratio() >= _TYPO_SIMILARITY


def _untried_pods(facts: Facts, port: CheckedPort) -> Iterator[tuple[ServiceEndpoint, PodObject]]:
    """Yield a limited number of the port's endpoints, each with its pod.

    Yields nothing if any endpoint accepted or refused a test connection (``--connect``). A real
    connection is better evidence than the ports declared in a pod's spec.
    """
    if facts.evidence.accepting(port.endpoints) or facts.evidence.refusals(port.endpoints):
        return
    for endpoint in port.endpoints[:_MAX_ENDPOINTS_PER_PORT]:
        if pod := facts.pods.of_endpoint(endpoint):
            yield endpoint, pod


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

    kind, number = (
        ("port", port.spec.port) if port.service.is_dns_only else ("targetPort", port.spec.target)
    )
    wanted = f"{number}/{port.spec.protocol}".removesuffix("/TCP")
    text = f"{kind} {wanted} is not declared in {pod_list(names)}"
    if declared_ports:
        text += f", only {', '.join(unique(declared_ports))}"
    yield Conclusion(text, (_UNDECLARED_PORT_NOTE,), severity=Severity.NOTE)
