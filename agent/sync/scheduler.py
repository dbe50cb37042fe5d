"""Decide when to *sync* (write the rules) and when to *audit* (check that they are still intact).

Pending requests are coalesced into one sync. It starts immediately if the previous sync started
long enough ago, so a single change on an idle node doesn't wait.

Unless a minimum period is configured, the interval between syncs is a multiple of the last sync's
CPU time. Cheap syncs thus follow each other quickly, while expensive ones batch more changes. Wall
time would be a worse measure, because it grows when other processes compete for the CPU. As with a
token bucket, an idle node builds up *burst credit* that lets syncs run ahead of this schedule. That
helps during a rollout, where adding a new pod and removing an old one need two syncs in a row.

A *repair* is a sync that reverts *drift*, meaning another program's changes to the rules. Repairs
start immediately, but back off if the other program keeps undoing them. Services may be down in the
meantime, so the backoff only grows as far as it must to limit the CPU time spent on repairs.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import msgspec

from agent.backoff import backoff_delay

if TYPE_CHECKING:
    from collections.abc import Callable

#: Initial backoff for failed syncs and repeated repairs. It doubles each time.
_INITIAL_BACKOFF_SECONDS = 1.0
#: This many consecutive repairs run without backoff, because a firewall reload can flush the rules
#: in several steps.
_MAX_IMMEDIATE_REPAIRS = 3
#: The repair backoff is reset once the rules have stayed intact for this long.
_REPAIR_RESET_SECONDS = 10.0
#: The repair backoff can grow to this multiple of a repair's cost.
_REPAIR_COST_FACTOR = 4
#: A sync's CPU time is multiplied by this to get the interval from its start to the next sync.
_INTERVAL_CPU_FACTOR = 12
#: Bounds on the sync interval. The minimum limits logging and other per-sync overhead.
_MIN_INTERVAL_SECONDS = 0.05
_MAX_INTERVAL_SECONDS = 1.0
#: How far syncs may run ahead of schedule. Each idle second earns back a second of credit.
_BURST_CREDIT_SECONDS = 1.0


def max_repair_delay(cost: float) -> float:
    """Return the longest backoff for a repair that takes ``cost`` seconds: at least a second."""
    return max(_REPAIR_COST_FACTOR * cost, _INITIAL_BACKOFF_SECONDS)


class SyncPeriods(msgspec.Struct, frozen=True):
    """The scheduler's configuration. All periods are in seconds."""

    #: Minimum time from the start of one sync to the next, or None to derive it from CPU time.
    min_period: float | None = None
    audit_period: float = 30.0  # time between audits; also caps the retry backoff


class _RepairSeries(msgspec.Struct):
    """Consecutive repairs, with the end time and the cost in seconds of the last one."""

    count: int = 0
    finished_at: float = -math.inf
    cost: float = 0.0


class SyncScheduler:
    """Schedules the syncs and audits of one IP family.

    Args:
        periods: The configured sync and audit periods.
        clock: Returns monotonic time in seconds. All timestamps here use this clock.
        jitter: Returns a random number between 0 and 1.
        cpu_clock: Returns the CPU seconds used so far, including by child processes such as
            ``nft``. Defaults to ``clock``.
    """

    def __init__(
        self,
        periods: SyncPeriods,
        clock: Callable[[], float],
        jitter: Callable[[], float],
        cpu_clock: Callable[[], float] | None = None,
    ) -> None:
        self.failures = 0  # number of failed syncs since the last success
        self.audit_at = clock() + periods.audit_period  # when the next audit is due
        self._periods = periods
        self._clock = clock
        self._jitter = jitter
        self._cpu_clock = cpu_clock or clock
        self._started_at = -math.inf
        self._cpu_at_start = 0.0
        self._requested = False
        self._earliest = -math.inf
        self._interval_ends_at = -math.inf  # when the next sync could start without burst credit
        self._retry_at: float | None = None
        self._full_at = math.inf
        # These back off separately, so that cheap repairs don't delay the one after a flush.
        self._partial_repairs = _RepairSeries()
        self._full_repairs = _RepairSeries()
        self._repairs = self._partial_repairs  # the series of the latest request
        self._repair_at = math.inf
        self.is_repair_pending = False  # drift was found, and no sync has succeeded since

    def request(self) -> None:
        """Request a sync as soon as the minimum interval and any retry backoff allow."""
        self._requested = True

    def request_now(self) -> None:
        """Request a sync that bypasses the minimum interval, but not the retry backoff."""
        self._requested = True
        self._earliest = -math.inf

    def request_repair(self, *, full: bool) -> None:
        """Request a full or partial sync to revert drift. Only the repair backoff can delay it."""
        repairs = self._repairs = self._full_repairs if full else self._partial_repairs
        if self._clock() - repairs.finished_at >= _REPAIR_RESET_SECONDS:
            repairs.count = 0
        delay = 0.0
        if (retries := repairs.count - _MAX_IMMEDIATE_REPAIRS) >= 0:
            maximum = min(max_repair_delay(repairs.cost), self._periods.audit_period)
            delay = backoff_delay(retries, initial=_INITIAL_BACKOFF_SECONDS, maximum=maximum)
        self._repair_at = max(repairs.finished_at + delay, self._clock())
        repairs.count += 1
        self.is_repair_pending = True

    def sync_at(self) -> float:
        """Return when the next sync is due, or infinity if none is scheduled."""
        at = self._retry_at
        if at is None:
            at = self._clock() if self._requested else self._full_at
        return min(max(at, self._earliest), self._repair_at)

    def is_full_due(self) -> bool:
        """Return whether it's time for a sync that covers all Services, not just changed ones."""
        return self._clock() >= self._full_at

    def started(self) -> None:
        """Record the start of a sync. Later requests are for the next one."""
        self._requested = False
        self._retry_at = None
        self._repair_at = math.inf
        self._started_at = self._clock()
        self._cpu_at_start = self._cpu_clock()

        # This sync's CPU time isn't known yet, so make the next sync wait for the longest interval.
        # ``succeeded`` shortens the wait.
        self._earliest = self._started_at + self._sync_interval(math.inf)

    def _sync_interval(self, cpu_seconds: float) -> float:
        """Return the start-to-start interval that follows a sync with this CPU time, in seconds."""
        if self._periods.min_period is not None:
            return self._periods.min_period
        interval = max(_INTERVAL_CPU_FACTOR * cpu_seconds, _MIN_INTERVAL_SECONDS)
        return min(interval, _MAX_INTERVAL_SECONDS, self._periods.audit_period)

    def succeeded(self, *, full: bool, full_at: float = math.inf) -> None:
        """Record a successful sync, and work out when the next one may start.

        If the sync was ``full``, the next full sync is scheduled at ``full_at``.
        """
        self.failures = 0

        # Cap the CPU time at the elapsed time, because the CPU clock can overcount: if another
        # thread's child process exits during the sync, all of that child's CPU time is included.
        cost = min(self._cpu_clock() - self._cpu_at_start, self._clock() - self._started_at)
        if self._periods.min_period is None:
            # If this sync started ahead of schedule, add the wait that it skipped to the next
            # interval. Cap this debt: repairs and ``request_now`` syncs ignore the schedule, so a
            # series of them could otherwise build up a long delay for the next ordinary sync.
            debt = min(max(self._interval_ends_at - self._started_at, 0.0), _BURST_CREDIT_SECONDS)
            self._interval_ends_at = self._started_at + debt + self._sync_interval(cost)
            earliest = max(
                self._interval_ends_at - _BURST_CREDIT_SECONDS,
                self._started_at + _MIN_INTERVAL_SECONDS,
            )
            self._earliest = min(self._earliest, earliest)

        if self.is_repair_pending:
            self.is_repair_pending = False
            self._repairs.finished_at = self._clock()
            self._repairs.cost = cost
        if full:
            self._full_at = full_at

    def failed(self) -> float:
        """Record a failed sync, and return the backoff in seconds.

        Every node sees the same changes, so all may fail together. Jitter shortens the backoff by
        up to half to keep them from retrying in lockstep.
        """
        max_delay = max(self._periods.audit_period, _INITIAL_BACKOFF_SECONDS)
        delay = backoff_delay(self.failures, initial=_INITIAL_BACKOFF_SECONDS, maximum=max_delay)
        delay *= 1 - self._jitter() / 2
        self.failures += 1
        self._retry_at = self._clock() + delay
        return delay

    def audited(self) -> None:
        """Schedule the next audit for one audit period from now."""
        self.audit_at = self._clock() + self._periods.audit_period
