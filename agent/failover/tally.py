"""Turn successive readings of one of the failover table's tallies into numbers of new failures.

A *tally* is a set in which the rules count each destination's failed connections. Its elements
expire and come back, so their counters can start over between two readings.
"""

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from agent.failover.sets import SetKey

#: The expiry of an element that no rule has touched can seem to move by this much, because the
#: thread that reads it may have to wait for a CPU.
_MAX_JITTER_SECONDS = 1.5


class _Reading(NamedTuple):
    packets: int = 0
    reported: int = 0
    expires_at: float = 0.0


class Tally:
    """Remembers the last reading of each element.

    With ``awaits_reply``, the elements count handshakes since a destination's last reply, which
    deletes its element. Those handshakes have only failed if it is still there at the next reading.
    """

    def __init__(self, *, awaits_reply: bool) -> None:
        self._awaits_reply = awaits_reply
        self._last: dict[SetKey, _Reading] = {}

    def advance(
        self, elements: Mapping[SetKey, tuple[int, float]], now: float
    ) -> dict[SetKey, int]:
        """Take each element's ``(count, time of expiry)``, and return the counts that are news."""
        before = self._last
        # A dump can miss an element, so keep each reading until its element would have expired.
        self._last = {key: last for key, last in before.items() if last.expires_at > now}

        increases = {}
        for key, (count, expires_at) in elements.items():
            last = before.get(key)
            if last is None or self._has_started_over(last, count, expires_at, now):
                last = _Reading()
            failed = last.packets if self._awaits_reply else count
            self._last[key] = _Reading(count, failed, expires_at)
            if failed > last.reported:
                increases[key] = failed - last.reported
        return increases

    def _has_started_over(self, last: _Reading, count: int, expires_at: float, now: float) -> bool:
        if count < last.packets:
            return True
        has_moved = abs(expires_at - last.expires_at) > _MAX_JITTER_SECONDS
        if self._awaits_reply:  # no rule refreshes these elements
            return has_moved
        # In the other tallies, a refresh also raises the count.
        return has_moved and count == last.packets and last.expires_at <= now
