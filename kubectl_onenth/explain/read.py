"""Read the API objects that ``kubectl onenth explain`` needs, and return them as ``Facts``.

Only the nodes, the client and the target's Service are essential. If anything else can't be read,
the result says so in a caveat, so that a user with limited permissions still gets an answer.
"""

import contextlib
import itertools
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.addresses import Family, parse_ip
from agent.diagnostics.probe.model import Origin
from agent.diagnostics.probe.plan import take_in_turn
from agent.diagnostics.target import (
    PROTOCOLS,
    Destination,
    DestinationKind,
    ExplainTarget,
    describe_left_out,
)
from agent.errors import InspectionError
from agent.proxy.cluster.objects import LABEL_PROXY_NAME, Ingress, Key, Service, is_proxied, key_of
from agent.proxy.state.store import Store
from agent.text import abbreviate_list, unique
from kubectl_onenth.explain.facts import CheckedPort, Client, DnsFacts, ExplainRequest, Facts
from kubectl_onenth.explain.read_dns import read_dns
from kubectl_onenth.objects.network_policies import NetworkPolicy
from kubectl_onenth.objects.nodes import ClusterNode, NodeSample, nodes_to_check, take_sample
from kubectl_onenth.objects.pod_object import PodObject, ips_by_family, labels_text
from kubectl_onenth.objects.readiness import EventObject, pods_by_state
from kubectl_onenth.objects.service_facts import PodIndex, ServiceFacts, port_destinations

if TYPE_CHECKING:
    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.api.cluster_client import ClusterClient

#: Maximum number of destinations to check, of each of these kinds.
_MAX_INTERNAL_DESTINATIONS = 100
_MAX_EXTERNAL_DESTINATIONS = 20
_MAX_DIRECT_DESTINATIONS = 60
#: Maximum number of Services to read a pod's Events for.
_MAX_UNREADY_SERVICES = 3


class ObjectReader:
    """Reads the facts for one request. The nodes are read once, and the rest on every ``read``.

    Raises:
        InspectionError: An essential object can't be read, the client pod doesn't exist, the client
            has no IP in the target's IP family, or the target exists but isn't a Service.
    """

    def __init__(self, agent_runner: AgentRunner, request: ExplainRequest) -> None:
        self._read_nodes = agent_runner.read_nodes
        self._api = agent_runner.client
        self._request = request
        self._selected = agent_runner.nodes(request.node_names, request.node_selector)
        self._nodes = {node.name: node for node in self._selected}
        self._sample: NodeSample | None = None
        # An IP that the user gives may belong to any node.
        has_ip = request.target.address or parse_ip(str(request.client))
        self._has_all_nodes = not request.node_names or bool(has_ip)
        if self._has_all_nodes and (request.node_names or request.node_selector):
            self._nodes |= {node.name: node for node in agent_runner.nodes()}

    def read(self, addresses: Sequence[str] = ()) -> Facts:
        """Read the objects. ``addresses`` are the IPs that an ExternalName resolves to."""
        caveats: list[str] = []
        client = self._client()
        target = self._request.target
        client_nodes = self._client_nodes(client, target)

        service = self._api.service_facts(target.service)
        dns = None
        if service:
            node = client_nodes[0].name
            dns = read_dns(self._api, service, target, client, node=node, caveats=caveats)

        ports: list[CheckedPort] = []
        destinations: list[Destination] = []
        if not target.service:
            destinations = self._matching_destinations(target, client, caveats)
            ports = self._owners(destinations)
        elif service:
            ports = _ports_of(service, target, client, addresses or service.ready_addresses)
            destinations = _destinations_of(service, ports, client, caveats)

        pods = self._pods(ports, dns, caveats)
        all_ports = [*ports, dns.port] if dns and dns.port else ports
        if not self._has_all_nodes:
            self._add_nodes(all_ports, pods)
        if not (self._request.all_nodes or self._sample):
            self._sample = take_sample(client_nodes, (e.node for p in ports for e in p.endpoints))
        return Facts(
            target=target,
            client=client,
            connect=self._request.connect,
            nodes=self._nodes,
            has_all_nodes=self._has_all_nodes,
            client_nodes=self._sample.select(client_nodes) if self._sample else client_nodes,
            sample=self._sample,
            service=service,
            ports=ports,
            destinations=destinations,
            pods=pods,
            events=self._events(all_ports, pods),
            policies=self._policies(ports, client, dns, caveats),
            other_namespaces=self._other_namespaces(target, service, pods),
            dns=dns,
            caveats=caveats,
            read_at=self._api.server_time,
        )

    def _add_nodes(self, ports: Iterable[CheckedPort], pods: PodIndex) -> None:
        """Read the nodes that the ports' pods are on, unless they are known."""
        names = set()
        for port in ports:
            hosts = [endpoint.node for endpoint in port.endpoints]
            if hosts and not self._request.connect:
                del hosts[1:]  # the checks only ask whether any node has an endpoint
            else:
                hosts += [pod.spec.node_name for pod in pods.selected_by(port.service) or ()]
            names.update(hosts)
        if missing := names - {"", *self._nodes}:
            self._nodes |= {node.name: node for node in self._read_nodes(missing)}

    def _client(self) -> Client:
        """Resolve ``--from``. An IP is considered external unless a node or a pod has it."""
        text = self._request.client
        if isinstance(text, Key):
            return _pod_client(_running_pod(self._api, text))
        parsed = parse_ip(text)
        if parsed is None:
            return Client(Origin(text) if text else None, {})

        family, ip = parsed
        for node in self._nodes.values():
            if ip in node.ips:
                return Client(Origin.NODE, {family: ip}, node=node.name)
        if pod := _pod_with_address(self._api, ip):
            return _pod_client(pod)._replace(ips={family: ip})
        return Client(Origin.OUTSIDE, {family: ip})

    def _client_nodes(self, client: Client, target: ExplainTarget) -> list[ClusterNode]:
        if client.node:
            return [self._nodes.get(client.node) or ClusterNode(name=client.node)]
        owners = [node for node in self._nodes.values() if node.has_address(target.address)]
        if client.can_be_external and len(owners) == 1:
            return owners
        return nodes_to_check(self._selected, self._request.node_names)

    def _matching_destinations(
        self, target: ExplainTarget, client: Client, caveats: list[str]
    ) -> list[Destination]:
        """Find the Service destinations with a target IP or node port, or else make one up."""
        families = _client_families(client, [target.family] if target.family else [*Family], target)
        services = self._api.services("")
        store = Store(node_name="")  # decides who owns an address that several Services claim
        store.replace_services(list(filter(is_proxied, services)))
        declared = [
            destination
            for record, family in itertools.product(store, families)
            for port in record.service_ports(family)
            for destination in port_destinations(port, family)
        ]

        def matching(address: str) -> list[Destination]:
            at_address = (each for each in declared if each.address == address)
            has_port = (
                d for d in at_address if d.port == target.port or (address and not target.port)
            )
            return [each for each in has_port if target.protocol in {"", each.protocol}]

        if target.address and (matches := matching(target.address)):
            return matches[:_MAX_EXTERNAL_DESTINATIONS]
        at_address = [
            each for each in declared if target.address and each.address == target.address
        ]
        is_cluster_ip = any(not each.is_external for each in at_address)
        if not is_cluster_ip and (matches := matching("")):
            address = self._internal_address(target.address, caveats)
            return [replace(each, address=address) for each in matches]

        _reject_other_address(self._api, target.address, services)
        if at_address:
            others = abbreviate_list([f"{each.label} ({each.service})" for each in at_address])
            caveats.append(f"The address has only {others}.")
        is_node = any(node.has_address(target.address) for node in self._nodes.values())
        is_node_port = is_node or not target.address
        kind = DestinationKind.NODE_PORT if is_node_port else DestinationKind.CLUSTER_IP
        return [
            Destination(kind, f, target.address, target.port, target.protocol) for f in families
        ]

    def _internal_address(self, address: str, caveats: list[str]) -> str:
        """Replace a node's ExternalIP, which most clouds translate before the node sees it."""
        for node in self._nodes.values():
            ip = ips_by_family(node.ips).get(Family.of(address))
            if ip and address in node.external_ips and address not in node.ips:
                caveats.append(f"The result assumes that {address} is NATed to {ip}.")
                return ip
        return address

    def _owners(self, destinations: Sequence[Destination]) -> list[CheckedPort]:
        """Return the Service ports that the destinations belong to."""
        wanted = {(each.service, each.family) for each in destinations}
        names = unique(each.service.partition(":")[0] for each in destinations)
        return [
            CheckedPort(service, spec, family, service.endpoints(spec, family))
            for service in filter(None, map(self._api.service_facts, names))
            for spec, family in itertools.product(service.port_specs, service.families)
            if (service.port_name(spec), family) in wanted
        ]

    def _pods(
        self, ports: Iterable[CheckedPort], dns: DnsFacts | None, caveats: list[str]
    ) -> PodIndex:
        pods = PodIndex()
        namespaces = unique(port.service.namespace for port in ports)
        try:
            for namespace in namespaces:
                pods.add(self._api.pods(namespace), namespace)
        except InspectionError as error:
            caveats.append(f"The Service was not compared with its pods: {error}")

        service = dns.port.service if dns and dns.port else None
        if service and service.selector and service.namespace not in namespaces:
            selector = labels_text(service.selector)
            with contextlib.suppress(InspectionError):  # the user may only see their own namespace
                listed = self._api.pods(service.namespace, label_selector=selector)
                pods.add(listed, service.namespace)
        return pods

    def _events(
        self, ports: Iterable[CheckedPort], pods: PodIndex
    ) -> dict[tuple[str, str], list[EventObject]]:
        """Read the Events of a pod in the most common state, for Services without endpoints.

        If they can't be read, the check suggests ``kubectl describe`` instead.
        """
        services = unique(port.service for port in ports if not port.endpoints)
        events = {}
        for service in services[:_MAX_UNREADY_SERVICES]:
            by_state = pods_by_state(pods.selected_by(service) or ())
            for pod, *_ in list(by_state.values())[:1]:
                with contextlib.suppress(InspectionError):
                    events[pod.namespace, pod.name] = self._api.warnings(pod)
        return events

    def _policies(
        self, ports: Iterable[CheckedPort], client: Client, dns: DnsFacts | None, caveats: list[str]
    ) -> list[NetworkPolicy] | None:
        namespaces = {port.service.namespace for port in ports}
        if client.pod:
            namespaces.add(client.pod.namespace)
        try:
            policies = [
                policy for each in sorted(namespaces) for policy in self._api.policies(each)
            ]
        except InspectionError as error:
            caveats.append(f"NetworkPolicies were not read: {error}")
            return None
        if dns and dns.port and dns.port.service.namespace not in namespaces:
            with contextlib.suppress(InspectionError):
                policies += self._api.policies(dns.port.service.namespace)
        return policies

    def _other_namespaces(
        self, target: ExplainTarget, service: ServiceFacts | None, pods: PodIndex
    ) -> list[str]:
        """Return the namespaces that the user may have confused with the Service's namespace."""
        _, _, name = target.service.partition("/")
        with contextlib.suppress(InspectionError):  # this only adds a hint to a failure
            if name and service is None:
                namesakes = self._api.services("", field_selector=f"metadata.name={name}")
                return sorted({namesake.metadata.namespace or "" for namesake in namesakes})
            if service and pods.selected_by(service) == [] and not service.ready_addresses:
                others = self._api.pods("", label_selector=labels_text(service.selector))
                return sorted({pod.namespace for pod in others} - {service.namespace})
        return []


def _running_pod(api: ClusterClient, key: Key) -> PodObject:
    """Look up the client for ``--from pod/NAME``, which must exist and have an IP."""
    pod = next(iter(api.pods(key.namespace, field_selector=f"metadata.name={key.name}")), None)
    if pod is None:
        raise InspectionError(
            f"there is no pod {key.name} in the namespace {key.namespace}. For a pod in another"
            " namespace, use --from pod/NAMESPACE/NAME."
        )
    # A terminated pod's status keeps its IP, which another pod may have by now.
    if not pod.ips or pod.has_terminated:
        state = pod.status.phase or "not running"
        raise InspectionError(f"pod {key} has no IP because it is {state}. Choose another pod.")
    return pod


def _pod_client(pod: PodObject) -> Client:
    origin = Origin.NODE if pod.spec.host_network else Origin.POD
    return Client(origin, pod.ips, pod, pod.spec.node_name)


def _pod_with_address(api: ClusterClient, address: str) -> PodObject | None:
    for pod in api.pods(""):
        if not (pod.has_terminated or pod.spec.host_network) and address in pod.ips.values():
            return pod
    return None


def _client_families(client: Client, families: list[Family], target: ExplainTarget) -> list[Family]:
    """Return the ``families`` in which the client has an IP, or all if its IPs are unspecified."""
    if not (client.ips and families):
        return families
    shared = [family for family in families if family in client.ips]
    if not shared:
        name = f"pod {client.pod.name}" if client.pod else "the client"
        raise InspectionError(f"{name} has no address in the IP family of {target.text}.")
    return shared


def _ports_of(
    service: ServiceFacts, target: ExplainTarget, client: Client, addresses: Sequence[str]
) -> list[CheckedPort]:
    """Return the Service ports that match the target, once per IP family that the client can use.

    For a headless or ExternalName Service, ``addresses`` holds the IPs that its name resolves to,
    which serve as the endpoints. It is ignored for other Services.
    """
    families = service.families
    if service.is_dns_only:
        families = unique(map(Family.of, addresses)) or list(client.ips)[:1] or [Family.V4]
    families = _client_families(client, families, target)

    ports = []
    for family, spec in itertools.product(families, service.matching_specs(target)):
        if service.is_dns_only:
            endpoints = service.direct_endpoints(spec, family, addresses)
        else:
            endpoints = service.endpoints(spec, family)
        ports.append(CheckedPort(service, spec, family, endpoints))
    return ports


def _destinations_of(
    service: ServiceFacts, ports: Sequence[CheckedPort], client: Client, caveats: list[str]
) -> list[Destination]:
    """Return the destinations that the client would use.

    A client in the cluster uses the cluster IPs, an external client uses the external destinations,
    and an unspecified client uses both.
    """

    def limited(destinations: list[Destination], limit: int, kind: str) -> list[Destination]:
        if len(destinations) > limit:
            text = f"Only {limit} of {len(destinations):,} {kind} were checked."
            caveats.append(f"{text} Pass svc/NAME:PORT to check one port.")
        return destinations[:limit]

    if service.is_dns_only:
        usable = [port.endpoints for port in ports if port.spec.port]
        endpoints = take_in_turn(usable, sum(map(len, usable)))
        direct = [Destination.direct(*e.target) for e in endpoints if e.protocol in PROTOCOLS]
        return limited(direct, _MAX_DIRECT_DESTINATIONS, "addresses and ports")

    # All of a Service's ports have the same health check node port.
    by_key = {d.key: d for port in ports for d in service.destinations(port.spec, port.family)}
    internal = [each for each in by_key.values() if not (each.is_external or client.is_external)]
    external = [each for each in by_key.values() if each.is_external and client.can_be_external]
    if not client.can_be_external and (
        labels := [d.label for d in by_key.values() if d.is_external]
    ):
        caveats.append(describe_left_out(unique(labels)))
    return [
        *limited(internal, _MAX_INTERNAL_DESTINATIONS, "ports"),
        *limited(external, _MAX_EXTERNAL_DESTINATIONS, "external destinations"),
    ]


def _reject_other_address(api: ClusterClient, address: str, services: Iterable[Service]) -> None:
    """Raise InspectionError if an IP belongs to something that works without Service rules."""
    for service in services:
        key = key_of(service)
        has_other_proxy = LABEL_PROXY_NAME in (service.metadata.labels or {})
        if has_other_proxy and address in (service.spec.cluster_ips or ()):
            raise _not_a_service(
                f"{address} belongs to the Service {key}, which uses another proxy"
            )
        balancer = service.status.load_balancer if service.status else None
        if balancer and Ingress(address, "Proxy") in (balancer.ingress or ()):
            raise _not_a_service(f"{address} is a load balancer that proxies to the Service {key}")

    pod = None
    with contextlib.suppress(InspectionError):
        pod = _pod_with_address(api, address) if address else None
    if pod:
        raise _not_a_service(f"{address} is the address of pod {pod.namespace}/{pod.name}")


def _not_a_service(fact: str) -> InspectionError:
    return InspectionError(f"{fact}. Specify a Service by name (a headless one works too).")
