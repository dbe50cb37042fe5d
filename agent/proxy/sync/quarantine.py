"""Isolate Services whose rules the kernel rejects, so that they can't block other Services.

One bad rule fails a whole transaction. ``rejected_items`` finds the Services responsible by
bisection. They are then *quarantined*: not served until they change or a backoff expires. Their
only rules close the load balancer IPs that have source ranges.
"""

import math
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet

import msgspec

from agent.backoff import backoff_delay
from agent.errors import RestoreError, RestoreErrorKind
from agent.proxy.cluster.objects import Key
from agent.proxy.sync.transactions import SAFE_CHARS

#: The backoff doubles with each rejection, within these bounds.
INITIAL_BACKOFF_SECONDS = 30.0
MAX_BACKOFF_SECONDS = 3600.0


def retry_delay(failures: int) -> float:
    """Return the backoff in seconds after ``failures`` consecutive failures (at least one)."""
    return backoff_delay(failures - 1, initial=INITIAL_BACKOFF_SECONDS, maximum=MAX_BACKOFF_SECONDS)


class QuarantineEntry(msgspec.Struct, frozen=True):
    """Why a Service is quarantined, and until when."""

    reason: str  # the error message from iptables-restore or nft
    rejections: int  # number of rejections since the Service changed
    until: float  # monotonic time of the next retry, or infinity until the backoff starts


class Quarantine:
    """The quarantined Services of one IP family. ``clock`` returns monotonic time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.entries: dict[Key, QuarantineEntry] = {}
        #: The entries without any rules, because even those that close their ports were rejected.
        self.unprotected: set[Key] = set()
        self._clock = clock
        #: Rejection counts outlive the entries, so that the backoff grows if a retry fails.
        self._rejections: dict[Key, int] = {}

    def add(self, key: Key, reason: str) -> None:
        """Quarantine a Service. The backoff grows with each rejection until the Service changes."""
        rejections = self._rejections[key] = self._rejections.get(key, 0) + 1
        self.entries[key] = QuarantineEntry(reason=reason, rejections=rejections, until=math.inf)

    def leave_unprotected(self, key: Key) -> None:
        """Record that the rules that close a quarantined Service's ports were rejected too."""
        self.unprotected.add(key)
        reason = f"its source ranges aren't enforced either; {self.entries[key].reason}"
        self.entries[key] = msgspec.structs.replace(self.entries[key], reason=reason)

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
        self.unprotected -= due
        return due

    def next_due(self) -> float:
        """Return the monotonic time of the next retry, or infinity if nothing is quarantined."""
        return min((entry.until for entry in self.entries.values()), default=math.inf)


def rejected_items[T](
    items: Sequence[T], attempt: Callable[[Sequence[T]], None], context: Sequence[T] = ()
) -> dict[T, RestoreError]:
    """Bisect for the items that make ``attempt`` fail, and map each one to its error.

    Args:
        items: The candidates. If ``attempt`` accepts them all, the result is empty.
        attempt: Tries some of the items, and raises RestoreError if that fails.
        context: Items that are known to be accepted, and are part of every attempt.

    Raises:
        RestoreError: An attempt failed for a reason other than its content or its size.
    """
    try:
        attempt([*context, *items])
    except RestoreError as error:
        if error.kind is not RestoreErrorKind.INPUT and error.kind not in SAFE_CHARS:
            raise
        if len(items) <= 1:
            return dict.fromkeys(items, error)

        first, second = items[: len(items) // 2], items[len(items) // 2 :]
        rejected = rejected_items(first, attempt, context)
        rejected |= rejected_items(second, attempt, context)
        if not rejected and error.kind is RestoreErrorKind.INPUT:  # the halves only fail together
            return rejected_items(second, attempt, [*context, *first])
        return rejected
    return {}
