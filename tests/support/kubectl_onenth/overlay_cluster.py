"""A three-node cluster of network namespaces, for testing the kubectl plugin on a real network.

The pod network resembles flannel's. Node N has the pod CIDRs 10.244.N.0/24 and fd00:244:N::/64 on
the bridge cni0, and VXLAN on UDP port 8472 connects the nodes. When the plugin execs a command in
an agent's pod, a fake API server runs the command in that node's namespace.

Each test describes its Kubernetes objects, listening sockets and faults in a ``Scene``.
"""

import contextlib
import errno
import functools
import json
import select
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from pyroute2 import Conntrack

from agent.addresses import parse_ip
from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from kubectl_onenth.reports.responses import CommandOutput
from tests.support import objects
from tests.support.commands import onenth
from tests.support.kubectl_onenth import dns_server
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode
from tests.support.kubectl_onenth.scene import EXTERNAL, NODES, Scene, ScenePod, node_ip
from tests.support.netns.forked import run_onenth
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.neighbors import Neighbors, Networks
from tests.support.netns.running import ALL_EXTERNAL_IPS, RunningAgent, serve_api
from tests.support.objects import Object
from tests.support.wait import DEADLINE

#: A *slot* is the last octet of a pod's IP: the pod in slot 11 of node 2 is 10.244.2.11. Each node
#: has one network namespace per slot, which the tests reuse.
_SLOTS = (11, 12, 13, 53)
#: How many TCP connections a client opens at once, so that it reaches every endpoint. With two
#: endpoints, the chance that all go to the same one is 1 in 2**29.
_CONNECTIONS = 30
#: Nothing accepts, and tests may keep connecting. ``socket.SOMAXCONN`` can be as low as 128.
_BACKLOG = 4096
#: Seconds after which a client that expects a timeout gives up.
_SHORT_TIMEOUT_SECONDS = 0.25
_POD_CIDRS = ("10.244.0.0/16", "fd00:244::/32")
#: This covers the nodes, but not the host outside the cluster.
_NODE_CIDR = "192.168.50.0/28"
_RESULTS = {0: "works", errno.ECONNREFUSED: "refused"}


class OverlayCluster(contextlib.ExitStack):
    """Owns the namespaces and the fake API server, and removes them when the context exits.

    Call ``build`` once, then ``running`` for each scene. The nodes have no rules between scenes.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.api = ExecCluster(directory)
        # Keyed by node number. 0 is a host outside the cluster, whose bridge connects the nodes.
        self._hosts: dict[int, Namespace] = {}
        self._slots: dict[tuple[int, int], Namespace] = {}
        self._manifests = directory / "objects.json"
        self._receivers: list[socket.socket] = []

    def build(self) -> None:
        """Create the network, and start the API server."""
        self.enter_context(self.api)
        switch = self._hosts[0] = self._namespace("switch")
        switch.ip("link add br0 up type bridge", f"address add {EXTERNAL}/24 dev br0")
        for number in NODES:
            node = self._hosts[number] = self._namespace(f"n{number}")
            _attach(
                switch, "br0", f"n{number}", node, f"{node_ip(number)}/24", f"fd00:50::{number}/64"
            )
            _set_up_node(node, number)
            for slot in _SLOTS:
                pod = self._slots[number, slot] = self._namespace(f"pod-{number}-{slot}")
                cidrs = f"10.244.{number}.{slot}/24", f"fd00:244:{number}::{slot}/64"
                _attach(node, "cni0", f"veth{slot}", pod, *cidrs)
                node.ip(f"link set veth{slot} type bridge_slave hairpin on")
                gateways = f"10.244.{number}.1", f"fd00:244:{number}::1"
                pod.ip(*(f"route add default via {gateway}" for gateway in gateways))

    @contextlib.contextmanager
    def running(self, scene: Scene) -> Iterator[None]:
        """Set up a scene's objects, rules, servers and faults for the duration of the block."""
        with contextlib.ExitStack() as stack:
            self._receivers.clear()
            for number in reversed(NODES):
                stack.callback(self._hosts[number].run, ["nft", "flush ruleset"])
                if scene.backend == "legacy":
                    stack.callback(_flush_legacy, self._hosts[number])
                if scene.firewall:
                    neighbors = stack.enter_context(Neighbors(self._hosts[number]))
                    neighbors.start(scene.firewall)
                    networks = Networks("ipv4", _POD_CIDRS[0], _NODE_CIDR, EXTERNAL)
                    neighbors.configure_as_documented(scene.firewall, [networks])
                if not scene.proxy:
                    self._write_rules(scene, number)
                self._hosts[number].call(_flush_conntrack)
            self._write_manifests(scene.objects())
            if scene.proxy:
                for proxy in [self._launch_proxy(stack, scene, number) for number in NODES]:
                    proxy.wait_ready()
            for number, command, reverse in scene.commands:
                self._hosts[number].run(["sh", "-ec", command])
                stack.callback(self._hosts[number].run, ["sh", "-ec", reverse])
            for pod in scene.pods.values():
                self._listen(stack, scene, self.pod(pod), pod.listens)
                _add_pod_filters(stack, self.pod(pod), pod.filters)
            for number, sockets in scene.host_sockets.items():
                self._listen(stack, scene, self._hosts[number], sockets)
            self.api.reset([self._node(scene, number) for number in NODES], *scene.objects())
            self.api.accepts = lambda name, port: self._accepts(scene.pods[name], port)
            yield

    def host(self, number: int) -> Namespace:
        """Return the network namespace of node ``n<number>``."""
        return self._hosts[number]

    def pod(self, pod: ScenePod) -> Namespace:
        """Return the network namespace of a pod, which is its node's for a hostNetwork pod."""
        is_host = pod.spec.get("hostNetwork")
        return self._hosts[pod.node] if is_host else self._slots[pod.node, pod.slot]

    def outcomes(self, scene: Scene, client: str, address: str, *, is_patient: bool) -> set[str]:
        """Open several TCP connections or send one datagram, and return the distinct results.

        Args:
            scene: The scene that is currently running.
            client: A pod name, or ``ext`` for the host outside the cluster.
            address: ``host:port`` for TCP, or ``host:port/udp``. Pods can use DNS names.
            is_patient: Whether to use a long timeout. Pass False if ``timeout`` is expected.

        Returns:
            Any of ``works``, ``refused``, ``unreachable`` and ``timeout``. If the DNS lookup fails,
            the only result is its response code, or ``no-DNS`` if there was no response.
        """
        pod = scene.pods.get(client)
        namespace = self.pod(pod) if pod else self._hosts[0]
        host, _, port = address.removesuffix("/udp").rpartition(":")
        host = host.strip("[]")
        seconds = DEADLINE if is_patient else _SHORT_TIMEOUT_SECONDS
        ips: list[str] | str = [host]
        if pod and not parse_ip(host):
            ips = namespace.call(dns_server.look_up, scene, pod, host)
        if isinstance(ips, str):
            return {ips}
        if address.endswith("/udp"):
            return {namespace.call(self._send, ips[0], int(port), seconds)}
        return namespace.call(_connect, ips, int(port), seconds)

    def _send(self, ip: str, port: int, seconds: float) -> str:
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.sendto(b"?", (ip, port))
            return "works" if select.select(self._receivers, [], [], seconds)[0] else "timeout"

    def _accepts(self, pod: ScenePod, port: int) -> bool:
        """Return whether a port-forward, which connects to the pod's localhost, would succeed."""
        return self.pod(pod).call(_connect, ["127.0.0.1"], port, DEADLINE) == {"works"}

    def _listen(
        self,
        stack: contextlib.ExitStack,
        scene: Scene,
        namespace: Namespace,
        sockets: Sequence[tuple[str, int, str]],
    ) -> None:
        for address, port, protocol in sockets:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
            server = stack.enter_context(namespace.call(socket.socket, family, kind))
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind((address, port))
            if protocol == "tcp":
                server.listen(_BACKLOG)
            elif protocol == "udp":
                self._receivers.append(server)
            else:
                stack.enter_context(dns_server.serving(server, scene))

    def _write_manifests(self, items: Sequence[Object]) -> None:
        nodes = [objects.node(node_ip(n), f"fd00:50::{n}", name=f"n{n}") for n in NODES]
        used = [each for each in items if each["kind"] in {"Service", "EndpointSlice"}]
        self._manifests.write_text(json.dumps({"kind": "List", "items": nodes + used}), "utf-8")

    def _write_rules(self, scene: Scene, number: int) -> None:
        items = scene.objects()
        if number == scene.stopped:
            items.remove(scene.service)
        self._write_manifests(items)
        for family in {"IPv4", *scene.service["spec"]["ipFamilies"]}:
            options = (
                f"--family={family}",
                f"--proxy-mode={scene.mode}",
                f"--node-name=n{number}",
                f"--manifests={self._manifests}",
                "--allowed-external-ips=all",
            )
            rules = onenth("render", *options, "--cluster-cidr", ",".join(_POD_CIDRS)).stdout
            restore = f"{'iptables' if family == 'IPv4' else 'ip6tables'}-{scene.backend}-restore"
            program = [restore, "-n"] if scene.mode == "iptables" else ["nft", "-f", "-"]
            self._hosts[number].run(program, stdin=rules)

    def _launch_proxy(self, stack: contextlib.ExitStack, scene: Scene, number: int) -> RunningAgent:
        node, name = self._hosts[number], f"n{number}"
        directory = Path(tempfile.mkdtemp(prefix=name, dir=self._manifests.parent))
        if scene.proxy == "onenth":
            variables = self._environment(scene, number)
            backend = "nft" if scene.mode == "iptables" else scene.mode
            proxy = RunningAgent(
                node, directory, None, backend=backend, environment=variables, node=name
            )
        else:
            api = stack.enter_context(serve_api(node))
            api.put(*json.loads(self._manifests.read_bytes())["items"])
            settings = {"hostnameOverride": name, "clusterCIDR": ",".join(_POD_CIDRS)}
            proxy = KubeProxy(node, directory, api, mode=scene.mode, settings=settings)
        stack.callback(proxy.close)
        return proxy.launch()

    def _environment(self, scene: Scene, number: int) -> dict[str, str]:
        """Return the environment of an agent's container, which the plugin's commands inherit."""
        return {
            "NODE_NAME": f"n{number}",
            "ONENTH_MANIFESTS": str(self._manifests),
            "ONENTH_CLUSTER_CIDR": ",".join(_POD_CIDRS),
            "ONENTH_PROXY_MODE": scene.mode,
            **ALL_EXTERNAL_IPS,
        }

    def _node(self, scene: Scene, number: int) -> FakeNode:
        return FakeNode(
            f"n{number}",
            functools.partial(_run, self._hosts[number], self._environment(scene, number)),
            args=["observe" if scene.proxy == "kube-proxy" else "run"],
            ip=node_ip(number),
            external_ip=scene.external_ips.get(number, ""),
            state="CrashLoopBackOff" if number == scene.stopped else "running",
            in_thread=True,
            kubelet={"clusterDNS": [scene.dns_servers[number]], "clusterDomain": scene.domain},
        )

    def _namespace(self, label: str) -> Namespace:
        namespace = Namespace.create(owned_name(label))
        self.callback(namespace.close)
        namespace.write_sysctl("net/ipv6/conf/default/accept_dad", 0)
        # With rate limiting, one test's ICMP errors could suppress those of the next test.
        namespace.write_sysctl("net/ipv4/icmp_ratemask", 0)
        namespace.ip("link set lo up")
        return namespace


def _flush_conntrack() -> None:
    """Flush conntrack, so that a reused source port can't match an earlier scene's entry."""
    with Conntrack() as conntrack:
        conntrack.flush()


def _flush_legacy(node: Namespace) -> None:
    empty = "".join(f"*{table}\nCOMMIT\n" for table in ("raw", "mangle", "nat", "filter"))
    for program in ("iptables", "ip6tables"):
        node.run([f"{program}-legacy-restore"], stdin=empty)


def _connect(ips: Sequence[str], port: int, seconds: float) -> set[str]:
    """Open concurrent TCP connections, spread across ``ips``, and return the distinct results."""
    with contextlib.ExitStack() as stack:
        clients = []
        for number in range(_CONNECTIONS):
            ip = ips[number % len(ips)]
            client = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
            clients.append(stack.enter_context(client))
            client.settimeout(0)
            if (error := client.connect_ex((ip, port))) not in {0, errno.EINPROGRESS}:
                return {_RESULTS.get(error, "unreachable")}
        deadline = time.monotonic() + seconds
        return {_result(client, max(0, deadline - time.monotonic())) for client in clients}


def _result(client: socket.socket, seconds: float) -> str:
    if not select.select([], [client], [], seconds)[1]:
        return "timeout"
    return _RESULTS.get(client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), "unreachable")


def _add_pod_filters(stack: contextlib.ExitStack, pod: Namespace, filters: dict[str, str]) -> None:
    """Add nftables rules, keyed by hook, inside a pod. Those at ``prerouting`` can do NAT."""
    for hook, rules in filters.items():
        kind = "nat" if hook == "prerouting" else "filter"
        chain = f"type {kind} hook {hook} priority 0; ct state established,related accept; {rules};"
        pod.run(["nft", "-f", "-"], stdin=f"table ip engine {{ chain {hook} {{ {chain} }}; }}\n")
        # A leftover entry would let a later scene's client in as an established connection.
        stack.callback(pod.call, _flush_conntrack)
        stack.callback(pod.run, ["nft", "flush ruleset"])


def _attach(host: Namespace, bridge: str, port: str, guest: Namespace, *cidrs: str) -> None:
    """Give ``guest`` an ``eth0`` with the given addresses, attached to a bridge in ``host``."""
    host.ip(f"link add {port} up master {bridge} type veth peer name eth0 netns {guest.name}")
    guest.ip("link set eth0 up", *(f"address add {cidr} dev eth0" for cidr in cidrs))


def _set_up_node(node: Namespace, number: int) -> None:
    node.write_sysctl("net/ipv4/ip_forward", 1)
    node.write_sysctl("net/ipv6/conf/all/forwarding", 1)
    for family in ("ip", "ip6"):
        node.write_sysctl(f"net/bridge/bridge-nf-call-{family}tables", 1)
    tunnel = f"type vxlan id 1 dstport 8472 dev eth0 local {node_ip(number)}"
    node.ip(
        f"route add default via {EXTERNAL}",
        "route add ::/0 dev eth0",
        "link add cni0 up type bridge",
        f"address add 10.244.{number}.1/24 dev cni0",
        f"address add fd00:244:{number}::1/64 dev cni0",
        f"link add flannel.1 up address 02:00:00:00:00:0{number} {tunnel}",
        f"address add 10.244.{number}.0/32 dev flannel.1",
        f"address add fd00:244:{number}::100/128 dev flannel.1",
    )
    for other in set(NODES) - {number}:
        mac = f"02:00:00:00:00:0{other}"
        node.run(f"bridge fdb add {mac} dev flannel.1 dst {node_ip(other)}".split())
        for gateway, pods in (
            (f"10.244.{other}.0", f"10.244.{other}.0/24"),
            (f"fd00:244:{other}::100", f"fd00:244:{other}::/64"),
        ):
            neighbor = f"neighbour add {gateway} lladdr {mac} dev flannel.1"
            node.ip(neighbor, f"route add {pods} via {gateway} dev flannel.1 onlink")


def _run(node: Namespace, environment: dict[str, str], arguments: Sequence[str]) -> CommandOutput:
    result = run_onenth(node, *arguments, environment=environment)
    return CommandOutput(result.returncode, result.stdout.encode(), result.stderr.encode())
