"""Run ``onenth explain`` on the client nodes, and then on the nodes that host the endpoints.

That command returns *traces*: simulations of a packet traversing the node's rules. *Client nodes*
are where the client's connections start or enter the cluster. A *target* is a Service, IP or node
port to trace, and a *sender* is a value for ``--from``: a source IP, or a keyword such as ``node``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.connections import CONNECT_TIMEOUT_SECONDS
from agent.diagnostics.checks.explain_target import service_argument
from agent.diagnostics.trace.result import PathEnd
from agent.errors import InspectionError
from agent.nft.chain import MAX_COMMENT
from agent.state.addresses import bracketed
from agent.state.model import Family
from agent.text import group_by, unique
from kubectl_onenth.explain.facts.attempts import Attempt
from kubectl_onenth.explain.facts.forwarded_packets import egress_source_ip
from kubectl_onenth.explain.facts.model import FirstHop
from kubectl_onenth.explain.facts.node_traces import (
    NodeTraces,
    connections_of,
    decode_traces,
    traces_of,
)
from kubectl_onenth.node_commands import JSON, require_access
from kubectl_onenth.objects.nodes import ClusterNode, NodeCommand
from kubectl_onenth.reports.responses import NoResponse, successful_responses

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.explain.facts.forwarded_packets import ForwardedPacket
    from kubectl_onenth.explain.facts.model import Facts
    from kubectl_onenth.objects.service_facts import ServiceEndpoint

#: Maximum number of commands to run on the endpoints' nodes, and of endpoints per command. These
#: also limit the work that a tenant's objects or a compromised node's response can cause.
_MAX_COMMANDS = 32
_MAX_TARGETS_PER_COMMAND = 20


class Batch(NamedTuple):
    """The work for one command whose targets are endpoints.

    Attributes:
        packets: The packets to trace, all of which arrive at ``node`` from ``sender``.
        connections: The endpoints that ``node`` should connect to. Unless empty, this must include
            the packets' endpoints, because a command connects to all of its targets.
    """

    node: str
    sender: str
    packets: Sequence[ForwardedPacket] = ()
    connections: Sequence[ServiceEndpoint] = ()


def explain_arguments(sender: str, targets: Iterable[str], *options: str) -> list[str]:
    """Build the ``onenth`` arguments to trace ``targets``. An empty ``sender`` omits ``--from``."""
    if sender:
        options = (f"--from={sender}", *options)
    # If an endpoint has no route, ``onenth explain`` normally waits and checks again, in case the
    # pod was just deleted. Pass --no-wait, because the plugin detects deleted pods itself by
    # rereading them after tracing.
    return ["explain", JSON, "--no-wait", "--no-objects", *options, "--", *targets]


def trace_on_client_nodes(
    agent_runner: AgentRunner, facts: Facts, nodes: Sequence[ClusterNode]
) -> None:
    """Trace the client's packets on ``nodes``, and store the results in ``facts.client_responses``.

    If the target is one node's own IP, as in ``NODE_IP:30080``, ``nodes`` is ignored. The packet is
    traced on the node that should DNAT it, which is normally the node with that IP.

    Raises:
        InspectionError: The client has no IP in the target's IP family. Also raised if missing
            permissions or a version mismatch left us without a response from any node.
    """
    target = facts.target
    options = [f"--proto={target.protocol}"] if target.protocol else []
    senders = _senders(facts)
    owners = [node for node in facts.nodes.values() if node.has_address(target.address)]
    if len(owners) == 1:
        first_node, senders = _trace_first_hop(agent_runner, facts, owners[0], options)
        nodes = [first_node]

    commands = []
    for family, sender in senders.items():
        if targets := _targets(facts, family):
            for node in nodes:
                # A node without pods makes up a client IP in its pod CIDR.
                cidrs = (f"--pod-cidr={cidr}" for cidr in node.pod_cidrs)
                arguments = explain_arguments(sender, targets, *options, *cidrs)
                commands.append(NodeCommand(node, arguments))

    responses_by_node: dict[str, list[NodeTraces | NoResponse]] = {}
    for command, response in zip(commands, agent_runner.ask(commands, decode_traces), strict=True):
        responses_by_node.setdefault(command.node.name, []).append(response)
    for name, responses in responses_by_node.items():
        facts.client_responses[name] = _merge_responses(responses)
    require_access(facts.client_responses.values())


def _trace_first_hop(
    agent_runner: AgentRunner, facts: Facts, owner: ClusterNode, options: Sequence[str]
) -> tuple[ClusterNode, dict[Family | None, str]]:
    """Work out which node should DNAT a packet that is sent to the IP of the node ``owner``.

    That is normally ``owner``. If the client is a pod on another node, the packet is first traced
    on the pod's node, with two possible results:

    - The pod's node does the DNAT itself, because the target is also a Service's external IP.
    - The pod's node leaves the DNAT to ``owner``. The trace is stored in ``facts.first_hop``.

    Returns the node that should DNAT, and the ``--from`` value to use there for each IP family. If
    the packet was masqueraded on the way, that value is its new source IP.
    """
    senders = _senders(facts)
    pod, target = facts.client.pod, facts.target
    node = facts.nodes.get(pod.spec.node_name, owner) if pod else owner
    if facts.client.is_unspecified:
        return owner, {None: "outside"}  # A node's IP only serves external destinations.
    if node is owner:
        return owner, senders

    command = NodeCommand(node, explain_arguments(senders[target.family], [target.text], *options))
    (response,) = agent_runner.ask([command], decode_traces)
    for trace in traces_of(response):
        if trace.has_rules:
            return node, senders
        for outcome in trace.trace.default_outcomes:
            if outcome.end is PathEnd.PASSED:
                senders = {target.family: egress_source_ip(node, trace, outcome)}
    facts.first_hop = FirstHop(node.name, response)
    return owner, senders


def _senders(facts: Facts) -> dict[Family | None, str]:
    """Return the ``--from`` value for each IP family that needs a trace.

    A key of None means that one value serves all families.
    """
    ips = facts.client.ips
    if not ips:
        return {None: facts.client.sender}
    families = {port.family for port in facts.ports}
    if facts.target.family:
        families.add(facts.target.family)
    if not families:
        families.add(next(iter(ips)))
    if families.isdisjoint(ips):
        raise InspectionError(f"the client has no address in the IP family of {facts.target.text}.")
    return {family: ip for family, ip in ips.items() if family in families}


def _targets(facts: Facts, wanted_family: Family | None) -> list[str]:
    """Return the target arguments for ``onenth explain`` in one IP family, or in all if None.

    The Service's name covers its cluster IPs. Other IPs and node ports are listed individually.
    """
    target = facts.target
    name = service_argument(target.text) if target.service else target.text
    if not facts.destinations:
        return [] if facts.is_dns_only else [name]

    targets = []
    for family, destination in facts.destinations:
        if wanted_family not in {None, family}:
            continue
        port = f"{destination.port}/{destination.protocol}"
        # In nftables mode, a node can't select a port by a name that is cut off in its rules.
        is_truncated = target.port_name and len(destination.service) > MAX_COMMENT
        if not (destination.is_external or facts.is_dns_only or is_truncated):
            targets.append(name)
        elif destination.address:
            targets.append(f"{bracketed(destination.address)}:{port}")
        else:
            targets.append(port)
    return unique(targets)


def _merge_responses(responses: Iterable[NodeTraces | NoResponse]) -> NodeTraces | NoResponse:
    """Merge a node's per-family responses. If any is a ``NoResponse``, return that instead."""
    merged = NodeTraces([])
    for response in responses:
        if isinstance(response, NoResponse):
            return response
        message = merged.message or response.message
        merged = NodeTraces(merged.traces + response.traces, message, response.hints)
    return merged


def plan_endpoint_traces(facts: Facts, client_nodes: Sequence[ClusterNode]) -> list[Batch]:
    """Return the batches that continue the traces of packets that cross nodes.

    One packet per endpoint is traced on the endpoint's node. If there are too many endpoints to
    trace them all, a sentence in ``facts.caveats`` says so.
    """
    packets = _packets_between_nodes(facts, client_nodes)
    packets_by_route = group_by(packets, lambda packet: (packet.endpoint.node, packet.source))
    batches = [
        Batch(node, source, packets_by_route[node, source][:_MAX_TARGETS_PER_COMMAND])
        for node, source in list(packets_by_route)[:_MAX_COMMANDS]
    ]
    traced = sum(len(batch.packets) for batch in batches)
    if traced < len(packets):
        facts.caveats.append(
            f"Only {traced} of {len(packets):,} endpoints were traced on their own nodes."
        )
    return batches


def run_batches(agent_runner: AgentRunner, facts: Facts, batches: Sequence[Batch]) -> list[Attempt]:
    """Run a command for each batch, and return the results of the requested connections.

    The traces are appended to ``facts.endpoint_responses``, and the raw responses of the commands
    that connect to ``facts.connections.responses``.
    """
    commands = []
    for name, sender, packets, connections in batches:
        endpoints = connections or [packet.endpoint for packet in packets]
        targets = [str(endpoint.probe) for endpoint in endpoints]
        options = ["--connect"] if connections else []
        node = facts.nodes.get(name, ClusterNode(name=name))
        commands.append(NodeCommand(node, explain_arguments(sender, targets, *options)))
    duration = CONNECT_TIMEOUT_SECONDS if any(batch.connections for batch in batches) else 0
    responses = agent_runner.ask(commands, decode_traces, duration=duration)

    attempts = []
    for batch, response in zip(batches, responses, strict=True):
        for packet in batch.packets:
            facts.endpoint_responses.append((packet, _response_for(packet.endpoint, response)))
        if batch.connections:
            facts.connections.responses.append((batch.node, response))
        reported = {connection.probe: connection for connection in connections_of(response)}
        for endpoint in batch.connections:
            connection = reported.get(endpoint.probe)
            if connection:
                attempts.append(Attempt(batch.node, endpoint.pod, endpoint.node, connection))
    return attempts


def _packets_between_nodes(
    facts: Facts, client_nodes: Sequence[ClusterNode]
) -> list[ForwardedPacket]:
    """Return one packet for each endpoint that gets packets from another node."""
    # Commands should run only on the nodes selected by --node or -l, so skip an endpoint unless its
    # node is one of the client nodes that responded. Lift that restriction if the client is a pod
    # or the target is a node's IP: with only one node traced, every packet would be skipped.
    only_client_nodes = facts.client.pod is None and len(facts.client_responses) == len(
        client_nodes
    )
    responsive_nodes = successful_responses(facts.client_responses)
    packets: dict[ServiceEndpoint, ForwardedPacket] = {}
    for packet in facts.packets():
        node = packet.endpoint.node
        if node in {"", packet.first_node} or (only_client_nodes and node not in responsive_nodes):
            continue
        if not facts.is_unsupported(node):
            packets.setdefault(packet.endpoint, packet)
    return [packets[endpoint] for endpoint in sorted(packets)]


def _response_for(
    endpoint: ServiceEndpoint, response: NodeTraces | NoResponse
) -> NodeTraces | NoResponse:
    """Extract one endpoint's traces from a response that covers a batch of endpoints."""
    if isinstance(response, NoResponse):
        return response
    key = Family.of(endpoint.ip), endpoint.ip, endpoint.port, endpoint.protocol
    return NodeTraces([trace for trace in response.traces if trace.key == key])
