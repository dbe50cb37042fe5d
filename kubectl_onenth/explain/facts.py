"""The API objects that ``kubectl onenth explain`` reads. With the evidence, they feed the checks.

The client nodes are those where the client's connections start or enter the cluster.
"""

import dataclasses
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from agent.addresses import Family, contains
from agent.diagnostics.probe.model import Origin, ProbeResult, Source
from agent.diagnostics.target import ConnectTarget, Destination, ExplainTarget
from agent.proxy.cluster.objects import Key
from agent.text import unique
from kubectl_onenth.explain.evidence import Evidence
from kubectl_onenth.objects.dns import KubeletDns
from kubectl_onenth.objects.network_policies import Direction, NetworkPolicy
from kubectl_onenth.objects.nodes import ClusterNode, NodeSample
from kubectl_onenth.objects.pod_object import PodObject
from kubectl_onenth.objects.readiness import EventObject
from kubectl_onenth.objects.service_facts import (
    PodIndex,
    PortSpec,
    ServiceEndpoint,
    ServiceFacts,
)

#: Maximum number of distinct label sets to match against NetworkPolicies.
_MAX_WORKLOADS = 100


class CheckedPort(NamedTuple):
    """A Service port in one IP family, with the endpoints that can receive new connections."""

    service: ServiceFacts
    spec: PortSpec
    family: Family
    endpoints: Sequence[ServiceEndpoint]

    @property
    def name(self) -> str:
        """The port's name in the rules: ``namespace/name:port``, without ``:port`` if unnamed."""
        return self.service.port_name(self.spec)


class DnsFacts(NamedTuple):
    """What decides whether a client can resolve a Service's name.

    Attributes:
        kubelet: The DNS settings of a client node's kubelet. Empty if unreadable or not needed.
        port: UDP port 53 of the cluster's DNS Service, or None if that wasn't found.
        server: The IP of the client's first DNS server, or empty if unknown.
        is_server_assumed: Whether ``server`` defaulted to the DNS Service's IP because the
            kubelet's configuration couldn't be read.
        destination: Port 53 of ``server``, if the client is a pod whose path to it is checked.
        name: The name to look up with ``--connect``, or empty for none.
    """

    kubelet: KubeletDns
    port: CheckedPort | None
    server: str
    is_server_assumed: bool
    destination: Destination | None
    name: str

    @property
    def uses_dns_service(self) -> bool:
        """Whether the client's DNS server is the cluster's DNS Service."""
        return self.port is not None and self.server in self.port.service.cluster_ips


@dataclasses.dataclass(frozen=True, kw_only=True)
class Facts:
    """Everything known about the path from one client to one target.

    Attributes:
        connect: Whether ``--connect`` was given.
        nodes: The cluster's nodes, keyed by name. With ``--node``, ``has_all_nodes`` may be false,
            and then these are only the selected ones and those of the Services' pods.
        sample: Set if there are so many client nodes that ``client_nodes`` has only some.
        service: The Service that the target names. None if it doesn't exist, or the target is an IP
            or a node port.
        ports: The Service ports that match the target.
        destinations: What the client would connect to. For a headless or ExternalName Service,
            these are a sample of the endpoints. They have no ``service`` if none owns the target.
        pods: The pods in the Services' namespaces, and the DNS Service's, if they could be listed.
        events: The Warning Events of a few unready pods, by the pod's namespace and name.
        policies: The NetworkPolicies in the namespaces involved, or None if they can't be read.
        other_namespaces: Namespaces that the user may have meant. If the Service doesn't exist,
            these have a Service of the same name. If the Service selects no pods, these have pods
            that match its selector.
        dns: None unless the user named an existing Service.
        caveats: Sentences that say what was assumed, skipped or couldn't be read.
        read_at: When the objects were read, as a Unix time by the API server's clock.
        earlier: The objects as the command read them before, oldest first.
    """

    target: ExplainTarget
    client: Client
    connect: bool
    nodes: Mapping[str, ClusterNode]
    has_all_nodes: bool
    client_nodes: Sequence[ClusterNode]
    sample: NodeSample | None
    service: ServiceFacts | None
    ports: Sequence[CheckedPort]
    destinations: Sequence[Destination]
    pods: PodIndex
    events: Mapping[tuple[str, str], Sequence[EventObject]]
    policies: Sequence[NetworkPolicy] | None
    other_namespaces: Sequence[str]
    dns: DnsFacts | None
    caveats: Sequence[str]
    read_at: float
    earlier: Sequence[Facts] = ()
    evidence: Evidence = dataclasses.field(default_factory=Evidence)

    @property
    def is_dns_only(self) -> bool:
        """Whether the target is a headless or ExternalName Service, which needs no rules."""
        return self.service is not None and self.service.is_dns_only

    @property
    def all_destinations(self) -> list[Destination]:
        """The target's destinations, with the client pod's DNS server in second place."""
        dns = [self.dns.destination] if self.dns and self.dns.destination else []
        return unique([*self.destinations[:1], *dns, *self.destinations])

    def is_for_dns(self, destination: Destination) -> bool:
        """Return whether a destination only matters as the client's DNS server."""
        is_server = self.dns is not None and destination == self.dns.destination
        return is_server and destination not in self.destinations

    def port_of(self, destination: Destination) -> CheckedPort | None:
        """Return the Service port that owns a destination, if any."""
        key = destination.service, destination.family
        return next((port for port in self.all_ports if (port.name, port.family) == key), None)

    def translating_nodes(self, destination: Destination) -> Sequence[ClusterNode]:
        """Return the nodes whose rules handle a destination: the client nodes, or its owner."""
        candidates = self.nodes.values() if destination.is_on_node and destination.address else ()
        owners = [node for node in candidates if node.has_address(destination.address)]
        return owners if len(owners) == 1 else self.client_nodes

    def has_local_policy(self, destination: Destination) -> bool:
        """Return whether a Local traffic policy limits the client to a node's own endpoints."""
        port = self.port_of(destination)
        if not (port and destination.has_rules and port.service.local_policy(destination)):
            return False
        origin = self.client.origin or Source.default(destination).origin
        return origin is Origin.OUTSIDE or not destination.is_external

    def has_retries(self, destination: Destination, node_name: str) -> bool:
        """Return whether a node retries failed connections to a destination at another endpoint."""
        port, report = self.port_of(destination), self.evidence.reports.get(node_name)
        if not (port and destination.has_rules and report) or report.absence:
            return False
        return port.service.has_retries(destination, report.failover)

    def lacks_local_endpoint(self, destination: Destination, node: ClusterNode) -> bool:
        """Return whether such a policy makes a node drop the client's connections."""
        port = self.port_of(destination)
        if not (port and self.has_local_policy(destination)):
            return False
        return not port.service.expectation(destination, node).local_endpoints

    def is_outside_source_ranges(self, destination: Destination) -> bool:
        """Return whether ``loadBalancerSourceRanges`` may exclude the client."""
        port = self.port_of(destination)
        ranges = port.service.source_ranges(destination) if port else ()
        ip = self.client.ips.get(destination.family)
        return bool(ranges) and not (ip and any(contains(cidr, ip) for cidr in ranges))

    def endpoints(self) -> list[ServiceEndpoint]:
        """Return the endpoints of all ``ports``."""
        return [endpoint for port in self.ports for endpoint in port.endpoints]

    @property
    def first_endpoints(self) -> list[ServiceEndpoint]:
        """The ``endpoints`` when the objects were first read."""
        return (self.earlier[0] if self.earlier else self).endpoints()

    @functools.cached_property
    def known_endpoints(self) -> dict[ConnectTarget, ServiceEndpoint]:
        """The endpoints of the target and of the DNS Service, by address and protocol."""
        return {each.target: each for port in self.all_ports for each in port.endpoints}

    def endpoint_of(self, result: ProbeResult) -> ServiceEndpoint | None:
        """Return the endpoint that a probe went to, or None if it isn't one of the current ones."""
        protocol = result.path.destination.protocol
        return self.known_endpoints.get(ConnectTarget(result.fate.endpoint, protocol))

    def ingress_policies(self, endpoints: Iterable[ServiceEndpoint]) -> list[str]:
        """Return the names of the NetworkPolicies that restrict traffic to the endpoints' pods."""
        # Replicas have the same labels, so it is enough to look at one of them.
        pods = filter(None, map(self.pods.of_endpoint, endpoints))
        workloads = {(pod.namespace, *pod.labels.items()): pod for pod in pods}
        return self._isolating(list(workloads.values())[:_MAX_WORKLOADS], Direction.INGRESS)

    def egress_policies(self, pod: PodObject | None) -> list[str]:
        """Return the names of the NetworkPolicies that restrict a client pod's traffic."""
        return self._isolating([pod] if pod else [], Direction.EGRESS)

    def policies_on(self, result: ProbeResult) -> list[str]:
        """Return the names of the NetworkPolicies that select either end of a probe's path."""
        endpoint, port = self.endpoint_of(result), self.port_of(result.path.destination)
        endpoints = [endpoint] if endpoint else port.endpoints if port else []
        egress = self.egress_policies(self.pod_of(result.path.source))
        return unique(egress + self.ingress_policies(endpoints))

    @functools.cached_property
    def unknown_policies(self) -> str:
        """A clause that says why policies that we haven't seen may deny a client, or else ""."""
        if self.policies is None:
            return "NetworkPolicies could not be read, and may allow other clients"
        if self.service and ".svc." in self.service.external_name:
            return "the alias leads to another Service, whose policies may allow other clients"
        has_denial = any(result.fate.is_policy for result in self.evidence.probes)
        if has_denial or any(report.has_cilium for report in self.evidence.reports.values()):
            return "the CNI plugin may have its own policies, which allow other clients"
        return ""

    def pod_of(self, source: Source) -> PodObject | None:
        """Return the pod that a probe was sent as, if any."""
        if source in self.client.sources:
            return self.client.pod
        return self.evidence.sample_pods.get(source.ip)

    def describe(self, source: Source) -> str:
        """Return the words after "from" for a probe's source, such as ``pod client``."""
        pod = self.pod_of(source)
        return f"pod {pod.name}" if pod else source.label

    def _isolating(self, pods: Sequence[PodObject], direction: Direction) -> list[str]:
        subject = [pod for pod in pods if not pod.spec.host_network]
        return [
            policy.name
            for policy in self.policies or ()
            if any(policy.isolates(pod, direction) for pod in subject)
        ]

    @property
    def all_ports(self) -> list[CheckedPort]:
        """The target's ports, and the DNS Service's."""
        return [*self.ports, *([self.dns.port] if self.dns and self.dns.port else [])]


class ExplainRequest(NamedTuple):
    """The parsed command-line arguments.

    Attributes:
        client: The pod's namespace and name for ``--from pod/NAME``. Otherwise the value of
            ``--from`` as given, or an empty string if the option was omitted.
        node_names: The values of ``--node``.
        node_selector: The label selector given with ``-l``.
        connect: Whether to also send probes, connections and DNS queries.
        all_nodes: Whether to ask all the selected nodes, however many there are.
    """

    target: ExplainTarget
    client: Key | str
    node_names: Sequence[str]
    node_selector: str
    connect: bool
    all_nodes: bool = False


class Client(NamedTuple):
    """The client given with ``--from``, resolved against the cluster's pods and nodes.

    Attributes:
        origin: None if ``--from`` was omitted. A hostNetwork pod counts as its node.
        ips: The client's IPs. Empty unless the user named a pod or an IP.
        pod: The pod that the user named, or that has the IP.
        node: The name of the node that the client is on, if it is a specific one.
    """

    origin: Origin | None
    ips: Mapping[Family, str]
    pod: PodObject | None = None
    node: str = ""

    @property
    def is_external(self) -> bool:
        """Whether the client is outside the cluster, that is, neither a pod nor a node."""
        return self.origin is Origin.OUTSIDE

    @property
    def can_be_external(self) -> bool:
        """Whether node ports, load balancer IPs and external IPs should be checked."""
        return self.origin in {None, Origin.OUTSIDE}

    @property
    def sources(self) -> tuple[Source, ...]:
        """The client as the nodes know it, with one entry per IP. Empty if none was named."""
        if self.origin is None:
            return ()
        ips = () if self.origin is Origin.NODE else self.ips.values()
        return tuple(Source(self.origin, ip) for ip in ips) or (Source(self.origin),)
