"""Ask the nodes for their rules and, with ``--connect``, have them send probes and connections.

Each round runs one command on each node involved. The client nodes report their rules and probe the
target's destinations. Because the kernel picks a probe's endpoint at random, a sample of endpoints
also gets direct connections, from their own nodes and from a few client nodes.

The plugin itself chooses the destinations and applies the limits. Neither a tenant with a huge
Service nor a compromised node can make it send more, or send to anything but the Service's pods.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
import secrets
import time
import zlib
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.diagnostics.node_report import NodeReport, NodeRequest
from agent.diagnostics.probe import plan
from agent.diagnostics.probe.model import (
    CONNECT_TIMEOUT_SECONDS,
    MAX_ENDPOINTS,
    Origin,
    Outcome,
    Source,
)
from agent.diagnostics.target import ConnectTarget, Destination
from agent.state.addresses import bracketed, can_be_endpoint, parse_ip
from agent.text import group_by, unique
from kubectl_onenth.api.agent_runner import MAX_PARALLEL
from kubectl_onenth.explain.compare import find_differences
from kubectl_onenth.explain.evidence import Attempt, Evidence, can_be_tried, candidate_ports
from kubectl_onenth.node_commands import require_access
from kubectl_onenth.objects.nodes import NodeCommand
from kubectl_onenth.reports.responses import decode_json, successful_responses

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from agent.diagnostics.probe.model import Connection, Probe, ProbeResult
    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.explain.facts import CheckedPort, Facts
    from kubectl_onenth.objects.nodes import ClusterNode
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import ServiceEndpoint

#: Maximum number of nodes that connect to the endpoints, and of nodes that listen for probes.
MAX_CLIENT_NODES = 5
_MAX_LISTENERS = 12
#: Maximum number of refusing pods whose other ports and localhost are tried.
_MAX_REFUSING_PODS = 2


def resolve_external_name(agent_runner: AgentRunner, facts: Facts) -> list[str]:
    """Return up to ``MAX_ENDPOINTS`` IPs that the target's ``externalName`` resolves to."""
    requests = {name: _with_queries(facts, NodeRequest()) for name in _connecting_nodes(facts)[:1]}
    answers = _ask(agent_runner, facts, requests, {}).answers
    addresses = (address for query in answers if query.dns for address in query.dns.addresses)
    ips = {parsed[1] for parsed in map(parse_ip, addresses) if parsed}
    return sorted(filter(can_be_endpoint, ips))[:MAX_ENDPOINTS]


def first_round(agent_runner: AgentRunner, facts: Facts) -> Evidence:
    """Query the nodes.

    Raises:
        InspectionError: Missing permissions or a version mismatch left us without any response.
    """
    run = plan.Run(secrets.randbits(32))
    requests = _rule_requests(facts)
    connections = _connection_plan(facts) if facts.connect else {}
    if facts.connect:
        for node in facts.client_nodes:
            if probes := run.first(probed_paths(facts, node)):
                request = requests.get(node.name, NodeRequest())
                requests[node.name] = replace(request, run=run.number, probes=tuple(probes))
        for name in _connecting_nodes(facts)[:1]:
            requests[name] = _with_queries(facts, requests.get(name, NodeRequest()))

    evidence = _ask(agent_runner, facts, requests, connections)
    require_access(evidence.responses.values())
    return dataclasses.replace(evidence, differences=find_differences(facts, evidence.reports))


def doubtful_probes(facts: Facts) -> list[ProbeResult]:
    """Return the probes that failed, and the UDP probes that another node may have dropped."""
    senders = _connecting_nodes(facts)
    # The probe of the client's DNS server only gets a second look if its pods may deny it.
    dns_endpoints = facts.dns.port.endpoints if facts.dns and facts.dns.port else ()
    is_answered = all(query.dns for query in facts.evidence.answers)
    trusts_dns = is_answered and not facts.ingress_policies(dns_endpoints)

    def may_be_dropped(result: ProbeResult) -> bool:
        if trusts_dns and facts.is_for_dns(result.probe.destination):
            return False
        endpoint = facts.endpoint_of(result)
        is_remote = endpoint is not None and endpoint.node not in {"", result.node}
        return is_remote and result.node in senders and result.fate.outcome is Outcome.FORWARDED

    return [each for each in facts.evidence.probes if each.has_failed or may_be_dropped(each)]


def second_round(agent_runner: AgentRunner, facts: Facts) -> Evidence:
    """After a pause, repeat whatever failed in ``facts.evidence``, and look more closely.

    The endpoints' nodes listen for the probes, and pods that refused get connections to their other
    ports.
    """
    first = facts.evidence
    run = plan.Run(secrets.randbits(32))
    doubtful = doubtful_probes(facts)
    connections: dict[str, list[ServiceEndpoint]] = {}
    if first.has_failures:
        connections = _connection_plan(facts, first.failed_probes)
    listeners = _listeners(facts, doubtful)

    # The listeners go first, so that they are running by the time that the others send.
    names = [*listeners, *connections, *(result.node for result in doubtful)]
    names += [name for name, _ in first.differences]
    names += [name for name, report in first.reports.items() if report.findings or report.answers]
    periods = (report.min_sync_period for report in first.reports.values())
    delay = plan.repeat_delay(max(periods, default=0))

    refusing = _refusing_pods(facts)
    rule_requests = _rule_requests(facts)
    requests = {}
    for position, name in enumerate(unique(names)):
        pod_ports = [
            port.target for pod in refusing if pod.endpoint.node == name for port in pod.ports
        ]
        request = replace(
            rule_requests.get(name, NodeRequest()),
            delay=delay if position < MAX_PARALLEL else 0,  # the others start late enough
            run=run.number,
            probes=tuple(_repeated_probes(facts, run, name, doubtful)),
            listen=name in listeners,
            connections=tuple(pod_ports[:MAX_ENDPOINTS]),
        )
        has_queried = name in first.reports and first.reports[name].answers
        requests[name] = _with_queries(facts, request) if has_queried else request
    if not requests:
        time.sleep(delay)

    evidence = _ask(agent_runner, facts, requests, connections)
    at_localhost = {}
    for pod, endpoint, _ in refusing:
        if endpoint.protocol == "tcp":
            listens = agent_runner.listens_at_localhost(pod.namespace, pod.name, endpoint.port)
            if listens is not None:
                at_localhost[pod.name, endpoint.port] = listens
    return dataclasses.replace(evidence, at_localhost=at_localhost)


def probed_paths(facts: Facts, node: ClusterNode) -> list[plan.Path]:
    """Return what a client node probes: every destination that the objects say should work."""
    return [
        plan.Path(facts.client.source(destination), destination)
        for destination in facts.all_destinations
        if _should_work(facts, destination, node)
    ]


def _should_work(facts: Facts, destination: Destination, node: ClusterNode) -> bool:
    if not destination.has_rules:
        return True
    port = facts.port_of(destination)
    if not (port and port.endpoints) or facts.is_outside_source_ranges(destination):
        return False
    if facts.client.is_external and not destination.is_external:
        return False
    return not facts.lacks_local_endpoint(destination, node)


def _rule_requests(facts: Facts) -> dict[str, NodeRequest]:
    """Return a request for the rules of each node that should translate a destination."""
    destinations = facts.all_destinations
    if not destinations:
        return {}
    owners = (
        node for each in destinations if each.is_on_node for node in facts.translating_nodes(each)
    )
    outside = (Source(Origin.OUTSIDE),)
    return {
        node.name: NodeRequest(
            destinations=tuple(destinations),
            clients=facts.client.sources if node in facts.client_nodes else outside,
            node_ips=node.ips,
        )
        for node in unique([*facts.client_nodes, *owners])
    }


def _connecting_nodes(facts: Facts) -> list[str]:
    """Return the names of a few client nodes that have a running agent, evenly spread."""
    nodes = [
        n.name for n in facts.client_nodes if n.is_ready and n.agent and not n.agent.not_running
    ]
    count = min(len(nodes), MAX_CLIENT_NODES)
    return [nodes[number * len(nodes) // count] for number in range(count)]


def _connection_plan(
    facts: Facts, failed_probes: Iterable[ProbeResult] = ()
) -> dict[str, list[ServiceEndpoint]]:
    """Map node names to the endpoints to connect to: a sample, and those that probes failed at."""
    sample = plan.sample_endpoints(map(_spread_over_nodes, facts.ports), MAX_ENDPOINTS)
    failed = filter(can_be_tried, filter(None, map(facts.endpoint_of, failed_probes)))
    suspects = (each for each in failed if not facts.is_for_dns(Destination.direct(*each.target)))
    cluster_wide = {
        endpoint
        for port in facts.ports
        if not _is_node_local(facts, port)
        for endpoint in port.endpoints
    }

    connections: dict[str, list[ServiceEndpoint]] = defaultdict(list)
    client_nodes = _connecting_nodes(facts)
    for endpoint in unique([*sample, *suspects])[: 2 * MAX_ENDPOINTS]:
        own_node = facts.nodes.get(endpoint.node)
        names = [own_node.name] if own_node and not own_node.is_unsupported else []
        if endpoint in cluster_wide and endpoint.protocol == "tcp":
            names += client_nodes
        for name in unique(names):
            connections[name].append(endpoint)
    return connections


def _spread_over_nodes(port: CheckedPort) -> list[ServiceEndpoint]:
    """Return a sample of the port's endpoints that covers as many nodes as possible."""
    by_node = group_by(filter(can_be_tried, port.endpoints), lambda endpoint: endpoint.node)
    return plan.sample_endpoints(by_node.values(), MAX_ENDPOINTS)


def _is_node_local(facts: Facts, port: CheckedPort) -> bool:
    """Return whether a Local traffic policy keeps the client's traffic to ``port`` on one node."""
    destinations = [d for d in facts.destinations if d.has_rules and facts.port_of(d) is port]
    return bool(destinations) and all(map(facts.has_local_policy, destinations))


def _with_queries(facts: Facts, request: NodeRequest) -> NodeRequest:
    """Add DNS queries to the client's server or, if that is a Service, to each of its endpoints."""
    dns = facts.dns
    if not (dns and dns.name):
        return request
    servers = [ConnectTarget(f"{bracketed(dns.server)}:53", "udp")]
    if dns.port and dns.uses_dns_service:
        servers = [each.target for each in dns.port.endpoints[:MAX_ENDPOINTS]]
    return replace(request, dns_servers=tuple(servers), dns_name=dns.name)


def _listeners(facts: Facts, doubtful: Iterable[ProbeResult]) -> list[str]:
    """Return the nodes that probes and connections went to without a proper reply."""
    endpoints = [a.endpoint for a in facts.evidence.failed_attempts if not a.is_from_own_node]
    owners: list[ClusterNode] = []
    for result in doubtful:
        destination = result.probe.destination
        if result.fate.has_cause:
            continue
        if endpoint := facts.endpoint_of(result):
            endpoints += [endpoint] if endpoint.node != result.node else []
        elif destination.is_on_node and (port := facts.port_of(destination)):
            # Another node's node port is translated over there, to an endpoint that we don't know.
            owners += facts.translating_nodes(destination)
            endpoints += port.endpoints
    nodes = [*owners, *filter(None, (facts.nodes.get(endpoint.node) for endpoint in endpoints))]
    return unique(node.name for node in nodes if node.agent)[:_MAX_LISTENERS]


def _repeated_probes(
    facts: Facts, run: plan.Run, node: str, doubtful: Sequence[ProbeResult]
) -> list[Probe]:
    """Return a node's probes for the second round, including one for each failed connection."""
    suspects = []
    for attempt in facts.evidence.failed_attempts:
        if attempt.node == node:
            target = attempt.connection.target
            suspects.append((Source(Origin.NODE), target))
            source = facts.client.source(Destination.direct(*target))
            # A NetworkPolicy may deny the node but not the pod, so ask again as the pod.
            if source.origin is Origin.POD and node == facts.client.node:
                suspects.append((source, target))

    sent = [result for result in facts.evidence.probes if result.node == node]
    repeats = [result for result in doubtful if result.node == node]
    endpoints = {target.endpoint for target in facts.known_endpoints}
    return run.second(sent, repeats, suspects, endpoints)


class _RefusingPod(NamedTuple):
    """A pod that refused a connection to ``endpoint``, and the other ports to try from its node."""

    pod: PodObject
    endpoint: ServiceEndpoint
    ports: list[ServiceEndpoint]


def _refusing_pods(facts: Facts) -> list[_RefusingPod]:
    """Return one pod per Service port that refused connections.

    The newest pod is chosen, because a rollout is least likely to delete it in the meantime.
    """
    refusing = []
    for port in facts.ports:
        candidates = [
            _RefusingPod(pod, refusal.endpoint, candidate_ports(pod, refusal.endpoint, port.spec))
            for refusal in facts.evidence.refusals(port.endpoints)
            if (pod := facts.pods.of_endpoint(refusal.endpoint))
        ]
        if candidates:
            refusing.append(max(candidates, key=lambda c: c.pod.metadata.creation_timestamp or ""))
    return refusing[:_MAX_REFUSING_PODS]


def _ask(
    agent_runner: AgentRunner,
    facts: Facts,
    requests: Mapping[str, NodeRequest],
    connections: Mapping[str, Sequence[ServiceEndpoint]],
) -> Evidence:
    """Send each node its request, with the connections added, and sort out the responses."""
    nodes = {node.name: node for node in facts.client_nodes} | dict(facts.nodes)
    names = unique([*requests, *connections])
    commands = []
    for name in names:
        request = requests.get(name, NodeRequest())
        targets = [
            *(endpoint.target for endpoint in connections.get(name, ())),
            *request.connections,
        ]
        encoded = msgspec.json.encode(replace(request, connections=tuple(unique(targets))))
        # The command travels in a URL, which proxies in front of the API server limit to 8 KiB.
        argument = base64.urlsafe_b64encode(zlib.compress(encoded)).decode()
        commands.append(NodeCommand(nodes[name], ["inspect", argument]))

    duration = max((request.delay or 0 for request in requests.values()), default=0)
    duration += 2 * CONNECT_TIMEOUT_SECONDS if facts.connect else 0
    decode = functools.partial(decode_json, kind=NodeReport)
    by_name = dict(zip(names, agent_runner.ask(commands, decode, duration=duration), strict=True))
    responses = {name: by_name[name] for name in (*facts.nodes, *by_name) if name in by_name}

    # Take from each report only the results that its node was asked for.
    reports = successful_responses(responses)
    listeners = [name for name in reports if name in requests and requests[name].listen]
    endpoint_nodes = {target.endpoint: each.node for target, each in facts.known_endpoints.items()}
    probes, attempts, answers = [], [], []
    pod_ports: dict[ConnectTarget, Connection] = {}
    for name, report in reports.items():
        request = requests.get(name, NodeRequest())
        seen = {witness: reports[witness].probes for witness in (name, *listeners)}
        probes += [plan.locate(name, each, seen, endpoint_nodes) for each in request.probes]
        results = {connection.target: connection for connection in report.connections}
        tried = (each for each in connections.get(name, ()) if each.target in results)
        attempts += [Attempt(name, endpoint, results[endpoint.target]) for endpoint in tried]
        pod_ports |= {
            target: results[target] for target in request.connections if target in results
        }
        answers += [q for q in report.answers[:MAX_ENDPOINTS] if q.target in request.dns_servers]
    return Evidence(responses, {}, list(filter(None, probes)), attempts, answers, pod_ports)
