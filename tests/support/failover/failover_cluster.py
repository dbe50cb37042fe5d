"""A simulated cluster, built from network namespaces, that runs failover scenarios concurrently.

A scenario is a test function that takes the cluster. Scenarios spend most of their time waiting for
timeouts, so they share one agent, and each gets its own thread, Services and endpoints.

Only the agent's node really exists. All endpoints live in one pod's namespace or on the host
network, and are "remote" only because their EndpointSlice names another node. Each of the other
nodes is just one more IP in that pod's namespace.

Failover is how the agent routes around failing endpoints. It *probes* other nodes with pings or TCP
SYNs. It *ejects* an unreachable endpoint, or all endpoints of an unreachable node, by treating them
as not ready. It also maintains the *failover table*, an nftables table whose rules send a client's
retransmitted SYN to a different endpoint.
"""

import contextlib
import dataclasses
import functools
import itertools
import json
import re
import resource
import socket
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, Testbed
from agent.diagnostics.top.failover import ejected_endpoints
from agent.failover.table.elements import add_commands
from agent.failover.table.reader import read_template
from agent.failover.table.rules import replace_table
from agent.failover.table.sets import Element
from agent.proxy.cluster.objects import LABEL_ZONE
from agent.proxy.state.model import FailoverLevel, NodeConfig
from tests.support import objects
from tests.support.failover.endpoints import CLOSE, Clients, Endpoint, Servers
from tests.support.netns.running import RunningAgent, serve_api
from tests.support.netns.small_cluster import Marker, disable_icmp_rate_limit
from tests.support.objects import NODE, OTHER_NODE, TARGET
from tests.support.wait import DEADLINE, until

V4 = 0
V6 = 1
PORT = 80
#: The topology zone of the agent's node.
ZONE = "near"
#: The IPv4 and IPv6 prefix for each kind of address. Append a number from 1 to 254 to get an IP.
_PREFIXES = {
    "pod": ("10.64.8.", "fd00:10:64:8::"),
    "node": ("192.168.8.", "2001:db8:8::"),
    "host": ("192.168.9.", "2001:db8:9::"),
    "cluster-ip": ("10.96.8.", "fd00:96:8::"),
    "external-ip": ("198.51.100.", "2001:db8:e::"),
    "load-balancer": ("203.0.113.", "2001:db8:ba::"),
}
#: The number of other Nodes per IP family. They are created before the agent starts, so that its
#: initial list of Nodes includes them. Nodes added later would need rate-limited lookups.
_NODES_PER_FAMILY = 50
_PROTOCOLS = ("TCP", "UDP")
_COUNTER_NUMBERS = itertools.count()
ADDRESS_KINDS = ("cluster-ip", "node-port", "load-balancer")
TABLE = "ip onenth-failover"


@dataclasses.dataclass(frozen=True)
class Service:
    """A single-stack LoadBalancer Service with a TCP and a UDP port.

    ``number`` determines its name, IPs and node port. ``family`` is ``V4`` or ``V6``.
    """

    number: int
    family: int
    port: int = PORT
    namespace: str = "default"

    @property
    def name(self) -> str:
        return f"web-{self.number}"

    def address(self, kind: str = "cluster-ip") -> tuple[str, int]:
        """Return the IP and port at which clients reach the Service.

        ``kind`` is ``cluster-ip``, ``node-port``, ``external-ip`` or ``load-balancer``.
        """
        if kind == "node-port":
            return NODE_IPS[self.family], 30000 + self.number
        return f"{_PREFIXES[kind][self.family]}{self.number}", self.port


@dataclasses.dataclass
class OtherNode:
    """A simulated remote node and its pods. ``host`` is a server on the node's own IP."""

    name: str
    host: Endpoint
    pods: list[Endpoint] = dataclasses.field(default_factory=list)

    def wait_probed(self) -> None:
        """Wait until the agent probes this node. A Service must have an endpoint on the node."""
        until(lambda: self.host.pings or self.host.syns)

    def die(self) -> None:
        """Drop all traffic to and from the node and its pods.

        Waits for a probe first, because the agent only ejects a node that has replied before.
        """
        self.wait_probed()
        for endpoint in (*self.pods, self.host):
            endpoint.die()

    def recover(self) -> None:
        for endpoint in (*self.pods, self.host):
            endpoint.filter()


class FailoverCluster(contextlib.ExitStack):
    """A context manager that starts the namespaces, a fake API server and an agent.

    The methods may be called from any thread.

    Args:
        backend: The iptables backend (``nft`` or ``legacy``), or ``nftables`` for nftables mode.
        level: The value of the agent's ``--failover`` flag.
        flags: Additional flags for the agent.
        prefix: A wrapper command to prepend to the agent's command line.

    Attributes:
        clients: The namespaces to connect from, keyed by ``pod``, ``host`` and ``external``.
    """

    def __init__(self, backend: str, level: str, *flags: str, prefix: Sequence[str] = ()) -> None:
        super().__init__()
        self._prefix = prefix
        self._backend = backend
        self._flags = ("--cluster-cidr", ",".join(CLUSTER_CIDRS), "--failover", level, *flags)
        self._service_numbers = itertools.count(1)
        self._endpoint_numbers = itertools.count(1)
        self._node_numbers = [itertools.count(1) for _ in (V4, V6)]
        self._objects: dict[Service, dict[str, Any]] = {}
        self._changes = itertools.count()
        # Each ``settle`` call takes a number from ``_changes``. If the number is at most
        # ``_settled``, the caller's changes have already been applied, so it needn't wait.
        self._settled = -1
        self._settling = threading.Lock()
        self.running_nft = threading.RLock()

    def __enter__(self) -> Self:
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        self.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        try:
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def _start(self) -> None:
        directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="onenth-test-")))
        self.testbed = testbed = self.enter_context(Testbed(pods=2))
        self.node = testbed.node
        server, client = testbed.pods
        self._namespaces = {"pod": server.namespace, "host": self.node}
        self.clients = {"pod": client.namespace, "host": self.node, "external": testbed.client}
        for place, namespace in self._namespaces.items():
            disable_icmp_rate_limit(namespace)
            namespace.write_sysctl("net/ipv6/ip_nonlocal_bind", 1)
            routes = [f"route add local {network} dev lo" for network in _networks(place)]
            if place == "host":
                routes += map(
                    "route add {} via {}".format, _networks("pod"), server.ips, strict=True
                )
                routes += map(
                    "route add {} via {}".format, _networks("node"), server.ips, strict=True
                )
            else:
                routes += map("route add local {} dev lo".format, _networks("node"))
            namespace.ip(*routes)
        self.servers = self.enter_context(Servers(server.namespace))
        self.api = self.enter_context(serve_api(self.node))
        self.api.put(objects.node(*NODE_IPS, labels={LABEL_ZONE: ZONE}))
        for family, number in itertools.product((V4, V6), range(1, _NODES_PER_FAMILY + 1)):
            name, ip = _other_node(family, number)
            self.api.put(objects.node(ip, name=name))
        self.agent = self.new_agent(directory)
        self.callback(self.agent.close)
        self.agent.start()
        self._marker = Marker(self.api, self.agent)

    def new_agent(self, directory: Path) -> RunningAgent:
        """Create the node's agent without starting it. Subclasses can substitute another proxy."""
        return RunningAgent(
            self.node, directory, self.api, *self._flags, backend=self._backend, prefix=self._prefix
        )

    def endpoints(
        self, count: int, family: int = V4, *, place: str = "remote", accepts: bool = True
    ) -> list[Endpoint]:
        """Start ``count`` endpoints that don't belong to a Service yet.

        ``place`` is ``remote`` for pods on another node, ``local`` for pods on the agent's node, or
        ``host`` for its host network. If ``accepts`` is false, the servers never call ``accept``.
        """
        kind = "host" if place == "host" else "pod"
        endpoints = []
        for _ in range(count):
            ip = f"{_PREFIXES[kind][family]}{next(self._endpoint_numbers)}"
            endpoint = Endpoint(
                ip, self._namespaces[kind], OTHER_NODE if place == "remote" else NODE
            )
            self.servers.serve(endpoint, accepts=accepts)
            endpoints.append(endpoint)
        return endpoints

    def other_node(self, pods: int = 1, family: int = V4) -> OtherNode:
        """Allocate a remote node that no other scenario uses, with ``pods`` endpoints on it."""
        name, ip = _other_node(family, next(self._node_numbers[family]))
        node = OtherNode(name, Endpoint(ip, self._namespaces["pod"], name))
        self.servers.serve(node.host)
        self.add_pods(node, pods, family)
        return node

    def set_nodes_reachable(self, *, reachable: bool) -> None:
        """Allow or drop packets from the other nodes' IPs to the agent's node.

        Traffic from their pods is unaffected.
        """
        v4, v6 = _networks("node")
        rules = "" if reachable else f"ip saddr {v4} drop; ip6 saddr {v6} drop;"
        chain = f"chain input {{ type filter hook input priority 0; {rules} }}"
        self.nft(f"add table inet cut\ndelete table inet cut\ntable inet cut {{ {chain}; }}")

    def add_pods(self, node: OtherNode, count: int, family: int = V4) -> list[Endpoint]:
        """Start ``count`` more endpoints on ``node``, and return only the new ones."""
        pods = self.endpoints(count, family)
        for pod in pods:
            pod.node = node.name
        node.pods += pods
        return pods

    def service(
        self,
        endpoints: Sequence[Endpoint],
        *,
        failover: str = "",
        algorithm: str = "",
        port: int = PORT,
        namespace: str = "default",
        **spec: Any,
    ) -> Service:
        """Create a Service in the IP family of its endpoints, and wait for its rules.

        ``failover`` and ``algorithm`` set the ``onenth.dev/`` annotations with those names, and
        ``spec`` sets additional fields of the Service's spec.
        """
        family = V6 if ":" in endpoints[0].ip else V4
        service = Service(next(self._service_numbers), family, port, namespace)
        node_port = service.address("node-port")[1]
        obj = objects.service(
            service.name,
            service.address()[0],
            namespace=namespace,
            type="LoadBalancer",
            ports=[
                objects.port(port, name=protocol.lower(), protocol=protocol, node_port=node_port)
                for protocol in _PROTOCOLS
            ],
            externalIPs=[service.address("external-ip")[0]],
            ingress=[service.address("load-balancer")[0]],
            **spec,
        )
        annotations = {"onenth.dev/failover": failover, "onenth.dev/algorithm": algorithm}
        obj["metadata"]["annotations"] = {key: text for key, text in annotations.items() if text}
        self._objects[service] = obj
        self.api.put(obj)
        self.set_endpoints(service, endpoints)
        return service

    def change_service(self, service: Service, **spec: Any) -> None:
        """Change fields of a Service's spec, and wait for its rules."""
        obj = self._objects[service]
        self.api.put({**obj, "spec": obj["spec"] | spec})
        self.settle()

    def set_failover(self, service: Service, level: str) -> None:
        """Replace a Service's annotations with one that asks for ``level``, or with none."""
        obj = self._objects[service]
        annotations = {"onenth.dev/failover": level} if level else {}
        self.api.put({**obj, "metadata": obj["metadata"] | {"annotations": annotations}})
        self.settle()

    def set_endpoints(
        self,
        service: Service,
        endpoints: Sequence[Endpoint],
        *,
        protocols: Sequence[str] = _PROTOCOLS,
        suffix: str = "1",
    ) -> None:
        """Replace the Service's EndpointSlice that has this ``suffix``, and wait for its rules."""
        self.api.put(
            objects.endpoint_slice(
                service.name,
                *map(_slice_entry, endpoints),
                namespace=service.namespace,
                ports=[{"name": p.lower(), "port": TARGET, "protocol": p} for p in protocols],
                suffix=suffix,
                family=objects.FAMILIES[service.family],
            )
        )
        self.settle()

    def settle(self) -> None:
        """Wait until the Service rules and the failover table reflect all API changes so far.

        This updates a dummy Service (the marker) and waits for the update to appear in the rules.
        Watches are ordered, so earlier changes have been applied by then. The wait is skipped if
        another thread's wait has already covered the caller's changes.
        """
        change = next(self._changes)
        with self._settling:
            if self._settled < change:
                latest = next(self._changes)
                self._marker.settle()
                # The failover table is written after the Service rules, so wait for another sync.
                self._marker.settle()
                self._settled = latest

    def connect(
        self, service: Service, count: int, path: str = "pod cluster-ip", **options: Any
    ) -> Clients:
        """Start ``count`` connections to a Service without waiting for them.

        ``path`` is two words, such as ``external node-port``: where to connect from (a key of
        ``clients``), and which kind of Service address to connect to. The ``options`` are passed to
        ``Clients``.
        """
        client, kind = path.split()
        return Clients(self.clients[client], service.address(kind), count, **options)

    def outcomes(
        self,
        service: Service,
        count: int,
        path: str = "pod cluster-ip",
        *,
        seconds: float = DEADLINE,
        **options: Any,
    ) -> Counter[str]:
        """Open connections as ``connect`` does, wait up to ``seconds``, and close them.

        Returns a count of each outcome: an endpoint IP, an errno name, ``EOF`` or ``pending``.
        """
        with self.connect(service, count, path, **options) as clients:
            return clients.wait(seconds)

    def leave_in_time_wait(self, service: Service, **options: Any) -> str:
        """Connect to a Service and make the server close first, so its socket enters TIME_WAIT.

        Returns the IP of the endpoint that handled the connection.
        """
        with self.connect(service, 1, **options) as clients:
            (server,) = clients.wait()
            clients.expect(clients.sockets, ask=False)
            clients.sockets[0].send(CLOSE)
            assert clients.wait() == {"EOF": 1}
            clients.sockets[0].shutdown(socket.SHUT_WR)
        return server

    def passes_first_icmp_error(self, service: Service, endpoints: Sequence[Endpoint]) -> bool:
        """Connect, and return whether the client pod receives an ICMP error for its first SYN.

        An nftables counter detects the error, because the socket itself ignores ICMP errors that
        arrive before connect() returns.
        """
        ip, icmp = ("ip6", "icmpv6") if service.family == V6 else ("ip", "icmp")
        rule = f"{ip} saddr {service.address()[0]} {icmp} type destination-unreachable"
        errors = count_packets(self.clients["pod"], "input", rule)
        before = sum(endpoint.syns[TARGET] for endpoint in endpoints)
        with self.connect(service, 1):
            until(lambda: sum(endpoint.syns[TARGET] for endpoint in endpoints) > before)
        return errors() > 0

    def use_until(self, service: Service, condition: Callable[[], object], **options: Any) -> None:
        """Keep opening small batches of connections to a Service until ``condition`` is true."""

        def use() -> object:
            self.outcomes(service, 6, seconds=0.2, **options)
            return condition()

        until(use, what=self.agent.recent_log, min_pause=0.2)

    def ejected(self, service: Service) -> list[str]:
        """Return the IPs of the Service's ejected endpoints, as recorded in the kernel."""
        by_cluster_ip = self.node.call(ejected_endpoints, list(Family)[service.family])
        return by_cluster_ip.get(service.address()[0], [])

    def wait_ejected(self, service: Service, **options: Any) -> None:
        """Send traffic to a Service until at least one of its endpoints is ejected."""
        self.use_until(service, lambda: self.ejected(service), **options)

    def wait_restored(self, service: Service) -> None:
        """Wait, without sending traffic, until none of the Service's endpoints is ejected."""
        until(lambda: not self.ejected(service), what=self.agent.recent_log, min_pause=0.2)

    def status(self) -> Any:
        """Return the parsed JSON from the agent's ``/statusz`` page."""
        return json.loads(self.agent.get("/statusz", 10249).body)

    def logged(self, event: str, service: Service) -> list[str]:
        """Return the endpoints of ``service`` for which the agent logged the message ``event``."""
        lines = self.agent.logged(event, service=f"{service.namespace}/{service.name}")
        return [line["endpoint"] for line in lines]

    def nft(self, commands: str) -> str:
        """Run nft on the node, and return its output."""
        # nft starts reading the ruleset again whenever it changes, so concurrent calls would keep
        # restarting each other.
        with self.running_nft:
            return self.node.run(["nft", "--file", "-"], stdin=commands).stdout

    def elements(self, name: str, service: Service) -> list[str]:
        """Return the elements of the nftables set ``name`` that refer to a Service, in nft syntax.

        The set is in the IPv4 failover table. Elements are matched by the Service's cluster IP,
        node port or load balancer address. Only their keys are returned, deduplicated: nft can list
        an element twice, probably when the kernel resizes the set during the dump.
        """
        listing = self.nft(f"list set {TABLE} {name}").partition("elements = {")[2]
        keys = [f"{ip} . {port}" for ip, port in map(service.address, ADDRESS_KINDS)]
        found = (text for text in listing.split(",") if any(f" {key} " in text for key in keys))
        return sorted({re.split(r" (?:limit|timeout|expires) ", text)[0].strip() for text in found})

    def add_element(self, name: str, *fields: object) -> None:
        """Add an element to the set ``name`` in the IPv4 failover table, expiring in an hour."""
        self.nft(f"add element {TABLE} {name} {{ {' . '.join(map(str, fields))} timeout 1h }}")

    def fill_sets(self, present: Iterable[Element], names: Iterable[str]) -> None:
        """Rewrite the IPv4 table so that the sets in ``names`` are full. Stop the agent first.

        Each is shrunk to a size of one and given a dummy element. ``present`` holds the elements
        that the agent had written, which are carried over to the new table.
        """
        text = replace_table(
            read_template(), NodeConfig(Family.V4, "", failover=FailoverLevel.EJECT), {}
        )
        text += add_commands(Family.V4, present)
        for name in names:
            declaration = re.search(rf"(?:set|map) {name} {{ typeof (.*?)( : ip daddr)?;.*", text)
            assert declaration
            text = text.replace(declaration[0], re.sub(r"size \d+", "size 1", declaration[0]))
            key = " . ".join("0.0.0.1" if "addr" in f else "1" for f in declaration[1].split(" . "))
            value = " : 0.0.0.1" if declaration[2] else ""
            text += f"add element {TABLE} {name} {{ {key} timeout 1h{value} }}\n"
        self.nft(text)

    def select(self, service: Service, *endpoints: Endpoint) -> None:
        """Override an IPv4 Service's TCP load balancing with round-robin over ``endpoints``.

        The added DNAT rules run before the Service's rules but after the failover table's, so
        failover can still redirect a retransmitted SYN, bypassing the round-robin.
        """
        turns = ", ".join(f"{turn} : {endpoint.ip}" for turn, endpoint in enumerate(endpoints))
        selection = f"numgen inc mod {len(endpoints)} map {{ {turns} }}"
        rules = "".join(
            f"ip daddr {ip} tcp dport {port} dnat to {selection} : {TARGET}; "
            for ip, port in map(service.address, ADDRESS_KINDS)
        )
        chains = "".join(
            f"chain {hook} {{ type nat hook {hook} priority -102; {rules} }}\n"
            for hook in ("prerouting", "output")
        )
        self.nft(f"table ip select-{service.name} {{\n{chains}}}")


def count_packets(namespace: Namespace, hook: str, match: str) -> Callable[[], int]:
    """Start counting the packets that match an nftables expression at a netfilter hook.

    The counter has priority 0, so it sees packets after DNAT. Returns a function that reads it.
    """
    table = f"inet count-{next(_COUNTER_NUMBERS)}"
    chain = f"chain count {{ type filter hook {hook} priority 0; {match} counter; }}"
    namespace.run(["nft", f"table {table} {{ {chain}; }}"])

    def read() -> int:
        listing = namespace.run(["nft", f"list table {table}"]).stdout
        return int(listing.partition("packets")[2].split()[0])

    return read


def add_ece_flag(namespace: Namespace, match: str) -> None:
    """Set ECN's ECE flag on outgoing TCP packets that match an nftables expression.

    A raw write doesn't update the checksum, so the unused urgent pointer makes up for the flag.
    """
    rewrite = "@th,104,8 set @th,104,8 | 0x40 @th,144,16 set 0xffbf"
    chain = f"chain ece {{ type filter hook output priority 0; {match} {rewrite}; }}"
    namespace.run(["nft", f"table inet ece {{ {chain}; }}"])


def _slice_entry(endpoint: Endpoint) -> dict[str, Any]:
    entry = objects.endpoint(endpoint.ip, endpoint.node)
    if endpoint.is_terminating or endpoint.is_unready:
        entry["conditions"] = {
            "ready": False,
            "serving": not endpoint.is_unready,
            "terminating": endpoint.is_terminating,
        }
    if endpoint.zone:
        entry["hints"] = {"forZones": [{"name": endpoint.zone}]}
    return entry


def _other_node(family: int, number: int) -> tuple[str, str]:
    """Return the name and IP of the simulated remote node with the given number."""
    return f"worker-{family}-{number}", f"{_PREFIXES['node'][family]}{number}"


def _networks(place: str) -> tuple[str, str]:
    """Return the IPv4 and IPv6 CIDRs for a key of ``_PREFIXES``."""
    v4, v6 = _PREFIXES[place]
    return f"{v4}0/24", f"{v6}/64"


class Scenarios:
    """Runs a test module's scenarios concurrently, and reports each as a separate pytest case.

    Args:
        clusters: Maps each cluster's name to a function that creates it.

    Attributes:
        cases: The ``(cluster name, scenario name)`` pairs with which to parametrize the test. The
            test function's parameters must be called ``backend`` and ``scenario``.
    """

    def __init__(self, clusters: dict[str, Callable[[], FailoverCluster]]) -> None:
        self._clusters = clusters
        self._functions: dict[tuple[str, str], Callable[[FailoverCluster], None]] = {}

    @property
    def cases(self) -> list[tuple[str, str]]:
        return sorted(self._functions)

    def add(
        self, *variants: dict[str, Any], everywhere: bool = False, only: str = ""
    ) -> Callable[[Callable[..., None]], Callable[..., None]]:
        """Return a decorator that registers a scenario, by default for the first cluster only.

        Args:
            variants: Keyword arguments for the scenario. Each dict becomes a separate case.
            everywhere: Whether to run the scenario in every cluster.
            only: The name of the one cluster to run the scenario in.
        """

        def register(function: Callable[..., None]) -> Callable[..., None]:
            clusters = [only] if only else list(self._clusters)[: None if everywhere else 1]
            for cluster, arguments in itertools.product(clusters, variants or [{}]):
                details = [f"{key}={value}" for key, value in arguments.items()]
                name = "-".join([function.__name__, *details])
                self._functions[cluster, name] = functools.partial(function, **arguments)
            return function

        return register

    def results(self, request: pytest.FixtureRequest) -> Callable[[str, str], None]:
        """Return a function that re-raises a scenario's exception if the scenario failed.

        The function takes a cluster name and a scenario name. The first call for a cluster runs all
        of its scenarios that pytest has selected, and later calls use the cached results.
        """
        selected = {
            tuple(item.callspec.params.get(name) for name in ("backend", "scenario"))
            for item in request.session.items
            if item.path == request.path and hasattr(item, "callspec")
        }

        @functools.cache
        def run(backend: str) -> dict[str, Future[None]]:
            cases = [case for case in self.cases if case in selected and case[0] == backend]
            with self._clusters[backend]() as cluster:
                with ThreadPoolExecutor(len(cases)) as pool:
                    futures = {c[1]: pool.submit(self._functions[c], cluster) for c in cases}
                assert cluster.agent.running, cluster.agent.recent_log()
            return futures

        return lambda backend, scenario: run(backend)[scenario].result()
