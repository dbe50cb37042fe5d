"""Tests for the testbed: a node, its pods and an external client, each in a network namespace.

Test clients return a ``Tally``, which counts connections by responding pod (``answers``), by the
source IP that the server saw (``peers``), and by error (``failures``).
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from agent.diagnostics.testbed import namespaces
from agent.diagnostics.testbed.namespaces import RUN_DIR, Namespace, NamespaceError, Tally
from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS, PORT, Testbed
from tests.support.netns.requirements import has_protocol
from tests.support.paths import ROOT
from tests.support.wait import DEADLINE

FAMILIES = pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])
HOLDER_SCRIPT = """
import sys, time
from agent.diagnostics.testbed.testbed import Testbed
with Testbed(pods=1) as testbed:
    testbed.serve()
    parts = (testbed.node, testbed.client, testbed.pods[0].namespace)
    print(" ".join(part.name for part in parts), flush=True)
    time.sleep(60)
"""


def hold_testbed() -> tuple[subprocess.Popen[str], list[str]]:
    """Start a process that keeps a testbed open, and return it with the namespaces' names."""
    # Under nohup or as a script's background job, pytest ignores some signals. The child would
    # inherit that, so restore the default handling.
    reset_signals = ["env", "--default-signal=HUP,INT,TERM"]
    holder = subprocess.Popen(
        [*reset_signals, sys.executable, "-c", HOLDER_SCRIPT],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    assert holder.stdout
    return holder, holder.stdout.readline().split()


def existing_namespaces(names: list[str]) -> list[str]:
    return [name for name in names if (RUN_DIR / name).exists()]


@FAMILIES
def test_client_node_and_pods_reach_each_other(family: int) -> None:
    """Nothing is masqueraded, so each server sees its client's real IP."""
    with Testbed(pods=2, remote_pods=1) as testbed:
        testbed.serve(ports=[PORT])
        first, second, remote = *testbed.pods, *testbed.remote_pods

        def ask(namespace: Namespace, target: str) -> Tally:
            return testbed.connect(namespace, target, PORT)

        seen = {
            "client to pod": ask(testbed.client, first.ips[family]).peers,
            "client to remote pod": ask(testbed.client, remote.ips[family]).peers,
            "node to remote pod": ask(testbed.node, remote.ips[family]).peers,
            "pod to pod": ask(second.namespace, first.ips[family]).peers,
            "pod to remote pod": ask(second.namespace, remote.ips[family]).peers,
            "pod to itself": ask(first.namespace, first.ips[family]).peers,
        }

        assert seen == {
            "client to pod": {CLIENT_IPS[family]: 1},
            "client to remote pod": {CLIENT_IPS[family]: 1},
            "node to remote pod": {NODE_IPS[family]: 1},
            "pod to pod": {second.ips[family]: 1},
            "pod to remote pod": {second.ips[family]: 1},
            "pod to itself": {first.ips[family]: 1},
        }


def test_traffic_between_pods_on_the_same_node_traverses_netfilter(testbed: Testbed) -> None:
    """A rule in the node's FORWARD chain stops one pod from reaching another."""
    testbed.serve()
    before = testbed.connect(testbed.pods[0].namespace, testbed.pods[1].ips[0], PORT)
    testbed.node.run(
        ["xtables-nft-multi", "iptables", "-A", "FORWARD", "-p", "tcp", "-j", "REJECT"],
    )
    after = testbed.connect(testbed.pods[0].namespace, testbed.pods[1].ips[0], PORT)

    assert (before.answers, after.failures) == ({"pod-2": 1}, {"refused": 1})


@pytest.mark.parametrize(("protocol", "family"), [("udp", 0), ("sctp", 1)])
def test_server_handles_3000_connections(testbed: Testbed, family: int, protocol: str) -> None:
    """TCP is covered by the tests of the 1/n split, in tests/kernel/proxy/test_services.py."""
    if not has_protocol(protocol):
        pytest.skip(f"needs {protocol.upper()}: load the kernel's module, or run `make vm`")
    testbed.serve(testbed.pods[:1], protocols=[protocol])

    tally = testbed.connect(
        testbed.client, testbed.pods[0].ips[family], PORT, count=3000, protocol=protocol
    )

    assert (tally.answers, tally.failures) == ({"pod-1": 3000}, {})


def test_client_distinguishes_refused_unreachable_and_timeout(testbed: Testbed) -> None:
    """The targets are a closed port, an unroutable IP, and an IP that never replies."""
    testbed.client.run(["ip", "route", "add", "unreachable", "198.51.100.0/24"])

    def fail(address: str) -> dict[str, int]:
        return testbed.connect(testbed.client, address, 9, timeout=0.3).failures

    assert fail(testbed.pods[0].ips[0]) == {"refused": 1}
    assert fail("198.51.100.1") == {"unreachable": 1}
    assert fail("203.0.113.1") == {"timeout": 1}


def test_open_connections_are_reset_when_their_server_exits(testbed: Testbed) -> None:
    """Open connections can be reused while the server runs, and are reset once it is killed."""
    server = testbed.serve(testbed.pods[:1])[0]
    client = testbed.start_client(testbed.client, testbed.pods[0].ips[0], PORT, count=50, hold=True)

    opened = client.tally()
    asked = client.ask()
    server.process.kill()
    server.process.wait()
    broken = client.ask()

    assert opened.answers == {"pod-1": 50}
    assert asked.answers == {"pod-1": 50}
    assert (broken.answers, broken.failures) == ({}, {"reset": 50})


def test_client_uses_the_given_source_address_and_ports(testbed: Testbed) -> None:
    """Connections use consecutive source ports, starting at ``source_port``."""
    testbed.client.run(["ip", "address", "add", "192.168.0.77/24", "dev", "br0"])
    testbed.serve(testbed.pods[:1], protocols=["udp"])
    with testbed.start_client(
        testbed.client,
        testbed.pods[0].ips[0],
        PORT,
        protocol="udp",
        count=2,
        source="192.168.0.77",
        source_port=4000,
        hold=True,
    ) as client:
        tally = client.tally()
        sockets = testbed.client.run(["ss", "-Hun"]).stdout

    assert tally.peers == {"192.168.0.77": 2}
    assert "192.168.0.77:4000" in sockets
    assert "192.168.0.77:4001" in sockets


def test_forwarding_is_enabled_only_on_the_node(testbed: Testbed) -> None:
    """The testbed must not enable IP forwarding for the client or the host that runs the tests."""
    host_value = Path("/proc/sys/net/ipv4/ip_forward").read_text(encoding="ascii")
    read = ["cat", "/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"]

    assert testbed.node.run(read).stdout.split() == ["1", "1"]
    assert testbed.client.run(read).stdout.split()[1] == "0"
    with Testbed(pods=0):
        assert Path("/proc/sys/net/ipv4/ip_forward").read_text(encoding="ascii") == host_value


def test_testbed_is_removed_after_an_exception() -> None:
    """The cleanup covers both the namespaces and the processes running in them."""
    names: list[str] = []
    pids: list[int] = []

    def fail() -> None:
        with Testbed(pods=1) as testbed:
            testbed.serve()
            process = testbed.start(testbed.node, ["sleep", "60"])
            pids.extend([process.pid, *testbed.pods[0].namespace.pids()])
            names.extend([testbed.node.name, testbed.client.name, testbed.pods[0].namespace.name])
            raise RuntimeError("in the middle")

    with pytest.raises(RuntimeError, match="in the middle"):
        fail()

    assert len(pids) == 2
    assert existing_namespaces(names) == []
    assert [pid for pid in pids if Path(f"/proc/{pid}").exists()] == []


@pytest.mark.parametrize(
    ("number", "status"),
    [(signal.SIGTERM, 143), (signal.SIGHUP, 129), (signal.SIGINT, -2)],
    ids=["SIGTERM", "SIGHUP", "SIGINT"],
)
def test_testbed_is_removed_after_a_signal(number: signal.Signals, status: int) -> None:
    holder, names = hold_testbed()
    before = existing_namespaces(names)
    holder.send_signal(number)
    holder.communicate(timeout=DEADLINE)

    assert (len(before), existing_namespaces(names)) == (3, [])
    assert holder.returncode == status


def test_sweep_removes_only_namespaces_of_dead_owners(testbed: Testbed) -> None:
    """A process killed by SIGKILL leaves its namespaces behind, for ``sweep`` to remove.

    ``sweep`` also terminates any processes in those namespaces. It must not touch the testbed of a
    live process, such as this test.
    """
    holder, names = hold_testbed()
    orphan = Namespace(names[0]).popen(["sleep", "60"])
    holder.kill()
    holder.communicate(timeout=DEADLINE)
    # Ignore the return value, because a parallel test's sweep may remove the namespaces first.
    namespaces.sweep()

    assert existing_namespaces(names) == []
    assert orphan.wait(DEADLINE) == -signal.SIGTERM
    assert existing_namespaces([testbed.node.name, testbed.client.name]) == [
        testbed.node.name,
        testbed.client.name,
    ]


def test_servers_exit_with_their_parent(testbed: Testbed) -> None:
    """A server exits when its stdin is closed, which also happens if its parent is killed."""
    server = testbed.serve(testbed.pods[:1])[0]
    assert server.process.stdin
    server.process.stdin.close()

    assert server.process.wait(DEADLINE) == 0


def test_namespace_can_be_closed_twice(make_namespace: Callable[[], Namespace]) -> None:
    namespace = make_namespace()
    namespace.close()
    namespace.close()

    with pytest.raises(NamespaceError, match="cannot enter"):
        namespace.run(["true"])


def test_creating_an_existing_namespace_fails_and_keeps_it(namespace: Namespace) -> None:
    with pytest.raises(NamespaceError, match="exists"):
        Namespace.create(namespace.name)

    assert namespace.run(["echo", "alive"]).stdout == "alive\n"


def test_command_error_includes_the_command_exit_status_and_output(namespace: Namespace) -> None:
    with pytest.raises(NamespaceError, match=r"ip link show none .* exited with status 1: .*none"):
        namespace.run(["ip", "link", "show", "none"])


def test_closing_a_namespace_kills_its_processes(namespace: Namespace) -> None:
    """A process that ignores SIGTERM gets SIGKILL after the grace period."""
    process = namespace.popen(
        [
            sys.executable,
            "-c",
            "import signal,time; signal.signal(15, 1); print(1, flush=True); time.sleep(60)",
        ],
        stdout=subprocess.PIPE,
    )
    with process:
        assert process.stdout
        process.stdout.readline()
        namespace.close(grace=0.2)
        status = process.wait(DEADLINE)

    assert status == -signal.SIGKILL
