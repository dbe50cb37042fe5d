"""Select the connections of ``kubectl onenth explain --connect``.

Each of at most ``MAX_ENDPOINTS`` endpoints gets one connection from its own node, and one from
each of at most ``MAX_CLIENT_NODES`` nodes. The endpoints come from the EndpointSlices. So neither
the objects of a tenant nor the answer of a node can raise the number of connections.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.inspect.connections import Connection, ConnectResult, some_endpoints
from agent.plugin.reports.answers import NoAnswer
from agent.trace.packet import split_endpoint

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from agent.plugin.reports.node_traces import NodeTrace, NodeTraces
    from agent.plugin.reports.service_facts import Location, ServiceFacts

MAX_CLIENT_NODES = 5


class Attempt(msgspec.Struct, frozen=True):
    """A connection from ``node`` to the endpoint in ``pod``, which runs on ``own_node``."""

    node: str
    pod: str
    own_node: str
    connection: Connection

    @property
    def label(self) -> str:
        """The endpoint with the name of its pod."""
        endpoint = self.connection.endpoint
        return f"{endpoint} (pod {self.pod})" if self.pod else endpoint

    @property
    def port(self) -> int:
        """The port of the endpoint."""
        return split_endpoint(self.connection.endpoint)[1]

    @property
    def is_accepted(self) -> bool:
        """Whether the connection has succeeded."""
        return self.connection.result is ConnectResult.ACCEPTED


class ConnectPlan(NamedTuple):
    """The selected ``endpoints`` (``ip:port``) of ``total`` ones, and the nodes of ``clients``.

    The clients connect only to the ``shared`` endpoints: those without a Local traffic policy.
    """

    endpoints: Mapping[str, Location]
    total: int
    clients: Sequence[str]
    shared: Collection[str]

    def by_node(self, usable: Collection[str]) -> dict[str, list[str]]:
        """Return the endpoints that each of the usable nodes connects to."""
        own_nodes = (location.node for location in self.endpoints.values())
        by_node = {
            node: [
                endpoint
                for endpoint, location in self.endpoints.items()
                if node == location.node or (node in self.clients and endpoint in self.shared)
            ]
            for node in (*self.clients, *own_nodes)
            if node in usable
        }
        return {node: endpoints for node, endpoints in by_node.items() if endpoints}

    def attempts(self, answers: Mapping[str, NodeTraces | NoAnswer]) -> list[Attempt]:
        """Return the planned connections that the nodes report, and no others."""
        attempts = []
        for node, endpoints in self.by_node(answers).items():
            answer = answers[node]
            traces = () if isinstance(answer, NoAnswer) else answer.traces
            reported = {each.endpoint: each for trace in traces for each in trace.connections}
            for endpoint in endpoints:
                pod, own_node = self.endpoints[endpoint]
                if endpoint in reported:
                    attempts.append(Attempt(node, pod, own_node, reported[endpoint]))
        return attempts


def plan_connections(
    traces: Iterable[NodeTrace], services: Mapping[str, ServiceFacts], nodes: Sequence[str]
) -> ConnectPlan:
    """Select TCP endpoints of the traced Service ports, on many nodes, and some of ``nodes``."""
    locations: dict[str, Location] = {}
    shared: set[str] = set()
    of_ports = []
    examples = {(each.destination.service, each.family): each for each in traces}
    for (name, family), trace in examples.items():
        if service := services.get(name.partition(":")[0]):
            of_port = service.tcp_endpoints(name, family)
            locations |= of_port
            if not service.is_local(trace):
                shared.update(of_port)
            by_node: dict[str, list[str]] = {}
            for endpoint, location in of_port.items():
                by_node.setdefault(location.node, []).append(endpoint)
            of_ports.append(some_endpoints(by_node.values()))
    endpoints = {endpoint: locations[endpoint] for endpoint in some_endpoints(of_ports)}
    count = min(len(nodes), MAX_CLIENT_NODES)
    clients = [nodes[number * len(nodes) // count] for number in range(count)]
    return ConnectPlan(endpoints, len(locations), clients, shared)
