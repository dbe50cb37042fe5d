"""Tests for scheduling syncs and audits.

The *interval* runs from the start of one sync to the start of the next. With ``min_period=None``,
it is by default 12 times the last sync's *cost* (CPU time), clamped to between 0.05 and 1 s. An
idle node also builds up one second of *burst credit*, which is spent to shorten the next intervals.

By default, an audit is due every 30 s.
"""

import math

import pytest

from agent.proxy.sync.progress import FamilyProgress
from agent.proxy.sync.scheduler import SyncPeriods, SyncScheduler
from tests.support.clock import Clock


class ManualScheduler:
    """Drives a scheduler with a manual clock that starts at 1000 s."""

    def __init__(self, *, min_period: float | None = 1.0, **settings: float) -> None:
        self.clock = Clock(1000.0)
        self.cpu_clock = Clock(0.0)
        periods = SyncPeriods(min_period, **settings)
        self.scheduler = SyncScheduler(periods, self.clock, self.cpu_clock)
        self.progress = FamilyProgress(self.clock, self.clock)

    def interval_after(self, *, seconds: float, cpu_seconds: float) -> float:
        """Simulate a sync of this duration and CPU time, and advance the clock to the next sync.

        Returns the seconds between the starts of the two syncs.
        """
        started = self.clock.now
        self.scheduler.started()
        self.clock.now += seconds
        self.cpu_clock.now += cpu_seconds
        self.scheduler.succeeded()
        self.scheduler.request()
        self.clock.now = self.scheduler.sync_at()
        return self.clock.now - started

    def exhaust_burst_credit(self) -> None:
        """Run back-to-back syncs until there is no burst credit left to shorten the interval."""
        for _ in range(10):
            self.interval_after(seconds=0.02, cpu_seconds=0.02)

    def sync(self) -> None:
        self.scheduler.started()
        self.scheduler.succeeded()
        self.progress.succeeded(has_quarantined=False)

    def fail(self, cost: float = 0.0, *, has_services: bool = True) -> float:
        """Simulate a failed sync, and return the delay until the retry in seconds."""
        self.scheduler.started()
        self.clock.now += cost
        self.cpu_clock.now += cost
        self.progress.requested(has_services=has_services)
        self.progress.failed()
        return self.scheduler.failed(self.progress)


def test_idle_scheduler_plans_only_an_audit() -> None:
    manual = ManualScheduler()

    assert manual.scheduler.sync_at() == math.inf
    assert manual.scheduler.audit_at == 1030.0


def test_a_change_on_an_idle_node_is_synced_immediately() -> None:
    manual = ManualScheduler()
    manual.scheduler.request()
    assert manual.scheduler.sync_at() == 1000.0

    manual.sync()
    manual.clock.now = 1500.0
    manual.scheduler.request()
    assert manual.scheduler.sync_at() <= 1500.0


def test_changes_within_the_minimum_period_cause_one_sync() -> None:
    manual = ManualScheduler(min_period=1.0)
    manual.scheduler.request()
    manual.sync()
    assert manual.scheduler.sync_at() == math.inf

    for _ in range(1000):
        manual.clock.now += 0.0005
        manual.scheduler.request()
    assert manual.scheduler.sync_at() == 1001.0
    manual.clock.now = 1001.0
    manual.sync()
    assert manual.scheduler.sync_at() == math.inf


def test_minimum_period_of_zero_allows_an_immediate_sync() -> None:
    manual = ManualScheduler(min_period=0.0)
    manual.scheduler.request()
    manual.sync()
    manual.scheduler.request()

    assert manual.scheduler.sync_at() == 1000.0


@pytest.mark.parametrize(("cost", "interval"), [(0.0, 0.05), (0.01, 0.12), (0.05, 0.6), (0.2, 1.0)])
def test_interval_grows_with_the_cost_of_the_last_sync(cost: float, interval: float) -> None:
    manual = ManualScheduler(min_period=None)
    manual.exhaust_burst_credit()

    assert manual.interval_after(seconds=cost, cpu_seconds=cost) == pytest.approx(interval)


def test_a_lower_cpu_factor_shortens_the_interval() -> None:
    manual = ManualScheduler(min_period=None, cpu_factor=5)
    for _ in range(30):  # use up the burst credit
        interval = manual.interval_after(seconds=0.02, cpu_seconds=0.02)

    assert interval == pytest.approx(0.1)


def test_expensive_sync_lengthens_only_one_interval() -> None:
    manual = ManualScheduler(min_period=None)
    manual.exhaust_burst_credit()

    assert manual.interval_after(seconds=11.0, cpu_seconds=11.0) == pytest.approx(11.0)
    assert manual.interval_after(seconds=0.01, cpu_seconds=0.01) == pytest.approx(0.05)


def test_an_idle_node_has_one_second_of_burst_credit() -> None:
    """Syncs that cost 0.05 s normally run 12 * 0.05 = 0.6 s apart.

    The first interval shrinks to the sync's own duration of 0.05 s, which uses 0.55 s of credit.
    The remaining 0.45 s of credit shortens the second interval to 0.15 s.
    """
    manual = ManualScheduler(min_period=None)

    intervals = [manual.interval_after(seconds=0.05, cpu_seconds=0.05) for _ in range(4)]

    assert intervals == pytest.approx([0.05, 0.15, 0.6, 0.6])


@pytest.mark.parametrize(
    ("seconds", "cpu_seconds"), [(0.06, 0.01), (0.01, 3.0)], ids=["busy node", "other child"]
)
def test_other_processes_do_not_lengthen_the_interval(seconds: float, cpu_seconds: float) -> None:
    """The cost is the lesser of elapsed time and CPU time, which is 0.01 s in both cases.

    A busy node inflates the elapsed time. An unrelated child process that exits during the sync
    inflates the CPU time.
    """
    manual = ManualScheduler(min_period=None)
    manual.exhaust_burst_credit()

    assert manual.interval_after(seconds=seconds, cpu_seconds=cpu_seconds) == pytest.approx(0.12)


def test_interval_is_at_most_the_audit_period() -> None:
    """The health check fails if a change waits two audit periods, so syncs must run more often."""
    manual = ManualScheduler(min_period=None, audit_period=0.3)
    manual.exhaust_burst_credit()

    assert manual.interval_after(seconds=0.2, cpu_seconds=0.2) == pytest.approx(0.3)


@pytest.mark.parametrize("cost", [0.001, 0.2])
@pytest.mark.parametrize("period", [0.5, 5.0])
def test_configured_minimum_period_ignores_the_cost(period: float, cost: float) -> None:
    manual = ManualScheduler(min_period=period)

    assert manual.interval_after(seconds=cost, cpu_seconds=cost) == pytest.approx(period)


def test_change_during_a_sync_schedules_another_sync() -> None:
    manual = ManualScheduler()
    manual.scheduler.request()
    manual.scheduler.started()
    manual.scheduler.request()
    manual.scheduler.succeeded()

    assert manual.scheduler.sync_at() == 1001.0


@pytest.mark.parametrize(("cost", "delays"), [(0.1, [1, 1, 1, 1, 1]), (2, [1, 1, 4, 4, 4])])
def test_retry_delay_depends_on_the_cost_and_does_not_grow(
    cost: float, delays: list[float]
) -> None:
    manual = ManualScheduler()

    assert [manual.fail(cost) for _ in range(5)] == pytest.approx(delays)


def test_retries_of_a_family_without_services_slow_down_to_the_audit_period() -> None:
    manual = ManualScheduler(audit_period=4.0)

    assert [manual.fail(has_services=False) for _ in range(6)] == [1, 2, 3, 4, 4, 4]


def test_retry_ignores_the_minimum_period() -> None:
    """The sync may have failed because the rules were flushed."""
    manual = ManualScheduler(min_period=10.0)
    manual.fail()

    assert manual.scheduler.sync_at() == 1001.0


def test_change_does_not_shorten_the_retry_delay() -> None:
    manual = ManualScheduler(min_period=0.0)
    manual.fail()
    manual.scheduler.request()

    assert manual.scheduler.sync_at() == 1001.0


def repair_delays(manual: ManualScheduler, repairs: int, *, cost: float, full: bool) -> list[float]:
    """Simulate repairs that are each undone at once, and return how long each had to wait."""
    delays = []
    for _ in range(repairs):
        manual.scheduler.request_repair(full=full)
        delays.append(manual.scheduler.sync_at() - manual.clock.now)
        manual.clock.now += delays[-1]
        manual.scheduler.started()
        manual.clock.now += cost
        manual.cpu_clock.now += cost
        manual.scheduler.succeeded(is_repair=True)
    return delays


@pytest.mark.parametrize(("cost", "delay"), [(0.125, 1), (1.5, 3), (20, 10)])
def test_repairs_that_keep_being_undone_wait_twice_their_cost(cost: float, delay: float) -> None:
    assert repair_delays(ManualScheduler(), 6, cost=cost, full=True) == [0, 0, 0, *[delay] * 3]


def test_partial_repair_does_not_pay_for_earlier_full_ones() -> None:
    manual = ManualScheduler()
    repair_delays(manual, 9, cost=4, full=True)

    assert repair_delays(manual, 1, cost=0.125, full=False) == [1]


def test_one_expensive_repair_does_not_delay_the_next() -> None:
    manual = ManualScheduler()
    repair_delays(manual, 9, cost=0.125, full=False)

    assert repair_delays(manual, 3, cost=4, full=True) == [1, 1, 1]


def test_repair_is_immediate_again_after_ten_quiet_seconds() -> None:
    manual = ManualScheduler()
    repair_delays(manual, 9, cost=4, full=True)
    manual.clock.now += 10

    assert repair_delays(manual, 1, cost=4, full=True) == [0]


@pytest.mark.parametrize(("full", "delay"), [(True, 8), (False, 0)])
def test_a_change_does_not_bring_a_full_repair_forward(*, full: bool, delay: float) -> None:
    manual = ManualScheduler()
    repair_delays(manual, 3, cost=4, full=True)
    manual.scheduler.request_repair(full=full)
    manual.scheduler.request()

    assert manual.scheduler.sync_at() - manual.clock.now == delay


def test_a_retry_can_be_scheduled() -> None:
    manual = ManualScheduler()
    manual.scheduler.started()
    manual.scheduler.succeeded(retry_at=1030.0)

    assert manual.scheduler.sync_at() == 1030.0


def test_no_sync_is_due_without_a_reason() -> None:
    manual = ManualScheduler()
    manual.sync()
    manual.clock.now = 10**9

    assert manual.scheduler.sync_at() == math.inf


def test_audit_is_due_one_period_after_the_last_one() -> None:
    manual = ManualScheduler(audit_period=15.0)
    assert manual.scheduler.audit_at == 1015.0
    manual.clock.now = 1020.0
    manual.scheduler.audited()
    assert manual.scheduler.audit_at == 1035.0
