"""Test finding the Services whose rules the kernel rejects, quickly and without false positives.

One bad rule fails a whole iptables-restore transaction. If the error doesn't identify the line, the
syncer bisects the Services to find the culprit. It then *quarantines* that Service, leaving it
without rules so that the others can sync.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.errors import RestoreError, RestoreErrorKind
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync.kernel_interface import Kernel
from agent.modes.iptables.sync.syncer import IptablesSyncer
from agent.state.model import Family, NodeConfig
from agent.state.store import Store
from agent.sync.foreign_changes import ForeignChanges
from agent.sync.quarantine import rejected_items
from tests.support.decoded import NODE, endpoint_slice, key, service

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from agent.sync.family_syncer import SyncResult

SERVICE_COUNT = 5_000


class CountingPredicate:
    """A stand-in for the kernel that accepts or rejects batches of integers, and counts the tries.

    Accepted items accumulate. A batch is rejected if the predicate is true for the batch combined
    with everything accepted so far.
    """

    def __init__(self, rejects: Callable[[set[int]], bool]) -> None:
        self.calls = 0
        self._rejects = rejects
        self._accepted: set[int] = set()

    def accepts(self, items: Sequence[int]) -> bool:
        self.calls += 1
        if self._rejects(self._accepted | set(items)):
            return False
        self._accepted |= set(items)
        return True

    def find_rejected(self, number: int) -> list[int]:
        return rejected_items(range(number), self.accepts)


@pytest.mark.parametrize("rejected", [0, 1, 2_499, 2_500, 4_998, 4_999])
def test_bisection_finds_one_of_five_thousand_in_few_tries(rejected: int) -> None:
    """Each halving takes up to two tries, for a limit of 2 * log2(5,000) + 1, or about 25."""
    predicate = CountingPredicate(lambda items: rejected in items)

    assert predicate.find_rejected(SERVICE_COUNT) == [rejected]
    assert predicate.calls <= 2 * math.log2(SERVICE_COUNT) + 1


@given(st.integers(1, 200).flatmap(
    lambda n: st.tuples(st.just(n), st.sets(st.integers(0, n - 1), min_size=1))
))  # fmt: skip
def test_bisection_finds_exactly_the_rejected_items(case: tuple[int, set[int]]) -> None:
    """Bisecting n items takes about 2 * log2(n) tries per rejected item.

    However many items are rejected, the total must not exceed 2 * n + 1.
    """
    number, rejected = case
    predicate = CountingPredicate(lambda items: bool(items & rejected))

    assert set(predicate.find_rejected(number)) == rejected
    max_calls = len(rejected) * (2 * math.log2(number) + 1) if number > 1 else 1
    assert predicate.calls <= min(max_calls, 2 * number) + 1


@given(st.sets(st.integers(0, 99), min_size=2, max_size=5))
def test_bisection_reports_one_of_the_items_that_are_rejected_together(group: set[int]) -> None:
    predicate = CountingPredicate(lambda items: group <= items)
    rejected = predicate.find_rejected(100)

    assert len(rejected) == 1
    assert set(rejected) <= group
    assert predicate.calls <= 2 * math.log2(100) + 1


def test_input_rejected_for_its_size_quarantines_no_service() -> None:
    """If a batch failed only because of its size, all its parts succeed and no item is blamed."""
    predicate = CountingPredicate(lambda _items: False)
    predicate.accepts(())

    assert predicate.find_rejected(100) == []
    assert predicate.calls <= 2 * math.log2(100) + 2


# Bisection during a sync ------------------------------------------------------------------------


class RejectingKernel(Kernel):
    """A kernel stub that rejects selected input. It stores no rules, to keep large tests cheap.

    Pass ``names=True`` to include the line number in errors caused by a ``rejected`` string.

    Attributes:
        tries: The number of ``restore`` calls so far.
        rejected: Input is rejected if it contains any of these strings.
        together: If set, input is also rejected if it contains all of these strings.
        failing: If set, every restore fails with this kind of error.
    """

    def __init__(self, rejected: Collection[str], *, names: bool) -> None:
        self.tries = 0
        self.rejected = rejected
        self.failing: RestoreErrorKind | None = None
        self.together: tuple[str, ...] = ()
        self._names = names
        self._chains: set[str] = set()

    def restore(self, text: str) -> None:
        self.tries += 1
        if self.failing is not None:
            raise RestoreError("not now", self.failing, line=None, stderr="not now")
        if self.together and all(fragment in text for fragment in self.together):
            raise RestoreError("refused", RestoreErrorKind.INPUT, line=None, stderr="injected")
        for rejected in self.rejected:
            before, separator, _ = text.partition(rejected)
            if separator:
                line = before.count("\n") + 1 if self._names else None
                raise RestoreError("refused", RestoreErrorKind.INPUT, line=line, stderr="injected")
        self._chains.update(line[1:].split()[0] for line in text.splitlines() if line[0] == ":")

    def save(self, table: str) -> str:
        return f"*{table}\nCOMMIT\n"

    def chains(self, table: str) -> set[str]:  # noqa: ARG002
        return self._chains

    def chain(self, table: str, chain: str) -> list[str] | None:  # noqa: ARG002
        return []

    def save_chains(self, table: str, chains: Collection[str]) -> str:  # noqa: ARG002
        return self.save(table)

    def is_dormant(self, table: str) -> bool:  # noqa: ARG002
        return False

    def check_rules(self, rules: Sequence[str]) -> None:
        pass

    def wake(self, table: str) -> None:
        pass

    has_notifications = False

    def take_changes(self) -> ForeignChanges:
        return ForeignChanges()


@pytest.fixture(scope="module")
def store() -> Store:
    """Return a store with the Services ``s0`` to ``s4999``, each with one endpoint."""
    store = Store(NODE)
    for n in range(SERVICE_COUNT):
        high, low = n // 250, n % 250 + 1
        store.put_service(service(f"s{n}", f"10.96.{high}.{low}"))
        store.put_slice(endpoint_slice(f"10.0.{high}.{low}", service=f"s{n}"))
    return store


def sync(store: Store, kernel: RejectingKernel, batch: float) -> SyncResult:
    """Run a new syncer's first sync, in batches of ``batch`` characters."""
    syncer = IptablesSyncer(
        RuleSet(NodeConfig(Family.V4, NODE)), kernel, lambda: 0.0, batch_characters=batch
    )
    return syncer.sync(store)


#: Fragments of two rules of Service s4998: one in its own endpoint chain, and one in the shared
#: KUBE-SERVICES chain.
IN_OWN_CHAIN, IN_SHARED_CHAIN = " -s 10.0.19.249 ", " -d 10.96.19.249 "
REJECTED = key("s4998")


@pytest.mark.parametrize(
    ("batch", "where", "names"),
    [
        pytest.param(math.inf, IN_OWN_CHAIN, True, id="legacy-own-line"),
        pytest.param(math.inf, IN_SHARED_CHAIN, False, id="legacy-shared-no line"),
        pytest.param(25_000, IN_OWN_CHAIN, False, id="nft-own-no line"),
        pytest.param(25_000, IN_SHARED_CHAIN, True, id="nft-shared-line"),
    ],
)
def test_sync_finds_one_rejected_service_of_five_thousand_in_few_restores(
    store: Store, batch: float, where: str, *, names: bool
) -> None:
    """If the error has a line number, finding the Service takes one extra iptables-restore run.

    Deleting its chains takes another, and the stub forgets the jumps, which costs a third. Without
    a line number, bisecting n Services takes about 2 * log2(n) extra runs.
    """
    kernel = RejectingKernel((where,), names=names)
    outcome = sync(store, kernel, batch)

    assert outcome.quarantined.keys() == {REJECTED}
    unhindered = sync(store, RejectingKernel((), names=names), batch).transactions
    extra_restores = kernel.tries - unhindered
    assert extra_restores <= (3 if names else 2 * math.log2(SERVICE_COUNT) + 7), extra_restores


def test_sync_finds_two_rejected_services(store: Store) -> None:
    """Bisection finds both a bad rule in an endpoint chain and one in KUBE-SERVICES."""
    kernel = RejectingKernel((IN_OWN_CHAIN, " -d 10.96.3.7 "), names=False)
    outcome = sync(store, kernel, math.inf)

    assert outcome.quarantined.keys() == {REJECTED, key("s756")}
    assert kernel.tries <= 2 * (2 * math.log2(SERVICE_COUNT) + 6)


def test_one_of_two_services_that_are_rejected_together_is_quarantined(store: Store) -> None:
    kernel = RejectingKernel((), names=False)
    kernel.together = (IN_SHARED_CHAIN, " -d 10.96.3.7 ")
    outcome = sync(store, kernel, math.inf)

    assert len(outcome.quarantined) == 1
    assert outcome.quarantined.keys() <= {REJECTED, key("s756")}
    assert kernel.tries <= 2 * math.log2(SERVICE_COUNT) + 8


@pytest.mark.parametrize(
    ("batch", "refusal"),
    [
        (25_000, RestoreErrorKind.BUSY),
        (math.inf, RestoreErrorKind.LOCKED),
        (25_000, RestoreErrorKind.BROKEN),
    ],
)
def test_transient_error_quarantines_no_service(
    store: Store, batch: float, refusal: RestoreErrorKind
) -> None:
    """An error that the rules didn't cause fails the sync immediately, without any bisection."""
    kernel = RejectingKernel((), names=False)
    kernel.failing = refusal
    rules = RuleSet(NodeConfig(Family.V4, NODE))
    syncer = IptablesSyncer(rules, kernel, lambda: 0.0, batch_characters=batch)
    with pytest.raises(RestoreError):
        syncer.sync(store)

    assert kernel.tries == 1
    assert syncer.quarantine.entries == {}
    kernel.failing = None
    assert syncer.sync(store).quarantined == {}


def test_transient_error_during_bisection_quarantines_no_service(store: Store) -> None:
    """The error aborts the search without blaming a Service, and the next sync starts over."""
    kernel = RejectingKernel((IN_SHARED_CHAIN,), names=False)
    rules = RuleSet(NodeConfig(Family.V4, NODE))
    syncer = IptablesSyncer(rules, kernel, lambda: 0.0)
    inner = kernel.restore

    def restore(text: str) -> None:
        kernel.failing = RestoreErrorKind.BUSY if kernel.tries == 8 else None
        inner(text)

    kernel.restore = restore  # type: ignore[method-assign]
    with pytest.raises(RestoreError, match="not now"):
        syncer.sync(store)
    assert syncer.quarantine.entries == {}
    assert syncer.sync(store).quarantined.keys() == {REJECTED}
