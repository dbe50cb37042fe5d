"""Measure connections per endpoint, for ``onenth top``.

New connections are counted from the rules' packet counters. Established connections and
*unanswered* ones (those that have had no reply) are counted from conntrack.

The failover table tells us which endpoints have refused connections, and which are ejected. The
agent tells us which Services fail their clients.
"""

import functools
import operator
import time
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.top.failover import (
    ejected_endpoints,
    failing_services,
    refusing_endpoints,
    retryable_connections,
)
from agent.diagnostics.top.statistics import ConnectionStats, Row, Unanswered
from agent.errors import KernelError
from agent.linux import conntrack, sysctl
from agent.report.agent_status import FailingService
from agent.text import group_by

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

    from agent.addresses import Family, SocketAddress
    from agent.diagnostics.readers.reader import RuleReader
    from agent.linux.conntrack import ConntrackEntry

#: How long a connection must go without a reply to count as unanswered. This has to be well under
#: one second, because after a second the client retransmits its SYN. Failover then selects an
#: endpoint again, which replaces the conntrack entry that we were watching.
_REPLY_WAIT_SECONDS = 0.2
#: How long an unanswered or refused connection counts as evidence that its endpoint is failing. A
#: limit is needed because a conntrack entry can remain for minutes after the client has given up.
_RECENT_SECONDS = 10
_UDP_TIMEOUT_SYSCTL = "net/netfilter/nf_conntrack_udp_timeout"
_PATH = operator.attrgetter("protocol", "destination", "endpoint")


class Reading(msgspec.Struct, frozen=True):
    """A snapshot of the connection statistics of all Service ports.

    Attributes:
        seconds: The time since the previous reading, or 0 for the first.
        rows: The statistics for each Service port.
        not_counted: Why connections weren't counted from conntrack, or empty if they were.
        hidden: The number of Service ports that were left out, counted in each IP family.
        failing_services: The Service ports at which connections failed in the last minute.
    """

    seconds: float
    rows: list[Row]
    not_counted: str = msgspec.field(default="", name="connections")
    hidden: int = 0
    failing_services: tuple[FailingService, ...] = ()


class ConnectionMeter:
    """Takes successive readings of the rule counters and conntrack, and derives rates from them.

    Args:
        reader: Reads the counters of the active proxy mode.
        families: The IP families to measure.
        with_conntrack: Whether to count established and unanswered connections.
        since_written: If True, totals include every connection since the rules were written. If
            False, they start from zero at the first reading.
        is_wanted: Selects Service ports by their ``namespace/name:port``. None selects all.
    """

    def __init__(
        self,
        reader: RuleReader,
        families: Iterable[Family],
        *,
        with_conntrack: bool,
        since_written: bool,
        is_wanted: Callable[[str], bool] | None = None,
    ) -> None:
        self._reader = reader
        self._with_conntrack = with_conntrack
        self._is_wanted = is_wanted
        self._stats = {
            family: ConnectionStats(family.value, since_written=since_written)
            for family in families
        }
        self._last: float | None = None

    def start(self) -> None:
        """Read only the counters, as the baseline for the next reading's rates."""
        self._update()

    def read(self) -> Reading:
        """Take a reading, with rates averaged over the time since the previous call.

        Raises:
            KernelError: The counters can't be read.
            HostError: A required binary or privilege is missing.
            KernelError: The failover table can't be read.
        """
        seconds, hidden = self._update()
        for family, stats in self._stats.items():
            stats.set_ejected(ejected_endpoints(family))
            stats.set_refusals(refusing_endpoints(family, _RECENT_SECONDS))

        not_counted = self._count() if self._with_conntrack else "not requested"
        rows = [row for stats in self._stats.values() for row in stats.rows(seconds)]
        is_wanted = self._is_wanted or bool
        failing = tuple(each for each in failing_services() if is_wanted(each.target))
        return Reading(seconds, rows, not_counted, hidden, failing)

    def _update(self) -> tuple[float, int]:
        """Read the counters, and return a reading's ``seconds`` and ``hidden``."""
        hidden = 0
        for family, stats in self._stats.items():
            counters = self._reader.counters(family, self._is_wanted)
            stats.update(counters)
            if self._is_wanted:
                hidden += sum(not self._is_wanted(name) for name in set(counters.services.values()))

        now = time.monotonic()
        seconds = 0.0 if self._last is None else now - self._last
        self._last = now
        return seconds, hidden

    def _count(self) -> str:
        """Update the conntrack-based counts. Return the last error message, or an empty string."""
        error = ""
        for family, stats in self._stats.items():
            destinations = stats.destinations(self._is_wanted) if self._is_wanted else None
            try:
                stats.count_established(conntrack.established_dnat(family, destinations))
                stats.count_unanswered(_unanswered(family, destinations))
            except KernelError as failure:
                error = str(failure)
        return error


def _unanswered(
    family: Family, destinations: Collection[SocketAddress] | None
) -> Iterator[Unanswered]:
    """Count the unanswered connections from each destination to each of its endpoints.

    Conntrack is dumped twice, a short time apart, to skip connections whose reply is in flight.

    A connection is no evidence that its endpoint is failing if it has been idle for over
    ``_RECENT_SECONDS``, or if the endpoint recently replied to other clients but not to this one,
    which suggests a NetworkPolicy.
    """
    dump = functools.partial(
        conntrack.dnat_entries, family, replied=False, destinations=destinations
    )
    before = {conntrack.identity(family, entry) for entry in dump()}
    if not before:
        return

    timeouts = {**sysctl.tcp_timeouts(), "udp": sysctl.read_int(_UDP_TIMEOUT_SYSCTL) or 0}
    retryable = retryable_connections(family)
    time.sleep(_REPLY_WAIT_SECONDS)
    entries = [
        entry
        for entry in dump()
        # For TCP, require SYN_SENT. If conntrack first sees a connection after its handshake, it
        # also marks the entry as unreplied, even though the endpoint accepted the connection.
        if conntrack.identity(family, entry) in before
        and (entry.protocol != "tcp" or conntrack.tcp_state(entry) == "syn_sent")
    ]

    served = _served_clients(family, {entry.endpoint for entry in entries}, timeouts)

    def is_evidence(entry: ConntrackEntry) -> bool:
        # Count a connection that failover may still retry as recent. ``_is_recent`` would mistake
        # it for an old one, because failover shortens the timeout of its conntrack entry.
        awaits_retry = (
            entry.protocol == "tcp"
            and conntrack.seconds_left(entry) <= 1
            and (*conntrack.client_of(family, entry), *entry.destination) in retryable
        )
        if not (awaits_retry or _is_recent(entry, timeouts)):
            return False
        clients = served.get(entry.endpoint)
        return clients is None or conntrack.client_of(family, entry)[0] in clients

    for (protocol, destination, endpoint), group in group_by(entries, _PATH).items():
        yield Unanswered(
            (protocol, *destination),
            (protocol, *endpoint),
            len(group),
            is_unresponsive=any(map(is_evidence, group)),
        )


def _served_clients(
    family: Family, endpoints: Collection[tuple[str, int]], timeouts: Mapping[str, int]
) -> dict[tuple[str, int], set[str]]:
    """Map each of the endpoints that has replied recently to the client IPs it replied to."""
    served: dict[tuple[str, int], set[str]] = {}
    for entry in conntrack.dnat_entries(family, replied=True) if endpoints else ():
        if entry.endpoint in endpoints and _is_recent(entry, timeouts):
            served.setdefault(entry.endpoint, set()).add(conntrack.client_of(family, entry)[0])
    return served


def _is_recent(entry: ConntrackEntry, timeouts: Mapping[str, int]) -> bool:
    """Return whether a conntrack entry has seen a packet recently.

    Each packet resets the entry's timer to the value in ``timeouts`` for its TCP state or protocol.
    The idle time is therefore that value minus the time left on the timer.
    """
    state = conntrack.tcp_state(entry) if entry.protocol == "tcp" else entry.protocol
    return timeouts.get(state, 0) - conntrack.seconds_left(entry) <= _RECENT_SECONDS
