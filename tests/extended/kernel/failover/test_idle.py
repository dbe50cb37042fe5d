"""Test that failover's threads sleep while they can have no work, and resume without delay.

A thread's ``run_once`` returns the seconds until its next poll, or None to sleep until it is woken.
No timer ends that sleep, so any run that follows it is a direct result of the change.
"""

import contextlib
import queue
from collections.abc import Iterator
from unittest.mock import Mock, create_autospec

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import KernelError
from agent.failover.ejection.detector_thread import DetectorThread
from agent.failover.resets.resetter import Resetter
from agent.failover.table.reader import ReplyReader
from agent.failover.wiring import FailoverComponents
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import SubprocessRunner
from agent.linux.worker import Worker
from agent.proxy.config.click_options import default_config
from agent.proxy.state.ejection import NodeState
from agent.proxy.sync.events import DestinationsChanged, FailoverChecked, NodesProbed
from agent.report.metrics.catalog import Metrics
from tests.support.destinations import A, B, FakeDirectory, IndexedStore, local, on
from tests.support.failover.endpoints import RESET
from tests.support.failover.failover_cluster import V6, FailoverCluster
from tests.support.netns.running import NFTABLES
from tests.support.netns.small_cluster import Marker
from tests.support.objects import NODE
from tests.support.wait import stays, until

OWN_IP, RED_IP = "192.0.2.1", "192.0.2.2"


class Node(contextlib.ExitStack):
    """Failover's threads on a node without Services. The node ``red`` replies to probes.

    Attributes:
        delays: For each kind of thread, what its runs have returned.
        events: What the threads have submitted to the main loop.
    """

    def __init__(self, namespace: Namespace, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.services = IndexedStore()
        self.directory = FakeDirectory({})
        self.events: queue.SimpleQueue[object] = queue.SimpleQueue()
        self.delays: dict[type[Worker], list[float | None]] = {
            kind: record_delays(kind, monkeypatch) for kind in (Resetter, DetectorThread)
        }
        self._namespace = namespace
        namespace.run(["ip", "address", "add", OWN_IP, "dev", "lo"])
        # Unlike an address, a local route replies without counting as one of this node's IPs.
        namespace.run(["ip", "route", "add", "local", RED_IP, "dev", "lo"])

        monkeypatch.setattr("agent.failover.wiring.NodeDirectory", lambda _client: self.directory)
        self.failover = FailoverComponents(
            default_config(),
            [Family.V4],
            client=None,
            runner=SubprocessRunner(),
            ruleset=self.enter_context(contextlib.closing(RulesetPoller())),
            metrics=Metrics([Family.V4]),
            report=lambda _event: None,
            submit=self.events.put,
        )
        self.callback(self.failover.close)
        namespace.call(self.failover.start)
        self.sync(self.services.sync())
        self.failover.observe(FailoverChecked(Family.V4, None, None, None))

    def sync(self, event: DestinationsChanged) -> None:
        self._namespace.call(self.failover.observe, event)

    def is_polling(self, kind: type[Worker]) -> bool:
        return bool(self.delays[kind]) and self.delays[kind][-1] is not None

    def wait_asleep(self, kind: type[Worker]) -> None:
        until(lambda: self.delays[kind][-1:] == [None])

    def wait_until_red_has_replied(self) -> None:
        def has_replied() -> bool:
            event = None if self.events.empty() else self.events.get()
            return isinstance(event, NodesProbed) and event.states == {"red": NodeState.ANSWERING}

        until(has_replied)


def record_delays(kind: type[Worker], monkeypatch: pytest.MonkeyPatch) -> list[float | None]:
    delays: list[float | None] = []
    real_run = kind.run_once

    def run_once(worker: Worker) -> float | None:
        delays.append(real_run(worker))
        return delays[-1]

    monkeypatch.setattr(kind, "run_once", run_once)
    return delays


@pytest.fixture(name="node")
def _node(namespace: Namespace, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    with Node(namespace, monkeypatch) as node:
        yield node


def test_stalled_connections_are_polled_only_while_there_is_a_service(node: Node) -> None:
    assert stays(lambda: not node.is_polling(Resetter), 0.5)

    for _ in range(2):
        node.sync(node.services.put(local(A)))
        until(lambda: node.is_polling(Resetter))
        node.sync(node.services.delete())
        node.wait_asleep(Resetter)


def test_the_polls_for_stalled_connections_share_a_socket(node, monkeypatch):
    reader = Mock(wraps=ReplyReader)
    monkeypatch.setattr("agent.failover.resets.resetter.ReplyReader", reader)
    monkeypatch.setattr("agent.failover.table.syncer.TableSyncer.can_reset", True)

    node.sync(node.services.put(local(A)))
    until(lambda: reader.call_count >= 2)

    assert reader.call_args_list[0] == reader.call_args_list[1]


def test_the_only_node_of_a_cluster_does_not_poll_for_dead_nodes(node: Node) -> None:
    """As in the ``kubernetes`` Service, one endpoint is the node's IP and has no node name."""
    node.wait_asleep(DetectorThread)

    node.sync(node.services.put(local(A), OWN_IP))

    until(lambda: node.directory.lookups)
    assert stays(lambda: not node.is_polling(DetectorThread), 0.5)


def test_a_failed_read_is_forgotten_once_there_are_no_peers(node, monkeypatch):
    monkeypatch.setattr(ReplyReader, "unresponsive", Mock(side_effect=KernelError("unreadable")))
    failures = create_autospec(Worker.record_failure, side_effect=Worker.record_failure)
    monkeypatch.setattr(DetectorThread, "record_failure", failures)
    node.directory.addresses = {"red": (RED_IP,)}
    node.sync(node.services.put(local(A), on("red", B)))
    detector = until(lambda: failures.call_args).args[0]

    node.sync(node.services.put(local(A)))
    node.wait_asleep(DetectorThread)

    assert not detector.is_failing("read")


def test_a_first_peer_is_probed_each_time_that_one_appears(node: Node) -> None:
    node.directory.addresses = {"red": (RED_IP,)}

    for _ in range(2):
        node.sync(node.services.put(local(A)))
        node.wait_asleep(DetectorThread)
        node.sync(node.services.put(local(A), on("red", B)))
        node.wait_until_red_has_replied()


@pytest.mark.parametrize("endpoint", [on("red", B), RED_IP], ids=["pod", "no node name"])
def test_a_first_peer_is_probed_if_its_node_is_found_later(
    node: Node, endpoint: str | dict[str, object]
) -> None:
    node.sync(node.services.put(endpoint))
    until(lambda: node.directory.lookups)

    node.directory.addresses = {"red": (RED_IP,)}

    node.wait_until_red_has_replied()


def test_syncs_do_not_hurry_the_ticks_of_a_detector_with_peers(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The time that a witness has to reply is counted in ticks."""
    node.directory.addresses = {"red": (RED_IP,)}
    node.sync(node.services.put(on("red", A)))
    node.wait_until_red_has_replied()
    wake = Mock()
    monkeypatch.setattr(DetectorThread, "wake", wake)

    node.sync(node.services.put(on("red", B)))

    wake.assert_not_called()


@pytest.fixture(name="cluster")
def _cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[FailoverCluster]:
    """A new agent, which has neither Services nor peers."""
    monkeypatch.setattr(Marker, "node", NODE)
    with FailoverCluster(NFTABLES, "eject") as cluster:
        yield cluster


def test_an_agent_ejects_its_first_peer(cluster: FailoverCluster) -> None:
    (own,) = cluster.endpoints(1, place="local")
    service = cluster.service([own])
    peer = cluster.other_node()

    cluster.set_endpoints(service, [own, *peer.pods])
    peer.die()

    cluster.wait_ejected(service)


def test_an_agent_resets_a_connection_right_after_its_first_services_appear(
    cluster: FailoverCluster,
) -> None:
    dead, successor = cluster.endpoints(2, V6)
    service = cluster.service([dead])
    with cluster.connect(service, 1) as clients:
        clients.wait()

        dead.die()
        cluster.set_endpoints(service, [successor])
        clients.expect(clients.sockets, ask=True)

        assert clients.wait() == {RESET: 1}
