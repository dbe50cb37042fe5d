"""Have nodes open test connections to endpoints, for ``kubectl onenth explain --connect``.

The test runs in up to ``MAX_ROUNDS`` rounds, each of which tries a sample of the endpoints. Each
sampled endpoint gets one connection from the node that it runs on, and one from each of up to
``MAX_CLIENT_NODES`` *client nodes*. Those are the nodes where the connections being diagnosed start
or enter the cluster.

The plugin itself chooses the destinations and applies these limits. Neither a tenant with a huge
Service nor a compromised node can make it request more connections.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.connections import sample_endpoints
from agent.state.model import Family
from agent.text import group_by
from kubectl_onenth.explain.collect.snapshots import take_snapshot
from kubectl_onenth.explain.collect.tracing import Batch, run_batches
from kubectl_onenth.explain.facts.isolation import may_deny_attempt
from kubectl_onenth.reports.responses import NoResponse, successful_responses

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.explain.facts.attempts import Attempt
    from kubectl_onenth.explain.facts.model import CheckedPort, Facts
    from kubectl_onenth.objects.service_facts import ServiceEndpoint

MAX_CLIENT_NODES = 5
#: Rounds after the first are only needed if pods change while they are being tried.
MAX_ROUNDS = 3


def connect_to_endpoints(agent_runner: AgentRunner, facts: Facts, traces: Sequence[Batch]) -> None:
    """Try a sample of endpoints, and store the last round's results in ``facts.connections``.

    The first round also runs ``traces``.
    """
    connections = facts.connections
    connections.is_requested = True
    for number in range(MAX_ROUNDS):
        ports = facts.snapshots[-1].ports
        endpoints: set[ServiceEndpoint] = set()
        for port in ports:
            endpoints.update(filter(_can_be_tried, port.endpoints))
        connections.endpoint_count = len(endpoints)
        plan = _plan_connections(facts, ports)
        connections.attempts = open_connections(agent_runner, facts, plan, traces)
        traces = ()

        changed_ips = take_snapshot(agent_runner.client, facts)
        connections.interrupted = {endpoint for endpoint in endpoints if endpoint.ip in changed_ips}
        # A connection to a recently changed pod may fail only briefly, for example because a new
        # pod isn't listening yet. The first round considers every change since the command started.
        # Later rounds consider only new changes, so that each change causes at most one extra
        # round.
        unstable_ips = facts.changed_ips if number == 0 else changed_ips
        if _is_conclusive(facts, unstable_ips):
            return


def _is_conclusive(facts: Facts, unstable_ips: set[str]) -> bool:
    """Return whether the latest round's results can be used without running another round.

    ``unstable_ips`` are the endpoints that changed recently, whose failures may be transient.
    """
    attempts = facts.connections.attempts
    accepting = {attempt.endpoint for attempt in attempts if attempt.is_accepted}
    refusing = {attempt.endpoint for attempt in attempts if attempt.shows_no_listener}
    is_refusal_confirmed = len(refusing) > 1 or bool(refusing - facts.connections.interrupted)
    if not accepting and is_refusal_confirmed:
        return True  # The pods aren't listening; probe_failing_pods() investigates why.

    # Another round is needed only if there are signs of a network problem, and all of them involve
    # recently changed endpoints. A failed connection is such a sign unless it has a likelier cause:
    # a NetworkPolicy, or a broken pod (one that accepts no connections while other pods do).
    failing_ips = set()
    for attempt in attempts:
        if not attempt.connection.has_failed or may_deny_attempt(facts, attempt):
            continue
        if attempt.endpoint in accepting or not accepting:
            failing_ips.add(attempt.endpoint.ip)
    return not failing_ips or bool(failing_ips - unstable_ips)


def _can_be_tried(endpoint: ServiceEndpoint) -> bool:
    """Return whether a test connection to the endpoint would be informative.

    For UDP, the endpoint's node must be known, because no other node is asked to test it.
    """
    if endpoint.protocol == "udp":
        return bool(endpoint.port and endpoint.node)
    return endpoint.protocol == "tcp" and bool(endpoint.port)


def _plan_connections(
    facts: Facts, ports: Sequence[CheckedPort]
) -> dict[str, list[ServiceEndpoint]]:
    """Plan a round: map each node's name to the endpoints that it should connect to."""
    nodes = list(successful_responses(facts.client_responses))
    count = min(len(nodes), MAX_CLIENT_NODES)
    client_nodes = [nodes[number * len(nodes) // count] for number in range(count)]

    cluster_wide: set[ServiceEndpoint] = set()
    for port in ports:
        if not _has_local_policy(facts, port):
            cluster_wide.update(port.endpoints)

    plan: dict[str, list[ServiceEndpoint]] = {node: [] for node in client_nodes}
    for endpoint in sample_endpoints(map(_spread_over_nodes, ports)):
        connecting_nodes = {endpoint.node}
        if endpoint in cluster_wide and endpoint.protocol == "tcp":
            connecting_nodes.update(client_nodes)
        for node in connecting_nodes:
            plan.setdefault(node, []).append(endpoint)
    return plan


def _spread_over_nodes(port: CheckedPort) -> list[ServiceEndpoint]:
    """Return a sample of the port's endpoints that covers as many nodes as possible."""
    endpoints_by_node = group_by(
        filter(_can_be_tried, port.endpoints), lambda endpoint: endpoint.node
    )
    return sample_endpoints(endpoints_by_node.values())


def _has_local_policy(facts: Facts, port: CheckedPort) -> bool:
    """Return whether a Local traffic policy keeps the client's traffic to ``port`` on one node."""
    if port.service.is_dns_only:
        return False
    for trace in facts.client_traces():
        if (trace.destination.service, trace.family) != (port.name, port.family):
            continue
        if not port.service.is_local(trace.destination, trace.family, trace.sender.origin):
            return False
    return True


def open_connections(
    agent_runner: AgentRunner,
    facts: Facts,
    plan: Mapping[str, Sequence[ServiceEndpoint]],
    traces: Sequence[Batch] = (),
) -> list[Attempt]:
    """Have each node in ``plan`` connect to the endpoints listed for it, and return the results.

    A node is skipped if it is unknown, can't run onenth, or is a client node that failed to respond
    earlier. ``traces`` are run too, if possible by the same commands, since most of a command's CPU
    time goes into starting up.
    """
    pending = {}
    for name, endpoints in plan.items():
        is_unresponsive = isinstance(facts.client_responses.get(name), NoResponse)
        if name in facts.nodes and not (is_unresponsive or facts.is_unsupported(name)):
            pending[name] = endpoints

    batches = list(traces)
    for position, batch in enumerate(traces):
        endpoints = pending.get(batch.node, ())
        family = Family.of(batch.sender)
        shared = [endpoint for endpoint in endpoints if Family.of(endpoint.ip) is family]
        if all(packet.endpoint in shared for packet in batch.packets):
            batches[position] = batch._replace(connections=shared)
            pending[batch.node] = [endpoint for endpoint in endpoints if endpoint not in shared]
    batches += [Batch(name, "node", connections=rest) for name, rest in pending.items() if rest]

    # Reports list the nodes in the order of their attempts.
    attempts = run_batches(agent_runner, facts, batches)
    return sorted(attempts, key=lambda attempt: list(plan).index(attempt.node))
