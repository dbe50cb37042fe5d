"""Explain why a Service has no endpoints, by examining its selector and its pods."""

from __future__ import annotations

import difflib
import operator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.diagnostics.checks.connections import ConnectResult
from agent.text import MAX_NAMES, abbreviate_list, group_by, pluralize, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion
from kubectl_onenth.objects.labels import labels_text
from kubectl_onenth.objects.readiness import readiness_probe, unready_container, why_not_ready
from kubectl_onenth.objects.service_facts import PortSpec, ServiceEndpoint, ServiceFacts
from kubectl_onenth.reports.lines import pod_list

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from kubectl_onenth.explain.facts.model import CheckedPort, Facts
    from kubectl_onenth.objects.pod_object import PodObject

#: Two label values with at least this difflib similarity ratio are treated as a likely typo.
_TYPO_SIMILARITY = 0.8
#: Limits on the cost of the typo search: how many distinct label sets are compared with the
#: selector, and how many characters of each value (63 is the maximum that Kubernetes allows).
_MAX_LABEL_SETS = 2000
_MAX_VALUE_LENGTH = 63


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield the cause for each port without endpoints, ignoring ExternalName Services."""
    for port in facts.ports:
        if not (port.endpoints or port.service.external_name):
            yield replace(_why_no_endpoints(facts, port), family=port.family)


def _why_no_endpoints(facts: Facts, port: CheckedPort) -> Conclusion:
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
        return _no_ready_pod(facts, port, pods)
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


def _no_ready_pod(facts: Facts, port: CheckedPort, pods: Sequence[PodObject]) -> Conclusion:
    """Report the most common reason why the pods aren't ready, with other reasons in the notes."""
    pods_by_state = group_by(pods, why_not_ready)
    most_common_state = max(pods_by_state, key=lambda state: len(pods_by_state[state]))
    notes: list[str] = []
    for state, pods_in_state in pods_by_state.items():
        names = pod_list(pod.name for pod in pods_in_state)
        if state == most_common_state:
            notes.insert(0, f"This affects {names}.")
        else:
            notes.append(f"{names}: {state}")
    notes += _container_notes(facts, port, pods_by_state[most_common_state][0])
    return Conclusion(f"no pod is ready: {most_common_state}", tuple(notes))


def _container_notes(facts: Facts, port: CheckedPort, pod: PodObject) -> Iterator[str]:
    """Yield troubleshooting hints for the pod's unready container.

    After a crash, the hint is the command that shows the previous log. Otherwise, the hints say why
    the container is waiting, and what happened when we connected to its readiness probe's port.
    """
    status = unready_container(pod)
    if status is None:
        return
    if "terminated" in (status.last_state or {}):
        command = f"kubectl -n {pod.namespace} logs {pod.name} -c {status.name} --previous"
        yield f"'{command}' shows the log of the last run."
        return

    waiting = (status.state or {}).get("waiting")
    if waiting and waiting.message:
        yield _shorten_error_chain(waiting.message)

    probe = readiness_probe(pod, status)
    if probe is None:
        return
    ip = pod.ips.get(port.family, "")
    probe_port = pod.port_number(probe.port, "tcp")
    target_port = pod.port_number(port.spec.target, "tcp")
    probe_result = facts.connections.result_at(ServiceEndpoint(ip, probe_port, "tcp"))
    target_result = facts.connections.result_at(ServiceEndpoint(ip, target_port, "tcp"))
    if probe_result is ConnectResult.REFUSED and target_result is ConnectResult.ACCEPTED:
        yield f"Nothing listens on the probe's port {probe_port}, but port {target_port} is open."
    elif probe_result:
        yield f"Port {probe_port}: {probe_result.value}."


def _shorten_error_chain(message: str) -> str:
    """Shorten a wrapped Go error to what failed and why: "a: b: c: d" becomes "a: ...: c: d"."""
    errors = message.split(": ")
    if len(errors) <= 3:
        return message
    return ": ".join([errors[0], "...", *errors[-2:]])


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
