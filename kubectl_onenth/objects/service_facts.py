"""The kubectl plugin's view of a Service and its EndpointSlices.

The plugin reuses the node agent's logic to work out which endpoints each node should use. It also
reads fields that the agent ignores, such as the selector and the pod behind each endpoint.

A *destination* is an address, port and protocol that a client connects to before DNAT. A *DNS-only*
Service is headless or an ExternalName, and so has no rules on the nodes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.cluster.objects import (
    LABEL_PROXY_NAME,
    EndpointSlice,
    Port,
    SliceEndpoint,
    Struct,
    key_of,
)
from agent.diagnostics.checks.connections import ConnectTarget
from agent.diagnostics.checks.explain_target import (
    ServiceDestination,
    matching_ports,
    port_destinations,
)
from agent.diagnostics.checks.no_endpoints import explain_no_endpoints
from agent.diagnostics.checks.sender import Origin
from agent.state.addresses import bracketed, parse_ip
from agent.state.model import Family, NodeConfig
from agent.state.store import ServiceRecord, Store
from agent.state.topology import Topology, ready_or_draining, select, topology

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.cluster.objects import Service
    from agent.diagnostics.checks.explain_target import ExplainTarget
    from agent.state.model import Endpoint, ServicePort
    from kubectl_onenth.objects.nodes import ClusterNode
    from kubectl_onenth.objects.pod_object import PodObject


class PortSpec(Struct, frozen=True):
    """An entry in a Service's ``spec.ports``."""

    name: str = ""
    port: Port = 0
    protocol: str = "TCP"
    target_port: Port | str = 0

    @property
    def target(self) -> int | str:
        """The ``targetPort`` name or number, which defaults to ``port``."""
        return self.target_port or self.port

    def __str__(self) -> str:
        return f"{self.port}/{self.protocol}" + (f" ({self.name})" if self.name else "")


class _FullSpec(Struct, frozen=True):
    selector: dict[str, str] | None = None
    ports: list[PortSpec] | None = None
    external_name: str = ""
    publish_not_ready_addresses: bool = False


class ServiceWithSelector(Struct, frozen=True):
    """The Service fields that only the plugin needs, such as the selector and the target ports."""

    spec: _FullSpec = _FullSpec()


class _Reference(msgspec.Struct, frozen=True):
    name: str = ""
    kind: str = ""
    namespace: str = ""


class _EndpointWithPod(SliceEndpoint, frozen=True):
    target_ref: _Reference | None = None


class SliceWithPods(EndpointSlice, frozen=True):
    """An EndpointSlice with the names of its pods, which the agent does not read."""

    # Narrowing the element type is safe because the list is never modified.
    endpoints: list[_EndpointWithPod] | None = None  # type: ignore[assignment]


class Location(NamedTuple):
    """The names of an endpoint's pod and node. Each is empty if the EndpointSlice omits it."""

    pod: str = ""
    node: str = ""


class ServiceEndpoint(NamedTuple):
    """An endpoint that is eligible for new connections.

    ``protocol`` is lowercase. ``pod`` and ``node`` are names, and are empty if unknown.
    """

    ip: str
    port: int
    protocol: str
    pod: str = ""
    node: str = ""

    @property
    def probe(self) -> ConnectTarget:
        """The ``ip:port`` and protocol to use for a test connection to this endpoint."""
        return ConnectTarget(f"{bracketed(self.ip)}:{self.port}", self.protocol)

    @property
    def name(self) -> str:
        """The pod's name, falling back to the IP."""
        return self.pod or self.ip

    @property
    def port_text(self) -> str:
        """The port in kubectl's notation, such as ``8080/TCP``."""
        return f"{self.port}/{self.protocol.upper()}"


class Expectation(NamedTuple):
    """The endpoints (``ip:port``) that a node should use.

    ``intent`` describes the setting that restricts the node to these endpoints, such as
    "internalTrafficPolicy is Local". It is empty if there is no restriction.
    """

    endpoints: frozenset[str]
    intent: str = ""


class ServiceFacts:
    """Interprets a Service and its EndpointSlices the same way as the agent.

    Attributes:
        name: The Service's ``namespace/name``.
        selector: The pod selector. Empty if there is none or the Service is an ExternalName.
        external_name: The DNS name without a trailing dot. Empty unless the type is ExternalName.
        other_proxy: The value of the ``service.kubernetes.io/service-proxy-name`` label, which
            makes onenth ignore the Service, or None if the label is absent.
        record: The Service's ports and endpoints as an agent stores them.
        definition: An opaque value for detecting changes to the Service. Endpoints don't affect it.
    """

    def __init__(
        self, service: Service, selecting: ServiceWithSelector, slices: Sequence[SliceWithPods]
    ) -> None:
        self.name = str(key_of(service))
        self.namespace = service.metadata.namespace or ""
        is_alias = service.spec.type == "ExternalName"
        self.external_name = selecting.spec.external_name.rstrip(".") if is_alias else ""
        self.selector = {} if is_alias else selecting.spec.selector or {}
        self.port_specs = selecting.spec.ports or []
        self.publishes_unready_pods = selecting.spec.publish_not_ready_addresses
        self.is_headless = service.spec.cluster_ip == "None" and not is_alias
        self.other_proxy = (service.metadata.labels or {}).get(LABEL_PROXY_NAME)
        self.definition = service.spec, service.status, selecting, self.other_proxy
        self._service = service

        self._locations: dict[str, Location] = {}
        #: The endpoint IPs whose ``targetRef`` is a Pod in the Service's own namespace.
        self.pod_ips: set[str] = set()
        #: The addresses that DNS returns for a headless Service.
        self.ready_addresses: list[str] = []
        for ip, endpoint in _endpoints_by_ip(slices).items():
            target = endpoint.target_ref
            pod = target.name if target and target.kind in {"", "Pod"} else ""
            if target and target.kind == "Pod" and target.namespace in {"", self.namespace}:
                self.pod_ips.add(ip)
            self._locations[ip] = Location(pod, endpoint.node_name or "")
            if not endpoint.conditions or endpoint.conditions.ready is not False:
                self.ready_addresses.append(ip)

        # Reuse the agent's Service cache, to get the same ports and endpoints as the nodes do.
        store = Store(node_name="")
        store.replace_services([service])
        store.replace_slices(slices)
        self.record = store.get(key_of(service)) or ServiceRecord(key_of(service))
        _, self._excess = store.oversized.get(key_of(service), ((), ""))
        self._ports: dict[tuple[Family, str], ServicePort] = {}
        self._endpoints: dict[tuple[Family, str], Sequence[Endpoint]] = {}
        for family in Family:
            for port, endpoints in self.record.ports_with_endpoints(family):
                self._ports[family, port.name] = port
                self._endpoints[family, port.name] = endpoints

    @property
    def is_dns_only(self) -> bool:
        """Whether the Service is headless or an ExternalName, so that no DNAT rules apply."""
        return self.is_headless or bool(self.external_name)

    @property
    def has_load_balancer(self) -> bool:
        """Whether ``status.loadBalancer.ingress`` lists an IP or a hostname."""
        status = self._service.status
        return bool(status and status.load_balancer and status.load_balancer.ingress)

    @property
    def is_load_balancer_pending(self) -> bool:
        """Whether this is a LoadBalancer Service that is still waiting for an address."""
        return self._service.spec.type == "LoadBalancer" and not self.has_load_balancer

    @property
    def has_health_check(self) -> bool:
        """Whether a ``healthCheckNodePort`` tells load balancers which nodes have endpoints."""
        return bool(self._service.spec.health_check_node_port)

    @property
    def has_source_ranges(self) -> bool:
        """Whether ``loadBalancerSourceRanges`` restricts the load balancer's clients."""
        return any(port.source_ranges for port in self._ports.values())

    @property
    def families(self) -> list[Family]:
        """The IP families in which the Service has a cluster IP."""
        return list(dict.fromkeys(family for family, _ in self._ports))

    @property
    def cluster_ips(self) -> list[str]:
        """The cluster IPs, at most one per IP family. Empty for a DNS-only Service."""
        return list({port.cluster_ip: None for port in self._ports.values() if port.cluster_ip})

    def selects(self, pod: PodObject) -> bool:
        """Return whether the pod is in the Service's namespace and matches its selector.

        A Service without a selector selects no pods.
        """
        is_candidate = bool(self.selector) and pod.namespace == self.namespace
        return is_candidate and self.selector.items() <= pod.labels.items()

    def location(self, ip: str) -> Location:
        """Return the pod and node behind an endpoint IP. Both are empty for an unknown IP."""
        return self._locations.get(ip, Location())

    def port_name(self, spec: PortSpec) -> str:
        """Return a port's full name, such as ``shop/web:http``, or ``shop/web`` if unnamed."""
        return f"{self.name}:{spec.name}" if spec.name else self.name

    def matching_specs(self, target: ExplainTarget) -> list[PortSpec]:
        """Return the Service ports that match the port and protocol that the user asked about.

        Clients of a DNS-only Service connect straight to the endpoints, so they can use any port.
        If such a Service declares no matching port, the result is a synthetic ``PortSpec`` with the
        requested port number (0 if the user gave no port). A port name or an invalid number gets no
        synthetic spec.
        """
        specs = matching_ports(target, ((spec.name, spec.port, spec) for spec in self.port_specs))
        specs = [spec for spec in specs if target.protocol in {"", spec.protocol.lower()}]
        number = target.port_name or "0"
        is_port_number = number.isdecimal() and int(number[:6]) < 2**16
        if self.is_dns_only and not specs and is_port_number:
            return [PortSpec(port=int(number[:6]), protocol=target.protocol.upper() or "TCP")]
        return specs

    def endpoints(self, spec: PortSpec, family: Family) -> list[ServiceEndpoint]:
        """Return a port's ready endpoints or, if none, those terminating but still serving."""
        endpoints = self._endpoints.get((family, self.port_name(spec)), ())
        return [
            ServiceEndpoint(
                endpoint.ip, endpoint.port, spec.protocol.lower(), *self.location(endpoint.ip)
            )
            for endpoint in ready_or_draining(endpoints)
        ]

    def direct_endpoints(
        self, spec: PortSpec, family: Family, addresses: Iterable[str]
    ) -> list[ServiceEndpoint]:
        """Return the endpoints of a DNS-only Service, given the IPs that its name resolves to.

        There is no DNAT, so the endpoints use the Service's ``port`` rather than ``targetPort``.
        """
        return [
            ServiceEndpoint(ip, spec.port, spec.protocol.lower(), *self.location(ip))
            for ip in addresses
            if Family.of(ip) is family
        ]

    def why_no_endpoints(self, spec: PortSpec, family: Family) -> list[str]:
        """Return messages that explain why the EndpointSlices give a port no endpoints."""
        port = self._ports.get((family, self.port_name(spec)))
        if port is None:
            return [f"it is too large: {self._excess}"] if self._excess else []
        return list(explain_no_endpoints(self.record, port, NodeConfig(name="", family=family)))

    def destinations(self, spec: PortSpec, family: Family) -> Iterator[ServiceDestination]:
        """Yield a port's cluster IP, node port, external addresses and health check node port."""
        port = self._ports.get((family, self.port_name(spec)))
        if port is None:
            return
        yield from port_destinations(port)
        if number := port.health_check_node_port:
            yield ServiceDestination(
                self.name, "", number, "tcp", is_external=True, is_health_check=True
            )

    def source_ranges(self, destination: ServiceDestination, family: Family) -> Sequence[str]:
        """Return the client CIDRs that may use a destination. Empty means no restriction."""
        port = self._ports.get((family, destination.service))
        if port and destination.address in port.load_balancer_ips:
            return port.source_ranges
        return ()

    def is_local(self, destination: ServiceDestination, family: Family, origin: Origin) -> bool:
        """Return whether a ``Local`` traffic policy limits this client to node-local endpoints."""
        port = self._ports.get((family, destination.service))
        if port is None:
            return False
        if destination.is_external:
            return port.external_local and origin is Origin.OUTSIDE
        return port.internal_local

    def expectations(
        self, destination: ServiceDestination, family: Family, node: ClusterNode
    ) -> list[Expectation]:
        """Return the sets of endpoints that ``node`` may correctly use for a destination.

        There is normally one set. The special cases are:

        - A health check node port or an unknown port: no sets.
        - A port with no usable endpoints: one empty set.
        - An external destination with ``externalTrafficPolicy: Local``: a set for external clients,
          then a set for in-cluster clients, which are exempt from the policy.
        """
        if destination.is_health_check or (family, destination.service) not in self._ports:
            return []
        port = self._ports[family, destination.service]
        endpoints = self._endpoints[family, destination.service]
        if not ready_or_draining(endpoints):
            return [Expectation(frozenset())]

        if port.internal_local and not destination.is_external:
            return [self._local_expectation(endpoints, node, "internalTrafficPolicy is Local")]

        hints = topology(endpoints, node.name, node.zone)
        intent = "" if hints is Topology.ANY else f"topology hints select the {hints.value}"
        selected = select(port, endpoints, node.name, node.zone).cluster
        cluster = Expectation(frozenset(endpoint.address for endpoint in selected), intent)
        if port.external_local and destination.is_external:
            return [
                self._local_expectation(endpoints, node, "externalTrafficPolicy is Local"),
                cluster,
            ]
        return [cluster]

    def _local_expectation(
        self, endpoints: Sequence[Endpoint], node: ClusterNode, intent: str
    ) -> Expectation:
        local = [endpoint for endpoint in endpoints if self.location(endpoint.ip).node == node.name]
        return Expectation(
            frozenset(endpoint.address for endpoint in ready_or_draining(local)), intent
        )


def _endpoints_by_ip(slices: Sequence[SliceWithPods]) -> dict[str, _EndpointWithPod]:
    """Index the slices' endpoints by their first address, skipping any that isn't a valid IP."""
    endpoints = {}
    for endpoint_slice in slices:
        for endpoint in endpoint_slice.endpoints or ():
            if endpoint.addresses and (parsed := parse_ip(endpoint.addresses[0])):
                _, ip = parsed
                endpoints[ip] = endpoint
    return endpoints
