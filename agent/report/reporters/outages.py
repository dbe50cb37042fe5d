"""The record of which Services fail their clients, why, and since when.

There is one series, as in Prometheus, for each Service port and reason. An *outage* is a run of its
failures without a quiet minute in between.

Tenants decide how many Services fail, so the number of series is bounded. A failure that finds no
room is counted without the Service's name or, if necessary, without its namespace too. Outages
that outlive their series are kept in a history, which is bounded as well.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from agent.proxy.cluster.objects import Key
from agent.proxy.state.failures import (
    OUTAGE_REASONS,
    Failure,
    Reason,
    first_named,
    severity,
    take_turns,
)
from agent.report.status.document import QUIET_SECONDS
from agent.text import group_by

#: A series is removed after this long without a failure.
_FORGET_SECONDS = 900.0
#: How long the history keeps an outage, and how many it keeps in all and per series.
_HISTORY_SECONDS = 3600.0
_MAX_HISTORY = 400
_MAX_HISTORY_PER_SERIES = 3
#: An outage is worth announcing once this much time separates its first and latest failure.
_LASTING_SECONDS = 30.0
#: Each lesser reason has limits of its own. One dead node causes retries at hundreds of Services,
#: and one scan as many wrong ports, which would crowd out the real failures.
_MAX_PER_NAMESPACE = 20
_MAX_FAILING = 400
_MAX_LESSER = 100

#: A namespace or None for the node, and a lesser reason or None for all others.
type _Quota = tuple[str | None, Reason | None]


@dataclass
class Series:
    """The ``total`` of a series, and its latest outage, which has had ``count`` failures.

    ``overlaps_ejection`` says whether any of those happened while a node was ejected.
    """

    since: float
    last: float
    count: int = 0
    total: int = 0
    clients: tuple[str, ...] = ()
    endpoints: tuple[str, ...] = ()
    overlaps_ejection: bool = False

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
        self._sizes: Counter[_Quota] = Counter()  # series per quota
        self._history: list[tuple[Failure, Series]] = []

    def add(self, counts: Mapping[Failure, int], *, during_ejection: bool) -> dict[Failure, Series]:
        """Record new failures, and return the outages that have just become lasting ones."""
        now = self._clock()
        known = len(self._history)
        self._make_room(counts)
        lasting = {}
        for failure, count in counts.items():
            key = self._key_with_room(failure)
            if key not in self._series:
                self._series[key] = Series(now, now)
                self._sizes.update(_quotas(key).keys())

            series = self._series[key]
            if now - series.last > QUIET_SECONDS:
                self._history.append((key, series))
                series = self._series[key] = Series(now, now, total=series.total)
            was_lasting = series.is_lasting
            series.last = now
            series.count += count
            series.total += count
            series.clients = first_named((*failure.clients, *series.clients))
            series.endpoints = first_named((*failure.endpoints, *series.endpoints))
            series.overlaps_ejection |= during_ejection
            self.totals[key.reason] += count
            if series.is_lasting and not was_lasting:
                lasting[key] = series
        if len(self._history) > known:
            self._trim_history()
        return lasting

    def ongoing(self) -> dict[Failure, Series]:
        """Return the series whose outage hasn't ended."""
        return self.recent(QUIET_SECONDS)

    def ended(self) -> list[tuple[Failure, Series]]:
        """Return the outages that have ended within the last hour."""
        now = self._clock()
        outages = *self._series.items(), *self._history
        return [each for each in outages if QUIET_SECONDS < now - each[1].last <= _HISTORY_SECONDS]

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
                self._history.append((key, self._series.pop(key)))
                self._sizes -= Counter(quotas.keys())

    def _trim_history(self) -> None:
        """Keep the largest outages, so that stray failures can't push out the one that mattered."""
        start = self._clock() - _HISTORY_SECONDS
        recent = [each for each in self._history if each[1].last >= start]
        recent.sort(key=lambda each: (-each[1].count, -each[1].last))
        groups = group_by(recent, lambda each: each[0]).values()
        kept = [each for group in groups for each in group[:_MAX_HISTORY_PER_SERIES]]
        kept = take_turns(
            kept, lambda each: (-severity(each[0].reason),), lambda each: each[0].service.namespace
        )
        self._history = kept[:_MAX_HISTORY]

    def _key_with_room(self, failure: Failure) -> Failure:
        """Return the most specific series that exists or can be added."""
        for key in (failure, Failure(Key(failure.service.namespace, ""), "", failure.reason)):
            has_room = all(self._sizes[quota] < limit for quota, limit in _quotas(key).items())
            if key in self._series or has_room:
                return key
        return Failure(Key("", ""), "", failure.reason)


def _quotas(key: Failure) -> dict[_Quota, int]:
    """Map the quotas that a series counts against, the node's and its namespace's, to limits."""
    lesser = None if key.reason in OUTAGE_REASONS else key.reason
    quotas: dict[_Quota, int] = {(None, lesser): _MAX_LESSER if lesser else _MAX_FAILING}
    if key.service.name:
        quotas[key.service.namespace, lesser] = _MAX_PER_NAMESPACE
    return quotas
