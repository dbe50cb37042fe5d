"""Decide how long to ask a watch to last, from how the earlier ones ended.

Watches are long, because an overloaded server turns down new ones but keeps serving open ones. But
if two in a row are lost after the same silence, the next would be too. So it is asked to end
sooner than that, which makes the server send a bookmark. There are two such causes:

- A load balancer closes idle connections before the bookmark that comes once a minute. Watches
  then stay short, apart from a long one every hour to see if that has changed.
- Nothing arrives within our own read timeout. One short watch shows whether data gets through, and
  makes a buffering proxy pass on the events.
"""

import math
import random

#: After this many watches in a row were lost after the same silence, the next one is short.
_LOSSES_TO_SHORTEN = 2
#: A short watch lasts for a random share of the silence that would end it, in this range.
_SHORT_SHARE = (0.8, 0.9)
#: How long watches stay short before a long one is tried again: a random time in this range.
_RETRY_LONG_SECONDS = (3000.0, 4200.0)
#: No load balancer has a shorter idle timeout, and shorter watches would get no bookmark.
_MIN_IDLE_TIMEOUT_SECONDS = 3.5


class Silence:
    """Times how long one watch goes without data. Times are in seconds, and ``now`` is monotonic.

    Attributes:
        has_data: Whether the watch has delivered anything.
        longest: The longest silence that ended with data.
    """

    def __init__(self) -> None:
        self.has_data = False
        self.longest = 0.0
        self._since = math.inf

    def start(self, now: float) -> None:
        """Record that the server has accepted the watch."""
        self._since = now

    def interrupt(self, now: float) -> None:
        """Record that an event or a bookmark has arrived."""
        self.has_data = True
        self.longest = max(self.longest, self.seconds(now))
        self._since = now

    def seconds(self, now: float) -> float:
        """Return how long the watch has been silent, which is negative until it is accepted."""
        return now - self._since


class WatchLength:
    """Limits the length of one kind's watches.

    Attributes:
        idle_timeout: The silence after which a load balancer closes a watch, or None.
    """

    def __init__(self, rng: random.Random) -> None:
        self.idle_timeout: float | None = None
        self._rng = rng
        self._losses = 0  # how many watches in a row were lost after the same silence
        self._lost_after = 0.0
        self._short_until = -math.inf
        self._is_long = True

    @property
    def is_failing(self) -> bool:
        """Whether even a short watch has outlasted its time, and was lost like the long ones."""
        return self._losses > _LOSSES_TO_SHORTEN

    def next_limit(self, now: float) -> float:
        """Return how long the next watch may last, which is normally infinity."""
        if self._losses >= _LOSSES_TO_SHORTEN:
            silence = self._lost_after
        elif self.idle_timeout and now < self._short_until:
            silence = self.idle_timeout
        else:
            silence = math.inf
        self._is_long = math.isinf(silence)
        return silence * self._rng.uniform(*_SHORT_SHARE)

    def ended(self) -> None:
        """Record that the server ended the watch at the requested time."""
        self._losses = 0
        if self._is_long:
            self.idle_timeout = None

    def timed_out(self, read_timeout: float) -> None:
        """Record that we gave up on a silent watch."""
        self._count_loss(read_timeout)
        if self._is_long:
            self.idle_timeout = None

    def cut(self, silence: Silence, now: float) -> bool:
        """Record that the watch was closed early, and return whether an idle timeout did that."""
        seconds = silence.seconds(now)
        if self.idle_timeout and _is_longer(max(seconds, silence.longest), self.idle_timeout):
            self.idle_timeout = None
        # A restarting server cuts watches at any moment, often after a longer silence was harmless.
        if seconds < _MIN_IDLE_TIMEOUT_SECONDS or _is_longer(silence.longest, seconds):
            self._losses = 0
            return False

        self._count_loss(seconds)
        is_known = self.idle_timeout is not None and _is_same(seconds, self.idle_timeout)
        if self._losses < _LOSSES_TO_SHORTEN and not is_known:
            return False
        self.idle_timeout = seconds
        self._short_until = now + self._rng.uniform(*_RETRY_LONG_SECONDS)
        return True

    def failed(self) -> None:
        """Record that no watch could be opened, so that an outage explains the last loss."""
        self._losses = 0

    def _count_loss(self, silence: float) -> None:
        self._losses = self._losses + 1 if _is_same(silence, self._lost_after) else 1
        self._lost_after = silence


def _is_same(silence: float, other: float) -> bool:
    return math.isclose(silence, other, rel_tol=0.02, abs_tol=0.5)


def _is_longer(silence: float, other: float) -> bool:
    return silence > other and not _is_same(silence, other)
