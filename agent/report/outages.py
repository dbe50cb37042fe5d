"""The record of which Services fail their clients, why, and since when.

A *series* is a Service port and a reason for failing. An *outage* is a run of its failures without
a quiet minute in between.

Tenants decide how many Services fail, so the number of series is bounded. A failure that finds no
room is counted without the Service's name or, if necessary, without its namespace too.
"""

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

from agent.proxy.cluster.objects import Key
from agent.proxy.state.failures import Failure, Reason

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

#: An outage ends after this long without a failure, and its series is removed after the other.
QUIET_SECONDS = 60.0
_FORGET_SECONDS = 900.0
#: An outage is worth announcing once this much time separates its first and latest failure.
_LASTING_SECONDS = 30.0
#: Recovered connections have limits of their own, because one dead node causes them at hundreds of
#: Services, which would crowd out the real failures.
_MAX_PER_NAMESPACE = 20
_MAX_FAILING = 400
_MAX_RECOVERED = 100


@dataclass
class Series:
    """The ``total`` of a series, and its latest outage, which has had ``count`` failures."""

    since: float
    last: float
    count: int = 0
    total: int = 0

    @property
    def is_lasting(self) -> bool:
        """Whether the outage is more than a brief one."""
        return self.last - self.since >= _LASTING_SECONDS


class Outages:
    """Accumulates failures. ``clock`` returns monotonic seconds. Not thread-safe.

    Attributes:
        totals: All failures since startup, by reason.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.totals = dict.fromkeys(Reason, 0)
        self._clock = clock
        self._series: dict[Failure, Series] = {}
        self._sizes: Counter[tuple[str | None, bool]] = Counter()  # series per quota

    def add(self, counts: Mapping[Failure, int]) -> dict[Failure, Series]:
        """Record new failures, and return the outages that have just become lasting ones."""
        now = self._clock()
        self._make_room(counts)
        lasting = {}
        for failure, count in counts.items():
            key = self._key_with_room(failure)
            if key not in self._series:
                self._series[key] = Series(now, now)
                self._sizes.update(_quotas(key).keys())

            series = self._series[key]
            if now - series.last > QUIET_SECONDS:
                series = self._series[key] = Series(now, now, total=series.total)
            was_lasting = series.is_lasting
            series.last = now
            series.count += count
            series.total += count
            self.totals[key.reason] += count
            if series.is_lasting and not was_lasting:
                lasting[key] = series
        return lasting

    def ongoing(self) -> dict[Failure, Series]:
        """Return the series whose outage hasn't ended."""
        return self.recent(QUIET_SECONDS)

    def recent(self, seconds: float = _FORGET_SECONDS) -> dict[Failure, Series]:
        """Return the series that have had a failure in the last ``seconds``."""
        start = self._clock() - seconds
        return {key: series for key, series in self._series.items() if series.last >= start}

    def _make_room(self, counts: Mapping[Failure, int]) -> None:
        """Remove old series, and those whose outage has ended if new ones need their quota."""
        now = self._clock()
        new = (key for key in counts if key not in self._series)
        wanted = Counter(quota for key in new for quota in _quotas(key))
        ended = [item for item in self._series.items() if now - item[1].last > QUIET_SECONDS]
        for key, series in ended:
            quotas = _quotas(key)
            is_in_the_way = any(self._sizes[each] + wanted[each] > quotas[each] for each in quotas)
            if now - series.last > _FORGET_SECONDS or (is_in_the_way and key not in counts):
                del self._series[key]
                self._sizes -= Counter(quotas.keys())

    def _key_with_room(self, failure: Failure) -> Failure:
        """Return the most specific series that exists or can be added."""
        for key in (failure, Failure(Key(failure.service.namespace, ""), "", failure.reason)):
            has_room = all(self._sizes[quota] < limit for quota, limit in _quotas(key).items())
            if key in self._series or has_room:
                return key
        return Failure(Key("", ""), "", failure.reason)


def _quotas(key: Failure) -> dict[tuple[str | None, bool], int]:
    """Map the quotas that a series counts against, the node's and its namespace's, to limits."""
    is_recovered = key.reason is Reason.RECOVERED
    quotas: dict[tuple[str | None, bool], int] = {
        (None, is_recovered): _MAX_RECOVERED if is_recovered else _MAX_FAILING
    }
    if key.service.name:
        quotas[key.service.namespace, is_recovered] = _MAX_PER_NAMESPACE
    return quotas
