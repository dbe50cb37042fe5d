"""Compare a Service with its pods: why it has no endpoints, and whether its ports match."""

import difflib
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from agent.diagnostics.probe.model import Outcome
from agent.text import (
    MAX_NAMES,
    abbreviate_list,
    fitting_list,
    format_age,
    group_by,
    pluralize,
    truncate,
    unique,
)
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, pod_list
from kubectl_onenth.explain.facts import CheckedPort, Facts
from kubectl_onenth.objects.pod_object import PodObject, labels_text
from kubectl_onenth.objects.readiness import (
    pods_by_state,
    quoted_cause,
    unready_container,
    why_not_ready,
)
from kubectl_onenth.objects.service_facts import PortSpec, ServiceFacts
from kubectl_onenth.reports.responses import parse_time

#: Labels with at least this difflib similarity to the selector are shown as a likely typo.
_TYPO_SIMILARITY = 0.8
#: Limits on the cost of that search: the number of label sets, and the characters in each.
_MAX_LABEL_SETS = 2000
_MAX_LABELS_LENGTH = 200
#: About how much of a pod's error message goes in a conclusion, and in its brief form.
_MAX_CAUSE_LENGTH = 120
_MAX_BRIEF_LENGTH = 85
#: The termination reasons with which containerd and CRI-O say that there is no log.
_NEVER_STARTED = {"StartError", "ContainerCannotRun"}
#: Maximum number of endpoints to examine per Service port.
_MAX_ENDPOINTS_PER_PORT = 200
#: How long a container's exit is worth mentioning.
_RECENT_SECONDS = 600
_UNDECLARED_PORT_NOTE = "A pod can listen on an undeclared port. Run with --connect to test it."


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield the cause for each port without endpoints, and notes about the others' pods."""
    for port in facts.ports:
        if port.endpoints:
            yield from _undeclared_port(facts, port)
            yield from _published_unready_pods(facts, port)
        elif not port.service.external_name:
            yield replace(why_no_endpoints(facts, port), family=port.family)


def check_restarts(facts: Facts) -> Iterator[Conclusion]:
    """Yield a note about the latest restart of an endpoint, since probes see only the present."""
    restarts = []
    for pod in filter(None, map(facts.pods.of_endpoint, facts.endpoints())):
        for status in pod.container_statuses:
            exited = (status.last_state or {}).get("terminated")
            if exited is None:
                continue
            age = facts.read_at - (parse_time(exited.finished_at or "") or 0)
            # An init container may well have been retried before the pod became ready.
            if age < _RECENT_SECONDS and pod.container(status.name):
                reason = exited.reason or f"exit code {exited.exit_code}"
                restarts.append((max(round(age), 0), pod, status, reason))
    if not restarts:
        return

    restarts.sort(key=lambda restart: restart[0])
    age, pod, status, reason = restarts[0]
    notes = [
        f"Container {status.name} has had {pluralize(status.restart_count, 'restart')}.",
        _previous_log(pod, status.name),
    ]
    if others := [each.name for _, each, _, _ in restarts if each is not pod]:
        notes.append(f"Also restarted recently: {pod_list(others)}.")
    text = f"pod {pod.name} restarted {format_age(age)} ago ({reason})"
    yield Conclusion(text, tuple(notes), Severity.NOTE)


def _previous_log(pod: PodObject, container: str) -> str:
    command = f"kubectl -n {pod.namespace} logs {pod.name} -c {container} --previous"
    return f"'{command}' shows the log of the last run."


def check_client(facts: Facts) -> Iterator[Conclusion]:
    """Yield a note if Multus has moved the client's default route, unless a probe disproves it."""
    pod = facts.client.pod
    is_confirmed = any(cell.fate.outcome is Outcome.ACCEPTED for cell in facts.evidence.cells)
    if pod and (network := pod.default_route_network) and not (is_confirmed or facts.is_dns_only):
        text = f"pod {pod.name} has its default route on {network}, and may not reach cluster IPs"
        yield Conclusion(text, severity=Severity.INCONCLUSIVE if facts.connect else Severity.NOTE)


def remarks(facts: Facts) -> Iterator[Conclusion]:
    """Yield a note if pods are being deleted, since the probes that they fail don't count."""
    replaced = set(facts.first_endpoints).difference(facts.endpoints())
    names = {each.pod for each in replaced if each.pod and not facts.pods.of_endpoint(each)}
    for service in unique(port.service for port in facts.ports):
        for pod in facts.pods.selected_by(service) or ():
            node = facts.nodes.get(pod.spec.node_name)
            if pod.metadata.deletion_timestamp and node and node.is_ready:  # or else it's stuck
                names.add(pod.name)
    if names and facts.connect:
        text = f"a rollout or scale-down is in progress, and removes {pod_list(sorted(names))}"
        yield Conclusion(
            text, severity=Severity.NOTE, brief="a rollout or scale-down is in progress"
        )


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

    names = pod_list((pod.name for pod in ready_pods), fitting_list)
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
    nodes = unique(each.spec.node_name for each in affected)
    if all(name in facts.nodes and not facts.nodes[name].is_ready for name in nodes):
        # Without its kubelet, the rest of a pod's status is out of date.
        subject = f"node {nodes[0]} is" if len(nodes) == 1 else f"nodes {fitting_list(nodes)} are"
        remedy = f"'kubectl describe node {nodes[0]}' shows why."
        affects = f"This affects {pod_list(each.name for each in affected)}: {state}."
        text = f"no pod is ready: {subject} not ready"
        return Conclusion(text, (affects, remedy), unchecked=tuple(nodes))

    text = f"no pod is ready: {state}"
    notes = [f"This affects {pod_list(each.name for each in affected)}."]
    notes += [f"{pod_list(each.name for each in group)}: {other}" for other, group in others]

    cause = " ".join(quoted_cause(pod, facts.events.get((pod.namespace, pod.name), ())).split())
    brief = ""
    if cause:
        text += f": {_shorten_error_chain(cause, _MAX_CAUSE_LENGTH)}"
        # The message says more than the state does, but should still say which probe has failed.
        probe = (
            "".join(cause.partition(" probe failed: ")[:2]) if " probe failed: " in cause else ""
        )
        errors = _shorten_error_chain(cause.removeprefix(probe), _MAX_BRIEF_LENGTH - len(probe))
        brief = f"no pod is ready: {probe}{errors}"
    if cause and cause not in text:
        notes.append(f"The full message: {cause}")

    status = unready_container(pod)
    exited = (status.last_state or {}).get("terminated") if status else None
    describe = f"kubectl -n {pod.namespace} describe pod {pod.name}"
    if status and exited and exited.reason not in _NEVER_STARTED:
        notes.append(_previous_log(pod, status.name))
        notes.append(f"'{describe}' shows whether a liveness probe killed it.")
    elif not cause:
        notes.append(f"'{describe}' shows its events.")
    return Conclusion(text, tuple(notes), brief=brief)


def _shorten_error_chain(message: str, length: int) -> str:
    """Shorten a wrapped Go error to its innermost causes, which say what actually went wrong."""
    errors = truncate(message, keep_end=True).removesuffix(": unknown").split(": ")
    while len(errors) > 1 and len(": ".join(errors)) > length:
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
    notes += _similar_labels(service.selector, pods)
    if facts.other_namespaces:
        notes.append(
            f"Pods in {abbreviate_list(facts.other_namespaces)} match, but a Service selects"
            " only pods in its own namespace."
        )
    if not notes:
        notes.append("No pod in the namespace has a similar label.")
    events = f"kubectl -n {service.namespace} get events --field-selector reason=FailedCreate"
    notes.append(f"Its workload may be scaled to 0, or unable to create pods: see '{events}'.")
    text = f"{subject} matches the selector {labels_text(service.selector)}"
    return Conclusion(text, tuple(notes))


def _similar_labels(selector: Mapping[str, str], pods: Iterable[PodObject]) -> Iterator[str]:
    """Yield a note about each group of pods whose labels nearly match, which suggests a typo."""
    values = set(selector.values())

    def related_labels(pod: PodObject) -> str:
        # A label is unlikely to have a typo in both its key and its value.
        labels = {k: v for k, v in pod.labels.items() if k in selector or v in values}
        return labels_text(labels)[:_MAX_LABELS_LENGTH]

    groups = group_by((pod for pod in pods if not pod.has_terminated), related_labels)
    wanted, candidates = labels_text(selector)[:_MAX_LABELS_LENGTH], [*groups][:_MAX_LABEL_SETS]
    similar = difflib.get_close_matches(wanted, candidates, MAX_NAMES, _TYPO_SIMILARITY)
    partial = [labels for labels in candidates if {*labels.split(",")} < {*wanted.split(",")}]
    for labels in unique([*similar, *partial])[:MAX_NAMES]:
        names = [pod.name for pod in groups[labels]]
        yield f"{pluralize(len(names), 'pod has', 'pods have')} {labels}: {abbreviate_list(names)}"


def _published_unready_pods(facts: Facts, port: CheckedPort) -> Iterator[Conclusion]:
    """Report endpoints whose pods aren't ready, and may accept connections but fail requests."""
    pods = filter(None, map(facts.pods.of_endpoint, port.endpoints[:_MAX_ENDPOINTS_PER_PORT]))
    unready = list(filter(why_not_ready, pods))
    if unready and port.service.publishes_unready_pods:
        names = pod_list((pod.name for pod in unready), fitting_list)
        text = f"publishNotReadyAddresses sends clients to the unready {names}"
        note = f"Pod {unready[0].name} is not ready: {why_not_ready(unready[0])}."
        yield Conclusion(text, (note,), Severity.NOTE)


def _undeclared_port(facts: Facts, port: CheckedPort) -> Iterator[Conclusion]:
    """Report pods that declare other ports, but not the one that connections go to.

    Declaring ports is optional, so a test connection is better evidence, if there was one.
    """
    if facts.evidence.accepting(port.endpoints) or facts.evidence.refusals(port.endpoints):
        return
    pods = [
        pod
        for endpoint in port.endpoints[:_MAX_ENDPOINTS_PER_PORT]
        if endpoint.port and (pod := facts.pods.of_endpoint(endpoint)) and pod.declares_ports
        if not (pod.declared_port(endpoint.port, endpoint.protocol) or why_not_ready(pod))
    ]
    if declared := unique(each.describe(port.spec.protocol) for pod in pods for each in pod.ports):
        wanted = f"targetPort {port.spec.target}"
        if port.service.is_dns_only:
            wanted = f"port {port.spec.port}"
        wanted = f"{wanted}/{port.spec.protocol}".removesuffix("/TCP")
        names = pod_list(pod.name for pod in pods)
        text = f"{wanted} is not declared in {names}, only {', '.join(declared)}"
        yield Conclusion(text, (_UNDECLARED_PORT_NOTE,), severity=Severity.NOTE)
