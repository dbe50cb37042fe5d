"""Tests for writing and repairing the failover nftables table, with a fake kernel and clock.

When a TCP handshake fails, the table's rules can DNAT the client's retransmitted SYN to another
endpoint, bypassing the Service's own rules. The endpoints that the table lists for this purpose are
called *alternates*.

A *sync* is an update of the Service's own rules. Even in the middle of a sync, every alternate must
be an endpoint that those rules could select.

``harness.put`` creates or replaces a Service, by default at 10.96.0.1:80, and runs a sync. A, B and
C are endpoint IPs.
"""

import itertools
from collections.abc import Collection, Iterable
from unittest import mock

import pytest
from msgspec.structs import replace

from agent.addresses import Family
from agent.errors import KernelError
from agent.failover.table import rules
from agent.failover.table.element_syncer import COOLDOWN_SECONDS
from agent.failover.table.elements import all_elements
from agent.failover.table.reader import read_template
from agent.failover.table.sets import ALTERNATE_MAPS, ALTERNATES, Element
from agent.failover.table.syncer import TableSyncer
from agent.linux.nftables_outline import ChainOutline, TableOutline
from agent.proxy.state.model import FailoverLevel
from agent.proxy.sync.events import (
    DestinationsChanged,
    DestinationsChanging,
    FailoverChecked,
    FailoverSetsChecked,
)
from tests.support.clock import Clock
from tests.support.destinations import WEB, A, B, C, IndexedStore

AUDIT_PERIOD = 30.0


class FakeTable:
    """An in-memory failover table that records accesses and can simulate failures.

    Attributes:
        text: The nft script that created the table, or "" if the table doesn't exist.
        present: The elements currently in the table's sets and maps.
        error: If not empty, replacing the table fails with this message.
        counters: Maps a set name to the number of packets that found that set full.
        hangs: While true, replacing the table doesn't finish.
        writes: The time of each attempt to replace the table.
        changes: The number of calls to ``change``.
        foreign_commits: The number of other programs' commits.
    """

    family = Family.V4
    template = read_template()

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.text = ""
        self.present: set[Element] = set()
        self.sysctls = {"established": 86400}
        self.error = ""
        self.counters: dict[str, int] = {}
        self.hangs = False
        self.rejects_elements = False
        self._commands = ""
        self.writes: list[float] = []
        self.changes = 0
        self.commits = self
        self.foreign_commits = 0
        self.handle = 1

    def start_replace(self, commands: str) -> None:
        self.writes.append(self._clock())
        self._commands = commands

    def is_replaced(self) -> bool:
        if self.error:
            raise KernelError(self.error)
        if not self.hangs:
            self.text = self._commands
            self.present = set()
        return not self.hangs

    def delete_alternates(self) -> None:
        if self.rejects_elements:
            raise KernelError("out of memory")
        self.present = {element for element in self.present if element[0] not in ALTERNATE_MAPS}

    def change(self, *, added: Collection[Element], removed: Collection[Element]) -> None:
        self.changes += 1
        if self.rejects_elements or not self.text or not self.present.issuperset(removed):
            raise KernelError("no such element")
        self.present = self.present.union(added).difference(removed)

    def delete(self) -> None:
        self.text = ""
        self.present = set()

    def tamper(self) -> None:
        """Empty the rules and keep the elements, as another program's ``nft flush table`` does."""
        self.text = ""
        self.foreign_commits += 1

    def total(self) -> int:
        return self.foreign_commits + self.changes + len(self.writes)

    def by_others(self) -> int:
        return self.foreign_commits

    def outline(self, chains: Iterable[str]) -> TableOutline:
        comments = self.rule_comments()
        handles = {name: tuple(map(str.encode, comments.get(name, ()))) for name in chains}
        return TableOutline(1, {name: ChainOutline(False, handles[name]) for name in handles})  # noqa: FBT003

    def rule_comments(self) -> dict[str, list[str]]:
        return rules.rule_comments(self.text)

    def elements(self) -> set[Element]:
        return set(self.present)

    def has(self, element: Element) -> bool:
        return element in self.present

    def overflows(self) -> dict[str, int]:
        return dict(self.counters)

    def timeouts(self) -> dict[str, int]:
        return dict(self.sysctls)


class Harness(IndexedStore):
    """Connects a Service store to a ``TableSyncer`` on a ``FakeTable``, and collects its events."""

    def __init__(self) -> None:
        super().__init__()
        self.node = replace(self.node, failover=FailoverLevel.RETRY)
        self.clock = Clock()
        self.table = FakeTable(self.clock)
        self.events: list[object] = []
        # The alternates that were in the table while the last sync updated the Service rules.
        self.alternates_during_sync: set[object] = set()
        self.sync_fails = False
        self.syncer = TableSyncer(
            self.table,
            report=self.events.append,
            clock=self.clock,
            audit_period=AUDIT_PERIOD,
        )

    def advance(self, seconds: float) -> None:
        """Move the clock forward in half-second ticks, running all due syncer work after each."""
        for _ in range(round(2 * seconds)):
            self.clock.now += 0.5
            while self.syncer.step():
                pass

    def sync(self) -> DestinationsChanged:
        """Simulate a sync: notify the syncer beforehand, and again if the sync succeeds."""
        pending = self.destinations.pending(self.store, self.node)
        self.syncer.withdraw(DestinationsChanging(Family.V4, pending.changes))
        self.alternates_during_sync = self.alternates()
        event = DestinationsChanged(Family.V4, self.destinations, pending.changes)
        if not self.sync_fails:
            self.destinations.apply(pending)
            self.syncer.update(event)
        self.syncer.step()
        return event

    def alternates(self, ip: str = "10.96.0.1") -> set[object]:
        """Return the endpoint IPs that the table lists as alternates for the Service IP ``ip``."""
        return {key[2] for name, key in self.table.present if name in ALTERNATES and key[0] == ip}

    def is_complete(self) -> bool:
        """Return whether the table exists and has exactly the elements that the Services need."""
        desired = all_elements(self.destinations, self.table.present)
        return bool(self.table.text) and self.table.present == desired


@pytest.fixture
def harness() -> Harness:
    """Return a harness that synced one Service with endpoints A and B a minute ago."""
    harness = Harness()
    harness.put(A, B)
    harness.advance(60)
    return harness


def test_nothing_is_written_before_the_first_sync() -> None:
    harness = Harness()
    harness.advance(60)
    assert harness.table.writes == []


def test_new_service_cidrs_rewrite_the_table_without_reporting_drift(harness: Harness) -> None:
    harness.destinations.node = replace(harness.node, service_cidrs=("10.96.0.0/16",))
    harness.syncer.update(DestinationsChanged(Family.V4, harness.destinations, ()))
    harness.advance(60)

    assert len(harness.table.writes) == 2
    assert not any(event.drift for event in harness.events)


def test_changes_write_only_elements_that_differ(harness: Harness) -> None:
    harness.put(A, B, C)
    assert harness.table.changes == 2
    harness.destinations.node_ips = frozenset({"192.0.2.1"})
    harness.put(A, B, name="other", ip="10.96.0.2")
    assert harness.is_complete()
    harness.destinations.node_ips = frozenset({"192.0.2.2"})
    harness.delete()
    assert harness.is_complete()
    harness.advance(60)
    assert harness.table.writes == [0]
    assert harness.events == [FailoverChecked(Family.V4)]


def test_a_flush_is_repaired_by_the_next_poll(harness: Harness) -> None:
    harness.table.tamper()
    harness.advance(1)
    assert harness.events[1:] == [FailoverChecked(Family.V4, drift="table changed")]
    assert harness.is_complete()


def test_changed_conntrack_timeouts_are_copied_by_the_next_audit(harness: Harness) -> None:
    harness.table.sysctls = {"established": 5}
    harness.advance(AUDIT_PERIOD)
    assert harness.events[1:] == [FailoverChecked(Family.V4, drift="conntrack timeouts changed")]
    assert "established: 5 " in harness.table.text


def test_a_deleted_element_is_restored_by_the_next_audit(harness: Harness) -> None:
    harness.table.present.pop()
    harness.table.foreign_commits += 1
    harness.advance(AUDIT_PERIOD + 2)
    assert harness.is_complete()


def test_a_huge_table_is_audited_for_flushed_sets_without_reading_them(harness: Harness) -> None:
    harness.table.present = {item for item in harness.table.present if item[0] != "retry-tcp"}

    with mock.patch.object(harness.table, "elements", side_effect=KernelError("timed out")):
        drift = harness.syncer._auditor.find_drift(max_elements=1)

    assert [item.chain for item in drift] == ["retry-tcp"]


def test_failed_check_causes_no_rewrite(harness: Harness) -> None:
    harness.table.foreign_commits += 1
    with mock.patch.object(harness.table, "rule_comments", side_effect=KernelError("timed out")):
        harness.advance(1)
    harness.advance(AUDIT_PERIOD)
    assert len(harness.table.writes) == 1


def test_intact_table_is_kept_while_another_program_keeps_committing(harness: Harness) -> None:
    for _ in range(300):
        harness.table.foreign_commits += 1
        harness.advance(1)
    assert len(harness.table.writes) == 1


def test_failed_element_update_rewrites_the_table_immediately(harness: Harness) -> None:
    harness.table.present = set()
    harness.put(A, B, ip="10.96.0.2")
    assert harness.is_complete()


def test_failures_are_reported_and_retried_with_backoff() -> None:
    harness = Harness()
    harness.table.error = "no nft"
    for _ in range(530):
        harness.put(A, B)
        harness.advance(1)
    delays = [after - before for before, after in itertools.pairwise(harness.table.writes)]
    assert delays == [*range(1, 30), 30, 30, 30]
    assert set(harness.events) == {FailoverChecked(Family.V4, error="no nft")}
    harness.table.error = ""
    harness.advance(30)
    assert harness.is_complete()
    assert harness.events[-1] == FailoverChecked(Family.V4)


def test_cheap_repairs_of_constant_changes_run_once_per_second(harness: Harness) -> None:
    for _ in range(240):
        harness.table.tamper()
        harness.advance(0.5)
    assert harness.table.writes[-1] - harness.table.writes[-2] == 1


def test_rewrites_that_keep_being_interrupted_do_not_back_off(harness: Harness) -> None:
    """Each time, nft succeeds, but the table is gone again before its sets are filled."""
    with mock.patch.object(harness.table, "change", side_effect=KernelError("no such table")):
        harness.table.tamper()
        harness.advance(40)
    harness.advance(2)
    assert harness.is_complete()


def test_rewrites_that_fail_to_fill_the_sets_wait_according_to_their_cost(harness: Harness) -> None:
    """Each attempt takes 3 s, and is followed by a pause that is twice as long."""

    def fail_slowly(**_: object) -> None:
        harness.clock.now += 3
        raise KernelError("out of memory")

    with mock.patch.object(harness.table, "change", side_effect=fail_slowly):
        harness.table.tamper()
        harness.advance(40)
    assert harness.table.writes[-1] - harness.table.writes[-2] == 9


def test_failed_deletion_of_alternates_is_not_repeated_on_the_new_table(harness: Harness) -> None:
    failure = mock.Mock(side_effect=KernelError("out of memory"))
    with mock.patch.multiple(harness.table, delete_alternates=failure, delete=failure):
        harness.table.tamper()
        harness.advance(2)
    harness.sync()
    assert harness.alternates() == {A, B}


def test_old_table_is_deleted_if_it_cannot_be_replaced() -> None:
    harness = Harness()
    harness.table.text = "of an earlier agent"
    harness.table.error = "no nft"
    harness.put(A, B)
    assert (harness.table.text, harness.events) == ("", [FailoverChecked(Family.V4, "no nft")])


def test_alternate_is_deleted_before_the_sync_and_added_after_it(harness: Harness) -> None:
    harness.put(B, C)
    assert (harness.alternates_during_sync, harness.alternates()) == ({B}, {B, C})
    harness.put(C)
    assert (harness.alternates_during_sync, harness.alternates()) == ({C}, set())


def test_deleted_service_has_no_alternates_during_its_sync(harness: Harness) -> None:
    harness.delete()
    assert harness.alternates_during_sync == set()


def test_repair_after_a_failed_sync_does_not_restore_alternates(harness: Harness) -> None:
    """After a failed sync, it is unknown which endpoints the Service's rules still select.

    A recreated table must therefore list no alternates for the Service until a sync succeeds.
    """
    harness.sync_fails = True
    harness.put(B, C)
    harness.table.tamper()
    harness.advance(5)
    assert harness.table.text
    assert harness.alternates() == set()
    harness.sync_fails = False
    harness.sync()
    assert harness.alternates() == {B, C}


def test_quarantined_service_has_no_alternates(harness: Harness) -> None:
    """A Service is *quarantined* (left without rules) when the kernel rejects its rules.

    With no rules to select its endpoints, none of them may be an alternate.
    """
    harness.destinations.quarantined = frozenset({WEB})
    harness.sync()
    assert harness.alternates() == set()
    harness.destinations.quarantined = frozenset()
    harness.sync()
    assert harness.alternates() == {A, B}


def test_load_balancer_ip_temporarily_has_no_alternates_after_its_source_ranges_change(
    harness: Harness,
) -> None:
    """A SYN that is DNATed to an alternate bypasses the ``loadBalancerSourceRanges`` check.

    A client that is no longer allowed could get through that way. The syncer therefore withholds
    the alternates until handshakes that began before the change have expired.
    """
    ip = "203.0.113.1"
    for ranges, alternates in ((["10.0.0.0/8"], {A, B}), (["10.0.0.0/9"], set())):
        harness.put(A, B, type="LoadBalancer", ingress=[ip], loadBalancerSourceRanges=ranges)
        assert (harness.alternates(ip), harness.alternates()) == (alternates, {A, B})
    harness.advance(COOLDOWN_SECONDS - 1)
    assert harness.alternates(ip) == set()
    harness.advance(1)
    assert harness.alternates(ip) == {A, B}


def test_load_balancer_ip_with_source_ranges_has_no_alternates_while_it_is_a_node_ip(
    harness: Harness,
) -> None:
    ip = "203.0.113.1"
    harness.put(A, B, type="LoadBalancer", ingress=[ip], loadBalancerSourceRanges=["10.0.0.0/8"])
    for node_ips, later in (({ip}, set()), (set(), {A, B})):
        harness.destinations.node_ips = frozenset(node_ips)
        harness.sync()
        assert (harness.alternates(ip), harness.alternates()) == (set(), {A, B})
        harness.advance(COOLDOWN_SECONDS)
        assert harness.alternates(ip) == later
        assert harness.is_complete()


def test_alternates_of_an_earlier_agent_are_deleted_before_the_first_sync() -> None:
    harness = Harness()
    harness.table.present = {("alternate-0", ("10.96.0.1", 80, C))}
    harness.put(A, B)
    assert harness.alternates_during_sync == set()


def test_table_has_no_alternates_while_nft_hangs_and_is_current_afterwards(
    harness: Harness,
) -> None:
    harness.table.tamper()
    harness.table.hangs = True
    harness.advance(5)
    harness.put(B, C)
    assert (harness.alternates(), len(harness.table.writes)) == (set(), 2)
    harness.table.hangs = False
    harness.advance(0.5)
    assert harness.alternates() == {B, C}


def test_table_is_deleted_before_the_sync_if_deleting_alternates_fails(harness: Harness) -> None:
    harness.table.rejects_elements = True
    harness.put(B, C)
    assert harness.alternates_during_sync == set()
    assert harness.events[-1] == FailoverChecked(Family.V4, "no such element", "no such element")


def test_new_table_is_filled_in_steps_and_reported_at_the_end() -> None:
    """Each ``step()`` writes up to 200 Services, and returns True if there are more to write."""
    harness = Harness()
    harness.table.hangs = True
    for number in range(250):
        harness.put(A, B, name=f"web-{number}", ip=f"10.96.1.{number}")
    harness.table.hangs = False
    assert harness.syncer.step()
    assert not harness.events
    assert not harness.syncer.step()
    assert harness.is_complete()
    assert harness.events == [FailoverChecked(Family.V4)]


def test_stop_deletes_only_the_alternates(harness: Harness) -> None:
    harness.syncer.stop()
    assert harness.table.present == {
        ("retry-tcp", ("10.96.0.1", 80)),
        ("cluster-ips", ("10.96.0.1",)),
    }


def test_set_counts_as_full_for_a_minute_after_its_last_overflow() -> None:
    harness = Harness()
    harness.put(A, B)
    harness.advance(10)
    harness.events.clear()
    harness.table.counters = {"slow": 3, "clients": 0}
    for seconds in (5, 50):
        harness.advance(seconds)
    assert harness.events == [FailoverSetsChecked(Family.V4, ("slow",))]
    harness.advance(20)
    assert harness.events[1:] == [FailoverSetsChecked(Family.V4, ())]


def test_the_next_audit_finds_a_flushed_set_that_a_new_service_has_added_to(harness) -> None:
    harness.table.present = {item for item in harness.table.present if item[0] != "retry-tcp"}
    harness.table.foreign_commits += 1
    for number in range(2, 20):
        harness.put(A, B, name=f"new{number}", ip=f"10.96.0.{number}")

    with mock.patch("agent.proxy.sync.drift.sample_size", return_value=0):  # the round never ends
        harness.advance(AUDIT_PERIOD + 2)

    assert harness.is_complete()
