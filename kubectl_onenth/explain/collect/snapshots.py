"""Detect API objects that change while ``kubectl onenth explain`` is running.

A failure seen during a change may be transient. A *snapshot* of the Services and their pods is
therefore taken after each collection step. It reduces each Service and endpoint to a *state*: an
opaque value that is compared between snapshots.

The ``changed_*`` functions find the changes that call for repeating the whole run. They return
names for display, such as ``Service shop/web`` or ``Node worker-1``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.stability import TERMINATING, changed_objects
from agent.text import group_by, unique
from kubectl_onenth.explain.facts.diagnosis import NO_ENDPOINT
from kubectl_onenth.explain.facts.isolation import applicable_policies
from kubectl_onenth.explain.facts.model import CheckedPort, Facts, Snapshot
from kubectl_onenth.explain.facts.node_groups import group_by_destination, nodes_with_outdated_rules
from kubectl_onenth.objects.labels import labels_text
from kubectl_onenth.objects.readiness import why_not_ready

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.api.cluster_client import ClusterClient
    from kubectl_onenth.objects.network_policies import Policies
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import ServiceEndpoint, ServiceFacts


def take_first_snapshot(facts: Facts) -> None:
    """Record a baseline from the Services and pods already in ``facts``, without API requests."""
    _record_snapshot(facts, dict(facts.services), list(facts.ports))


def take_snapshot(api: ClusterClient, facts: Facts) -> set[str]:
    """Reread the Services and their pods, and record a snapshot.

    Endpoints that have appeared in the meantime are added to ``facts.ports``.

    Returns the IPs of the endpoints that are terminating, or were added, removed or changed since
    the previous snapshot. These IPs are also added to ``facts.changed_ips``.
    """
    services = {}
    for name in (*facts.services, *facts.missing_services):
        if service := api.service_facts(name):
            services[name] = service
    for known in facts.services.values():
        if facts.pods.selected_by(known) is not None:
            pods = api.pods(known.namespace, label_selector=labels_text(known.selector))
            facts.pods.update_selection(known, pods)

    # The snapshot gets only the current endpoints. facts.ports also keeps endpoints that are gone.
    current_ports = []
    for position, port in enumerate(facts.ports):
        endpoints = _current_endpoints(port, services.get(port.service.name))
        current_ports.append(port._replace(endpoints=endpoints))
        facts.ports[position] = port._replace(endpoints=unique([*endpoints, *port.endpoints]))

    _record_snapshot(facts, services, current_ports)
    changed_ips = changed_objects([snapshot.endpoint_states for snapshot in facts.snapshots[-2:]])
    facts.changed_ips |= changed_ips
    return changed_ips


def _current_endpoints(
    port: CheckedPort, service: ServiceFacts | None
) -> Sequence[ServiceEndpoint]:
    if service is None:
        return []
    if service.external_name:
        return port.endpoints
    if service.is_headless:
        return service.direct_endpoints(port.spec, port.family, service.ready_addresses)
    return service.endpoints(port.spec, port.family)


def _record_snapshot(
    facts: Facts, services: dict[str, ServiceFacts], ports: list[CheckedPort]
) -> None:
    service_states = {}
    pods = {}
    for name, service in services.items():
        selected_pods = facts.pods.selected_by(service) or []
        service_states[f"Service {name}"] = _service_state(service, selected_pods, ports)
        pods.update({pod.name: pod for pod in selected_pods})

    all_endpoints = (endpoint for port in ports for endpoint in port.endpoints)
    endpoints_by_ip = group_by(all_endpoints, lambda endpoint: endpoint.ip)
    endpoint_states = {}
    for ip, endpoints in endpoints_by_ip.items():
        endpoint_states[ip] = _endpoint_state(endpoints, pods.get(endpoints[0].pod))
    facts.snapshots.append(Snapshot(services, ports, service_states, endpoint_states))


def _service_state(
    service: ServiceFacts, pods: Sequence[PodObject], ports: Iterable[CheckedPort]
) -> object:
    """Return a Service's state, limited to properties that a rolling update doesn't affect."""
    has_ready_pod = not all(map(why_not_ready, pods))
    served_ports = [(port.name, port.family) for port in ports if port.endpoints]
    return service.definition, has_ready_pod, served_ports


def _endpoint_state(endpoints: Sequence[ServiceEndpoint], pod: PodObject | None) -> object:
    """Return the state of the endpoints that share one IP.

    It includes restart counts, because a container can restart while its endpoint stays ready.
    """
    if pod is None:
        return endpoints
    if pod.metadata.deletion_timestamp:
        return TERMINATING
    containers = [(status.ready, status.restart_count) for status in pod.container_statuses]
    return endpoints, pod.metadata.creation_timestamp, containers


def changed_services(facts: Facts) -> set[str]:
    """Return the Services that changed in a way that goes beyond routine endpoint turnover.

    Examples are an edited spec, or a port gaining its first endpoint or losing its last.
    """
    changed = set()
    for path in facts.paths():
        changed |= changed_objects([snapshot.service_states for snapshot in path.snapshots])
    return changed


def changed_local_endpoints(facts: Facts) -> set[str]:
    """Return the endpoints whose changes may explain a failure under a Local traffic policy.

    With that policy, a node drops connections whenever it has no endpoint of its own. If one of
    that node's endpoints changed during the run, the drops may have been temporary.
    """
    nodes: set[str] = set()
    for destination in group_by_destination(facts):
        for group in destination.faults:
            if group.diagnosis.intent:
                nodes.update(group.nodes)
    local_ips = {endpoint.ip for endpoint in facts.endpoints() if endpoint.node in nodes}
    return {f"the endpoint {ip}" for ip in local_ips & facts.changed_ips}


def changed_policies(api: ClusterClient, facts: Facts) -> set[str]:
    """Reread the NetworkPolicies, and return the changed ones that affect the client or endpoints.

    If any policy applies, changes to the labels of the client's and the Services' namespaces are
    reported too.
    """
    if facts.policies is None:
        return set()
    before = _policy_states(facts, facts.policies)
    return changed_objects([before, _policy_states(facts, api.policies())])


def _policy_states(facts: Facts, policies: Policies) -> dict[str, object]:
    states: dict[str, object] = {}
    namespaces = {facts.client.pod.namespace} if facts.client.pod else set()
    for path in facts.paths():
        namespaces.update(service.namespace for service in path.services.values())
        for policy in applicable_policies(path, policies):
            states[f"NetworkPolicy {policy.name}"] = policy.spec
    if states:
        for name in namespaces:
            states[f"Namespace {name}"] = policies.namespaces.get(name)
    return states


def changed_nodes(agent_runner: AgentRunner, facts: Facts) -> set[str]:
    """Reread the nodes, and return the nodes and onenth agents whose changes may explain a failure.

    A node counts as changed if its IPs, readiness or zone differ from the first read. Only nodes
    that host an endpoint or had a failure are compared.

    If a node's rules were outdated, its agent pod is compared too, because an agent that was just
    starting may not have synced yet.
    """
    involved = set()
    outdated = set()
    for path in facts.paths():
        involved |= {endpoint.node for endpoint in path.endpoints()} | _failing_nodes(path)
        outdated |= nodes_with_outdated_rules(path)
    if not (involved or outdated):
        return set()

    readings = []
    for nodes in (facts.nodes.values(), agent_runner.nodes()):
        states: dict[str, object] = {}
        for node in nodes:
            if node.name in involved:
                states[f"Node {node.name}"] = node.ips, node.is_ready, node.zone
            if node.name in outdated:
                states[f"the agent on {node.name}"] = node.agent
        readings.append(states)
    return changed_objects(readings)


def _failing_nodes(facts: Facts) -> set[str]:
    nodes = {attempt.node for attempt in facts.connections.attempts if not attempt.is_accepted}
    for destination in group_by_destination(facts):
        for group in destination.faults:
            if group.diagnosis != NO_ENDPOINT:
                nodes.update(group.nodes)
    return nodes
