"""Give the planner and the judge in ``agent.diagnostics.probe`` what the API objects say.

That package's docstring says which probes are sent, and what their results mean.
"""

import functools
import ipaddress
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from agent.diagnostics.probe import plan
from agent.diagnostics.probe.judge import Judge
from agent.diagnostics.probe.model import (
    MAX_CONNECTIONS,
    MAX_ENDPOINTS,
    Origin,
    Outcome,
    Path,
    ProbeResult,
)
from agent.diagnostics.target import Destination
from agent.text import group_by, unique
from kubectl_onenth.explain.compare import ejections, rule_for
from kubectl_onenth.explain.evidence import can_be_tried
from kubectl_onenth.explain.facts import CheckedPort, Facts
from kubectl_onenth.objects.network_policies import policy_list
from kubectl_onenth.objects.nodes import MAX_NODES, ClusterNode
from kubectl_onenth.objects.pod_object import PodObject
from kubectl_onenth.objects.readiness import why_not_ready
from kubectl_onenth.objects.service_facts import ServiceEndpoint
from kubectl_onenth.reports.responses import parse_time

#: Maximum number of nodes that also send as a pod, and that probe each sampled endpoint.
MAX_SAMPLE_NODES = 5
_MAX_DNS_ENDPOINTS = 3
#: Maximum number of pods per node to match against NetworkPolicies.
_MAX_CANDIDATE_PODS = 20
#: How long a pod may outlast its grace period in a rollout. This also allows for a wrong clock.
_STUCK_SECONDS = 300


class Matrix(NamedTuple):
    """What ``--connect`` sends.

    Attributes:
        paths: The paths to probe, by the name of the node that sends the probes.
        connections: The endpoints that get a plain connection, by the name of the connecting node.
        sample_pods: The pods that stand in for an unnamed client, by IP.
    """

    paths: dict[str, list[Path]]
    connections: dict[str, list[ServiceEndpoint]]
    sample_pods: dict[str, PodObject]


def plan_matrix(facts: Facts) -> Matrix:
    """Plan the probes and connections. Without ``--connect``, there are none."""
    if not facts.connect:
        return Matrix({}, {}, {})
    named = facts.client.sources
    pods = sample_nodes(facts)
    sample = _sample_endpoints(facts.ports, MAX_ENDPOINTS)
    dns_ports = [facts.dns.port] if facts.dns and facts.dns.port and facts.dns.destination else []
    node_ips = {ip for node in facts.nodes.values() for ip in node.ips}
    columns = {
        each.target: bool(each.pod) and each.ip not in node_ips
        for each in (*sample, *_sample_endpoints(dns_ports, _MAX_DNS_ENDPOINTS))
    }

    # A headless Service's addresses are its endpoints, so take a sample that two rows can cover.
    destinations = facts.all_destinations[: plan.MAX_PROBES // 2 if facts.is_dns_only else None]
    paths = {}
    for node in facts.client_nodes:
        working = [each for each in destinations if _should_work(facts, each, node)]
        pod = pods.get(node.name)
        paths[node.name] = plan.address_paths(working, named, pod.ips.values() if pod else ())
        if node.name in pods:
            choose = functools.partial(_choices, facts, node)
            paths[node.name] += plan.aimed_paths(paths[node.name], choose, columns, named)

    tried = unique([*sample, *_spread_endpoints(facts)])[:MAX_CONNECTIONS]
    connections = group_by(tried, lambda each: _connecting_node(facts, each, next(iter(pods), "")))
    connections.pop("", None)
    by_ip = {ip: pod for pod in pods.values() if pod for ip in pod.ips.values()}
    return Matrix(paths, connections, by_ip)


def sample_nodes(facts: Facts) -> dict[str, PodObject | None]:
    """Map a few client nodes to their sample pods, preferring nodes that have one."""
    namespaces = unique(port.service.namespace for port in facts.ports if not facts.client.origin)
    pods = (pod for namespace in namespaces for pod in facts.pods.in_namespace(namespace))
    ready = (p for p in pods if not (p.spec.host_network or p.has_terminated or why_not_ready(p)))
    endpoints = {endpoint.ip for endpoint in facts.endpoints()}
    by_node = group_by(
        sorted(ready, key=lambda pod: not endpoints.isdisjoint(pod.ips.values())),
        lambda pod: pod.spec.node_name,
    )

    names = [node.name for node in facts.client_nodes if node.is_responsive]
    chosen = unique([*_spread([name for name in names if name in by_node]), *_spread(names)])
    return {
        name: min(
            by_node.get(name, [])[:_MAX_CANDIDATE_PODS],
            key=lambda pod: bool(facts.egress_policies(pod)),
            default=None,
        )
        for name in chosen[:MAX_SAMPLE_NODES]
    }


def _spread(names: Sequence[str]) -> list[str]:
    count = min(len(names), MAX_SAMPLE_NODES)
    return [names[number * len(names) // count] for number in range(count)]


def _sample_endpoints(ports: Iterable[CheckedPort], limit: int) -> list[ServiceEndpoint]:
    """Take endpoints from each port in turn and, within a port, from each node in turn."""
    by_node = (group_by(filter(can_be_tried, port.endpoints), lambda e: e.node) for port in ports)
    return plan.take_in_turn((plan.take_in_turn(each.values(), limit) for each in by_node), limit)


def _spread_endpoints(facts: Facts) -> list[ServiceEndpoint]:
    """Return the endpoints on up to ``MAX_NODES`` nodes, in a different order for each command."""
    endpoints = plan.shuffled(
        each for each in facts.endpoints() if each.node and can_be_tried(each)
    )
    by_node = group_by(endpoints, lambda endpoint: endpoint.node)
    hosts = plan.shuffled(by_node)[:MAX_NODES]
    return plan.take_in_turn((by_node[name] for name in hosts), MAX_CONNECTIONS)


def _should_work(facts: Facts, destination: Destination, node: ClusterNode) -> bool:
    """Return whether the objects say that a node should let the client use a destination."""
    if not destination.has_rules:
        return True
    port = facts.port_of(destination)
    if not (port and port.endpoints) or facts.is_outside_source_ranges(destination):
        return False
    if facts.client.is_external and not destination.is_external:
        return False
    return not facts.lacks_local_endpoint(destination, node)


def _choices(
    facts: Facts, node: ClusterNode, destination: Destination
) -> tuple[Collection[str], Collection[str]]:
    """Return the endpoints that a node should have for a destination that it translates itself."""
    port = facts.port_of(destination) if destination.has_rules else None
    if not port or node not in facts.translating_nodes(destination):
        return (), ()
    return port.service.expectation(destination, node)[:2]


def _connecting_node(facts: Facts, endpoint: ServiceEndpoint, fallback: str) -> str:
    """Return the endpoint's own node, or ``fallback`` if probes may not reach it."""
    node = facts.nodes.get(endpoint.node)
    if node and not (node.is_unsupported or node.has_kube_proxy):
        return node.name
    return fallback if _is_far(endpoint) else ""


def _is_far(endpoint: ServiceEndpoint) -> bool:
    """Return whether an endpoint is on the internet, for which a probe's TTL may be too low."""
    return not endpoint.node and ipaddress.ip_address(endpoint.ip).is_global


def make_judge(facts: Facts) -> Judge:
    """Return the judge for ``facts.evidence``."""
    endpoints: dict[Destination, set[str]] = {}
    known: set[str] = set()
    reports = facts.evidence.reports.values()
    for read in (*facts.earlier, facts):
        known.update(target.endpoint for target in read.known_endpoints)
        for destination in read.destinations:
            if destination.has_rules and (port := read.port_of(destination)):
                listed = port.service.all_endpoints(destination)
                # An endpoint can come and go between two reads. Rules that keep one for longer are
                # reported as out of date.
                rules = filter(None, (rule_for(report, destination) for report in reports))
                seen = (rule.all_endpoints for rule in rules)
                endpoints.setdefault(destination, set()).update(listed, *seen)
            elif read.service and read.service.is_headless:
                endpoints[destination] = {destination.target.endpoint}

    # A pod is marked as deleted, and may stop, before the EndpointSlices show it.
    leaving = known.union(*endpoints.values())
    for target, endpoint in facts.known_endpoints.items():
        pod = facts.pods.of_endpoint(endpoint)
        if not (pod and pod.metadata.deletion_timestamp):
            leaving.discard(target.endpoint)
    leaving.difference_update(_stuck_endpoints(facts))
    for ip, sampled in facts.evidence.sample_pods.items():
        pod = facts.pods.with_ip(sampled.name, ip)
        if pod is None or why_not_ready(pod):
            leaving.add(ip)

    return Judge(
        named=facts.client.sources,
        endpoints=endpoints,
        leaving=leaving,
        ejected={(node, endpoint.target.endpoint) for node, endpoint in ejections(facts)},
        hidden_cause=functools.partial(_hidden_cause, facts),
        is_expected=functools.partial(_is_expected, facts),
    )


def _stuck_endpoints(facts: Facts) -> Iterator[str]:
    """Yield the endpoints of pods that are long overdue for deletion, but are still published."""
    for port in facts.all_ports:
        for endpoint in port.endpoints if port.service.publishes_unready_pods else ():
            pod = facts.pods.of_endpoint(endpoint)
            due = parse_time(pod.metadata.deletion_timestamp or "") if pod else None
            if due is not None and facts.read_at - due > _STUCK_SECONDS:
                yield endpoint.target.endpoint


def _is_out_of_range(facts: Facts, result: ProbeResult) -> bool:
    """Return whether a probe was for a server on the internet that accepted a plain connection."""
    endpoint = facts.endpoint_of(result)
    is_down = any(attempt.endpoint == endpoint for attempt in facts.evidence.failed_attempts)
    return endpoint is not None and _is_far(endpoint) and not is_down


def _is_expected(facts: Facts, result: ProbeResult) -> bool:
    """Return whether a known policy, or its TTL, may be why a probe that no rule stopped failed."""
    is_in_transit = result.fate.outcome is Outcome.LOST_IN_TRANSIT
    may_be_denied = facts.evidence.is_netfilter_bypassed or not is_in_transit
    return _is_out_of_range(facts, result) or (may_be_denied and bool(facts.policies_on(result)))


def _hidden_cause(facts: Facts, result: ProbeResult) -> str:
    """Return why a probe that no rule stopped may have failed although clients don't."""
    source, endpoint = result.path.source, facts.endpoint_of(result)
    if _is_out_of_range(facts, result):
        return "a probe's TTL may be too low to reach the internet"

    is_named = source in facts.client.sources and not source.is_made_up
    if is_named and result.path.destination.protocol == "tcp":
        return ""
    doubt = facts.unknown_policies
    if facts.evidence.is_netfilter_bypassed:
        doubt = "Cilium and Open vSwitch can carry or deny packets without a trace"
    elif result.fate.outcome is Outcome.LOST_IN_TRANSIT:
        doubt = ""  # a policy is enforced on one of the two nodes, not between them
    elif policies := facts.policies_on(result):
        doubt = f"{policy_list(policies)} the pods, and may allow other clients"
    elif endpoint and not endpoint.node and source.origin is Origin.POD:
        doubt = "a server outside the cluster may admit only some pods"
    return doubt
