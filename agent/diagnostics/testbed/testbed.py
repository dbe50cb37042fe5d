"""A small cluster network in network namespaces: a node, its pods, and an external client.

::

    client (br0 192.168.0.1, 2001:db8::1)
      |  one Ethernet segment
      +-- node (eth0 192.168.0.2, 2001:db8::2; cbr0 10.64.0.1, fd00:10:64::1)
      |     +-- pod-1 (10.64.0.11, fd00:10:64::11), pod-2, ...
      +-- node-2, only if there are remote pods (eth0 192.168.0.3, 2001:db8::3; cbr0 10.64.1.1)
            +-- remote-1 (10.64.1.11, fd00:10:64:1::11), ...

The client's default route goes through the node, so the client can reach cluster IPs. Pods have /32
and /128 addresses, so even traffic between pods on the same node is routed rather than bridged. It
therefore traverses netfilter without ``br_netfilter``, which many kernels don't have.

The testbed requires root, but changes nothing outside its namespaces. Leaving the ``with`` block
removes everything, even after an exception, Ctrl-C, SIGTERM or SIGHUP. If the process is killed
outright, the next testbed cleans up after it.
"""

import contextlib
import dataclasses
import signal
import subprocess
import threading
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Self

from agent.diagnostics.testbed import namespaces
from agent.diagnostics.testbed.namespaces import Namespace

#: An IPv4 and an IPv6 address.
Pair = tuple[str, str]

#: The CIDRs that cover the pods of both nodes.
CLUSTER_CIDRS = ("10.64.0.0/16", "fd00:10:64::/48")
CLIENT_IPS = ("192.168.0.1", "2001:db8::1")
NODE_IPS = ("192.168.0.2", "2001:db8::2")
REMOTE_NODE_IPS = ("192.168.0.3", "2001:db8::3")
#: The bridge that a node's pods are attached to.
BRIDGE = "cbr0"
#: Default port of the servers in pods.
PORT = 8080

_NODE_CIDRS = ("10.64.0.0/24", "fd00:10:64::/64")
_REMOTE_NODE_CIDRS = ("10.64.1.0/24", "fd00:10:64:1::/64")
_GATEWAYS = ("10.64.0.1", "fd00:10:64::1")
_REMOTE_GATEWAYS = ("10.64.1.1", "fd00:10:64:1::1")
_SEGMENT_PREFIX = (24, 64)
_FULL_PREFIX = (32, 128)

#: Sysctls under /proc/sys/net, set explicitly because a new namespace can inherit the host's.
_SYSCTLS = {
    "bridge/bridge-nf-call-iptables": 0,
    "bridge/bridge-nf-call-ip6tables": 0,
    **{
        f"{version}/conf/{interfaces}/{name}": 0
        for interfaces in ("all", "default")
        for version, names in (
            ("ipv4", ("rp_filter", "accept_redirects", "send_redirects", "route_localnet")),
            ("ipv6", ("disable_ipv6", "accept_dad", "accept_ra", "accept_redirects")),
        )
        for name in names
    },
}
_FORWARDING = {"ipv4/ip_forward": 1, "ipv6/conf/all/forwarding": 1}


@dataclasses.dataclass(frozen=True)
class Pod:
    """A simulated pod with its own network namespace."""

    name: str
    namespace: Namespace
    ips: Pair


class Testbed(contextlib.ExitStack):
    """A context manager that builds the network shown above, and tears it down on exit.

    Each node supports up to 99 pods. Remote pods run on a second node, which has no Service rules.
    """

    __test__ = False  # keep pytest from collecting this class because of its "Test" prefix

    def __init__(self, *, pods: int = 3, remote_pods: int = 0) -> None:
        super().__init__()
        self._pod_count = pods
        self._remote_count = remote_pods
        self.pods: tuple[Pod, ...] = ()
        self.remote_pods: tuple[Pod, ...] = ()
        self.client: Namespace
        self.node: Namespace  # the namespace to run the agent in
        self.remote_node: Namespace  # only set if there are remote pods

    def __enter__(self) -> Self:
        """Build the network. Raises NamespaceError if that fails, for example without root."""
        namespaces.sweep()
        self._catch_signals()
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def start(
        self, namespace: Namespace, argv: Sequence[str], **options: Any
    ) -> subprocess.Popen[str]:
        """Start a process that is stopped on teardown. ``options`` are passed to ``Popen``."""
        return self.enter_context(namespaces.Child(namespace.popen(argv, **options))).process

    def serve(
        self,
        pods: Sequence[Pod] | None = None,
        *,
        ports: Sequence[int] = (PORT,),
        protocols: Sequence[str] = ("tcp",),
    ) -> list[namespaces.Child]:
        """Start echo servers in ``pods`` (all pods if None), and wait until they are listening."""
        servers = [
            self.enter_context(
                namespaces.start_server(pod.namespace, pod.name, ports=ports, protocols=protocols)
            )
            for pod in ((*self.pods, *self.remote_pods) if pods is None else pods)
        ]
        for server in servers:
            server.read_line(60)
        return servers

    def start_client(
        self, namespace: Namespace, address: str, port: int, **options: Any
    ) -> namespaces.LoadClient:
        """Start ``agent.diagnostics.testbed.load_client`` in the background.

        ``options`` become its flags: for example, ``source_port=4000`` is ``--source-port=4000``.
        """
        argv = [address, str(port)]
        argv += [f"--{name}" for name in ("each", "hold") if options.pop(name, False)]
        argv += [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        process = namespaces.start_module(namespace, "load_client", argv)
        return self.enter_context(namespaces.LoadClient(process))

    def connect(
        self, namespace: Namespace, address: str, port: int, **options: Any
    ) -> namespaces.Tally:
        """Run the load client and return its report. See ``start_client`` for ``options``."""
        with self.start_client(namespace, address, port, **options) as client:
            return client.tally()

    def _build(self) -> None:
        self.client = self._make_namespace("client")
        _ip(self.client, *_bridge_commands("br0", CLIENT_IPS))
        self.node = self._make_node("node", NODE_IPS, _GATEWAYS)
        _ip(self.client, *(f"route add default via {ip}" for ip in NODE_IPS))
        self.pods = self._make_pods(
            label="pod", node=self.node, count=self._pod_count, gateways=_GATEWAYS
        )
        if self._remote_count:
            remote_node = self._make_node("node-2", REMOTE_NODE_IPS, _REMOTE_GATEWAYS)
            self.remote_node = remote_node
            _ip(remote_node, *map("route add {} via {}".format, _NODE_CIDRS, NODE_IPS, strict=True))
            _ip(
                self.node,
                *map(
                    "route add {} via {}".format, _REMOTE_NODE_CIDRS, REMOTE_NODE_IPS, strict=True
                ),
            )
            self.remote_pods = self._make_pods(
                label="remote",
                node=remote_node,
                count=self._remote_count,
                gateways=_REMOTE_GATEWAYS,
            )

    def _make_namespace(self, label: str, *, forwarding: bool = False) -> Namespace:
        namespace = Namespace(namespaces.owned_name(label))

        # Register the cleanup first, so that an interrupt can't leak the namespace.
        self.callback(namespace.close)
        Namespace.create(namespace.name)
        sysctls = _SYSCTLS | _FORWARDING if forwarding else _SYSCTLS
        for name, value in sysctls.items():
            with contextlib.suppress(FileNotFoundError):  # br_netfilter and IPv6 may be absent
                namespace.write_sysctl(f"net/{name}", value)
        _ip(namespace, "link set lo up")
        return namespace

    def _make_node(self, label: str, ips: Pair, gateways: Pair) -> Namespace:
        """Create a node on the client's Ethernet segment, with a bridge for its pods."""
        node = self._make_namespace(label, forwarding=True)
        _ip(self.client, *_veth_commands("br0", label, node))
        _ip(node, "link set eth0 up", *_address_commands("eth0", ips, _SEGMENT_PREFIX))
        _ip(
            node,
            *(f"route add default via {ip}" for ip in CLIENT_IPS),
            *_bridge_commands(BRIDGE, gateways),
        )
        return node

    def _make_pods(
        self, label: str, node: Namespace, count: int, gateways: Pair
    ) -> tuple[Pod, ...]:
        pods = []
        for number in range(1, count + 1):
            name = f"{label}-{number}"
            namespace = self._make_namespace(name)
            v4, v6 = (gateway[:-1] + str(10 + number) for gateway in gateways)
            _ip(node, *_veth_commands(BRIDGE, f"veth{number}", namespace))
            _ip(
                namespace,
                "link set eth0 up",
                *_address_commands("eth0", (v4, v6), _FULL_PREFIX),
                *(f"route add default via {gateway} dev eth0 onlink" for gateway in gateways),
            )
            pods.append(Pod(name, namespace, (v4, v6)))
        return tuple(pods)

    def _catch_signals(self) -> None:
        """Make SIGTERM and SIGHUP raise SystemExit so that teardown runs. Keep custom handlers."""
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) is signal.SIG_DFL:
                    self.callback(signal.signal, number, signal.signal(number, _exit))


def has_ipv6() -> bool:
    """Return whether this kernel supports IPv6. Without it the testbed has IPv4 only."""
    return Path("/proc/net/if_inet6").exists()


def _ip(namespace: Namespace, *commands: str) -> None:
    """Run ip(8) commands in a namespace, skipping the IPv6 ones if the kernel has no IPv6."""
    supported = [command for command in commands if has_ipv6() or ":" not in command]
    namespace.ip(*supported)


def _bridge_commands(name: str, ips: Pair) -> list[str]:
    return [
        f"link add {name} type bridge mcast_snooping 0",
        f"link set {name} up",
        *_address_commands(name, ips, _SEGMENT_PREFIX),
    ]


def _veth_commands(bridge: str, name: str, peer: Namespace) -> list[str]:
    """Return the ip(8) commands that connect ``bridge`` to a new ``eth0`` in ``peer``."""
    return [
        f"link add {name} type veth peer name eth0 netns {peer.name}",
        f"link set {name} master {bridge} up",
    ]


def _address_commands(device: str, ips: Pair, prefixes: tuple[int, int]) -> list[str]:
    v4, v6 = map("address add {}/{} dev {}".format, ips, prefixes, (device, device), strict=True)
    return [v4, f"{v6} nodad"]


def _exit(number: int, _frame: FrameType | None) -> None:
    raise SystemExit(128 + number)
