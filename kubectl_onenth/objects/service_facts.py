"""The kubectl plugin's view of a Service, its EndpointSlices and the pods behind them.

The plugin reuses the node agent's logic to work out which endpoints each node should use. It also
reads fields that the agent ignores, such as the selector and the pod behind each endpoint.

A headless or ExternalName Service exists only in DNS, and has no rules on the nodes.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from agent.addresses import Family, bracketed, parse_ip
from agent.diagnostics.target import (
    ConnectTarget,
    Destination,
    DestinationKind,
    ExplainTarget,
    matching_ports,
)
from agent.proxy.cluster.objects import (
    LABEL_PROXY_NAME,
    LABEL_SERVICE_NAME,
    EndpointSlice,
    Port,
    Service,
    SliceEndpoint,
    Struct,
    key_of,
)
from agent.proxy.state.endpoint_slices import merge
from agent.proxy.state.external_addresses import (
    EXTERNAL_IP,
    LOAD_BALANCER_IP,
    NO_CLIENTS,
    source_ranges_of,
)
from agent.proxy.state.model import Endpoint, FailoverLevel, ServicePort
from agent.proxy.state.store import ServiceRecord, Store
from agent.proxy.state.topology import Topology, ready_or_draining, select, topology
from agent.text import abbreviate_list, pluralize, unique
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.objects.pod_object import PodObject

#: Limit on the endpoints * ports that are read of a Service that has too many for one node.
_MAX_ENDPOINTS = 200_000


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
    def target(self) -> ConnectTarget:
        """The ``ip:port`` and protocol to use for a test connection to this endpoint."""
        return ConnectTarget(f"{bracketed(self.ip)}:{self.port}", self.protocol)

    @property
    def name(self) -> str:
        """The pod's name, falling back to the IP."""
        return self.pod or self.ip

    @property
    def label(self) -> str:
        """The endpoint formatted for display, such as ``10.0.1.2:8080 (pod web-1)``."""
        address = str(self.target).removesuffix("/tcp")
        return f"{address} (pod {self.pod})" if self.pod else address

    @property
    def port_text(self) -> str:
        """The port in kubectl's notation, such as ``8080/TCP``."""
        return f"{self.port}/{self.protocol.upper()}"


class Expectation(NamedTuple):
    """The endpoints (``ip:port``) that a node's rules should have for a destination.

    The two sets correspond to those of ``ProgrammedDestination``. ``intent`` names the setting that
    restricts them, such as "internalTrafficPolicy is Local", and is empty if there is none.
    """

    endpoints: frozenset[str]
    local_endpoints: frozenset[str] = frozenset()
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
        self._service = service

        self._locations: dict[str, Location] = {}
        #: The addresses that DNS returns for a headless Service.
        self.ready_addresses: list[str] = []
        for ip, endpoint in _endpoints_by_ip(slices).items():
            target = endpoint.target_ref
            pod = target.name if target and target.kind in {"", "Pod"} else ""
            self._locations[ip] = Location(pod, endpoint.node_name or "")
            if not endpoint.conditions or endpoint.conditions.ready is not False:
                self.ready_addresses.append(ip)

        # Reuse the agent's Service cache, to get the same ports and endpoints as the nodes do.
        store = Store(node_name="")
        store.replace_services([service] if self.other_proxy is None else [])
        store.replace_slices(slices)
        self.record = store.get(key_of(service)) or ServiceRecord(key_of(service))
        _, self._excess = store.oversized.get(key_of(service), ((), ""))
        self._ports: dict[tuple[Family, str], ServicePort] = {}
        self._endpoints: dict[tuple[Family, str], Sequence[Endpoint]] = {}
        for family in Family:
            # Past the agent's limit, each node keeps other endpoints, so any of them may be in use.
            ports = {
                (port.port_name, port.protocol): port for port in self.record.service_ports(family)
            }
            states = (state for _, state in sorted(self.record.slices.items()))
            endpoints = merge(states, family, ports, _MAX_ENDPOINTS)
            for port_id, port in ports.items():
                self._ports[family, port.name] = port
                self._endpoints[family, port.name] = endpoints.get(port_id, ())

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
    def source_ranges_origin(self) -> str:
        """The field or annotation that has the source ranges."""
        return source_ranges_of(self._service)[1]

    @property
    def families(self) -> list[Family]:
        """The IP families in which the Service has a cluster IP."""
        return unique(family for family, _ in self._ports)

    @property
    def cluster_ips(self) -> list[str]:
        """The cluster IPs, at most one per IP family. Empty for a DNS-only Service."""
        return unique(port.cluster_ip for port in self._ports.values() if port.cluster_ip)

    @property
    def hosts(self) -> set[str]:
        """The names of the nodes that the endpoints are on, whether or not those are ready."""
        return {location.node for location in self._locations.values()}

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
        return list(explain_no_endpoints(self.record, port, family))

    def destinations(self, spec: PortSpec, family: Family) -> Iterator[Destination]:
        """Yield a port's cluster IP, node port, external addresses and health check node port."""
        port = self._ports.get((family, self.port_name(spec)))
        return port_destinations(port, family) if port else iter(())

    def source_ranges(self, destination: Destination) -> Sequence[str]:
        """Return the client CIDRs that may use a destination. Empty means no restriction."""
        port = self._ports[destination.family, destination.service]
        return port.source_ranges if destination.address in port.load_balancer_ips else ()

    def denies_everyone(self, destination: Destination) -> bool:
        """Return whether the Service has source ranges, but none for the destination's family."""
        return self.source_ranges(destination) == NO_CLIENTS[destination.family]

    def describe_source_ranges(self, destination: Destination) -> str:
        """Return a clause that says which clients may use a restricted destination."""
        origin = self.source_ranges_origin
        if self.denies_everyone(destination):
            family = destination.family.value
            return f"{origin} has no {family} range, so it allows no {family} client"
        ranges = abbreviate_list(self.source_ranges(destination))
        return f"{origin} allows only {ranges}"

    def address_kind(self, destination: Destination) -> str:
        """Return ``LOAD_BALANCER_IP`` or ``EXTERNAL_IP`` for an external destination."""
        port = self._ports[destination.family, destination.service]
        return LOAD_BALANCER_IP if destination.address in port.load_balancer_ips else EXTERNAL_IP

    def lists_endpoint(self, ip: str) -> bool:
        """Return whether any of the EndpointSlices has this IP."""
        return ip in self._locations

    def local_policy(self, destination: Destination) -> str:
        """Return the traffic policy that is ``Local`` for a destination, or "" if none is."""
        port = self._ports[destination.family, destination.service]
        if destination.is_external:
            return "externalTrafficPolicy" if port.external_local else ""
        return "internalTrafficPolicy" if port.internal_local else ""

    def has_retries(self, destination: Destination, node_level: FailoverLevel) -> bool:
        """Return whether a node at this failover level retries connections to a destination."""
        return self._ports[destination.family, destination.service].has_retries_on(node_level)

    def all_endpoints(self, destination: Destination) -> set[str]:
        """Return every ``ip:port`` that the slices list for a destination, ready or not."""
        return {each.address for each in self._endpoints[destination.family, destination.service]}

    def expectation(self, destination: Destination, node: ClusterNode) -> Expectation:
        """Return the endpoints that ``node`` should use for a destination, if none are ejected."""
        key = destination.family, destination.service
        port, endpoints = self._ports[key], self._endpoints[key]
        selected = select(port, endpoints, node.name, node.zone).cluster
        cluster = frozenset(endpoint.address for endpoint in selected)

        if policy := self.local_policy(destination):
            on_node = [each for each in endpoints if self.location(each.ip).node == node.name]
            local = frozenset(endpoint.address for endpoint in ready_or_draining(on_node))
            # Clients inside the cluster are exempt from externalTrafficPolicy.
            exempt = cluster if destination.is_external else frozenset()
            return Expectation(exempt, local, f"{policy} is Local")

        hints = topology(endpoints, node.name, node.zone)
        intent = "" if hints is Topology.ANY else f"topology hints select the {hints.value}"
        return Expectation(cluster, intent=intent)


def port_destinations(port: ServicePort, family: Family) -> Iterator[Destination]:
    """Yield a port's cluster IP, node port, external addresses and health check node port."""

    def destination(kind: DestinationKind, address: str, number: int) -> Destination:
        protocol = "tcp" if kind is DestinationKind.HEALTH_CHECK else port.protocol
        return Destination(kind, family, address, number, protocol, port.name)

    if port.cluster_ip:
        yield destination(DestinationKind.CLUSTER_IP, port.cluster_ip, port.port)
    if port.node_port:
        yield destination(DestinationKind.NODE_PORT, "", port.node_port)
    for ip in dict.fromkeys((*port.load_balancer_ips, *port.external_ips)):
        if ip != port.cluster_ip:
            yield destination(DestinationKind.EXTERNAL_IP, ip, port.port)
    if port.health_check_node_port:
        yield destination(DestinationKind.HEALTH_CHECK, "", port.health_check_node_port)


def _endpoints_by_ip(slices: Sequence[SliceWithPods]) -> dict[str, _EndpointWithPod]:
    """Index the slices' endpoints by their first address, skipping any that isn't a valid IP."""
    endpoints = {}
    for endpoint_slice in slices:
        for endpoint in endpoint_slice.endpoints or ():
            if endpoint.addresses and (parsed := parse_ip(endpoint.addresses[0])):
                _, ip = parsed
                endpoints[ip] = endpoint
    return endpoints


def explain_no_endpoints(record: ServiceRecord, port: ServicePort, family: Family) -> Iterator[str]:
    """Yield the reasons, each a clause for display such as ``2 endpoints are not ready``."""
    slices = [slice_ for slice_ in record.slices.values() if slice_.family is family]
    endpoints = record.endpoints(family).get((port.port_name, port.protocol), ())
    if not record.slices:
        yield f"no EndpointSlice has the label {LABEL_SERVICE_NAME}={record.key.name}"
    elif not slices:
        yield f"it has no EndpointSlice for {family.value}"
    elif not any(slice_.endpoints for slice_ in slices):
        yield (
            "its EndpointSlices are empty. They list only pods that match its selector and have an"
            " IP, which Pending pods may not have yet"
        )
    elif not endpoints:
        ports = ((p.port_name, p.protocol) for p in record.service_ports(family))
        slice_ports = ((name, protocol) for slice_ in slices for name, protocol, _ in slice_.ports)
        yield (
            f"no EndpointSlice has the port {_format_ports([(port.port_name, port.protocol)])}. The"
            f" Service's ports are {_format_ports(ports)}; its EndpointSlices have"
            f" {_format_ports(slice_ports)}"
        )
    else:
        yield f"{pluralize(len(endpoints), 'endpoint is', 'endpoints are')} unready or terminating"


def _format_ports(ports: Iterable[tuple[str, str]]) -> str:
    """Format the distinct ``(name, protocol)`` pairs, as in ``dns/udp, http/tcp``."""
    texts = {f"{name or '(no name)'}/{protocol}" for name, protocol in ports}
    return ", ".join(sorted(texts)) or "none"


class PodIndex:
    """The pods that ``kubectl onenth explain`` has fetched, not necessarily from all namespaces.

    A terminated pod is in the Succeeded or Failed phase, and its IP may have been reused.
    """

    def __init__(self) -> None:
        self._by_namespace: dict[str, dict[str, PodObject]] = {}
        self._by_name_and_ip: dict[tuple[str, str], PodObject] = {}
        self._by_ip: dict[str, PodObject] = {}
        self._by_service: dict[str, list[PodObject]] = {}

    def add(self, pods: Iterable[PodObject], namespace: str) -> None:
        """Add the pods that were listed from a namespace."""
        self._by_namespace.setdefault(namespace, {})
        for pod in pods:
            self._by_namespace.setdefault(pod.namespace, {})[pod.name] = pod
            if pod.has_terminated:
                continue
            for ip in pod.ips.values():
                self._by_name_and_ip[pod.name, ip] = pod
                if not pod.spec.host_network:
                    self._by_ip[ip] = pod

    def in_namespace(self, namespace: str) -> list[PodObject]:
        """Return all known pods in a namespace, including terminated ones."""
        return list(self._by_namespace.get(namespace, {}).values())

    def selected_by(self, service: ServiceFacts) -> list[PodObject] | None:
        """Return the non-terminated pods that match the Service's selector.

        Returns None if the Service has no selector, or if its namespace's pods were never listed.
        """
        if not service.selector or service.namespace not in self._by_namespace:
            return None
        if service.name not in self._by_service:
            matching = filter(service.selects, self.in_namespace(service.namespace))
            self._by_service[service.name] = [pod for pod in matching if not pod.has_terminated]
        return self._by_service[service.name]

    def with_ip(self, name: str, ip: str) -> PodObject | None:
        """Return the running pod that has this name and IP, if there is one."""
        return self._by_name_and_ip.get((name, ip))

    def of_endpoint(self, endpoint: ServiceEndpoint) -> PodObject | None:
        """Return the pod behind an endpoint, or None if it is unknown.

        A hostNetwork pod shares its node's IP, so it is found only if the endpoint names it.
        """
        if endpoint.pod:
            return self.with_ip(endpoint.pod, endpoint.ip)
        return self._by_ip.get(endpoint.ip)
