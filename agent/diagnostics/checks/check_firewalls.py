"""Find host firewall rules, at any netfilter hook, that block connections to Services.

The check *traces* (simulates) a packet through the node's rules for each *destination*: a cluster
IP and port, a node port, and so on. Cluster IPs are traced from a pod and from the node itself, and
all other destinations from an external client. This node's own endpoints are also traced from other
nodes, whose connections arrive already DNATed.

A rule is reported as a problem (a *finding*) only if it blocks a whole kind of client: all pods,
all external clients, or the node itself. The following are not findings:

- Rules that block only some source IPs or interfaces, since that is a firewall's normal job.
- NetworkPolicy rules, which isolate pods on purpose.
- A blocked node port of a LoadBalancer Service whose external IP is open. Kubernetes allocates
  these node ports by default, and we can't tell whether the load balancer uses them.
- Verdicts that depend on state outside the rules, such as an IP set or a rate limit.
"""

from __future__ import annotations

import enum
import itertools
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from agent.diagnostics.checks.sender import NON_POD_BRIDGES, node_address
from agent.diagnostics.checks.service_index import DispatchAction, destination_text
from agent.diagnostics.trace.packet import Packet, ip_of
from agent.diagnostics.trace.result import PathEnd, Step
from agent.diagnostics.trace.tracer import TraceLimitError, trace
from agent.node.findings import Finding, FindingKind
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS, contains, is_loopback, split_endpoint
from agent.state.model import Family
from agent.text import abbreviate_list

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from agent.diagnostics.checks.peers import Peers
    from agent.diagnostics.checks.service_index import ServiceIndex
    from agent.diagnostics.trace.packet import Host
    from agent.diagnostics.trace.path import BaseChain
    from agent.diagnostics.trace.result import Outcome, RuleLocation, Trace
    from agent.state.model import Tunnel

#: The CPU time after which the rest of a Service, a namespace, or the whole check is skipped.
_SERVICE_SECONDS = 0.5
_NAMESPACE_SECONDS = 2.0
_TOTAL_SECONDS = 2.0
#: A destination counts this much at most toward the total, so a few large ones can't use it up.
_MAX_COUNTED_SECONDS = 0.05
#: Limit on the rule evaluations in one trace, apart from those needed to find the Service.
_TRACE_BUDGET = 20_000
#: Maximum number of destinations that a message lists for each kind of client.
_MAX_LISTED = 5
#: Traces from a pod need a source IP, preferably that of a pod on this node. To find one, look up
#: the routes to at most this many endpoint IPs.
_MAX_CANDIDATES = 50
#: If the first client pod is blocked, try up to this many others.
_MAX_EXTRA_PODS = 2
#: Maximum number of a Service port's local endpoints to trace from other nodes.
_MAX_LOCAL_ENDPOINTS = 3
_LOOPBACK = {Family.V4: "127.0.0.0/8", Family.V6: "::1/128"}
#: Name prefixes of the interfaces that CNI plugins create for local pods.
_POD_PREFIXES = (
    "veth",
    "cali",
    "cni",
    "lxc",
    "eni",
    "azv",
    "gke",
    "kube-bridge",
    "antrea-gw",
    "cilium",
)
#: Name prefixes of overlay tunnels to other nodes.
_TUNNEL_PREFIXES = ("flannel", "tunl", "vxlan", "genev")
#: Name prefixes of the chains and tables that NetworkPolicy engines and Service proxies own.
_POLICY_CHAINS = (
    *("KUBE-POD-FW", "KUBE-NWPLCY"),
    *("cali-", "ANTREA-", "CILIUM_", "WEAVE-NPC", "AZURE-NPM"),
)
_POLICY_TABLES = ("calico", "kube-network-policies", "kindnet", "antrea")
_PROXY_CHAINS = ("KUBE-",)
_PROXY_TABLES = ("onenth", "kube-")


class _Client(enum.Enum):
    POD = "pods"
    NODE = "this node"
    OUTSIDE = "external clients"
    REMOTE_POD = "pods on other nodes"
    REMOTE_NODE = "other nodes"


class _Destination(NamedTuple):
    """An IP and port that the proxy serves. An empty ``address`` means any of the node's IPs."""

    service: str
    protocol: str
    address: str
    port: int
    clients: tuple[_Client, ...]
    is_health_check: bool = False

    @property
    def namespace(self) -> str:
        return self.service.partition("/")[0]

    @property
    def is_node_port(self) -> bool:
        return not self.address and not self.is_health_check

    def __str__(self) -> str:
        kind = "health check " if self.is_health_check else ""
        text = destination_text(self.protocol, self.address, self.port)
        return f"{kind}{text} ({self.service})" if self.service else f"{kind}{text}"


class NodeRules(NamedTuple):
    """The input to the firewall check: a node's rules in one IP family, and their context.

    Attributes:
        services: The Services found in the proxy's rules.
        chains: All base chains, including those that don't belong to the proxy.
        host: The node's IPs and routes.
        interfaces: The names of the node's interfaces, or empty if unknown.
        endpoints: The endpoint IPs of all Services.
        health_ports: Maps each health check node port to its Service (``namespace/name``).
        load_balancer_ports: The node ports of LoadBalancer Services, or None if unknown. In that
            case, any Service with an external address is assumed to be a LoadBalancer, because
            nftables-mode rules don't distinguish load balancer IPs from ``externalIPs``.
        peers: The clients on other nodes.
        local_ips: The IPs of this node and its pods.
        node_local_ports: The Service ports whose ``internalTrafficPolicy`` is Local.
        incomplete_tables: Tables that couldn't be read in full. They are never blamed for blocking
            a packet, since an unread rule might accept it first.
    """

    services: ServiceIndex
    chains: Sequence[BaseChain]
    host: Host
    interfaces: Collection[str]
    endpoints: Collection[str]
    health_ports: Mapping[int, str]
    load_balancer_ports: Collection[int] | None
    peers: Peers
    local_ips: Collection[str]
    node_local_ports: Collection[str]
    incomplete_tables: Collection[str] = ()


class FirewallReport(NamedTuple):
    """The result of ``check_firewalls``.

    Attributes:
        findings: One for each rule that blocks all pods, all external clients or the node itself.
        warnings: Messages about rules that block only some clients, or that block a LoadBalancer
            Service's node port, which may be unused.
        untraced: The destinations that were skipped because they are too large or time ran out.
    """

    findings: tuple[Finding, ...] = ()
    warnings: tuple[str, ...] = ()
    untraced: tuple[str, ...] = ()


def check_firewalls(rules: NodeRules, cpu_time: Callable[[], float]) -> FirewallReport:
    """Trace a connection to each destination, and report the firewall rules that block it.

    Each Service and namespace has its own time limit, measured with ``cpu_time`` in seconds, so
    that one tenant can't keep the others from being checked.

    Raises:
        ParseError: A rule contains an invalid value.
    """
    destinations = _sort_for_coverage(_destinations(rules))
    check = _FirewallTracer(rules, destinations)
    untraced = []
    total = 0.0
    spent: dict[str, float] = defaultdict(float)
    for destination in destinations:
        service = destination.service.partition(":")[0]
        limits = {service: _SERVICE_SECONDS, destination.namespace: _NAMESPACE_SECONDS}
        if total > _TOTAL_SECONDS or any(spent[name] > limits[name] for name in limits):
            untraced.append(str(destination))
            continue

        started = cpu_time()
        try:
            for client in destination.clients:
                check.add(destination, client)
        except TraceLimitError:
            untraced.append(str(destination))
        seconds = cpu_time() - started
        total += min(seconds, _MAX_COUNTED_SECONDS)
        for name in limits:
            spent[name] += seconds

    family = rules.services.family
    findings = tuple(_finding(family, rule, blocked) for rule, blocked in check.blocked.items())
    closed = [_node_port_warning(rule, ports) for rule, ports in check.closed_node_ports.items()]
    return FirewallReport(findings, (*check.warnings.values(), *closed), tuple(untraced))


def _destinations(rules: NodeRules) -> Iterable[_Destination]:
    """Return the distinct destinations that the proxy DNATs, plus the health check node ports."""
    health_ports = dict(rules.health_ports)
    destinations: dict[tuple[str, str, int], _Destination] = {}
    for entry in rules.services.entries:
        if entry.treatment is DispatchAction.ACCEPT and entry.port:
            health_ports.setdefault(entry.port, entry.service)
        elif entry.treatment is DispatchAction.TRANSLATE and entry.is_specific:
            key = entry.protocol, entry.address, entry.port
            is_external = entry.is_external or not entry.address
            clients = (_Client.OUTSIDE,) if is_external else (_Client.POD, _Client.NODE)
            destinations.setdefault(key, _Destination(entry.service, *key, clients))

    health_checks = [
        _Destination(service, "tcp", "", port, (_Client.OUTSIDE,), is_health_check=True)
        for port, service in health_ports.items()
    ]
    return [*destinations.values(), *health_checks]


def _sort_for_coverage(destinations: Iterable[_Destination]) -> list[_Destination]:
    """Sort the destinations so that a check that runs out of time still covers a varied sample.

    Group them by namespace, type and protocol (TCP cluster IPs, UDP node ports and so on), and take
    one from each group in turn. Destinations that repeat a port number within their group, such as
    a second TCP cluster IP with port 80, go at the end.
    """
    counters: dict[object, Iterator[int]] = defaultdict(itertools.count)
    ranks = {}
    for destination in destinations:
        has_address = bool(destination.address)
        kind = destination.clients, destination.protocol, has_address, destination.is_health_check
        group = destination.namespace, kind
        repeat = next(counters["port", group, destination.port])
        turn = next(counters["turn", group, repeat])
        # Within a turn, alternate between the types, however many namespaces there are.
        ranks[destination] = repeat, turn, next(counters["type", kind, repeat, turn])
    return sorted(ranks, key=ranks.__getitem__)


def _node_port_warning(rule: RuleLocation, ports: Sequence[_Destination]) -> str:
    return (
        f"{rule} blocks {abbreviate_list(ports, _MAX_LISTED)}, but not the Service's external"
        " address. If a load balancer or a client uses the node port, open it. A Service of type"
        " LoadBalancer can disable it with allocateLoadBalancerNodePorts: false"
    )


def _finding(
    family: Family, rule: RuleLocation, blocked: Mapping[_Client, Sequence[_Destination]]
) -> Finding:
    parts = [
        f"from {client.value} to {abbreviate_list(ports, _MAX_LISTED)}"
        for client, ports in blocked.items()
    ]
    cause = "this rule" if rule.number else "the chain's policy"
    place = "before it" if rule.number else "in this chain"
    return Finding(
        kind=FindingKind.FIREWALL,
        family=family,
        table=rule.table,
        chain=rule.chain,
        text=f"{cause} blocks connections {'; '.join(parts)}",
        number=rule.number,
        expected=f"a rule {place} that accepts these connections",
    )


class _FirewallTracer:
    """Traces one connection at a time, and groups the blocked ones by the rule responsible."""

    def __init__(self, rules: NodeRules, destinations: Iterable[_Destination]) -> None:
        self.blocked: dict[RuleLocation, dict[_Client, list[_Destination]]] = {}
        self.warnings: dict[tuple[RuleLocation, _Client], str] = {}
        self.closed_node_ports: dict[RuleLocation, list[_Destination]] = defaultdict(list)
        self._external_addresses = {
            destination.service: destination
            for destination in destinations
            if destination.service and destination.address
            if _Client.OUTSIDE in destination.clients
        }
        self._rules = rules
        self._family = rules.services.family
        self._node_ip = node_address(rules.services, rules.host)
        self._host = replace(rules.host, addresses=rules.host.addresses | {self._node_ip})
        self._pods = self._find_pods()

    def add(self, destination: _Destination, client: _Client) -> None:
        """Trace from one kind of client to a destination, and record any rules that block it."""
        if not destination.address and is_loopback(self._node_ip):
            return  # node ports are served only on loopback, which other hosts can't reach

        packet = self._packet(destination, client)
        result = self._trace(packet)
        blocked = self._blocked_endpoints(result, destination)
        if client is _Client.NODE and destination.service not in self._rules.node_local_ports:
            self._add_local_endpoints(destination, result.endpoints)

        # If a rule blocks external clients with some exceptions, such as an allowlist of source
        # IPs, report a warning rather than a finding.
        for outcome in result.default_outcomes:
            is_blocked = outcome.end in {PathEnd.DROPPED, PathEnd.REJECTED}
            can_pass = bool(outcome.endpoint) and outcome.endpoint not in blocked
            if client is _Client.OUTSIDE and is_blocked and can_pass:
                self._warn(outcome.by, client, "depending on their source IP or another condition")

        # Try again from other pods and interfaces. If one gets through, the rule doesn't block
        # every client, so downgrade it to a warning.
        for other, difference in self._other_packets(packet, client):
            if not blocked:
                return
            for endpoint in self._unblocked_endpoints(
                other, destination, blocked, is_other_pod=other.source != packet.source
            ):
                self._warn(blocked.pop(endpoint), client, f"unless they {difference}")

        # The remaining rules blocked every client that we tried.
        for rule in dict.fromkeys(blocked.values()):
            if destination.is_node_port and self._has_open_load_balancer(destination):
                self.closed_node_ports[rule].append(destination)
            else:
                self.blocked.setdefault(rule, defaultdict(list))[client].append(destination)

    def _add_local_endpoints(self, cluster_ip: _Destination, endpoints: Iterable[str]) -> None:
        """Record the rules that keep other nodes from reaching the endpoints on this node.

        firewalld, for example, accepts by default only the connections that this node has DNATed.
        """
        local = sorted(text for text in endpoints if ip_of(text) in self._rules.local_ips)
        for ip, port in map(split_endpoint, local[:_MAX_LOCAL_ENDPOINTS]):
            endpoint = cluster_ip._replace(address=ip, port=port)
            for client, packets in self._packets_from_peers(endpoint).items():
                results = [self._trace(packet) for packet in packets]
                outcomes = [outcome for result in results for outcome in result.outcomes]
                if outcomes and (rule := self._blocking_rule(outcomes)):
                    self.blocked.setdefault(rule, defaultdict(list))[client].append(endpoint)

    def _has_open_load_balancer(self, node_port: _Destination) -> bool:
        """Return whether the node port's Service has a load balancer IP that isn't firewalled."""
        destination = self._external_addresses.get(node_port.service)
        ports = self._rules.load_balancer_ports
        if destination is None or (ports is not None and node_port.port not in ports):
            return False
        result = self._trace(self._packet(destination, _Client.OUTSIDE))
        return not self._blocked_endpoints(result, destination)

    def _unblocked_endpoints(
        self,
        packet: Packet,
        destination: _Destination,
        blocked: Iterable[str],
        *,
        is_other_pod: bool,
    ) -> list[str]:
        """Return the endpoints in ``blocked`` for which no firewall blocks ``packet``.

        ``blocked`` comes from an earlier trace that used another source pod or incoming interface.
        """
        result = self._trace(packet)
        still_blocked = self._blocked_endpoints(result, destination)
        if "" in still_blocked:
            return []

        passing = [endpoint for endpoint in blocked if endpoint not in still_blocked]
        ips = {ip_of(outcome.endpoint) for outcome in result.outcomes}
        if is_other_pod and (still_blocked or ips == {packet.source}):
            # A hairpin connection (from a pod to itself) is masqueraded, so it may get through even
            # though all other pods are blocked. Don't count it.
            return [endpoint for endpoint in passing if ip_of(endpoint) != packet.source]
        return passing

    def _trace(self, packet: Packet) -> Trace:
        budget = trace_budget(self._rules.services)
        return trace(self._rules.chains, packet, self._host, budget=budget)

    def _warn(self, rule: RuleLocation | None, client: _Client, qualifier: str) -> None:
        if rule and self._is_firewall(rule):
            self.warnings.setdefault((rule, client), f"{rule} blocks {client.value}, {qualifier}")

    # Clients -----------------------------------------------------------------------------

    def _find_pods(self) -> list[str]:
        """Pick a few endpoint IPs to act as client pods.

        Pods on this node are preferred. If there are none, fall back to any endpoints in the pod
        CIDR, or to an empty list if that CIDR is unknown.
        """
        ips = sorted(set(self._rules.endpoints) - self._host.addresses)
        pod_ranges = self._rules.services.pod_ranges
        if pod_ranges:
            ips = [ip for ip in ips if any(contains(cidr, ip) for cidr in pod_ranges)]
        ips = ips[:: len(ips) // _MAX_CANDIDATES + 1]
        local = [ip for ip in ips if (self._host.route(ip) or "").startswith(_POD_PREFIXES)]
        return (local or (ips if pod_ranges else []))[: 1 + _MAX_EXTRA_PODS]

    def _packet(self, destination: _Destination, client: _Client) -> Packet:
        """Return the first packet that a typical client of this kind sends to the destination."""
        address = destination.address or self._node_ip
        outside = EXAMPLE_EXTERNAL_IPS[self._family]
        packet = Packet(self._family, destination.protocol, outside, address, destination.port)
        if client is _Client.NODE:
            source = self._host.source(address) if self._host.source else None
            if source is None:
                return replace(packet, source=self._node_ip, source_avoids=())
            return replace(packet, source=source)
        if client is _Client.POD and self._pods:
            return replace(packet, source=self._pods[0], interface=self._host.route(self._pods[0]))
        pod_ranges = self._rules.services.pod_ranges if client is _Client.OUTSIDE else ()
        return from_any_source(replace(packet, interface=self._host.route(outside)), pod_ranges)

    def _packets_from_peers(self, endpoint: _Destination) -> dict[_Client, list[Packet]]:
        packet = Packet(self._family, endpoint.protocol, "", endpoint.address, endpoint.port)
        from_pods, from_nodes = (
            [replace(packet, source=ip, interface=self._host.route(ip)) for ip in sources]
            for sources in self._rules.peers
        )
        if from_pods and self._host.is_local(endpoint.address):
            # On the way to a node's IP, the source and the interface depend on the CNI plugin.
            anywhere = replace(from_pods[0], interface=None, avoids=("lo",))
            return {_Client.REMOTE_NODE: [from_any_source(anywhere)]}
        if self._rules.services.masquerade_all:
            return {_Client.REMOTE_NODE: from_nodes}
        return {_Client.REMOTE_POD: from_pods, _Client.REMOTE_NODE: from_nodes}

    def _other_packets(self, packet: Packet, client: _Client) -> Iterator[tuple[Packet, str]]:
        """Yield variants of ``packet`` with another source pod or incoming interface.

        Each comes with a description for the warning, such as ``arrive on eth1``.
        """
        if client is _Client.NODE:
            return
        if client is _Client.POD:
            for pod in self._pods[1:]:
                yield replace(packet, source=pod), f"have the address {pod}"
        for name in self._other_interfaces(packet.interface, client):
            yield replace(packet, interface=name), f"arrive on {name}"

    def _other_interfaces(self, usual: str | None, client: _Client) -> list[str]:
        """Return the interfaces besides ``usual`` on which this kind of client could arrive."""
        names = sorted(set(self._rules.interfaces) - {"lo", usual})
        # Docker and libvirt add ACCEPT rules for their own bridges, which would make a firewall
        # that blocks all real clients look partly open.
        names = [name for name in names if not name.startswith(NON_POD_BRIDGES)]
        if client is _Client.OUTSIDE:
            return [name for name in names if not name.startswith(_POD_PREFIXES + _TUNNEL_PREFIXES)]
        if usual is None or usual.startswith(_POD_PREFIXES):
            return []

        # The client pod we picked is on another node, so we don't know which interface a local pod
        # would use. Try all but the uplink. Pod interfaces with the same prefix are assumed to be
        # equivalent, so try one per prefix. The node may have no pods yet, so make up a name, such
        # as ``cali0``, for each prefix that isn't in use.
        names = [
            name for name in names if name != self._host.route(EXAMPLE_EXTERNAL_IPS[self._family])
        ]
        pod_interfaces = [
            next((name for name in names if name.startswith(prefix)), f"{prefix}0")
            for prefix in _POD_PREFIXES
        ]
        return [name for name in names if not name.startswith(_POD_PREFIXES)] + pod_interfaces

    # Outcomes ----------------------------------------------------------------------------

    def _blocked_endpoints(
        self, result: Trace, destination: _Destination
    ) -> dict[str, RuleLocation]:
        """Map each blocked endpoint (``ip:port``) to the firewall rule that blocks it.

        An endpoint counts as blocked only if a firewall stops every traced path to it.

        If the packet is blocked without being DNATed, the only key is the empty string.
        """
        by_endpoint: dict[str, list[Outcome]] = defaultdict(list)
        for outcome in result.outcomes:
            by_endpoint[outcome.endpoint].append(outcome)

        untranslated = by_endpoint.pop("", [])
        if any(outcome.end is PathEnd.UNKNOWN for outcome in untranslated):
            return {}
        if not by_endpoint:
            rule = self._blocking_rule(untranslated)
            is_to_blame = destination.is_health_check or rule in _rules_at_dnat_hooks(result)
            return {"": rule} if rule and is_to_blame else {}

        rules = {endpoint: self._blocking_rule(paths) for endpoint, paths in by_endpoint.items()}
        return {endpoint: rule for endpoint, rule in rules.items() if rule}

    def _blocking_rule(self, outcomes: Sequence[Outcome]) -> RuleLocation | None:
        """Return the firewall rule that blocks the most probable of a trace's outcomes.

        Returns None unless a firewall blocks every outcome.
        """
        for outcome in outcomes:
            if outcome.end is PathEnd.UNKNOWN or not (outcome.by and self._is_firewall(outcome.by)):
                return None
        return max(reversed(outcomes), key=lambda outcome: outcome.probability).by

    def _is_firewall(self, rule: RuleLocation) -> bool:
        """Return whether a rule can be blamed on a host firewall.

        This excludes proxy rules, NetworkPolicy rules and tables that weren't read in full.
        """
        if rule.table in self._rules.incomplete_tables:
            return False
        return rule.table != self._rules.services.table and not is_kubernetes_rule(rule)


def is_network_policy_rule(rule: RuleLocation) -> bool:
    """Return whether a rule's table or chain name matches a known NetworkPolicy engine."""
    table = rule.table.rpartition(" ")[2]
    return table.startswith(_POLICY_TABLES) or rule.chain.startswith(_POLICY_CHAINS)


def is_kubernetes_rule(rule: RuleLocation) -> bool:
    """Return whether a rule's table or chain name matches a proxy or a NetworkPolicy engine."""
    table = rule.table.rpartition(" ")[2]
    is_proxy_rule = table.startswith(_PROXY_TABLES) or rule.chain.startswith(_PROXY_CHAINS)
    return is_proxy_rule or is_network_policy_rule(rule)


def trace_budget(services: ServiceIndex) -> int:
    """Return the number of rule evaluations to allow for a trace that can be skipped."""
    return _TRACE_BUDGET + 2 * len(services.entries)


def from_any_source(packet: Packet, pod_ranges: Iterable[str] = ()) -> Packet:
    """Return a copy of the packet whose source IP is a wildcard.

    The wildcard stands for every IP outside the loopback range and ``pod_ranges``. If a rule
    matches only some of those IPs, a trace follows both cases: match and no match.
    """
    return replace(packet, source_avoids=(_LOOPBACK[packet.family], *pod_ranges))


def check_tunnel(
    chains: Iterable[BaseChain], host: Host, tunnel: Tunnel, services: ServiceIndex
) -> Iterator[Finding]:
    """Yield a finding if a VXLAN tunnel's UDP packets to this node are blocked from all nodes.

    Raises the same exceptions as ``trace``.
    """
    node_ip = tunnel.local or node_address(services, host)
    family = Family.of(node_ip)
    if family is not services.family:
        return
    packet = Packet(
        family, "udp", EXAMPLE_EXTERNAL_IPS[family], node_ip, tunnel.port, tunnel.underlay
    )
    only_pods = [cidr for cidr in services.pod_ranges if not contains(cidr, node_ip)]
    outcomes = trace(chains, from_any_source(packet, only_pods), host).outcomes
    rule = max(outcomes, key=lambda outcome: outcome.probability).by
    if rule and all(outcome.end in {PathEnd.DROPPED, PathEnd.REJECTED} for outcome in outcomes):
        yield Finding(
            kind=FindingKind.FIREWALL,
            family=family,
            text=f"{rule} blocks the VXLAN packets of {tunnel.name} (UDP port {tunnel.port})",
            expected=f"a rule in that chain that accepts UDP port {tunnel.port} from all nodes",
        )


def _rules_at_dnat_hooks(result: Trace) -> set[RuleLocation]:
    """Return the rules that acted on the packet in PREROUTING or OUTPUT, where DNAT happens.

    Only these rules can keep a packet from being DNATed. A packet that gets to a later hook without
    DNAT wouldn't have reached an endpoint anyway, so a firewall there isn't to blame.
    """
    tables = (table for table in result.tables if table.hook in {"PREROUTING", "OUTPUT"})
    return {step.rule for table in tables for step in table.steps() if isinstance(step, Step)}
