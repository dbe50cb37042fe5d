"""Tests that an iptables sync makes progress, however large the change and whatever goes wrong."""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING

import pytest

from agent.errors import ReadError, RestoreError, RestoreErrorKind
from agent.modes.iptables.rules.chain_names import TREE
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync import syncer
from agent.modes.iptables.sync.syncer import IptablesSyncer
from agent.state.model import Family, NodeConfig
from agent.state.store import Store
from tests.support.clock import Clock
from tests.support.decoded import NODE, endpoint_slice, key, service
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.walk import Packet, outcome_probabilities

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.modes.iptables.rules.ruleset import Layout
    from agent.sync.family_syncer import SyncResult

BATCH = 5000
COUNT = 40


class TroubledKernel(FakeKernel):
    """Fails the restores for which ``failure`` returns an error, and optionally all dumps."""

    def __init__(self) -> None:
        super().__init__()
        self.failure: Callable[[str], RestoreError | None] = lambda _text: None
        self.dumps_time_out = False

    def restore(self, text: str) -> None:
        if error := self.failure(text):
            raise error
        super().restore(text)

    def save(self, table: str) -> str:
        if self.dumps_time_out:
            raise ReadError("timed out")
        return super().save(table)

    def time_out_if(
        self, is_slow: Callable[[str], bool], kind: RestoreErrorKind = RestoreErrorKind.TOO_SLOW
    ) -> None:
        self.failure = lambda text: (
            RestoreError("timed out", kind, line=None, stderr="") if is_slow(text) else None
        )


class Node:
    """A node with ``COUNT`` Services: ``sN`` has cluster IP 10.96.0.N and endpoint 10.0.0.N."""

    def __init__(self, layout: Layout = "flat", batch: float = math.inf) -> None:
        self.clock = Clock()
        self.kernel = TroubledKernel()
        self.store = Store(NODE)
        rules = RuleSet(NodeConfig(Family.V4, NODE), layout)
        self.syncer = IptablesSyncer(rules, self.kernel, self.clock, batch_characters=batch)
        for n in range(1, COUNT + 1):
            self.store.put_service(service(f"s{n}", f"10.96.0.{n}"))
            self.store.put_slice(endpoint_slice(f"10.0.0.{n}", service=f"s{n}"))

    def sync(self, *, full: bool = False) -> SyncResult:
        return self.syncer.sync(self.store, full=full)

    def sync_with_retries(self, attempts: int) -> SyncResult:
        for _ in range(attempts - 1):
            try:
                return self.sync()
            except RestoreError:
                continue
        return self.sync()

    def broken(self) -> set[int]:
        """Return the numbers of the Services whose traffic doesn't reach their endpoint."""
        return {
            n
            for n in range(1, COUNT + 1)
            if outcome_probabilities(self.kernel, Packet(f"10.96.0.{n}", 80))
            != {f"to 10.0.0.{n}:8080": 1}
        }


# Batches --------------------------------------------------------------------------------------


@pytest.mark.parametrize("full", [False, True], ids=["partial", "full"])
def test_many_chains_are_deleted_in_batches(*, full: bool) -> None:
    node = Node(batch=1000)
    node.sync()
    node.kernel.inputs.clear()
    node.store.replace_services([])

    assert node.sync(full=full).deleted == 2 * COUNT
    assert max(map(len, node.kernel.inputs)) <= 1000
    assert "KUBE-SEP-" not in node.kernel.save("nat")


@pytest.mark.parametrize("table", ["nat", "filter"])
def test_a_large_tree_is_written_in_batches(table: str) -> None:
    """Without endpoints, the tree holds REJECT rules, and is in the filter table."""
    node = Node("tree", BATCH)
    node.store.put_service(
        service(externalIPs=[f"100.64.0.{n}" for n in range(200)], ip="10.97.0.1")
    )
    if table == "nat":
        node.store.put_slice(endpoint_slice("10.1.0.1"))
    node.sync()

    assert node.kernel.save(table).count(" -d 100.64.0.") > 200
    assert max(map(len, node.kernel.inputs)) <= BATCH


def test_the_chains_of_one_service_stay_in_one_batch() -> None:
    node = Node(batch=1)
    node.sync()

    with_endpoint = [text for text in node.kernel.inputs if ":KUBE-SEP-" in text]
    assert [text.count("\n:") for text in with_endpoint] == [2] * COUNT


def test_a_flush_between_two_batches_quarantines_no_service() -> None:
    node = Node(batch=BATCH)

    def flush_once(table: str) -> None:
        if table == "nat":
            node.kernel.on_commit = lambda _table: None
            node.kernel.wipe("nat")

    node.kernel.on_commit = flush_once
    with pytest.raises(ReadError):
        node.sync()

    assert node.sync().quarantined == {}
    assert node.broken() == set()


# The tree -------------------------------------------------------------------------------------


@pytest.mark.parametrize("names", ["own", "commit"])
def test_a_rejected_jump_to_a_branch_causes_a_fallback_to_the_flat_layout(names: str) -> None:
    node = Node("tree")
    node.kernel.refuse(f"-j {TREE}", names=names)
    outcome = node.sync()

    assert outcome.tree_error is not None
    assert node.syncer.statistics().layout == "flat"
    assert node.broken() == set()


def test_too_many_nested_jumps_are_not_blamed_on_the_service_that_the_kernel_names() -> None:
    def too_deep(text: str) -> RestoreError | None:
        if not (rule := re.search(f"^-A {TREE}.* cluster IP", text, re.MULTILINE)):
            return None
        line = text.count("\n", 0, rule.start()) + 1
        return RestoreError("", RestoreErrorKind.INPUT, line=line, stderr="(Too many links)")

    node = Node("tree")
    node.kernel.failure = too_deep
    node.sync()

    assert node.broken() == set()


def test_a_missing_sctp_extension_quarantines_only_the_sctp_service() -> None:
    """The jumps to the branches for its port ranges need the extension too, but have no owner."""
    node = Node("tree")
    ports = [{"name": f"p{n}", "port": n, "protocol": "SCTP"} for n in range(1, 41)]
    node.store.put_service(service("sctp", "10.97.0.1", ports=ports))
    node.kernel.refuse("-m sctp")

    assert node.sync().quarantined.keys() == {key("sctp")}
    assert node.broken() == set()


def test_the_tree_returns_after_a_backoff() -> None:
    node = Node("tree")
    node.kernel.refuse(f"-j {TREE}")
    node.sync()
    node.kernel.heal()
    node.sync(full=True)
    assert node.syncer.statistics().layout == "flat"

    node.clock.now = node.syncer.due_at()
    node.sync(full=True)
    assert node.syncer.statistics().layout == "tree"
    assert node.syncer.due_at() == math.inf


# Timeouts -------------------------------------------------------------------------------------


def test_a_transaction_that_times_out_on_the_cpu_is_split() -> None:
    node = Node()
    node.kernel.time_out_if(lambda text: text.count(":KUBE-SEP-") > COUNT // 4)

    assert node.sync_with_retries(4).quarantined == {}
    assert node.broken() == set()


def test_a_long_dispatch_chain_that_times_out_lowers_the_hard_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(syncer, "BATCH_CHARS", 1000)
    node = Node(batch=1000)
    node.kernel.time_out_if(lambda text: text.count(" cluster IP") == COUNT)
    with pytest.raises(RestoreError):
        node.sync()

    chain = len("".join(text for _, text in node.syncer.rules.shared(("nat", "KUBE-SERVICES"))))
    assert node.syncer.size_limit.characters < chain


def test_a_service_that_times_out_on_its_own_is_quarantined() -> None:
    node = Node()
    node.kernel.time_out_if(lambda text: "10.0.0.7:8080" in text)

    assert node.sync_with_retries(8).quarantined.keys() == {key("s7")}
    assert node.broken() == {7}
    assert node.syncer.size_limit.batch_characters == math.inf


@pytest.mark.parametrize("kind", [RestoreErrorKind.BROKEN, RestoreErrorKind.TOO_SLOW])
def test_no_service_is_blamed_if_every_transaction_times_out(kind: RestoreErrorKind) -> None:
    node = Node()
    node.sync()
    node.store.put_slice(endpoint_slice("10.0.0.7", "10.0.1.7", service="s7"))
    node.kernel.time_out_if(lambda _text: True, kind)
    with pytest.raises(RestoreError):
        node.sync_with_retries(5)

    assert node.syncer.quarantine.entries == {}


def test_a_quarantine_is_reported_even_if_its_sync_fails_later() -> None:
    node = Node()
    node.kernel.refuse(r"-s 10\.0\.0\.7 ")
    node.kernel.time_out_if(lambda text: "10.0.0.7:" not in text, RestoreErrorKind.BROKEN)
    with pytest.raises(RestoreError):
        node.sync()
    node.kernel.time_out_if(lambda _text: False)

    assert node.sync().quarantined.keys() == {key("s7")}


# Dumps ----------------------------------------------------------------------------------------


def test_a_flush_is_repaired_without_a_dump() -> None:
    """The filter table isn't flushed, so its jumps must not be added a second time."""
    node = Node()
    node.sync()
    before = [node.kernel.texts(table) for table in ("nat", "filter")]
    node.kernel.wipe("nat")
    node.kernel.dumps_time_out = True

    assert node.sync(full=True).dump_error is not None
    assert [node.kernel.texts(table) for table in ("nat", "filter")] == before


def test_stray_chains_are_deleted_without_a_dump() -> None:
    node = Node()
    node.sync()
    node.store.delete_service(key("s7"))
    node.kernel.dumps_time_out = True

    assert node.sync(full=True).deleted == 2
