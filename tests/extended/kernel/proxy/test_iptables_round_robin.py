"""Tests that round robin stays balanced as rules are rewritten, on both iptables backends.

Rewriting a chain resets its round-robin counters. To avoid favoring one endpoint, onenth varies the
*starting point*: the endpoint that gets the first connection after a write. Starting points are
derived from hashes of fixed inputs, so these tests are deterministic.
"""

import socket
from collections import Counter
from collections.abc import Iterator

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.subprocess_runner import SubprocessRunner
from agent.proxy.iptables.kernel.backend_choice import Backend, installed
from agent.proxy.iptables.kernel.iptables import Iptables
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.algorithms import AlgorithmPolicy
from agent.proxy.state.model import Algorithm, NodeConfig
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, service
from tests.support.netns.running import BACKENDS

IPS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
WRITES = 30


class Node:
    """A network namespace with rules for two round-robin Services, ``web`` and ``other``.

    All endpoint IPs are local, so one listening socket, ``server``, acts as every endpoint.
    """

    def __init__(self, namespace: Namespace, backend: Backend, server: socket.socket) -> None:
        tool = installed(SubprocessRunner())[backend]
        assert tool is not None
        self.namespace = namespace
        self.backend = backend
        self.server = server
        self.kernel = Iptables(tool, Family.V4, runner=SubprocessRunner())
        self.store = Store(NODE, algorithms=AlgorithmPolicy(Algorithm.ROUND_ROBIN))
        self.store.replace_services([service("web", "10.96.0.1"), service("other", "10.96.0.2")])
        self.syncer = self.new_syncer()
        self.set_endpoints("web", *IPS)

    def new_syncer(self) -> IptablesSyncer:
        rules = RuleSet(NodeConfig(Family.V4, NODE))
        return IptablesSyncer(rules, self.kernel, lambda: 0.0)

    def set_endpoints(self, name: str, *ips: str) -> None:
        self.store.put_slice(endpoint_slice(*ips, service=name))
        self.namespace.call(self.syncer.sync, self.store)

    def connect(self) -> str:
        """Connect to ``web``, and return the IP of the endpoint that was selected."""
        with self.namespace.call(socket.create_connection, ("10.96.0.1", 80), 10):
            accepted, _ = self.server.accept()
            with accepted:
                return str(accepted.getsockname()[0])


@pytest.fixture(params=BACKENDS)
def node(request: pytest.FixtureRequest, namespace: Namespace) -> Iterator[Node]:
    # On the loopback interface, this makes every IP in 10.0.0.0/8 local.
    namespace.run(["ip", "address", "add", "10.0.0.254/8", "dev", "lo"])
    with namespace.call(socket.create_server, ("", 8080)) as server:
        server.settimeout(10)
        yield Node(namespace, Backend(request.param), server)


def test_connections_cycle_through_the_endpoints_in_order(node: Node) -> None:
    endpoints = [node.connect() for _ in range(9)]

    first = IPS.index(endpoints[0])
    assert endpoints == [IPS[(first + step) % 3] for step in range(9)]


def test_frequent_changes_to_the_service_favor_no_endpoint(node: Node) -> None:
    firsts = Counter[str]()
    for write in range(WRITES):
        node.set_endpoints("web", *IPS[:2], f"10.0.1.{write + 1}")
        endpoint = node.connect()
        firsts[endpoint if endpoint in IPS else "the new one"] += 1

    assert len(firsts) == 3
    assert min(firsts.values()) >= 5


def test_frequent_changes_to_another_service_favor_no_endpoint(node: Node) -> None:
    """iptables-nft keeps the counters of unchanged chains, so each endpoint gets exactly a third.

    iptables-legacy resets all counters on every write, so its distribution is only roughly even.
    """
    endpoints = Counter[str]()
    for write in range(WRITES):
        node.set_endpoints("other", f"10.0.1.{write + 1}")
        endpoints[node.connect()] += 1

    assert min(endpoints[ip] for ip in IPS) >= (10 if node.backend is Backend.NFT else 5)


def test_starting_point_is_ignored_when_comparing_rules(node: Node) -> None:
    """Rules that differ only in their starting point (the ``--packet`` offset) count as equal.

    The desired rules always say ``--packet 0``, but the kernel's rules have other offsets. Neither
    the agent's periodic rule check (``audit``) nor its full audit may report that as drift.
    """
    call = node.namespace.call
    many = [f"10.0.1.{number}" for number in range(1, 21)]
    node.set_endpoints("web", *many)
    node.connect()
    text = call(node.kernel.save_all)
    assert text.count("--packet 0 ") < 19

    assert not call(any, node.syncer.audit())
    assert not call(any, node.syncer.audit_all())
