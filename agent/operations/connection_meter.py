"""Measure new and established connections per endpoint, for ``onenth top`` and the metrics."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec

from agent.errors import KernelError
from agent.failover.kernel.table import ejected_endpoints, read_refusals, retried_connects
from agent.inspect.connection_stats import ConnectionStats, Row
from agent.kernel import sysctl
from agent.kernel.conntrack import client_of, seconds_left, translated, unanswered_translated
from agent.state.model import Family, SocketAddress

if TYPE_CHECKING:
    from agent.modes.interface import ProxyMode

Connections = Callable[[Family], Iterable[tuple[SocketAddress, SocketAddress]]]

#: A connection counts as unanswered after so many seconds. A retry replaces it after one second.
_PATIENCE = 0.2
#: An unanswered entry can outlast its client by minutes. It marks its endpoint for so many seconds,
#: as a refusal does.
_RECENT = 10
#: The sysctls with the timeout that an unanswered entry starts with.
_TIMEOUTS = {
    "tcp": "net/netfilter/nf_conntrack_tcp_timeout_syn_sent",
    "udp": "net/netfilter/nf_conntrack_udp_timeout",
}


class Reading(msgspec.Struct, frozen=True):
    """All service ports at one moment.

    Attributes:
        seconds: since the last reading; 0 for the first one.
        rows: service ports, in no order.
        not_counted: the reason if established connections are unknown.
    """

    seconds: float
    rows: list[Row]
    not_counted: str = ""


class ConnectionMeter:
    """Reads the counters of the rules, and connection tracking."""

    def __init__(
        self,
        mode: ProxyMode,
        families: Iterable[Family],
        connections: Connections | None = translated,
        *,
        since_written: bool,
        with_failures: bool = False,
    ) -> None:
        """Read nothing yet.

        Args:
            mode: the proxy mode that has the rules.
            families: the IP families to read.
            connections: returns established connections; None leaves them out.
            since_written: include connections from before the first reading.
            with_failures: also read unanswered connections, and refusing and ejected endpoints.
        """
        self._mode = mode
        self._with_failures = with_failures
        self._connections = connections
        self._stats = {
            family: ConnectionStats(family.value, since_written=since_written)
            for family in families
        }
        self._last: float | None = None

    def read(self) -> Reading:
        """Read everything once.

        Raises:
            ReadError: the counters cannot be read.
            HostError: a tool or a privilege is missing.
        """
        for family, stats in self._stats.items():
            stats.update(self._mode.counters(family))
            if self._with_failures:
                stats.set_ejected(ejected_endpoints(family))
                stats.set_refusals(*read_refusals(family, _RECENT))
        now = time.monotonic()
        seconds = 0.0 if self._last is None else now - self._last
        self._last = now
        not_counted = self._count(self._connections) if self._connections else "not requested"
        rows = [row for stats in self._stats.values() for row in stats.rows(seconds)]
        return Reading(seconds, rows, not_counted)

    def _count(self, connections: Connections) -> str:
        """Count established connections and return the error, if any."""
        error = ""
        for family, stats in self._stats.items():
            try:
                stats.count_established(connections(family))
                if self._with_failures:
                    stats.count_unanswered(_unanswered(family))
            except KernelError as failure:
                error = str(failure)
        return error


def _unanswered(family: Family) -> Iterator[tuple[SocketAddress, SocketAddress, bool]]:
    """Yield the connections that lack an answer in two readings, so not those in a round trip.

    Each has its destination, its endpoint, and whether it is recent. Only the remaining time shows
    the age of an entry. So an attempt with a short timeout looks old, and needs its own test.
    """
    before = {identity for identity, _ in unanswered_translated(family)}
    if not before:
        return
    timeouts = {protocol: sysctl.read_int(name) or 0 for protocol, name in _TIMEOUTS.items()}
    retried = retried_connects(family)
    time.sleep(_PATIENCE)
    for identity, entry in unanswered_translated(family):
        if identity in before:
            protocol = entry.protocol
            left = seconds_left(entry)
            is_attempt = left <= 1 and (*client_of(family, entry), *entry.destination) in retried
            is_recent = is_attempt or timeouts.get(protocol, 0) - left <= _RECENT
            yield (protocol, *entry.destination), (protocol, *entry.endpoint), is_recent
