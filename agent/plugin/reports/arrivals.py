"""The second half of a path: the packets of a client that arrive at the nodes of endpoints."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.inspect.explain_target import PROTOCOLS
from agent.state.addresses import bracketed, parse_ip
from agent.trace.packet import split_endpoint
from agent.trace.result import End

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from agent.plugin.reports.node_traces import NodeTrace
    from agent.plugin.reports.nodes import ClusterNode
    from agent.plugin.reports.service_facts import ServiceFacts
    from agent.trace.result import Outcome

#: Commands for the second half, and the endpoints in each. They also bound what the objects of a
#: tenant and the answer of a node can cause.
_MAX_COMMANDS = 32
_MAX_TARGETS = 20


class Arrival(NamedTuple):
    """A packet from ``source`` to ``endpoint`` (``ip:port/protocol``), which runs on ``node``."""

    node: str
    endpoint: str
    source: str
    pod: str

    @property
    def label(self) -> str:
        """The endpoint with the name of its pod."""
        return f"{self.endpoint} (pod {self.pod})" if self.pod else self.endpoint

    def is_traced_by(self, trace: NodeTrace) -> bool:
        """Return whether a trace has the endpoint as its destination."""
        return trace.destination.label.removeprefix("health check ") == self.endpoint


def find_arrivals(
    client_node: ClusterNode, traces: Iterable[NodeTrace], services: Mapping[str, ServiceFacts]
) -> list[Arrival]:
    """Return the packets that leave a client's node for other nodes.

    They become arguments of commands on those nodes, so each part is validated.
    """
    arrivals = set()
    for trace in traces:
        service = services.get(trace.destination.service.partition(":")[0])
        protocol = trace.destination.protocol
        if service is None or protocol not in PROTOCOLS:
            continue
        for outcome in trace.trace.outcomes:
            ip, port = split_endpoint(outcome.endpoint)
            pod, node = service.location(ip)
            source = _source(outcome, trace, client_node)
            if outcome.end is End.PASSED and node not in {"", client_node.name} and source:
                arrivals.add(Arrival(node, f"{bracketed(ip)}:{port}/{protocol}", source, pod))
    return sorted(arrivals)


def group_arrivals(arrivals: Iterable[Arrival]) -> list[list[Arrival]]:
    """Return the first arrivals, in groups with one node and one source: one for each command."""
    groups: dict[tuple[str, str], list[Arrival]] = {}
    for arrival in arrivals:
        groups.setdefault((arrival.node, arrival.source), []).append(arrival)
    return [group[:_MAX_TARGETS] for group in groups.values()][:_MAX_COMMANDS]


def _source(outcome: Outcome, trace: NodeTrace, node: ClusterNode) -> str:
    """Return the source address of a packet that has left its node; empty if it has none."""
    translated = node.ips if outcome.masqueraded else (outcome.source,)
    addresses = filter(None, map(parse_ip, (*translated, trace.sender.source)))
    return next((ip for family, ip in addresses if family is trace.family), "")
