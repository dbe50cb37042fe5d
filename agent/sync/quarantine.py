"""Isolate Services whose rules the kernel rejects, so that they can't block other Services.

One bad rule fails a whole transaction. ``rejected_items`` finds the Services responsible by
bisection. They are then *quarantined*: left without rules until they change or a backoff expires.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, TypeVar

import msgspec

from agent.backoff import backoff_delay

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from collections.abc import Set as AbstractSet

    from agent.cluster.objects import Key
    from agent.state.store import ServiceRecord, Store

T = TypeVar("T")

#: The backoff doubles with each rejection, within these bounds.
INITIAL_BACKOFF_SECONDS = 30.0
MAX_BACKOFF_SECONDS = 3600.0


def retry_delay(failures: int) -> float:
    """Return the backoff in seconds after ``failures`` consecutive failures (at least one)."""
    return backoff_delay(failures - 1, initial=INITIAL_BACKOFF_SECONDS, maximum=MAX_BACKOFF_SECONDS)


class RetryTimer:
    """Schedules the retry of an operation, with the same backoff as for a quarantined Service.

    ``due_at`` is the ``clock`` time of the retry, or infinity unless the last attempt failed.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.due_at = math.inf
        self._clock = clock
        self._failures = 0

    @property
    def is_waiting(self) -> bool:
        """Whether the last attempt failed, and it is too early for the next."""
        return self._failures > 0 and self._clock() < self.due_at

    def record_failure(self) -> None:
        """Schedule a retry, with a longer delay than the last time."""
        self._failures += 1
        self.due_at = self._clock() + retry_delay(self._failures)

    def reset(self) -> None:
        """Cancel the retry, and start the backoff over."""
        self._failures = 0
        self.due_at = math.inf


class QuarantineEntry(msgspec.Struct, frozen=True):
    """Why a Service is quarantined, and until when."""

    reason: str  # the error message from iptables-restore or nft
    rejections: int  # number of rejections since the Service changed
    until: float  # monotonic time of the next retry, or infinity until the backoff starts
    table: str = ""  # the table that contains the rejected rule, if known
    rule: str = ""  # the text of the rejected rule, if known


class Quarantine:
    """The quarantined Services of one IP family. ``clock`` returns monotonic time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.entries: dict[Key, QuarantineEntry] = {}
        self._clock = clock
        #: Rejection counts outlive the entries, so that the backoff grows if a retry fails.
        self._rejections: dict[Key, int] = {}
        self._generation = 0

    def add(self, key: Key, reason: str, table: str = "", rule: str = "") -> None:
        """Quarantine a Service. The backoff grows with each rejection until the Service changes."""
        rejections = self._rejections[key] = self._rejections.get(key, 0) + 1
        self.entries[key] = QuarantineEntry(
            reason=reason, rejections=rejections, until=math.inf, table=table, rule=rule
        )

    def start_backoffs(self) -> dict[Key, QuarantineEntry]:
        """Start the backoff of the entries that were added since the last call, and return them.

        Call this once a sync has succeeded. If the backoff started at the rejection, it could end
        during a slow or failing sync, and the retries would leave no time for other Services.
        """
        now = self._clock()
        started = {
            key: msgspec.structs.replace(entry, until=now + retry_delay(entry.rejections))
            for key, entry in sorted(self.entries.items())
            if math.isinf(entry.until)
        }
        self.entries |= started
        return started

    def release(self, changed: AbstractSet[Key] = frozenset()) -> set[Key]:
        """Release the Services that are in ``changed`` or due for a retry, and return their keys.

        The backoff of a changed Service starts over.
        """
        now = self._clock()
        for key in changed:
            self._rejections.pop(key, None)
        due = {key for key, entry in self.entries.items() if key in changed or entry.until <= now}
        for key in due:
            del self.entries[key]
        return due

    def take_changed(self, store: Store) -> list[ServiceRecord]:
        """Return the Services whose rules need recompiling, releasing them if quarantined.

        These are the Services that have changed since the last call or are due for a retry.
        """
        snapshot = store.snapshot(self._generation)
        self._generation = snapshot.generation
        changed = {record.key for record in snapshot.records}
        released = map(store.get, self.release(changed) - changed)
        return [*snapshot.records, *(record for record in released if record is not None)]

    def next_due(self) -> float:
        """Return the monotonic time of the next retry, or infinity if nothing is quarantined."""
        return min((entry.until for entry in self.entries.values()), default=math.inf)


def rejected_items(
    items: Sequence[T], accepts: Callable[[Sequence[T]], bool], *, was_tried: bool = True
) -> list[T]:
    """Bisect a rejected batch to find the items that must be left out for the rest to be accepted.

    Finding one bad item among n takes about 2 * log2(n) + 1 calls to ``accepts`` at worst.

    Args:
        items: A non-empty batch that is rejected as a whole.
        accepts: Tries the given items on top of all those that it has accepted so far, and returns
            whether that succeeded.
        was_tried: False if ``items`` is only presumed to be rejected. When the first half of a
            rejected batch is accepted, the recursion presumes that the second half is bad. A single
            item is always tried before it is reported.
    """
    if len(items) == 1:
        return [] if not was_tried and accepts(items) else list(items)

    half = len(items) // 2
    first = items[:half]
    second = items[half:]
    rejected = [] if accepts(first) else rejected_items(first, accepts)
    if rejected and accepts(second):
        return rejected
    return rejected + rejected_items(second, accepts, was_tried=bool(rejected))
