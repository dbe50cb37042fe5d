"""Test the thread that detects dead nodes, using real probes and real nftables sets.

The nftables set ``unresponsive`` lists endpoints that haven't replied to a client. The thread
*probes* their nodes with pings and TCP connections. If the probe fails, the node is *ejected*: its
endpoints are treated as not ready. A node that replies again is *restored*. At first it is in the
PROBATION state: it gets traffic, but is ejected again if none of its pods responds.

Each remote node is simulated by an IP on the loopback interface. Deleting the IP kills the node.
"""

import errno
import time

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import NetlinkError
from agent.failover.ejection.detector_thread import DetectorThread
from agent.failover.table import rules
from agent.failover.table.reader import read_template
from agent.linux.netlink import NetlinkSocket
from agent.proxy.state.ejection import NodeState
from agent.proxy.state.model import FailoverLevel, NodeConfig
from agent.proxy.sync.events import NodesProbed
from tests.support.destinations import A, PeersHarness, on
from tests.support.failover.failover_cluster import TABLE
from tests.support.wait import until

RED_NODE_IP = "192.0.2.2"


@pytest.mark.parametrize("method", ["dump", "query_batch"])
def test_node_is_ejected_after_netlink_errors_and_restored_during_them(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    """Failing to read the sets may delay an ejection, but must not keep a live node ejected.

    ``method`` is the netlink call that fails: ``dump`` lists the unresponsive endpoints, and
    ``query_batch`` looks up when endpoints last replied.
    """
    table = rules.replace_table(
        read_template(), NodeConfig(Family.V4, "", failover=FailoverLevel.EJECT), {}
    )
    namespace.run(["nft", "-f", "-"], stdin=f"{table}add element {TABLE} unresponsive {{ {A} }}\n")
    harness = PeersHarness(red=RED_NODE_IP)
    harness.put(on("red", A))
    events: list[NodesProbed] = []
    errors: list[float] = []

    def fail(*_arguments: object) -> None:
        errors.append(time.monotonic())
        raise NetlinkError("reading a set: No buffer space available", errno.ENOBUFS)

    def is_in_state(state: NodeState) -> bool:
        """Keep the endpoint in ``unresponsive``, and return whether its node is in ``state``."""
        namespace.run(["nft", f"add element {TABLE} unresponsive {{ {A} }}"])
        return bool(events) and events[-1].states == {"red": state}

    thread = DetectorThread(FailoverLevel.EJECT, harness.peers, events.append, lambda _ip: None)
    namespace.run(["ip", "address", "add", RED_NODE_IP, "dev", "lo"])
    namespace.call(thread.start)
    try:
        thread.watch(Family.V4)
        until(lambda: is_in_state(NodeState.ANSWERING))
        with monkeypatch.context() as patch:
            patch.setattr(NetlinkSocket, method, fail)
            namespace.run(["ip", "address", "delete", f"{RED_NODE_IP}/32", "dev", "lo"])
            until(lambda: is_in_state(NodeState.EJECTED) or errors, min_pause=0.3)
        until(lambda: is_in_state(NodeState.EJECTED), min_pause=0.3)
        assert errors
        monkeypatch.setattr(NetlinkSocket, method, fail)
        namespace.run(["ip", "address", "add", RED_NODE_IP, "dev", "lo"])
        until(lambda: is_in_state(NodeState.PROBATION))
    finally:
        thread.stop()


def test_ten_dead_nodes_trigger_probes_of_all_other_nodes(namespace: Namespace) -> None:
    """Ten dead nodes suggest a zone outage, so even nodes without failed connections are probed.

    Nodes 1 to 11 die, but only the first ten have an unresponsive endpoint. The detector must also
    find node 11, and leave the healthy node 12 alone.
    """
    namespace.run(
        ["nft", "-f", "-"],
        stdin=rules.replace_table(
            read_template(), NodeConfig(Family.V4, "", failover=FailoverLevel.EJECT), {}
        ),
    )
    numbers = range(1, 13)
    harness = PeersHarness(**{f"zone-{number}": f"192.0.2.{number}" for number in numbers})
    harness.put(*(on(f"zone-{number}", f"10.64.{number}.1") for number in numbers))
    events: list[NodesProbed] = []

    def answering() -> set[str]:
        states = events[-1].states if events else {}
        return {name for name, state in states.items() if state is NodeState.ANSWERING}

    thread = DetectorThread(FailoverLevel.EJECT, harness.peers, events.append, lambda _ip: None)
    for number in numbers:
        namespace.run(["ip", "address", "add", f"192.0.2.{number}/32", "dev", "lo"])
    namespace.call(thread.start)
    try:
        thread.watch(Family.V4)
        until(lambda: len(answering()) == 12)
        for number in numbers[:11]:
            namespace.run(["ip", "address", "delete", f"192.0.2.{number}/32", "dev", "lo"])
        unresponsive = ", ".join(f"10.64.{number}.1" for number in numbers[:10])
        namespace.run(["nft", f"add element {TABLE} unresponsive {{ {unresponsive} }}"])
        until(lambda: answering() == {"zone-12"})
    finally:
        thread.stop()
