"""Upgrade a node from each earlier commit to the current code, with that commit's settings."""

import contextlib
import functools
import select
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml

from agent.build import build_version
from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, Testbed
from agent.linux.sysctl import ROUTE_LOCALNET
from tests.extended.kernel.migration.takeover import (
    NODE_PORT,
    A,
    B,
    put_services,
    sets_and_interfaces,
)
from tests.extended.kernel.proxy.loopback import route_client_loopback_to_node
from tests.support.deploy import helm
from tests.support.history import EARLIER_COMMITS, UPGRADES, VERSION_0_2, check_out
from tests.support.netns.connections import DialTarget, dial, no_connection_fails
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import (
    BACKENDS,
    NFTABLES,
    RunningAgent,
    flows,
    iptables,
    nftables_objects,
    serve_api,
    tables,
    without_history,
)
from tests.support.objects import FAMILIES, TARGET, endpoint, endpoint_slice, port, service
from tests.support.paths import ROOT
from tests.support.wait import DEADLINE, until

STICKY, DNS, DELETED = "10.97.1.1", "10.97.1.2", "10.97.1.3"
RESTRICTED = "10.97.1.4"
STICKY_CLIENTS = [f"192.168.0.{number}" for number in range(100, 120)]
UDP_FLOWS = 20
BEFORE_0_2 = EARLIER_COMMITS[: EARLIER_COMMITS.index(VERSION_0_2)]


class Node(contextlib.ExitStack):
    """A node with Services, whose agent was installed with an earlier commit's chart."""

    def __init__(self, directory: Path, old_tree: Path, backend: str) -> None:
        super().__init__()
        self.directory = directory
        self.backend = backend
        self.old_tree = old_tree
        # Like a user who has edited a copy of the chart's file, so every key of it is stored.
        self.values = yaml.safe_load((self.old_tree / "deploy/chart/values.yaml").read_text())
        self.values["clusterCIDR"] = ",".join(CLUSTER_CIDRS)
        self.values["settings"] = {"ONENTH_CONNTRACK_MAX_PER_CORE": 0} | (
            {"ONENTH_PROXY_MODE": NFTABLES, "ONENTH_NODEPORT_ADDRESSES": "all"}
            if backend == NFTABLES
            else {"ONENTH_IPTABLES_BACKEND": backend}
        )

    def build(self) -> None:
        self.testbed = self.enter_context(Testbed(pods=3, remote_pods=1))
        self.testbed.serve(protocols=["tcp", "udp"])
        commands = "".join(f"address add {ip}/24 dev br0\n" for ip in STICKY_CLIENTS)
        self.testbed.client.ip(commands)

        self.api = self.enter_context(serve_api(self.testbed.node))
        put_services(self.api, self.testbed)
        pods = [endpoint(pod.ips[0]) for pod in self.testbed.pods]
        self.api.put(
            service("sticky", STICKY, sessionAffinity="ClientIP"), endpoint_slice("sticky", *pods)
        )
        for name, ip in (("dns", DNS), ("deleted", DELETED)):
            obj = service(name, ip, ports=[port(53, protocol="UDP")])
            obj["metadata"]["annotations"] = {
                "onenth.dev/algorithm": "round-robin",
                "onenth.dev/failover": "retry",
            }
            ports = [{"name": "", "port": TARGET, "protocol": "UDP"}]
            self.api.put(obj, endpoint_slice(name, *pods, ports=ports))

    def put_restricted_service(self) -> None:
        """Add a host network pod behind source ranges, whose rules differ in each version."""
        ip = NODE_IPS[0]
        self.api.put(
            service("restricted", RESTRICTED, type="LoadBalancer", ports=[port(TARGET)],
                    ingress=[ip], loadBalancerSourceRanges=["192.168.0.0/24"]),
            endpoint_slice("restricted", endpoint(ip)),
        )  # fmt: skip

    def move_settings_to_a_file(self) -> None:
        """Have the earlier commit write its complete configuration, and use only that file."""
        file = self.directory / "config.yaml"
        self.run(self.old_tree, "run", f"--write-config-to={file}")
        self.values |= {"clusterCIDR": "", "settings": {"ONENTH_CONFIG": str(file)}}

    def start(self, tree: Path) -> RunningAgent:
        """Run a tree's agent and any init container, as its chart configures them."""
        if tree != ROOT:
            self.run(tree, "init")
        agent = RunningAgent(
            self.testbed.node, self.directory, self.api, backend="", node="",
            environment=self._environment(tree), new_interpreter=tree != ROOT,
            allow_external_ips=False,
        )  # fmt: skip
        self.callback(agent.close)
        agent.launch()
        # Unlike the status page, these checks mean the same in every version.
        until(lambda: agent.get("/readyz").status == 200, what=agent.recent_log)
        until(lambda: all(self._failover_table(family) for family in FAMILIES))
        is_current = agent.logged("starting")[0]["version"] == build_version()
        assert is_current is (tree == ROOT)
        return agent

    def _environment(self, tree: Path) -> dict[str, str]:
        rendered = helm.objects(yaml.safe_dump(self.values), tree / "deploy/chart")
        return helm.environment(rendered) | {"PYTHONPATH": str(tree)}

    def run(self, tree: Path, *arguments: str) -> None:
        """Run one of a tree's commands, as in the agent's container."""
        variables = [f"{name}={value}" for name, value in self._environment(tree).items()]
        onenth = [sys.executable, "-m", "agent", *arguments]
        self.testbed.node.run(["env", f"--chdir={tree}", *variables, *onenth])

    def _failover_table(self, family: str) -> dict[str, list[str]]:
        return nftables_objects(self.testbed.node, "onenth-failover", family)

    def sticky_pods(self) -> dict[str, str]:
        calls = {ip: DialTarget(STICKY, 80, source=ip) for ip in STICKY_CLIENTS}
        return dial(self.testbed.client, calls)

    def empty_recent_lists(self) -> None:
        """Leave only the IP sets to remember the sticky clients, as if 100 others had called."""
        script = 'for list in /proc/net/xt_recent/*; do echo / >"$list"; done'
        self.testbed.node.run(["sh", "-ec", script])

    def open_udp_flow(self, ip: str) -> socket.socket:
        sock = self.testbed.client.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
        self.enter_context(sock).settimeout(DEADLINE)
        sock.connect((ip, 53))
        return sock

    def has_trace_table(self) -> bool:
        return "onenth-trace" in self.testbed.node.run(["nft", "list", "tables"]).stdout

    def unused_sets(self) -> list[str]:
        """Return the IP sets that no rule names. Only IPv4 Services have session affinity."""
        node = self.testbed.node
        rules = str(tables(node, self.backend, "IPv4"))
        return [name for name in node.call(sets_and_interfaces)[0] if name not in rules]

    def kernel_state(self) -> dict[str, object]:
        """Return the rules, and the names of the IP sets and of the failover table's objects."""
        node = self.testbed.node
        state: dict[str, object] = {"IP sets": node.call(sets_and_interfaces)[0]}
        for family in FAMILIES:
            state[f"{family} rules"] = without_history(tables(node, self.backend, family))
            state[f"{family} failover"] = set(self._failover_table(family))
        return state


def responder(flow: socket.socket) -> str:
    flow.send(b"who\n")
    return flow.recv(4096).decode().split()[0]


@pytest.fixture(name="tree_of", scope="module")
def _tree_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Check out each commit only once, so that its modules are compiled only once."""
    directory = tmp_path_factory.mktemp("commits")
    return functools.cache(lambda commit: check_out(commit, directory))


@pytest.fixture(name="node")
def _node(
    tmp_path: Path, tree_of: Callable[[str], Path], commit: str, backend: str
) -> Iterator[Node]:
    with Node(tmp_path, tree_of(commit), backend) as node:
        node.build()
        yield node


@pytest.mark.parametrize("commit", UPGRADES)
@pytest.mark.parametrize(
    ("backend", "has_file"),
    [("nft", True), ("legacy", False), (NFTABLES, True)],
    ids=[*BACKENDS, NFTABLES],
)
def test_an_upgrade_loses_no_connection_affinity_or_udp_flow(
    node: Node, commit: str, *, has_file: bool
) -> None:
    if has_file:
        node.move_settings_to_a_file()
    old = node.start(node.old_tree)
    sticky_pods = node.sticky_pods()
    udp_flows = {flow: responder(flow) for flow in map(node.open_udp_flow, [DNS] * UDP_FLOWS)}
    assert len({outcome.split()[0] for outcome in sticky_pods.values()}) > 1

    with no_connection_fails(node.testbed, (A, 80), (B, 80), (NODE_IPS[0], NODE_PORT)):
        old.stop()
        if commit not in BEFORE_0_2 and node.backend != NFTABLES:
            node.empty_recent_lists()
        node.start(ROOT).wait_ready()

    assert node.sticky_pods() == sticky_pods
    # In reverse order, because round robin could repeat its choices if the flows had been lost.
    assert {flow: responder(flow) for flow in reversed(udp_flows)} == udp_flows


@pytest.mark.parametrize("commit", UPGRADES)
@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_an_upgrade_keeps_nothing_stale(node: Node, commit: str) -> None:
    """A Service and a sticky endpoint go away between the two agents."""
    node.put_restricted_service()
    old = node.start(node.old_tree)
    if commit == VERSION_0_2:  # later versions' trace table is harmless, and stays
        node.run(node.old_tree, "explain", f"{A}:80", "--connect", "--from=node")
        assert node.has_trace_table()
    responder(node.open_udp_flow(DELETED))
    node.sticky_pods()
    old.stop()
    node.api.delete("Service", "deleted")
    node.api.put(endpoint_slice("sticky", endpoint(node.testbed.pods[0].ips[0])))

    new = node.start(ROOT)
    new.wait_ready()
    until(lambda: not flows(node.testbed.node, "--orig-dst", DELETED))
    # These go in the background, and an unused IP set only after a grace period.
    until(lambda: not node.has_trace_table() and not node.unused_sets())
    new.stop()
    upgraded = node.kernel_state()

    run_onenth(node.testbed.node, "cleanup", check=True)
    fresh = node.start(ROOT)
    fresh.wait_ready()
    assert upgraded == node.kernel_state()


@pytest.mark.parametrize("commit", BEFORE_0_2)
@pytest.mark.parametrize("backend", ["nft"])
def test_route_localnet_stays_on_and_guarded(node: Node) -> None:
    """Before 0.2.0, it was on by default in iptables mode, and others may rely on it."""
    testbed = node.testbed
    node.start(node.old_tree).stop()
    route_client_loopback_to_node(testbed)
    server = node.enter_context(testbed.node.call(socket.create_server, ("127.0.0.1", 0)))
    target = {"server": DialTarget(*server.getsockname(), may_be_dropped=True)}

    def has_reached_server() -> bool:
        dial(testbed.client, target)
        return bool(select.select([server], [], [], 0)[0])

    new = node.start(ROOT)
    assert testbed.node.run(["cat", f"/proc/sys/{ROUTE_LOCALNET}"]).stdout == "1\n"
    assert not has_reached_server()

    # Show that only the guard stood in the way.
    new.stop()
    iptables(testbed.node, node.backend, "-F")
    assert has_reached_server()
