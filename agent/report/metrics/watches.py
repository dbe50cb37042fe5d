"""Record metrics about API server requests, and track whether the watches are failing."""

import math
import time
from collections.abc import Callable
from typing import NamedTuple

from agent.proxy.cluster.objects import REQUIRED_KINDS, Kind
from agent.proxy.cluster.source import (
    MIN_WATCH_SECONDS,
    ApiError,
    ApiFailure,
    WatchEndReason,
    WatchObserver,
)
from agent.report.metrics.catalog import Metrics

#: If a watch recovers but fails again within this time of the previous failure, both failures are
#: timed as one continuous problem.
_MAX_STREAK_GAP_SECONDS = 60.0


class _FailureStreak(NamedTuple):
    """A streak of failed list or watch requests for one resource kind.

    Attributes:
        since: The monotonic time of the first failure.
        latest: The monotonic time of the most recent failure.
        error: The most recent error's message. The exception would keep a partial list in memory.
    """

    since: float
    latest: float
    error: str
    is_denied: bool
    is_over: bool = False  # a watch has worked since the most recent failure


class WatchMetrics(WatchObserver):
    """Turns the API client's list and watch callbacks into metrics and a failure status."""

    def __init__(self, metrics: Metrics, clock: Callable[[], float] = time.monotonic) -> None:
        self._metrics = metrics
        self._clock = clock
        self._contacts: dict[Kind, float] = {}
        self._failures: dict[Kind, _FailureStreak] = {}
        self._open_since: dict[Kind, float] = {}  # when each open watch started
        self._idle_timeouts: dict[Kind, float | None] = {}
        metrics.source_failure.read_from(self._failure_seconds)
        metrics.source_last_contact.read_from(self.seconds_since_contact)
        metrics.api_credentials_rejected.read_from(self._denied_seconds)

    def seconds_since_contact(self) -> dict[tuple[str, ...], float]:
        """Map each ``(resource kind,)`` to how long ago the API server was last heard from."""
        now = self._clock()
        return {(kind.value,): now - contact for kind, contact in self._contacts.copy().items()}

    def requested(self, method: str, *, host: str, code: str, seconds: float) -> None:
        """Count a request and record its latency up to the response headers."""
        self._metrics.requests.labels(code, method, host).inc()
        self._metrics.request_duration.labels(method, host).observe(seconds)

    def listed(self, kind: Kind, objects: int, seconds: float) -> None:
        """Record the duration and object count of a successful list."""
        self._metrics.source_lists.labels(kind.value, "complete").inc()
        self._metrics.source_list_duration.labels(kind.value).observe(seconds)
        self._metrics.source_listed_objects.labels(kind.value).set(objects)

    def list_failed(self, kind: Kind) -> None:
        """Count a failed list. It affects ``api_failure`` only once ``retrying`` is called."""
        self._metrics.source_lists.labels(kind.value, "failed").inc()

    def watch_started(self, kind: Kind) -> None:
        """Count a watch that the server accepted."""
        self._open_since[kind] = self._clock()
        self._metrics.source_watches.labels(kind.value).inc()

    def event_received(self, kind: Kind, change: str) -> None:
        """Count a watch event. ``change`` is ``upserted``, ``deleted`` or ``rejected``."""
        self._metrics.source_events.labels(kind.value, change).inc()

    def watch_ended(self, kind: Kind, end: WatchEndReason) -> None:
        """Count a closed watch.

        A watch that stayed open for ``MIN_WATCH_SECONDS`` shows that the API server was working, so
        any earlier failure for this resource kind is marked as over.
        """
        if kind in self._failures and self._has_working_watch(kind):
            self._failures[kind] = self._failures[kind]._replace(is_over=True)
        self._open_since.pop(kind, None)
        self._metrics.source_watch_ends.labels(kind.value, end.value).inc()

    def idle_timeout_measured(self, kind: Kind, seconds: float | None) -> None:
        """Record whether an idle timeout keeps this kind's watches short."""
        self._idle_timeouts[kind] = seconds

    def idle_timeout(self) -> float | None:
        """Return the seconds after which a load balancer closes idle watches, if one does."""
        return min(filter(None, self._idle_timeouts.copy().values()), default=None)

    def contact(self, kind: Kind) -> None:
        """Record that the agent has just heard from the API server about this resource kind."""
        self._contacts[kind] = self._clock()

    def retrying(self, kind: Kind, error: ApiError) -> None:
        """Record a failed list or watch, starting or extending the kind's failure streak.

        Denied access and outages are timed separately, so a change from one to the other starts a
        new streak.
        """
        now = since = self._clock()
        before = self._failures.get(kind)
        if before is not None and before.is_denied == error.is_denied:
            has_ended = before.is_over and now - before.latest > _MAX_STREAK_GAP_SECONDS
            since = now if has_ended else before.since
        self._failures[kind] = _FailureStreak(since, now, str(error), error.is_denied)

    def api_failure(self) -> ApiFailure | None:
        """Return the worst ongoing failure across all resource kinds, or None if there is none.

        Denied access takes precedence over other errors. After that, the longest failure wins.
        """
        return max(self._current_failures().values(), default=None)

    def _current_failures(self) -> dict[Kind, ApiFailure]:
        """Map each resource kind whose requests are currently failing to its failure.

        A kind recovers once a watch has stayed open for ``MIN_WATCH_SECONDS``. A successful list
        isn't enough, because the agent needs a watch to receive further changes.
        """
        now = self._clock()
        return {
            kind: ApiFailure(failure.is_denied, now - failure.since, failure.error)
            for kind, failure in self._failures.copy().items()
            if not failure.is_over and not self._has_working_watch(kind)
        }

    def _has_working_watch(self, kind: Kind) -> bool:
        """Return whether the current watch has been open long enough to be considered working."""
        return self._clock() - self._open_since.get(kind, math.inf) >= MIN_WATCH_SECONDS

    def _failure_seconds(self) -> dict[tuple[str, ...], float]:
        seconds = {kind: failure.seconds for kind, failure in self._current_failures().items()}
        return {(kind.value,): seconds.get(kind, 0.0) for kind in REQUIRED_KINDS}

    def _denied_seconds(self) -> float:
        failure = self.api_failure()
        return failure.seconds if failure is not None and failure.is_denied else 0.0
