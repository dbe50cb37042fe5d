"""Find out where a pod is really listening when it refuses connections or isn't ready.

This follows up on the test connections of ``kubectl onenth explain --connect``, to detect mistakes
such as a wrong targetPort or a server bound to localhost. To *probe* a pod is to have its own node
connect to each port that the pod might be listening on. This is unrelated to kubelet probes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.connections import MAX_ENDPOINTS
from agent.text import unique
from kubectl_onenth.explain.collect.connecting import MAX_ROUNDS, open_connections
from kubectl_onenth.explain.collect.snapshots import take_snapshot
from kubectl_onenth.explain.facts.attempts import Attempt, ConnectFacts, candidate_ports
from kubectl_onenth.objects.service_facts import ServiceEndpoint

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.explain.facts.model import CheckedPort, Facts
    from kubectl_onenth.objects.pod_object import PodObject

_MAX_PROBING_NODES = 3
_MAX_PORT_FORWARDS = 2


class _FailingPod(NamedTuple):
    """A pod to probe, together with the Service port that it should serve.

    If the pod isn't ready, ``endpoint`` is the endpoint that it would become once ready.
    """

    port: CheckedPort
    endpoint: ServiceEndpoint
    pod: PodObject


def probe_failing_pods(agent_runner: AgentRunner, facts: Facts) -> None:
    """Probe one failing pod per Service port, and record the results in ``facts.connections``.

    If a pod that refused connections changes while being probed, for example by restarting, the
    result proves nothing. Another pod is then tried, for up to ``MAX_ROUNDS`` rounds in total.
    """
    for _ in range(MAX_ROUNDS):
        failing_pods = [*_refusing_pods(facts), *_unready_pods(facts)]
        if not failing_pods:
            return

        endpoints = {failing.endpoint for failing in failing_pods if failing.port.endpoints}
        for attempt in open_connections(agent_runner, facts, _ports_by_node(failing_pods)):
            facts.connections.pod_ports[attempt.connection.probe] = attempt.connection
            if attempt.endpoint in endpoints:
                _add_attempt(facts.connections, attempt)
        _try_localhost(agent_runner, facts, failing_pods)

        changed_ips = take_snapshot(agent_runner.client, facts)
        interrupted = facts.connections.interrupted
        interrupted.update(endpoint for endpoint in endpoints if endpoint.ip in changed_ips)
        if interrupted.isdisjoint(endpoints):
            return


def _add_attempt(connections: ConnectFacts, attempt: Attempt) -> None:
    """Update the earlier test results with a new attempt to connect to an endpoint.

    If the endpoint refused earlier but accepts now, its server was still starting. The endpoint is
    added to ``connections.interrupted``, so that the earlier refusal isn't reported.

    If the endpoint refuses now and has no refusal on record, the attempt is added to the results.
    This typically happens with a pod that started after the earlier tests.
    """
    has_refused = bool(connections.refusals([attempt.endpoint]))
    if has_refused and attempt.is_accepted:
        connections.interrupted.add(attempt.endpoint)
    elif not has_refused and attempt.shows_no_listener:
        connections.attempts.append(attempt)


def _ports_by_node(failing_pods: Iterable[_FailingPod]) -> dict[str, list[ServiceEndpoint]]:
    candidates: dict[str, list[ServiceEndpoint]] = {}
    for port, endpoint, pod in failing_pods:
        on_node = candidates.setdefault(pod.spec.node_name, [])
        on_node += candidate_ports(pod, endpoint, port.spec)
    plan = {}
    for node in list(candidates)[:_MAX_PROBING_NODES]:
        plan[node] = unique(candidates[node])[:MAX_ENDPOINTS]
    return plan


def _refusing_pods(facts: Facts) -> Iterator[_FailingPod]:
    """For each Service port, yield one pod that refuses connections, if there is any.

    The newest pod is chosen because a rollout is least likely to delete it during the probe.
    """
    connections = facts.connections
    for port, current_port in zip(facts.ports, facts.snapshots[-1].ports, strict=True):
        endpoints = [refusal.endpoint for refusal in connections.refusals(port.endpoints)]
        if connections.attempts_to(port.endpoints) and not connections.accepting(port.endpoints):
            # None of the tested pods accepted a connection. Pods that started or changed while this
            # command was running probably have the same problem, so they are candidates too.
            endpoints += [new for new in current_port.endpoints if new.ip in facts.changed_ips]

        usable = set(current_port.endpoints) - connections.interrupted
        failing_pods = []
        for endpoint in endpoints:
            pod = facts.pods.of_endpoint(endpoint)
            if pod and endpoint in usable:
                failing_pods.append(_FailingPod(port, endpoint, pod))
        if failing_pods:
            yield max(
                failing_pods, key=lambda failing: failing.pod.metadata.creation_timestamp or ""
            )


def _unready_pods(facts: Facts) -> Iterator[_FailingPod]:
    """For each Service port without endpoints, yield one pod that matches the selector.

    Pods that have no IP, or in which the targetPort can't be resolved, are skipped.
    """
    for port in facts.ports:
        if port.endpoints:
            continue
        for pod in facts.pods.selected_by(port.service) or ():
            number = pod.port_number(port.spec.target, "tcp")
            if port.family in pod.ips and 0 < number < 2**16:
                endpoint = ServiceEndpoint(pod.ips[port.family], number, "tcp", pod.name)
                yield _FailingPod(port, endpoint, pod)
                break


def _try_localhost(
    agent_runner: AgentRunner, facts: Facts, failing_pods: Iterable[_FailingPod]
) -> None:
    """Use port-forwards to check whether pods that refuse TCP connections listen on localhost."""
    forwards = []
    for port, endpoint, pod in failing_pods:
        if port.endpoints and endpoint.protocol == "tcp":
            forwards.append((pod.namespace, pod.name, endpoint.port))
    for namespace, name, number in unique(forwards)[:_MAX_PORT_FORWARDS]:
        listens = agent_runner.listens_at_localhost(namespace, name, number)
        if listens is not None:
            facts.connections.at_localhost[name, number] = listens
