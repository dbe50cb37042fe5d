"""The data that ``kubectl onenth explain`` collects. It is the only input to the checks.

The *target* is the Service, IP or node port that the user asked about. A *trace* is a node's
simulation of a packet traversing its rules. Traces come from the *client nodes*, where the client's
connections start or enter the cluster, and from the nodes that host the endpoints.

One ``Facts`` object describes one *path*, from the client to a target. The path from the client to
a DNS server is described by another ``Facts`` object, nested in ``DnsFacts``.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, NamedTuple

from agent.text import unique
from kubectl_onenth.explain.facts.attempts import ConnectFacts
from kubectl_onenth.explain.facts.forwarded_packets import ForwardedPacket, forwarded_packets
from kubectl_onenth.explain.facts.node_traces import NodeTrace, NodeTraces, traces_of
from kubectl_onenth.explain.facts.pod_index import PodIndex
from kubectl_onenth.objects.kubelet_dns import KubeletDns
from kubectl_onenth.objects.readiness import why_not_ready

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from agent.diagnostics.checks.connections import Connection
    from agent.diagnostics.checks.explain_target import ExplainTarget, ServiceDestination
    from agent.state.model import Family
    from kubectl_onenth.explain.facts.request import ServiceClient
    from kubectl_onenth.objects.network_policies import Policies
    from kubectl_onenth.objects.nodes import ClusterNode
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import PortSpec, ServiceEndpoint, ServiceFacts
    from kubectl_onenth.reports.responses import NoResponse

#: Maximum number of endpoints (``ip:port``) to trace for a headless or ExternalName Service.
MAX_DIRECT_ENDPOINTS = 60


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


class FirstHop(NamedTuple):
    """The traces of a packet leaving the client pod's node, e.g. for another node's node port."""

    node: str
    answer: NodeTraces | NoResponse


class Snapshot(NamedTuple):
    """The Services and endpoints at one point in time, recorded to detect changes during the run.

    Attributes:
        services: The Services that existed, keyed by ``namespace/name``.
        ports: The same ports as in ``Facts.ports``, with only the endpoints they had at the time.
        service_states: An opaque fingerprint of each Service, for comparing snapshots. Keyed by a
            display name such as ``Service shop/web``.
        endpoint_states: An opaque fingerprint of each endpoint and its pod, keyed by endpoint IP.
    """

    services: Mapping[str, ServiceFacts]
    ports: Sequence[CheckedPort]
    service_states: Mapping[str, object]
    endpoint_states: Mapping[str, object]


@dataclasses.dataclass
class Lookup:
    """The results of querying each endpoint of a DNS server for one name.

    ``path`` describes the path from the client to the DNS server, which helps explain unanswered
    queries. It may be None if every query got a response.
    """

    name: str
    queries: list[Connection]
    path: Facts | None


@dataclasses.dataclass
class DnsFacts:
    """The facts that determine whether the client can resolve a Service's name.

    Attributes:
        target, service: What the user asked about, before following any ExternalName.
        kubelet: The kubelet's DNS settings on the first client node. Empty if unknown or not
            needed.
        cluster_ips: The cluster IPs of the cluster DNS Service.
        outage: Facts about the cluster DNS Service if it is down, or None otherwise. It counts as
            down if it had no endpoints both before and after the target was traced.
        unnamed_pod: A pod of a headless Service that has no DNS name of its own, because its
            ``subdomain`` isn't the name of a Service that selects it.
        external_name_lookups: With ``--connect``, the lookups of ``externalName`` values.
        dns_server: The IP of the client's first DNS server. Empty if unknown or not needed.
        is_server_assumed: Whether ``dns_server`` defaulted to the DNS Service's IP because the
            kubelet's configuration couldn't be read.
        path: The path from the client pod to ``dns_server``, if it was checked.
        lookup: With ``--connect``, the result of querying ``dns_server`` for the Service's FQDN.
        caveats: Sentences that tell the user what was assumed or skipped.
    """

    target: ExplainTarget
    service: ServiceFacts
    kubelet: KubeletDns = dataclasses.field(default_factory=KubeletDns)
    cluster_ips: Sequence[str] = ()
    outage: Facts | None = None
    unnamed_pod: PodObject | None = None
    external_name_lookups: list[Lookup] = dataclasses.field(default_factory=list)
    dns_server: str = ""
    is_server_assumed: bool = False
    path: Facts | None = None
    lookup: Lookup | None = None
    caveats: list[str] = dataclasses.field(default_factory=list)

    def lookups(self) -> Iterator[Lookup]:
        """Yield the ``externalName`` lookups, then the lookup of the Service's own name, if any."""
        yield from self.external_name_lookups
        if self.lookup:
            yield self.lookup


@dataclasses.dataclass
class Facts:
    """Everything known about the path from one client to one target.

    Attributes:
        nodes: All nodes in the cluster, keyed by name.
        services: The target Service, keyed by ``namespace/name``. If the target is an IP or a node
            port, the Services that it belongs to according to the nodes' rules.
        missing_services: Services named by the target or the rules but not found in the API server.
        ports: The Service ports that match the target, with the endpoints seen in any snapshot.
        destinations: The addresses and ports that should be reachable on each client node. None
            unless the target names an existing Service.
        pods: The pods in the Services' namespaces, or in all namespaces if needed to evaluate
            NetworkPolicies. Omits pods that the user isn't allowed to list.
        other_namespaces: Namespaces that the user may have meant. If the Service doesn't exist,
            these have a Service of the same name. If the Service selects no pods, these have pods
            that match its selector.
        policies: The NetworkPolicies, or None if they, or the pods needed to evaluate them,
            couldn't be read.
        client_responses: The traces from each client node, keyed by node name. If the target is a
            node's IP, there is one entry: for that node, or for the client pod's node if the packet
            already matches a Service's rules there.
        first_hop: The traces from the client pod's node, if the target is another node's IP and the
            pod's node has no Service rules for it. Otherwise None.
        endpoint_responses: Packets that a client node forwards to another node, each paired with
            its trace on the receiving node.
        connections: The results of ``--connect``.
        dns: None unless the user named an existing Service.
        snapshots: The Services and endpoints as first read, and after each collection step.
        changed_ips: The IPs of endpoints that were added, removed, changed or terminating during
            the run.
        caveats: Sentences that tell the user what was assumed or skipped.
        errors: Sentences that tell the user which API objects couldn't be read, and what to do.
    """

    target: ExplainTarget
    client: ServiceClient
    nodes: Mapping[str, ClusterNode]
    services: dict[str, ServiceFacts] = dataclasses.field(default_factory=dict)
    missing_services: set[str] = dataclasses.field(default_factory=set)
    ports: list[CheckedPort] = dataclasses.field(default_factory=list)
    destinations: Sequence[tuple[Family, ServiceDestination]] | None = None
    pods: PodIndex = dataclasses.field(default_factory=PodIndex)
    other_namespaces: Sequence[str] = ()
    policies: Policies | None = None
    client_responses: dict[str, NodeTraces | NoResponse] = dataclasses.field(default_factory=dict)
    first_hop: FirstHop | None = None
    endpoint_responses: list[tuple[ForwardedPacket, NodeTraces | NoResponse]] = dataclasses.field(
        default_factory=list
    )
    connections: ConnectFacts = dataclasses.field(default_factory=ConnectFacts)
    dns: DnsFacts | None = None
    snapshots: list[Snapshot] = dataclasses.field(default_factory=list)
    changed_ips: set[str] = dataclasses.field(default_factory=set)
    caveats: list[str] = dataclasses.field(default_factory=list)
    errors: list[str] = dataclasses.field(default_factory=list)

    @property
    def service(self) -> ServiceFacts | None:
        """The target Service, or None if it doesn't exist or the target is an IP or node port."""
        return self.services.get(self.target.service)

    @property
    def is_dns_only(self) -> bool:
        """Whether the target is a headless or ExternalName Service, which needs no rules."""
        return self.service is not None and self.service.is_dns_only

    def is_unsupported(self, node: str) -> bool:
        """Return whether a node isn't meant to run onenth, as on Windows. False if it's unknown."""
        return node in self.nodes and self.nodes[node].is_unsupported

    def paths(self) -> list[Facts]:
        """Return this object, followed by the nested ``Facts`` for each path to a DNS server."""
        paths: list[Facts | None] = [self]
        if self.dns:
            paths.append(self.dns.path)
            paths += [lookup.path for lookup in self.dns.external_name_lookups]
        return [path for path in paths if path]

    def endpoints(self, max_per_port: int | None = None) -> list[ServiceEndpoint]:
        """Return the endpoints of all ``ports``, optionally limiting how many each contributes."""
        endpoints: list[ServiceEndpoint] = []
        for port in self.ports:
            endpoints += port.endpoints[:max_per_port]
        return endpoints

    def published_unready_pods(self, endpoints: Iterable[ServiceEndpoint]) -> list[PodObject]:
        """Return the pods that are among ``endpoints`` only due to ``publishNotReadyAddresses``."""
        published = set(endpoints).intersection(
            endpoint
            for port in self.ports
            if port.service.publishes_unready_pods
            for endpoint in port.endpoints
        )
        pods = map(self.pods.of_endpoint, sorted(published))
        return [pod for pod in pods if pod and why_not_ready(pod)]

    def client_traces(self) -> list[NodeTrace]:
        """Return a flat list of the traces from every client node that responded."""
        traces = []
        for response in self.client_responses.values():
            traces += traces_of(response)
        return traces

    def trace_responses(self) -> list[tuple[str, NodeTraces | NoResponse]]:
        """Return ``(node name, response)`` for the first hop, client nodes and endpoint nodes.

        A node can appear more than once.
        """
        responses = list(self.client_responses.items())
        if self.first_hop:
            responses.insert(0, self.first_hop)
        for packet, response in self.endpoint_responses:
            responses.append((packet.endpoint.node, response))
        return responses

    def traced_nodes(self) -> list[str]:
        """Return the names of all nodes asked for a trace, even if they didn't respond."""
        return unique(node for node, _ in self.trace_responses())

    def all_traces(self) -> Iterator[NodeTrace]:
        """Yield the traces from the first hop, the client nodes and the endpoint nodes."""
        for _, response in self.trace_responses():
            yield from traces_of(response)

    def packets(self) -> Iterator[ForwardedPacket]:
        """Yield the simulated packets that the client nodes forward to known endpoints."""
        endpoints = {endpoint.probe: endpoint for endpoint in self.endpoints()}
        for node, response in self.client_responses.items():
            for trace in traces_of(response):
                yield from forwarded_packets(self.nodes[node], trace, endpoints)
