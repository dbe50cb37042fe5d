"""A Service in the API server: the pods of its endpoints, and the endpoints that a node needs."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.cluster.objects import EndpointSlice, SliceEndpoint, key_of
from agent.inspect.explain_target import ServiceDestination, matching_ports
from agent.inspect.sender import Origin
from agent.state.addresses import parse_ip
from agent.state.model import Family
from agent.state.store import Store
from agent.state.topology import Topology, ready_or_draining, select, topology

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.cluster.objects import Service
    from agent.inspect.explain_target import ExplainTarget
    from agent.plugin.reports.node_traces import NodeTrace
    from agent.plugin.reports.nodes import ClusterNode
    from agent.state.model import Endpoint, ServicePort


class _Reference(msgspec.Struct, frozen=True):
    name: str = ""


class _EndpointWithPod(SliceEndpoint, frozen=True):
    target_ref: _Reference | None = None


class SliceWithPods(EndpointSlice, frozen=True):
    """An EndpointSlice with the names of its pods, which the agent does not read."""

    endpoints: list[_EndpointWithPod] | None = None  # type: ignore[assignment]  # never changed


class Location(NamedTuple):
    """Pod and node of an endpoint. Each is empty if its EndpointSlice does not name it."""

    pod: str = ""
    node: str = ""


class Expectation(NamedTuple):
    """The endpoints (``ip:port``) that a node should use.

    ``intent`` is the setting that limits them; empty if the node should use all.
    """

    endpoints: frozenset[str]
    intent: str = ""


class ServiceFacts:
    """Interprets a Service and its EndpointSlices as the agent does."""

    def __init__(self, service: Service, slices: Sequence[SliceWithPods]) -> None:
        self._locations = {
            parsed[1]: Location((entry.target_ref or _Reference()).name, entry.node_name or "")
            for piece in slices
            for entry in piece.endpoints or ()
            if entry.addresses and (parsed := parse_ip(entry.addresses[0]))
        }
        store = Store(node_name="")
        store.replace_services([service])
        store.replace_slices(slices)
        self._ports: dict[tuple[Family, str], tuple[ServicePort, Sequence[Endpoint]]] = {}
        if record := store.get(key_of(service)):
            for family in Family:
                endpoints = record.endpoints(family)
                for port in record.service_ports(family):
                    of_port = endpoints.get((port.port_name, port.protocol), ())
                    self._ports[family, port.name] = port, of_port

    @property
    def has_addresses(self) -> bool:
        """Whether its EndpointSlices list an address, ready or not."""
        return bool(self._locations)

    @property
    def families(self) -> set[Family]:
        """The IP families in which the Service has a cluster IP."""
        return {family for family, _ in self._ports}

    def location(self, ip: str) -> Location:
        """Return pod and node of an endpoint's address."""
        return self._locations.get(ip, Location())

    def tcp_endpoints(self, port_name: str, family: Family) -> dict[str, Location]:
        """Return the usable endpoints (``ip:port``) of ``namespace/name:port``; none for UDP."""
        port, endpoints = self._ports.get((family, port_name), (None, ()))
        if port is None or port.protocol != "tcp":
            return {}
        return {each.address: self.location(each.ip) for each in ready_or_draining(endpoints)}

    def is_local(self, trace: NodeTrace) -> bool:
        """Return whether a Local traffic policy keeps the packet of a trace on its node."""
        port, _ = self._ports.get((trace.family, trace.destination.service), (None, ()))
        if port is None:
            return False
        if trace.destination.is_external:
            return port.external_local and trace.sender.origin is Origin.OUTSIDE
        return port.internal_local

    def has_cluster_ip(self, destination: ServiceDestination) -> bool:
        """Return whether address and port of a destination are those of the Service."""
        return any(
            (port.cluster_ip, port.port) == (destination.address, destination.port)
            for port, _ in self._ports.values()
        )

    def cluster_ips(self, target: ExplainTarget, family: Family) -> list[ServiceDestination]:
        """Return the cluster IP and port of each port that a target selects."""
        ports = (port for (each, _), (port, _) in self._ports.items() if each is family)
        return [
            ServiceDestination(port.name, port.cluster_ip, port.port, port.protocol)
            for port in matching_ports(target, ((p.port_name, p.port, p) for p in ports))
            if target.protocol in {"", port.protocol}
        ]

    def expectations(
        self, destination: ServiceDestination, family: Family, node: ClusterNode
    ) -> list[Expectation]:
        """Return the correct sets of endpoints for a node; none for a port without endpoints.

        An external Local policy has two, because it does not apply to clients in the cluster.
        """
        if destination.is_health_check or (family, destination.service) not in self._ports:
            return []
        port, endpoints = self._ports[family, destination.service]
        if not ready_or_draining(endpoints):
            return [Expectation(frozenset())]
        if port.internal_local and not destination.is_external:
            return [self._local(endpoints, node, "internalTrafficPolicy is Local")]
        hints = topology(endpoints, node.name, node.zone)
        intent = "" if hints is Topology.ANY else f"topology hints select the {hints.value}"
        selected = select(port, endpoints, node.name, node.zone).cluster
        cluster = Expectation(frozenset(endpoint.address for endpoint in selected), intent)
        if port.external_local and destination.is_external:
            return [self._local(endpoints, node, "externalTrafficPolicy is Local"), cluster]
        return [cluster]

    def _local(self, endpoints: Sequence[Endpoint], node: ClusterNode, intent: str) -> Expectation:
        local = [each for each in endpoints if self.location(each.ip).node == node.name]
        return Expectation(frozenset(each.address for each in ready_or_draining(local)), intent)
