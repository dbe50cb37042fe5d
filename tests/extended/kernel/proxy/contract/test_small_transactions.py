"""Tests of each proxy mode when the kernel rejects large transactions.

This happens in a user namespace, where a process can't enlarge its netlink socket buffer beyond
``net.core.wmem_max``.

Only the rejection is simulated, using the real binaries' error message and a lower size limit.
Everything else goes to the real kernel.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence

import pytest
from msgspec.structs import replace

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import CpuTimeoutError, RestoreError
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import SubprocessRunner, ToolResult
from agent.modes import MODES, configured_mode, installed_rules
from agent.proxy.cluster.objects import ANNOTATION_ALGORITHM
from agent.proxy.config.click_options import default_config
from agent.proxy.config.settings import node_settings
from agent.proxy.state.model import Algorithm
from agent.proxy.state.node import KernelFacts, NodeInfo, node_config
from agent.proxy.state.store import Store
from agent.proxy.sync.family_syncer import FamilySyncer, SyncResult
from tests.long.faults.oracle import differences_from_first_sync
from tests.support.decoded import NODE, endpoint_slice, key, service
from tests.support.netns.first_packets import Packet, Router

pytestmark = pytest.mark.all_variants  # these tests are quick

V4 = Family.V4
NODE_IP = "192.0.2.10"
#: The simulated kernel rejects transactions longer than this many characters.
MAX_TRANSACTION_CHARS = 12_000
SERVICES = 60


class SmallBufferRunner:
    """A subprocess runner that fails oversized transactions with "Message too long".

    Attributes:
        on_commit: Called after each transaction that fits, to inspect the rules during a sync.
        times_out: Whether oversized transactions time out instead.
    """

    def __init__(self) -> None:
        self.on_commit: Callable[[], object] = lambda: None
        self.times_out = False
        self._runner = SubprocessRunner()

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        if len(stdin) > MAX_TRANSACTION_CHARS:
            if self.times_out:
                raise CpuTimeoutError(f"{argv[0]} was killed")
            return ToolResult(1, "", f"line {len(stdin.splitlines())} failed: Message too long.\n")
        result = self._runner.run(argv, stdin=stdin, timeout=timeout)
        if stdin:
            self.on_commit()
        return result


class SmallBufferNode:
    """A node that syncs its rules through a SmallBufferRunner, in the proxy mode ``name``.

    It starts with 60 Services of three endpoints each. Run the constructor, and any method that
    accesses the kernel, inside the test's network namespace with ``namespace.call``.
    """

    def __init__(self, name: str, router: Router) -> None:
        config = dataclasses.replace(default_config().with_mode(name), hostname_override=NODE)
        self.config = config
        self.runner = SmallBufferRunner()
        self.router = router
        self.mode = configured_mode(config, self.runner)
        self.mode.detect_capabilities()
        modes = installed_rules(self.runner)
        (self.installed,) = (rules for rules in modes if rules.mode == name)
        facts = self.mode.kernel_facts(V4, KernelFacts(addresses=(f"{NODE_IP}/24",)))
        self.settings = node_config(V4, node_settings(config), NodeInfo(ips=(NODE_IP,)), facts)
        self.store = Store(NODE)
        for number in range(1, SERVICES + 1):
            self.put(number, range(3))
        self.ruleset = RulesetPoller()
        self.syncer = None
        self.syncer = self.new_syncer()

    def new_syncer(self) -> FamilySyncer:
        """Stop the current syncer's thread, as a restart does, and return its successor."""
        if self.syncer:
            self.syncer.close()
        return self.mode.syncer(self.settings, self.runner, contextlib.nullcontext, self.ruleset)

    def put(
        self, number: int, pods: range, affinity: str = "None", algorithm: Algorithm | None = None
    ) -> None:
        """Add or replace a Service and its endpoints, without syncing.

        For example, ``put(7, range(2))`` gives Service ``s7`` the endpoints 10.64.7.1 and
        10.64.7.2.
        """
        name = f"s{number}"
        obj = service(name, f"10.96.0.{number}", sessionAffinity=affinity)
        if algorithm:
            metadata = replace(obj.metadata, annotations={ANNOTATION_ALGORITHM: algorithm.value})
            obj = replace(obj, metadata=metadata)
        self.store.put_service(obj)
        self.store.put_slice(
            endpoint_slice(*(f"10.64.{number}.{n + 1}" for n in pods), service=name)
        )

    def sync(self) -> SyncResult:
        return self.syncer.sync(self.store)

    def has_desired_rules(self, namespace: Namespace) -> bool:
        return not differences_from_first_sync(namespace, self.config, self.settings, self.store)

    def endpoints(self, numbers: Sequence[int]) -> list[set[str]]:
        """Return the set of endpoints (``ip:port``) that each of the given Services can reach.

        Each Service gets a connection from 100 clients. Its set also includes its cluster IP, or
        ``rejected`` or ``dropped``, if one of them reached no endpoint.
        """
        packets = [Packet(f"10.65.0.{c}", f"10.96.0.{n}") for n in numbers for c in range(100)]
        ends = [outcome.end for outcome in self.router.send(packets)]
        return [set(ends[start : start + 100]) for start in range(0, len(ends), 100)]


@pytest.fixture(params=MODES)
def node(request: pytest.FixtureRequest, namespace: Namespace) -> Iterator[SmallBufferNode]:
    """Yield a node that hasn't synced yet, once for each proxy mode."""
    with Router(namespace) as router:
        created = namespace.call(SmallBufferNode, request.param, router)
        yield created
        created.syncer.close()
        created.ruleset.close()


def test_split_transactions_produce_the_desired_rules(
    node: SmallBufferNode, namespace: Namespace
) -> None:
    """In nftables mode, the first sync includes a Service whose rules alone exceed the size limit.

    The second is a large incremental sync, which changes that Service and deletes all the others.
    """
    size = 60 if node.mode.name == "nftables" else 10
    node.put(1, range(size), "ClientIP")
    first = namespace.call(node.sync)
    after_first = node.has_desired_rules(namespace)
    node.put(1, range(size // 2, size + size // 3), "ClientIP")
    for number in range(2, SERVICES + 1):
        node.store.delete_service(key(f"s{number}"))
    second = namespace.call(node.sync)

    assert (first.quarantined, second.quarantined, second.full) == ({}, {}, False)
    assert after_first
    assert node.has_desired_rules(namespace)


@pytest.mark.parametrize("node", ["iptables"], indirect=True)
@pytest.mark.parametrize("endpoints", [30, 200], ids=["its dry run fits", "nothing fits"])
def test_a_service_that_fits_no_transaction_is_quarantined(
    node: SmallBufferNode, namespace: Namespace, endpoints: int
) -> None:
    node.put(1, range(endpoints))

    assert list(namespace.call(node.sync).quarantined) == [key("s1")]
    assert namespace.call(node.endpoints, [2]) == [{f"10.64.2.{n}:8080" for n in (1, 2, 3)}]


def test_syncs_that_time_out_are_retried_in_smaller_transactions(
    node: SmallBufferNode, namespace: Namespace
) -> None:
    node.runner.times_out = True
    with pytest.raises(RestoreError):
        namespace.call(node.sync)

    for _ in range(5):
        with contextlib.suppress(RestoreError):
            namespace.call(node.sync)

    assert node.has_desired_rules(namespace)


def test_a_restart_keeps_session_affinity(node: SmallBufferNode, namespace: Namespace) -> None:
    """In iptables mode, an endpoint forgets its clients as soon as no rule refers to them."""
    packets = [Packet(f"10.65.0.{c}", f"10.96.0.{n}") for n in range(1, 21) for c in range(10)]
    for number in range(1, 21):
        node.put(number, range(3), "ClientIP")
    namespace.call(node.sync)
    before = namespace.call(node.router.send, packets)
    node.syncer = namespace.call(node.new_syncer)
    # With another node configuration, the Services' chains have to be written again.
    node.syncer.set_node(node.store, replace(node.syncer.node, masquerade_all=True))

    assert namespace.call(node.sync).transactions > 1
    after = namespace.call(node.router.send, packets)
    assert [outcome.end for outcome in after] == [outcome.end for outcome in before]


@pytest.mark.parametrize("algorithm", [None, Algorithm.ROUND_ROBIN])
def test_a_restart_interrupts_no_service(
    node: SmallBufferNode, namespace: Namespace, algorithm: Algorithm | None
) -> None:
    """Half of the Services change while the agent is down, and the agent then catches up.

    Catching up takes several transactions. After each, a Service must have either all its old
    endpoints or all its new ones. The test checks two changed Services and the unchanged ``s33``.

    Even an unchanged Service is at risk. nftables mode spreads the endpoints of round-robin
    Services over several maps, and a restarted agent may assign a Service to a different map.
    """
    for number in range(1, SERVICES + 1):
        node.put(number, range(3), algorithm=algorithm)
    namespace.call(node.sync)
    watched = (33, 30, SERVICES)
    before = namespace.call(node.endpoints, watched)
    for number in range(2, SERVICES + 1, 2):
        node.put(number, range(2, 4), algorithm=algorithm)
    node.store.delete_service(key("s3"))
    node.syncer = namespace.call(node.new_syncer)
    seen: list[list[set[str]]] = []
    node.runner.on_commit = lambda: seen.append(node.endpoints(watched))
    namespace.call(node.sync)

    after = [before[0], *({f"10.64.{n}.3:8080", f"10.64.{n}.4:8080"} for n in watched[1:])]
    assert len(seen) > 1
    assert seen[-1] == after
    for state in seen:
        assert all(now in (old, new) for now, old, new in zip(state, before, after, strict=True))
    assert node.has_desired_rules(namespace)


def test_cleanup_removes_all_rules(node: SmallBufferNode, namespace: Namespace) -> None:
    """Like a sync, cleanup has to keep its transactions within the size limit."""
    namespace.call(node.sync)
    removed = namespace.call(node.installed.cleanup, backend=None, dry_run=False)

    assert [problem for result in removed for problem in result.problems] == []
    assert namespace.call(node.installed.proxies, [V4]) == set()


@pytest.mark.parametrize("affinity", ["None", "ClientIP"])
def test_changing_the_algorithm_interrupts_no_service(
    node: SmallBufferNode, namespace: Namespace, affinity: str
) -> None:
    """Services switch from round robin to source hash, and back again after an agent restart.

    Each switch takes several transactions, and the endpoints must stay reachable in between.
    """

    def select(algorithm: Algorithm) -> None:
        node.put(1, range(3), affinity, algorithm)
        for number in range(2, SERVICES + 1):
            node.put(number, range(3), algorithm=algorithm)

    select(Algorithm.ROUND_ROBIN)
    namespace.call(node.sync)
    seen: list[set[str]] = []
    node.runner.on_commit = lambda: seen.extend(node.endpoints([1]))

    select(Algorithm.SOURCE_HASH)
    namespace.call(node.sync)
    after_first = node.has_desired_rules(namespace)
    select(Algorithm.ROUND_ROBIN)
    node.syncer = namespace.call(node.new_syncer)
    namespace.call(node.sync)

    assert after_first
    assert node.has_desired_rules(namespace)
    assert seen
    assert set().union(*seen) == {f"10.64.1.{n}:8080" for n in (1, 2, 3)}
    assert all(seen)
