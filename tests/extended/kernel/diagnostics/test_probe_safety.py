"""Test that probes leave other traffic alone, and cope with kills, limits and each other."""

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from agent.addresses import EXAMPLE_EXTERNAL_IPS, Family
from agent.diagnostics.testbed.testbed import NODE_IPS, Testbed
from tests.extended.kernel.diagnostics.queue_program import QUEUE, queue_program
from tests.support import objects
from tests.support.netns.connections import no_connection_fails
from tests.support.netns.forked import run_onenth
from tests.support.netns.missing_features import without
from tests.support.netns.node_with_rules import VIPS, Node
from tests.support.netns.running import BACKENDS, NFTABLES
from tests.support.netns.small_cluster import SmallCluster
from tests.support.wait import DEADLINE, until

EXPLAIN = ("explain", "default/web", "--connect")
CLIENT = "10.64.0.11"
FORGED = EXAMPLE_EXTERNAL_IPS[Family.V4]
#: A command prefix that mimics the agent's container: two capabilities, and a read-only /proc/sys.
CONTAINER = (
    *("unshare", "--mount", "sh", "-ec", 'mount --bind -o ro /proc/sys /proc/sys; exec "$@"', "-"),
    *("setpriv", "--no-new-privs", "--bounding-set=-all,+net_admin,+net_raw"),
)
ONENTH = (sys.executable, "-m", "agent")
#: A trace table whose set names an interface, and is used by a current and an obsolete chain.
OTHER_VERSION = """table FAMILY onenth-trace {
    set inside { typeof meta oif; elements = { cbr0 }; }
    chain postrouting { type filter hook postrouting priority 999999; oif @inside accept; }
    chain obsolete { type filter hook forward priority 5; oif @inside accept; }
}
"""
#: The jumps in 0.2.0's trace table. It is JSON, because nft 1.1.6 can't parse the name "tunnel".
_PLACE = {"family": "ip", "table": "onenth-trace"}
_HOOK = {"type": "filter", "hook": "output", "prio": -9999}
RELEASED_TABLE = {
    "nftables": [
        {"table": {"family": "ip", "name": "onenth-trace"}},
        {"chain": {**_PLACE, "name": "select-output", **_HOOK}},
        {"chain": {**_PLACE, "name": "traced"}},
        {"chain": {**_PLACE, "name": "tunnel"}},
        {"rule": {**_PLACE, "chain": "select-output", "expr": [{"goto": {"target": "tunnel"}}]}},
        {"rule": {**_PLACE, "chain": "tunnel", "expr": [{"goto": {"target": "traced"}}]}},
    ]
}


@pytest.fixture(name="node", params=BACKENDS)
def _node(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Node]:
    """A node of its own for each test, since probes leave their table behind."""
    with Testbed(pods=3) as testbed:
        testbed.serve(protocols=("tcp", "udp"))
        yield Node(testbed, request.param, tmp_path)


def iptables(node: Node, arguments: str) -> str:
    return node.namespace.run([node.tool("IPv4", ""), *arguments.split()]).stdout


def run_with(node: Node, prefix: Sequence[str], *arguments: str) -> tuple[str, int]:
    result = node.namespace.run([*prefix, *ONENTH, *arguments], check=False)
    return " ".join(result.stdout.split()), result.returncode


def temporary_veths(node: Node) -> list[str]:
    return [name for _, name in node.namespace.call(socket.if_nameindex) if "onenth" in name]


def stop_with_interface(node: Node, pid: int) -> bool:
    """Stop a child process if it has a temporary veth, which it then can't delete anymore."""
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    has_interface = bool(temporary_veths(node))
    if not has_interface:
        os.kill(pid, signal.SIGCONT)
    return has_interface


def is_api_change(line: dict[str, Any]) -> bool:
    """Return whether a log line reports a sync whose only cause was a change of API objects."""
    causes = ("Service changed", "EndpointSlice changed")
    return line["event"] == "synced" and all(why.startswith(causes) for why in line["why"])


@contextlib.contextmanager
def captured(node: Node, ip: str) -> Iterator[list[bytes]]:
    """Collect the IPv4 packets from or to ``ip`` that leave the node through its uplink."""
    packets: list[bytes] = []
    arguments = socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x0800)
    with node.testbed.client.call(socket.socket, *arguments) as sniffer:
        yield packets
        while select.select([sniffer], [], [], 0.2)[0]:
            packet = sniffer.recv(100)
            if socket.inet_aton(ip) in {packet[12:16], packet[16:20]}:
                packets.append(packet)


def test_probes_need_only_the_privileges_of_the_container(node: Node) -> None:
    iptables(node, "-I FORWARD -p tcp --dport 8080 -j DROP")

    output, status = run_with(node, CONTAINER, *EXPLAIN, f"--from={CLIENT}")

    assert ("-A FORWARD -p tcp -m tcp --dport 8080 -j DROP" in output, status) == (True, 1), output


def test_without_net_raw_only_plain_connections_are_made(node: Node) -> None:
    # iptables-legacy can't be read without NET_RAW, so only iptables-nft gets as far as probing.
    if node.backend == "legacy":
        pytest.skip("iptables-legacy itself needs NET_RAW")

    output, status = run_with(node, ["setpriv", "--bounding-set=-all,+net_admin"], *EXPLAIN)

    assert "No probes were traced: the container lacks the NET_RAW capability." in output
    assert (f"{CLIENT}:8080/tcp: accepted" in output, status) == (True, 0)


def test_without_nf_tables_only_plain_connections_are_made(tmp_path: Path) -> None:
    with Testbed(pods=3) as testbed:
        testbed.serve()
        node = Node(testbed, "legacy", tmp_path)
        output, status = run_with(node, without(tmp_path, "nf_tables"), *EXPLAIN)

    assert output.count("No probes were traced") == 1
    assert (f"{CLIENT}:8080/tcp: accepted" in output, status) == (True, 0)


def test_without_nft_nat_only_the_aiming_is_lost(tmp_path: Path) -> None:
    with Testbed(pods=3) as testbed:
        testbed.serve()
        node = Node(testbed, "legacy", tmp_path)
        output, status = run_with(node, without(tmp_path, "nat"), *EXPLAIN, f"--from={CLIENT}")

    assert "No probes were aimed at endpoints" in output
    assert ("1 of 4 paths pass" in output, status) == (True, 0), output


def test_each_cell_gets_two_probes_if_all_fail(node: Node) -> None:
    """The pod's row has the cluster IP and three endpoints."""
    iptables(node, f"-I FORWARD -s {CLIENT} -p tcp --syn -j DROP")

    node.onenth(*EXPLAIN, f"--from={CLIENT}", status=1)

    words = iptables(node, "-v -S FORWARD 1").split()
    assert int(words[words.index("-c") + 1]) == 8


@pytest.mark.parametrize(
    "fault",
    [
        "-L",
        "-I FORWARD -p tcp -j REJECT --reject-with tcp-reset",
        "-I FORWARD -p tcp -j REJECT",
        "-t nat -F PREROUTING",
    ],
    ids=["accepted", "reset", "icmp-error", "untranslated"],
)
@pytest.mark.parametrize("target", ["30080", f"{VIPS[0]}:80"])
def test_nothing_from_or_to_a_forged_address_leaves_the_node(
    node: Node, target: str, fault: str
) -> None:
    iptables(node, fault)

    with captured(node, FORGED) as packets:
        result = run_onenth(node.namespace, "explain", target, "--connect", "--from=outside")

    assert "Probes to" in result.stdout
    assert packets == []


def test_a_forged_probe_does_not_leave_through_a_tunnel_without_a_gateway(node: Node) -> None:
    """Some overlays, such as flannel's WireGuard backend, route to remote pods by device only."""
    script = (
        "ip link add tun type vxlan id 1 remote 192.168.0.3 dstport 8472; ip link set tun up;"
        " ip route add 10.64.1.0/24 dev tun"
    )
    node.namespace.run(["sh", "-ec", script])

    output, _ = run_with(node, (), "explain", "10.64.1.11:8080", "--connect", "--from=outside")

    assert "not followed further" in output


@pytest.mark.parametrize(
    "table",
    [
        "bridge other { chain out { type filter hook output priority 0; }; }",
        "netdev other { chain out { type filter hook egress device cbr0 priority 0; }; }",
    ],
    ids=["bridge", "egress"],
)
def test_a_chain_after_postrouting_is_not_a_loss(node: Node, table: str) -> None:
    node.namespace.run(["nft", f"table {table}"])

    assert run_with(node, (), *EXPLAIN)[1] == 0


def test_a_udp_reply_to_a_forged_address_stays_on_the_node(node: Node) -> None:
    """The pod's echo server answers the probe."""
    iptables(node, f"-I FORWARD -d {FORGED} -p udp")

    with captured(node, FORGED) as packets:
        node.onenth("explain", f"{CLIENT}:8080/udp", "--connect", "--from=outside")
        until(lambda: " -c 1 " in iptables(node, "-v -S FORWARD 1"))

    assert packets == []


@pytest.mark.parametrize("source", ["node", "outside", "10.64.0.12"])
def test_a_server_never_sees_a_probe_as_a_connection(node: Node, source: str) -> None:
    pod = node.testbed.pods[0].namespace
    with pod.call(socket.create_server, (CLIENT, 7000)) as server:
        result = node.onenth("explain", f"{CLIENT}:7000", "--connect", f"--from={source}")

        assert f"to {CLIENT}:7000: accepted" in result.stdout
        until(lambda: not pod.run(["ss", "-Htn", "state", "syn-recv"]).stdout)
        assert not select.select([server], [], [], 0)[0]


def test_packets_that_wait_in_a_queue_survive(node: Node) -> None:
    """Deleting a base chain would drop them."""
    iptables(node, f"-I FORWARD -p udp --dport 7001 -j NFQUEUE --queue-num {QUEUE}")
    node.namespace.run(["nft", "-f", "-"], stdin=OTHER_VERSION.replace("FAMILY", "ip"))
    release = threading.Event()
    pod, outside = node.testbed.pods[0].namespace, node.testbed.client
    with (
        pod.call(socket.socket, type=socket.SOCK_DGRAM) as receiver,
        outside.call(socket.socket, type=socket.SOCK_DGRAM) as sender,
        queue_program(node.namespace, lambda _: release.wait(DEADLINE)),
    ):
        receiver.bind((CLIENT, 7001))
        receiver.settimeout(DEADLINE)
        sender.sendto(b"queued", (CLIENT, 7001))
        for _ in range(2):
            node.onenth(*EXPLAIN)
        release.set()

        assert receiver.recv(10) == b"queued"


def test_concurrent_runs_each_name_their_own_rule(node: Node) -> None:
    sources = [pod.ips[0] for pod in node.testbed.pods[:2]]
    for source in sources:
        iptables(node, f"-I FORWARD -s {source} -p tcp --syn -j DROP")

    with ThreadPoolExecutor() as pool:
        results = pool.map(lambda ip: node.onenth(*EXPLAIN, f"--from={ip}", status=1), sources)

    for source, result in zip(sources, results, strict=True):
        rules = {line.split()[3] for line in result.stdout.splitlines() if "-A FORWARD" in line}
        assert rules == {f"{source}/32"}, result.stdout


def test_tracing_iptables_legacy_restores_the_default_logger(node: Node) -> None:
    logger = Path("/proc/sys/net/netfilter/nf_log/2")
    before = node.namespace.call(logger.read_text, "ascii")
    iptables(node, "-I FORWARD -j DROP")

    node.onenth(*EXPLAIN, f"--from={CLIENT}", status=1)

    assert node.namespace.call(logger.read_text, "ascii") == before


@pytest.mark.parametrize(
    "command", [(*EXPLAIN, "--from=node"), ("cleanup", "--leftovers")], ids=lambda argv: argv[0]
)
def test_the_interface_of_a_killed_run_is_removed(node: Node, command: Sequence[str]) -> None:
    iptables(node, f"-I FORWARD -s {CLIENT} -p tcp --syn -j DROP")
    argv = [*ONENTH, *EXPLAIN, f"--from={CLIENT}"]
    with node.namespace.popen(argv, stdout=subprocess.DEVNULL) as process:
        # Wait for the second round, which keeps its interface during the pause.
        until(lambda: " -c 4 " in iptables(node, "-v -S FORWARD 1"))
        until(lambda: stop_with_interface(node, process.pid))
        process.kill()
    assert temporary_veths(node)

    node.onenth(*command)

    assert temporary_veths(node) == []


def test_all_tracing_expires_by_itself(node: Node) -> None:
    node.onenth(*EXPLAIN)

    listing = node.namespace.run(["nft", "-j", "list set ip onenth-trace traced-runs"]).stdout
    elements = json.loads(listing)["nftables"][1]["set"]["elem"]
    assert [element["elem"]["timeout"] for element in elements] == [20]


def test_a_saved_trace_table_loads_on_a_node_that_has_no_pods_yet(node: Node) -> None:
    node.onenth(*EXPLAIN)

    saved = node.namespace.run(["nft", "list", "table", "ip", "onenth-trace"]).stdout

    assert node.testbed.client.run(["nft", "-f", "-"], stdin=saved, check=False).stderr == ""


@pytest.mark.parametrize("family", ["ip", "ip6"])
def test_a_run_drops_the_sets_and_rules_of_another_version(node: Node, family: str) -> None:
    """The run probes only IPv4."""
    node.namespace.run(["nft", "-f", "-"], stdin=OTHER_VERSION.replace("FAMILY", family))

    node.onenth("explain", f"{VIPS[0]}:80", "--connect")

    saved = node.namespace.run(["nft", "list", "table", family, "onenth-trace"]).stdout
    assert "inside" not in saved
    assert node.testbed.client.run(["nft", "-f", "-"], stdin=saved, check=False).stderr == ""


def test_a_run_deletes_a_chain_whose_name_nft_now_reserves(node: Node) -> None:
    node.namespace.run(["nft", "-j", "-f", "-"], stdin=json.dumps(RELEASED_TABLE))

    node.onenth(*EXPLAIN)

    assert "tunnel" not in node.namespace.run(["nft", "list table ip onenth-trace"]).stdout


def test_a_starting_agent_removes_a_trace_table_with_such_a_chain() -> None:
    with SmallCluster("nft") as cluster:
        node = cluster.testbed.node
        node.run(["nft", "-j", "-f", "-"], stdin=json.dumps(RELEASED_TABLE))

        cluster.agent.stop()
        cluster.agent.start()

        until(lambda: "onenth-trace" not in node.run(["nft", "list", "tables"]).stdout)


def test_cleanup_removes_the_trace_tables(node: Node) -> None:
    node.onenth(*EXPLAIN)

    node.onenth("cleanup")

    assert "onenth-trace" not in node.namespace.run(["nft", "list", "tables"]).stdout


@pytest.mark.parametrize("backend", [*BACKENDS, NFTABLES])
def test_probes_disturb_neither_real_connections_nor_the_agent(backend: str) -> None:
    with SmallCluster(backend) as cluster:
        pods = [*cluster.testbed.pods[1:], *cluster.testbed.remote_pods]
        ports = [objects.port(node_port=30080)]
        cluster.put(
            objects.service("web", VIPS[0], type="NodePort", ports=ports),
            objects.endpoint_slice("web", *(pod.ips[0] for pod in pods)),
        )
        before = len(cluster.agent.logs())

        with no_connection_fails(cluster.testbed, (VIPS[0], 80), (NODE_IPS[0], 30080)):
            for source in ("node", "outside", CLIENT) * 2:
                run_onenth(cluster.testbed.node, *EXPLAIN, f"--from={source}", check=True)

        # A sync is logged after its rules are visible, so the setup's last one may show up here.
        assert [line for line in cluster.agent.logs()[before:] if not is_api_change(line)] == []


def test_one_broken_endpoint_of_ten_is_named_every_time(tmp_path: Path) -> None:
    with Testbed(pods=10) as testbed:
        *healthy, broken = testbed.pods
        testbed.serve(healthy)
        node = Node(testbed, "nft", tmp_path)
        node.write(10)
        node.hold("IPv4")
        with ThreadPoolExecutor(5) as pool:
            arguments = ["explain", f"{VIPS[0]}:80", "--connect", "--output=json"]
            results = list(pool.map(lambda _: node.onenth(*arguments, status=1), range(20)))

    connections = [json.loads(result.stdout)["traffic"]["connections"] for result in results]
    named = [
        [each["target"] for each in run if each["result"] != "accepted"] for run in connections
    ]
    assert named == [[[f"{broken.ips[0]}:8080", "tcp"]]] * 20
