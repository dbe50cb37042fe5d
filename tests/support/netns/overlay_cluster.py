"""Three nodes with a pod network like flannel's, which the kubectl plugin can ask.

Node N has the address 192.168.0.N, and the pods 10.64.N.0/24 on the bridge cni0. VXLAN on UDP port
8472 connects the nodes. The commands of the plugin run in the namespaces of the nodes.
"""

from __future__ import annotations

import contextlib
import functools
import json
import socket
from typing import TYPE_CHECKING

from agent.plugin.reports.answers import CommandOutput
from agent.testbed.namespaces import Namespace, owned_name
from tests.support import objects
from tests.support.commands import onenth
from tests.support.fakes.exec_cluster import ExecCluster, FakeNode, pod
from tests.support.netns.forked import run_onenth
from tests.support.plugin import kubectl_onenth

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from tests.support.objects import Object

CLUSTER_IP = "10.96.0.1"
NODES = (1, 2, 3)
#: The node and the address of each pod. The label ``app`` is the first word of its name.
PODS = {
    "web-1": (1, "10.64.1.11"),
    "web-2": (2, "10.64.2.11"),
    "client": (3, "10.64.3.11"),
    "batch": (3, "10.64.3.12"),
}
WEB_PODS = ("web-1", "web-2")
#: The port that the pods of shop/web declare.
HTTP = {"name": "http", "containerPort": 80}


class OverlayCluster(contextlib.ExitStack):
    """The cluster, as long as the ``with`` block runs. It has no Service before ``apply``."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.nodes: dict[int, Namespace] = {}
        self.pods: dict[str, Namespace] = {}
        self._manifests = folder / "objects.json"
        self._api = ExecCluster(folder)

    def build(self) -> None:
        """Create the network, and start the API server."""
        self.enter_context(self._api)
        switch = self._namespace("switch")
        _ip(switch, "link add br0 type bridge", "link set br0 up")
        for number in NODES:
            self.nodes[number] = self._namespace(f"node-{number}")
            _plug(switch, "br0", f"node{number}", self.nodes[number], f"192.168.0.{number}/24")
            _set_up_node(self.nodes[number], number)
        for name, (number, ip) in PODS.items():
            self.pods[name] = self._namespace(name)
            _plug(self.nodes[number], "cni0", f"veth-{name}", self.pods[name], f"{ip}/24")
            _ip(self.nodes[number], f"link set veth-{name} type bridge_slave hairpin on")
            _ip(self.pods[name], f"route add default via 10.64.{number}.1")

    def listen(self, address: str = "") -> None:
        """Let the pods of shop/web accept connections at port 80."""
        for name in WEB_PODS:
            self.enter_context(self.pods[name].call(socket.create_server, (address, 80)))

    def apply(self, *, target_port: int | str = 80, app: str = "web") -> None:
        """Create the Service shop/web, its EndpointSlice as Kubernetes does, and the rules."""
        port = {"port": 80, "protocol": "TCP", "targetPort": target_port}
        spec: Object = {"ports": [port], "selector": {"app": app}}
        number = {"http": 80}.get(target_port) if isinstance(target_port, str) else target_port
        endpoints = [
            objects.endpoint(ip, f"node-{node}", targetRef={"name": name})
            for name, (node, ip) in PODS.items()
            if name.startswith(f"{app}-")
        ]
        ports = [{"name": "", "port": number}] if number else None
        items = [
            objects.service("web", CLUSTER_IP, namespace="shop", **spec),
            objects.endpoint_slice("web", *endpoints, namespace="shop", ports=ports),
        ]
        self._manifests.write_text(json.dumps({"kind": "List", "items": items}), "utf-8")
        flags = ("-4", "-f", str(self._manifests), "--cluster-cidr", "10.64.0.0/16")
        rules = onenth("render", "--node-name", "node", *flags).stdout
        nodes = []
        for node, namespace in self.nodes.items():
            namespace.run(["iptables-nft-restore"], stdin=rules)
            run = functools.partial(_run, namespace)
            nodes.append(FakeNode(f"node-{node}", run, ip=f"192.168.0.{node}", in_thread=True))
        self._api.reset(nodes, *items, *map(_pod_object, PODS))

    def successes(self, client: str, count: int = 1) -> int:
        """Return how many connections of a pod to the Service succeed."""

        def succeeds() -> bool:
            with socket.socket() as connection:
                connection.settimeout(2)
                return connection.connect_ex((CLUSTER_IP, 80)) == 0

        return sum(self.pods[client].call(succeeds) for _ in range(count))

    def explain(self, *options: str, status: int = 1) -> list[str]:
        """Return the lines of ``kubectl onenth explain svc/web``, which fit on a screen."""
        result = kubectl_onenth(self._api, "explain", "svc/web", *options)
        lines = result.stdout.splitlines()
        assert result.exit_code == status, result.output
        assert len(lines) <= 24, result.stdout
        assert max(map(len, lines)) <= 80, result.stdout
        return lines

    def _namespace(self, label: str) -> Namespace:
        namespace = Namespace.create(owned_name(label))
        self.callback(namespace.close)
        _ip(namespace, "link set lo up")
        return namespace


def _ip(namespace: Namespace, *commands: str) -> None:
    namespace.run(["ip", "-batch", "-"], stdin="\n".join(commands))


def _plug(host: Namespace, bridge: str, port: str, guest: Namespace, cidr: str) -> None:
    """Connect ``eth0`` of a namespace to a bridge."""
    _ip(host, f"link add {port} up master {bridge} type veth peer name eth0 netns {guest.name}")
    _ip(guest, "link set eth0 up", f"address add {cidr} dev eth0")


def _set_up_node(node: Namespace, number: int) -> None:
    node.write_sysctl("net/ipv4/ip_forward", 1)
    node.write_sysctl("net/bridge/bridge-nf-call-iptables", 1)
    _ip(
        node,
        "route add default dev eth0",
        "link add cni0 up type bridge",
        f"address add 10.64.{number}.1/24 dev cni0",
        f"link add flannel.1 up address 02:00:00:00:00:0{number} type vxlan id 1 dstport 8472",
        f"address add 10.64.{number}.0/32 dev flannel.1",
    )
    for other in set(NODES) - {number}:
        mac = f"02:00:00:00:00:0{other}"
        node.run(f"bridge fdb add {mac} dev flannel.1 dst 192.168.0.{other}".split())
        _ip(
            node,
            f"neighbour add 10.64.{other}.0 lladdr {mac} dev flannel.1",
            f"route add 10.64.{other}.0/24 via 10.64.{other}.0 dev flannel.1 onlink",
        )


def _pod_object(name: str) -> Object:
    node, ip = PODS[name]
    result = pod(name, f"node-{node}", ip)
    result["metadata"]["labels"] = {"app": name.partition("-")[0], "pod-template-hash": "5d8f"}
    result["spec"]["containers"] = [{"name": "main", "ports": [HTTP] if name in WEB_PODS else []}]
    return result


def _run(node: Namespace, arguments: Sequence[str]) -> CommandOutput:
    result = run_onenth(node, *arguments)
    return CommandOutput(result.returncode, result.stdout.encode(), result.stderr.encode())
