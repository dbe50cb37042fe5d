"""Work out why pods refused the test connections of ``kubectl onenth explain --connect``.

If a pod refuses a connection from its own node and no rule on the node is involved, usually nothing
is listening on that IP and port. To find the misconfiguration, we look at where the pod does
listen, and at how it differs from the pods that accepted.

We can't see the rules inside a pod. A service mesh's redirect to a missing sidecar also refuses
connections, so that remains a possible cause unless the port is closed on localhost too.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from agent.addresses import WILDCARDS, Family
from agent.diagnostics.probe.model import ConnectResult
from agent.text import abbreviate_list, fitting_list
from kubectl_onenth.explain.checks.conclusion import Conclusion, endpoint_list
from kubectl_onenth.explain.evidence import Attempt, candidate_ports
from kubectl_onenth.explain.facts import CheckedPort, Facts
from kubectl_onenth.objects.pod_object import PodObject, labels_text
from kubectl_onenth.objects.readiness import why_not_ready
from kubectl_onenth.objects.service_facts import PortSpec, ServiceEndpoint, ServiceFacts

_RULES_IN_POD = "rules inside the pod, such as a service mesh's redirect to a missing sidecar"
_NO_PORT_FORWARD = (
    "Could not port-forward to check whether the server listens only on localhost, or rules inside"
    " the pod refuse connections."
)


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield the most likely cause for each Service port whose pods refused connections.

    If no known cause fits, report what was observed instead.
    """
    for port in facts.ports:
        if refusals := facts.evidence.refusals(port.endpoints):
            yield replace(_RefusedPort(facts, port, refusals).conclusion(), family=port.family)


class _RefusedPort:
    """Tests possible explanations for the refused connections to one Service port.

    Each ``wrong_*`` or ``only_*`` method tests one explanation, and returns None if it doesn't fit.

    Several pods may have refused, so we pick one to examine, called "the pod" below. We prefer a
    pod that also got test connections on its other ports and IPs, which show where it does listen.
    """

    def __init__(self, facts: Facts, port: CheckedPort, refusals: Sequence[Attempt]) -> None:
        self._facts = facts
        self._port = port
        self._refusing = [refusal.endpoint for refusal in refusals]
        self._accepting = facts.evidence.accepting(port.endpoints)
        probed = filter(facts.evidence.result_at, self._refusing)
        self._endpoint = next(probed, self._refusing[0])
        self._pod = facts.pods.of_endpoint(self._endpoint)
        self._pod_name = self._pod.name if self._pod else self._endpoint.pod

    def conclusion(self) -> Conclusion:
        """Return the first explanation that fits, along with any others that remain possible."""
        if self._has_restarted():  # so its ports were tried at different stages of its life
            return Conclusion(f"pod {self._pod_name} refused connections while it was restarting")

        cause = self.wrong_family() or self.only_localhost()
        # While a pod is starting, its open ports and its labels are no evidence of a mistake.
        if cause is None and self._pod and not why_not_ready(self._pod):
            cause = self.wrong_pods() or self.wrong_port()
        cause = cause or self.observation()

        is_checked = (self._pod_name, self._endpoint.port) in self._facts.evidence.at_localhost
        if self._pod_name and self._endpoint.protocol == "tcp" and not is_checked:
            return replace(cause, notes=(*cause.notes, _NO_PORT_FORWARD))
        return cause

    def wrong_family(self) -> Conclusion | None:
        """Detect a dual-stack pod that refuses on IPv6 but accepts on IPv4, or vice versa."""
        endpoint = self._endpoint
        family = self._port.family.value
        for listener in self._other_ports(ConnectResult.ACCEPTED):
            if listener.ip == endpoint.ip:
                continue
            text = (
                f"the server listens on {endpoint.port_text} only with"
                f" {Family.of(listener.ip).value}, but the Service has {family} endpoints"
            )
            note = f"Pod {self._pod_name} refuses on {endpoint.ip} but accepts on {listener.ip}."
            remedy = (
                f"Make the server also listen on {family}, or give the Service only the other"
                " family."
            )
            other_cause = f"If the server already listens on {family}, look for {_RULES_IN_POD}."
            return Conclusion(text, (note, remedy, other_cause))
        return None

    def only_localhost(self) -> Conclusion | None:
        """Detect a port that refuses on the pod IP, but accepts a port-forward to localhost."""
        endpoint = self._endpoint
        if not self._facts.evidence.at_localhost.get((self._pod_name, endpoint.port)):
            return None
        wildcard = WILDCARDS[self._port.family]
        notes = (
            f"Connection refused on the IP of {endpoint_list(self._refusing)}.",
            f"A port-forward to pod {self._pod_name} succeeded.",
            f"Make the server listen on {wildcard} if 'ss -lnt' in the pod shows that it doesn't.",
            f"Otherwise, look for {_RULES_IN_POD}.",
        )
        text = (
            f"{endpoint.port_text} is reachable only on localhost: the server is bound to it, or"
            " rules inside the pod refuse others"
        )
        return Conclusion(text, notes, brief=text.partition(":")[0])

    def wrong_pods(self) -> Conclusion | None:
        """Detect an overly broad selector: the refusing and accepting pods differ in labels."""
        accepting_pods = self._pods_of(self._accepting)
        refusing_pods = self._pods_of(self._refusing)
        if not (accepting_pods and refusing_pods and self._port.service.selector):
            return None

        labels = _exclusive_labels(accepting_pods, refusing_pods)
        if not (labels or _exclusive_labels(refusing_pods, accepting_pods)):
            return None

        notes = [f"The same port is open in {endpoint_list(self._accepting)}."]
        # A pod that declares the port is probably meant to serve it, so don't suggest excluding it.
        if labels and not any(map(self._declares_port, refusing_pods)):
            notes.append(f"To exclude the others, add {labels} to the selector.")
        subject = f"the selector also matches {endpoint_list(self._refusing, fitting_list)}"
        text = f"{subject}, where nothing listens on {self._endpoint.port_text}"
        return Conclusion(text, tuple(notes), brief=subject)

    def wrong_port(self) -> Conclusion | None:
        """Detect a pod that listens on a different port or protocol than clients are sent to."""
        service, spec, _, _ = self._port
        endpoint, pod = self._endpoint, self._pod
        if pod is None or self._accepting:
            return None

        listeners = self._other_ports(ConnectResult.ACCEPTED)
        target_port = pod.port_number(spec.target, spec.protocol)
        if service.is_dns_only and endpoint._replace(port=target_port) in listeners:
            return _untranslated_port(spec.port, target_port)

        # Look for open ports that the Service doesn't already use as a targetPort.
        numbers = []
        for listener in listeners:
            if _is_target_port(service, pod, listener):
                continue
            if listener.port == endpoint.port:
                return _wrong_protocol(spec, listener)
            if listener.protocol == endpoint.protocol:
                numbers.append(str(listener.port))
        if not numbers or service.is_dns_only or self._declares_port(pod):
            return None
        text = f"targetPort is {endpoint.port}, but the pods listen on {', '.join(numbers)}"
        remedy = f"If your server listens there, set targetPort to {' or '.join(numbers)}."
        return Conclusion(text, (remedy,))

    def observation(self) -> Conclusion:
        """Report that nothing is listening, with all the evidence but no cause or suggested fix."""
        endpoint = self._endpoint
        labels = [each.label for each in self._refusing]
        notes = [f"Connection refused from the pod's own node: {abbreviate_list(labels)}."]
        if self._pod and why_not_ready(self._pod):
            notes.append(f"Pod {self._pod_name} is not ready: {why_not_ready(self._pod)}.")
        if self._accepting:
            notes.append(f"The same port is open in {endpoint_list(self._accepting)}.")

        verbs = {ConnectResult.ACCEPTED: "accepts", ConnectResult.REFUSED: "also refuses"}
        for result, verb in verbs.items():
            ports = ", ".join(str(port.target) for port in self._other_ports(result))
            if ports:
                notes.append(f"Pod {self._pod_name} {verb} {ports}.")

        if (self._pod_name, endpoint.port) in self._facts.evidence.at_localhost:
            notes.append(
                f"Nothing listens on this port on localhost in pod {self._pod_name} either."
            )
        pods = endpoint_list(self._refusing, fitting_list)
        text = f"nothing listens on {endpoint.port_text} in {pods}"
        return Conclusion(text, tuple(notes))

    def _other_ports(self, result: ConnectResult) -> list[ServiceEndpoint]:
        """Return the other addresses of the pod where a test connection ended with ``result``.

        Each differs from the refused endpoint in its IP, port or protocol.
        """
        if self._pod is None:
            return []
        return [
            port
            for port in candidate_ports(self._pod, self._endpoint, self._port.spec)
            if port != self._endpoint and self._facts.evidence.result_at(port) is result
        ]

    def _has_restarted(self) -> bool:
        earlier = (read.pods.of_endpoint(self._endpoint) for read in self._facts.earlier)
        return len({pod.restart_count for pod in (*earlier, self._pod) if pod}) > 1

    def _pods_of(self, endpoints: Iterable[ServiceEndpoint]) -> list[PodObject]:
        pods = map(self._facts.pods.of_endpoint, endpoints)
        return [pod for pod in pods if pod]

    def _declares_port(self, pod: PodObject) -> bool:
        return bool(pod.declared_port(self._endpoint.port, self._endpoint.protocol))


def _untranslated_port(port: int, target_port: int) -> Conclusion:
    text = f"a headless Service does not translate port {port} to its targetPort {target_port}"
    note = f"The pods refuse {port}, and accept {target_port}. Connect to port {target_port}."
    return Conclusion(text, (note,))


def _wrong_protocol(spec: PortSpec, listener: ServiceEndpoint) -> Conclusion:
    text = f"the server listens on {listener.port_text}, but the Service has {spec.protocol}"
    remedy = f"Set the protocol of the Service's port to {listener.protocol.upper()}."
    return Conclusion(text, (remedy,))


def _is_target_port(service: ServiceFacts, pod: PodObject, listener: ServiceEndpoint) -> bool:
    """Return whether any of the Service's ports targets the listener's port and protocol."""
    for spec in service.port_specs:
        number = pod.port_number(spec.target, spec.protocol)
        if (number, spec.protocol.lower()) == (listener.port, listener.protocol):
            return True
    return False


def _exclusive_labels(pods: Sequence[PodObject], other_pods: Sequence[PodObject]) -> str:
    """Format the labels that all of ``pods`` have and none of ``other_pods`` has ("" if none)."""
    labels = set(pods[0].template_labels.items())
    for pod in pods:
        labels.intersection_update(pod.labels.items())
    for pod in other_pods:
        labels.difference_update(pod.labels.items())
    return labels_text(dict(labels))
