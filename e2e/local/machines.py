"""Nodes and pods of the local provider: containers, and the network between them.

::

    this machine (gateway 10.213.x.1) -- one Docker network, IPv4 and IPv6
      +-- node container (10.213.x.11), a network of its own, routes to the other node's pods
      |     +-- veth -- pod container (10.244.1.5, fd00:10:244:1::5)
      |     +-- agent container: shares the node's network, as hostNetwork does
      +-- node container ...

As in kind, each pod has a veth pair whose node end has the gateway address. A CNI chain masquerades
traffic that leaves the cluster, and the kubelet's hint chain identifies the backend. Pods are
routed, not bridged, so all their traffic passes through netfilter.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import random
import secrets
from typing import TYPE_CHECKING

from e2e.framework.docker import IMAGE, Docker, container_pid
from e2e.framework.shell import CommandError, run

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from e2e.framework.interface import Family

LABEL = "onenth-e2e"
POD_RANGES: dict[Family, str] = {"IPv4": "10.244.0.0/16", "IPv6": "fd00:10:244::/56"}
#: The rules that the kubelet and a CNI plugin create on a node. {pods} is the cluster's pod CIDR.
_FOREIGN = """*mangle
:KUBE-IPTABLES-HINT - [0:0]
:KUBE-KUBELET-CANARY - [0:0]
COMMIT
*nat
:CNI-MASQ-AGENT - [0:0]
-A POSTROUTING -m addrtype ! --dst-type LOCAL -s {pods} -j CNI-MASQ-AGENT
-A CNI-MASQ-AGENT -d {pods} -j RETURN
-A CNI-MASQ-AGENT -j MASQUERADE
COMMIT
"""
_SYSCTLS = {
    "net.ipv4.ip_forward": 1,
    "net.ipv4.conf.all.rp_filter": 0,
    "net.ipv4.conf.default.rp_filter": 0,
    "net.ipv6.conf.all.disable_ipv6": 0,
    "net.ipv6.conf.default.disable_ipv6": 0,
    "net.ipv6.conf.all.forwarding": 1,
    "net.ipv6.conf.default.accept_dad": 0,
    "net.ipv6.conf.all.accept_dad": 0,
}


@dataclasses.dataclass(frozen=True)
class Node:
    """A node container."""

    name: str
    container: str
    ips: Mapping[Family, str]
    pod_cidrs: Mapping[Family, str]
    backend: str
    mode: str
    #: The host directory for the node's hostPath mounts, such as the xtables lock.
    folder: Path


@dataclasses.dataclass
class Pod:
    """A pod container."""

    name: str
    node: Node
    container: str
    ips: Mapping[Family, str]
    argv: Sequence[str]


class Machines:
    """The network, its nodes and their pods."""

    def __init__(self, docker: Docker, folder: Path, kinds: Sequence[tuple[str, str]]) -> None:
        self._docker = docker
        self._folder = folder
        self.id = secrets.token_hex(3)
        self._network = f"{LABEL}-{self.id}"
        self._subnets: dict[Family, str] = {}
        self.gateways: dict[Family, str] = {}
        self.nodes: list[Node] = []
        self.pods: dict[str, Pod] = {}
        self._kinds = kinds
        self._serial = 0

    def create(self) -> None:
        """Create the network and the nodes."""
        self._make_network()
        for number, (backend, mode) in enumerate(self._kinds, 1):
            self.nodes.append(self._make_node(number, backend, mode))
        for node in self.nodes:
            self._set_up_node(node)

    def _make_network(self) -> None:
        ula = secrets.token_hex(5)
        ipv6 = f"fd{ula[:2]}:{ula[2:6]}:{ula[6:10]}::/64"
        for _ in range(20):
            ipv4 = f"10.213.{random.randrange(256)}.0/24"  # noqa: S311  any free one will do
            try:
                self._docker(
                    "network", "create", "--label", f"{LABEL}={self.id}", "--ipv6",
                    "--subnet", ipv4, "--subnet", ipv6, self._network,
                )  # fmt: skip
            except CommandError as error:
                if "overlap" not in str(error):
                    raise
                continue
            self._subnets = {"IPv4": ipv4, "IPv6": ipv6}
            self.gateways = {
                family: str(ipaddress.ip_network(subnet)[1])
                for family, subnet in self._subnets.items()
            }
            return
        raise CommandError("20 networks of Docker, and each overlaps with one that is there")

    def _make_node(self, number: int, backend: str, mode: str) -> Node:
        ips: dict[Family, str] = {
            family: str(ipaddress.ip_network(subnet)[10 + number])
            for family, subnet in self._subnets.items()
        }
        cidrs: dict[Family, str] = {
            "IPv4": f"10.244.{number}.0/24", "IPv6": f"fd00:10:244:{number}::/64"
        }  # fmt: skip
        name = f"node-{number}"
        node = Node(name, f"{self._network}-{name}", ips, cidrs, backend, mode, self._folder / name)
        (node.folder / "run").mkdir(parents=True)
        (node.folder / "run/xtables.lock").touch(0o600)
        self._docker(
            "run", "--detach", "--name", node.container, "--hostname", name,
            "--label", f"{LABEL}={self.id}", "--network", self._network,
            "--ip", ips["IPv4"], "--ip6", ips["IPv6"], *self._docker.privileged(),
            *(f"--sysctl={name}={value}" for name, value in _SYSCTLS.items()),
            "--volume", f"{node.folder}/run/xtables.lock:/run/xtables.lock",
            "--init", "--entrypoint", "sleep", IMAGE, "infinity",
        )  # fmt: skip
        return node

    def _set_up_node(self, node: Node) -> None:
        """Add routes to the pods of other nodes, and the rules of the kubelet and a CNI plugin."""
        other_nodes = [other for other in self.nodes if other is not node]
        lines = [
            f"route replace {other.pod_cidrs[family]} via {other.ips[family]}"
            for other in other_nodes
            for family in self._subnets
        ]
        self._ip(node.container, lines)
        for family, tool in (("IPv4", "iptables"), ("IPv6", "ip6tables")):
            text = _FOREIGN.format(pods=POD_RANGES[family])  # type: ignore[index]
            program = f"xtables-{node.backend}-multi"
            self._docker(
                "exec", "--interactive", node.container, program, f"{tool}-restore", "--noflush",
                "--wait", "10", stdin=text,
            )  # fmt: skip

    def restart_node(self, node: Node) -> None:
        """Restart a node with a new network namespace that has only its initial configuration."""
        self._docker("restart", "--time", "1", node.container)
        self._set_up_node(node)

    def start_pod(self, name: str, node: Node, argv: Sequence[str]) -> Pod:
        """Start a pod and connect it to its node, without waiting for readiness."""
        pod = Pod(name, node, f"{self._network}-{name}", self._free_ips(node), argv)
        self.pods[name] = pod
        self._run_pod(pod)
        return pod

    def _free_ips(self, node: Node) -> dict[Family, str]:
        taken = {pod.ips["IPv4"] for pod in self.pods.values()}
        # Avoid reusing an address soon, as most CNI plugins do.
        self._serial += 1
        for number in (2 + (self._serial + offset) % 248 for offset in range(248)):
            ips: dict[Family, str] = {
                family: str(ipaddress.ip_network(cidr)[number])
                for family, cidr in node.pod_cidrs.items()
            }
            if ips["IPv4"] not in taken:
                return ips
        raise CommandError(f"{node.name} has no address left for a pod")

    def _run_pod(self, pod: Pod) -> None:
        """Start a pod's container and connect it to its node."""
        self._docker(
            "run", "--detach", "--interactive", "--name", pod.container, "--hostname", pod.name,
            "--label", f"{LABEL}={self.id}", "--network", "none",
            *(f"--sysctl={name}={value}" for name, value in _SYSCTLS.items() if "ipv6" in name),
            "--entrypoint", "python", IMAGE, *pod.argv,
        )  # fmt: skip
        self.plug(pod)

    def plug(self, pod: Pod) -> None:
        """Connect a pod to its node with a veth pair."""
        pod_pid, node_pid = (
            container_pid(self._docker, name) for name in (pod.container, pod.node.container)
        )
        # Use a new name, because the kernel deletes the veth of a stopped pod asynchronously.
        link = f"veth{secrets.token_hex(4)}"
        run(
            "ip", "link", "add", "name", link, "netns", str(node_pid), "type", "veth",
            "peer", "name", "eth0", "netns", str(pod_pid),
        )  # fmt: skip
        node_commands, pod_commands = (
            [f"link set {link} up"],
            ["link set lo up", "link set eth0 up"],
        )
        for family, ip in pod.ips.items():
            gateway = str(ipaddress.ip_network(pod.node.pod_cidrs[family])[1])
            full, nodad = ("32", "") if family == "IPv4" else ("128", " nodad")
            node_commands += [
                f"addr add {gateway}/{full} dev {link}{nodad}",
                f"route replace {ip}/{full} dev {link}",
            ]
            pod_commands += [
                f"addr add {ip}/{full} dev eth0{nodad}",
                f"route add {gateway}/{full} dev eth0",
                f"route add default via {gateway} dev eth0",
            ]
        self._ip(pod.node.container, node_commands)
        self._ip(pod.container, pod_commands)

    def kill_pod(self, pod: Pod) -> None:
        """Kill a pod's server without removing its container."""
        self._docker("kill", pod.container)

    def stop_pod(self, pod: Pod) -> None:
        """Kill a pod's container and remove it."""
        self._docker("rm", "--force", pod.container)
        self.pods.pop(pod.name, None)

    def restart_pods(self, node: Node) -> None:
        """Start the pods of a node again, as its kubelet does after a reboot."""
        for pod in [pod for pod in self.pods.values() if pod.node is node]:
            self._docker("rm", "--force", pod.container)
            self._run_pod(pod)

    def _ip(self, container: str, lines: Sequence[str]) -> None:
        """Run the host's ``ip -batch`` in a container's network namespace."""
        pid = container_pid(self._docker, container)
        run("nsenter", "--net", "--target", str(pid), "ip", "-batch", "-", stdin="\n".join(lines))

    def close(self) -> None:
        """Remove every container and the network."""
        ids = self._docker("ps", "--all", "--quiet", "--filter", f"label={LABEL}={self.id}")
        if ids.split():
            self._docker("rm", "--force", *ids.split(), timeout=120)
        if self._subnets:
            self._docker("network", "rm", self._network)
