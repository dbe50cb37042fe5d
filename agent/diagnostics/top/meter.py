"""Measure connections per endpoint, for ``onenth top``.

The rules tell us each Service port's endpoints, and conntrack which one a connection ended up at.
Counters on the rules would credit the first choice, even if failover then retried with another.

A connection counts as served once it has had a reply, and as unanswered until then. Some UDP
protocols never reply, so if no endpoint of a UDP port does, all of its flows count as served too.
Conntrack keeps a closed connection for 10 to 120 s, or until its client reuses the port. Where a
reading may have missed some for either reason, it marks its figures as lower bounds.

The failover table tells us which endpoints have refused connections, and which are ejected. The
agent tells us which Services fail their clients.
"""

import functools
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from agent.addresses import Family, SocketAddress
from agent.diagnostics.readers.reader import RuleReader
from agent.diagnostics.top.failover import (
    ejected_endpoints,
    failing_services,
    refusing_endpoints,
    retryable_connections,
)
from agent.diagnostics.top.port_reuse import PortReuse
from agent.diagnostics.top.reading import Reading
from agent.diagnostics.top.statistics import Counts, Row, build_row
from agent.linux import conntrack, sysctl
from agent.linux.conntrack import ConntrackEntry
from agent.text import group_by

#: How long a connection must go without a reply to count as unanswered. This has to be well under
#: one second, because after a second the client retransmits its SYN. Failover then selects an
#: endpoint again, which replaces the conntrack entry that we were watching.
_REPLY_WAIT_SECONDS = 0.2
#: How long an unanswered or refused connection counts as evidence that its endpoint is failing. A
#: limit is needed because a conntrack entry can remain for minutes after the client has given up.
_RECENT_SECONDS = 10
_UDP_TIMEOUT_SYSCTL = "net/netfilter/nf_conntrack_udp_timeout"
_CLOSED_STATES = {"time_wait", "close"}


class ConnectionMeter:
    """Takes successive readings of the rules and conntrack, and derives rates from them.

    Its methods raise KernelError if the rules, conntrack or the failover table can't be read, and
    HostError if a required binary or privilege is missing.

    Args:
        reader: Reads the rules of the active proxy mode.
        families: The IP families to measure.
        is_wanted: Selects Service ports by their ``namespace/name:port``. None selects all.
        max_idle: How many Service ports without connections or failing endpoints to show in each
            family, or None for all. Reading their endpoints is most of the work in a large cluster.
    """

    def __init__(
        self,
        reader: RuleReader,
        families: Iterable[Family],
        is_wanted: Callable[[str], bool] | None = None,
        max_idle: int | None = None,
    ) -> None:
        self._reader = reader
        self._is_wanted = is_wanted
        self._max_idle = max_idle
        self._traffic = {family: _Traffic(family) for family in families}

    def start(self) -> None:
        """Note the current connections, so that the first reading has rates."""
        for family, traffic in self._traffic.items():
            traffic.start(self._wanted(self._reader.services(family)) if self._is_wanted else None)

    def read(self) -> Reading:
        """Take a reading, with rates averaged over the time since the previous call."""
        self._reader.forget()
        rows: list[Row] = []
        seconds, hidden = 0.0, 0
        for family, traffic in self._traffic.items():
            if services := self._reader.services(family):
                traffic.update(services, self._wanted(services) if self._is_wanted else None)
                shown = list(self._rows(family, services))
                rows += shown
                seconds = traffic.seconds
                hidden += len(set(services.values()).difference(row.service for row in shown))

        is_wanted = self._is_wanted or bool
        failing = tuple(each for each in failing_services() if is_wanted(each.target))
        return Reading(seconds, rows, hidden, failing)

    def _wanted(self, services: Mapping[SocketAddress, str]) -> dict[SocketAddress, str]:
        return {key: name for key, name in services.items() if (self._is_wanted or bool)(name)}

    def _rows(self, family: Family, services: Mapping[SocketAddress, str]) -> Iterator[Row]:
        traffic = self._traffic[family]
        by_ip = ejected_endpoints(family)
        ejected = {name: by_ip[ip] for (_, ip, _), name in services.items() if ip in by_ip}
        refusing = defaultdict(set)
        for ip, port, endpoint in refusing_endpoints(family, _RECENT_SECONDS):
            refusing[_service_at(services, "tcp", (ip, port))].add(endpoint)

        shown = set(self._wanted(services).values())
        if self._max_idle is not None:
            idle = sorted(shown.difference(traffic.counts, ejected, refusing))
            shown.difference_update(idle[self._max_idle :])
        destinations = self._reader.destinations(family, lambda each: each.service in shown)
        served = (each for each in destinations if each.all_endpoints)
        for name, group in group_by(served, lambda each: each.service).items():
            yield build_row(
                family.value,
                group,
                traffic.counts.get(name, {}),
                seconds=traffic.seconds,
                ejected=ejected.get(name, ()),
                refusing=refusing[name],
                lower_bounds=traffic.lower_bounds.get(name, ()),
            )


class _Traffic:
    """Follows one IP family's connections from one dump of conntrack to the next.

    Attributes:
        counts: The latest counts, by Service port and then by endpoint.
        lower_bounds: ``Row.lower_bounds``, by Service port.
        seconds: The time between the last two dumps, or 0 after the first.
    """

    def __init__(self, family: Family) -> None:
        self.counts: dict[str, dict[conntrack.Address, Counts]] = {}
        self.lower_bounds: dict[str, tuple[str, ...]] = {}
        self.seconds = 0.0
        self._family = family
        self._port_reuse = PortReuse(family)
        self._dumped_at: float | None = None
        self._finished_at = 0.0
        self._has_totals = False
        #: Maps each known connection to its seconds left if it was closed, or else to None. The key
        #: is a hash of its ``identity``, which takes a quarter of the memory.
        self._known: dict[int, int | None] = {}

    def start(self, destinations: Collection[SocketAddress] | None) -> None:
        """Note the connections to ``destinations``, or to any if None, without counting them."""
        self._dumped_at = time.monotonic()
        for entry, state, left in conntrack.answered_dnat(self._family, destinations):
            self._known[self._key(entry)] = left if state in _CLOSED_STATES else None
            self._port_reuse.add(entry, is_new=False)
        flows = conntrack.connections(
            self._family, "udp", dnat=True, replied=False, destinations=destinations
        )
        self._known |= {self._key(flow): None for flow in flows if flow.protocol == "udp"}
        self._finished_at = time.monotonic()

    def update(
        self, services: Mapping[SocketAddress, str], destinations: Collection[SocketAddress] | None
    ) -> None:
        """Count the connections to ``destinations``, given each one's Service port."""
        now = time.monotonic()
        self.seconds, self._dumped_at = now - (self._dumped_at or now), now
        before, self._known = self._known, {}
        counts: defaultdict[str, defaultdict[conntrack.Address, Counts]]
        counts = defaultdict(lambda: defaultdict(Counts))
        service_at = functools.cache(functools.partial(_service_at, services))

        pause = int(now - self._finished_at)  # each timer has run down by at least this much
        expired = {state for state, timeout in _timeouts().items() if timeout < self.seconds}
        undercounted = set()
        self._port_reuse.begin_dump()

        def count_served(entry: ConntrackEntry, service: str, state: str, left: int) -> None:
            key = self._key(entry)
            if key in self._known:  # a dump can repeat entries while the table changes
                return
            is_closed = state in _CLOSED_STATES
            self._known[key] = left if is_closed else None

            # A client may reuse a closed connection's port. The entry then reopens, or its timer
            # starts over. Its ID is no help, as the kernel tends to reuse that too.
            was_left = before.get(key, -1)
            is_new = was_left is not None and (not is_closed or left > was_left - pause)
            own = counts[service][entry.endpoint]
            own.new += is_new
            own.total += is_new or not self._has_totals
            own.established += state == "established"

            # If an entry like this one expires between two dumps, others may have come and gone.
            is_short_lived = (state if is_closed else entry.protocol) in expired
            if self._port_reuse.add(entry, is_new=is_new) or is_short_lived:
                undercounted.add(service)

        for entry, state, left in conntrack.answered_dnat(self._family, destinations):
            count_served(entry, service_at(entry.protocol, entry.destination), state, left)

        replying = set(counts)
        for entry, is_evidence in _unanswered(self._family, destinations):
            service = service_at(entry.protocol, entry.destination)
            own = counts[service][entry.endpoint]
            own.unanswered += 1
            own.is_silent |= is_evidence
            if entry.protocol == "udp" and service not in replying:
                count_served(entry, service, "", 0)

        for service in set(services.values()).intersection(self.counts):
            for endpoint, earlier in self.counts[service].items():
                counts[service][endpoint].total += earlier.total
        self.counts, self._has_totals = dict(counts), True
        self._finished_at = time.monotonic()

        # A total never makes up for what it has missed. The first dump has no interval to miss.
        self.lower_bounds = {name: ("total",) for name in self.lower_bounds if name in counts}
        if self.seconds:
            self.lower_bounds |= dict.fromkeys(undercounted, ("per_second", "total"))

    def _key(self, entry: ConntrackEntry) -> int:
        return hash(conntrack.identity(self._family, entry))


def _service_at(
    services: Mapping[SocketAddress, str], protocol: str, destination: conntrack.Address
) -> str:
    """Return the Service port that owns an address or node port, or an empty string."""
    ip, port = destination
    return services.get((protocol, ip, port)) or services.get((protocol, "", port), "")


def _timeouts() -> dict[str, int]:
    """Return conntrack's timeouts in seconds, for each TCP state and for ``udp``."""
    return {**sysctl.tcp_timeouts(), "udp": sysctl.read_int(_UDP_TIMEOUT_SYSCTL) or 0}


def _unanswered(
    family: Family, destinations: Collection[SocketAddress] | None
) -> Iterator[tuple[ConntrackEntry, bool]]:
    """Yield each unanswered connection, and whether it suggests that its endpoint is failing.

    Conntrack is dumped twice, a short time apart, to skip connections whose reply is in flight.

    A connection is no evidence that its endpoint is failing if it has been idle for over
    ``_RECENT_SECONDS``, or if the endpoint recently replied to other clients but not to this one,
    which suggests a NetworkPolicy.
    """
    dump = functools.partial(
        conntrack.connections, family, dnat=True, replied=False, destinations=destinations
    )
    before = {conntrack.identity(family, entry) for entry in dump()}
    if not before:
        return

    timeouts = _timeouts()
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

    yield from zip(entries, map(is_evidence, entries), strict=True)


def _served_clients(
    family: Family, endpoints: Collection[tuple[str, int]], timeouts: Mapping[str, int]
) -> dict[tuple[str, int], set[str]]:
    """Map each of the endpoints that has replied recently to the client IPs it replied to."""
    served: dict[tuple[str, int], set[str]] = {}
    for entry in conntrack.connections(family, dnat=True, replied=True) if endpoints else ():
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
