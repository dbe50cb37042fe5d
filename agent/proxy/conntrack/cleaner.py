"""Delete the conntrack entries that disagree with the Services, in background threads.

NAT is decided on a flow's first packet, so an entry outlives the rules that created it. After a
sync that can have made entries stale, a thread scans conntrack and compares each entry with the
current ``Destinations``. The main loop doesn't wait for that. If the endpoints change during a
scan, it continues with the new ones, and a second scan rechecks the entries before that point.

Established TCP and SCTP connections are left alone, because they end by themselves. UDP flows
don't, and have their own module, ``udp_cleaner``.
"""

import itertools
import threading
import time
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence

from agent import logs
from agent.addresses import Family, SocketAddress
from agent.errors import KernelError
from agent.linux import conntrack
from agent.linux.conntrack import ConntrackEntry
from agent.linux.worker import Worker, retry_seconds
from agent.proxy.state.destinations import DestinationChange, Destinations, PortEndpoints
from agent.proxy.sync.events import DestinationsChanged, RulesMissing, SyncEvent

#: Called after each scan with the IP family, its duration in seconds and the entries deleted.
Measure = Callable[[Family, float, int], None]

_FAILURE_EVENT = "cannot delete stale conntrack entries, retrying"
#: Maximum number of entries to read again in one netlink batch.
_BATCH_SIZE = 32
#: Once scans have been failing for this long, retries no longer cover earlier changes. Those would
#: otherwise pile up forever on a node whose conntrack table can't be read.
_MAX_BACKLOG_SECONDS = 600.0
#: How long an entry gets to see a reply before it is deleted: a handshake with a removed endpoint,
#: and a flow that may be exempt from the Service rules.
_HANDSHAKE_GRACE_SECONDS = 0.2
_REPLY_GRACE_SECONDS = 4.0
#: How many entries share one such wait.
_MAX_WAITING = 10_000


class Cleaner(Worker):
    """Scans the conntrack table of the network namespace in which its thread was started."""

    cpu_share = 0.5
    #: When missing rules call for a scan, even if no Service has changed.
    _scans_after = frozenset({RulesMissing.UNTIL_NOW, RulesMissing.UNTIL_REPAIR})

    def __init__(self, name: str, measure: Measure) -> None:
        super().__init__(name, _FAILURE_EVENT)
        self._measure = measure
        self._lock = threading.Lock()
        #: The events that call for a scan. They are only removed once one has succeeded.
        self._pending: dict[Family, list[DestinationsChanged]] = defaultdict(list)
        self._retries = 0

    def observe(self, event: SyncEvent) -> None:
        """Wake the thread if a sync may have made entries stale. Ignore other events."""
        if not isinstance(event, DestinationsChanged):
            return
        changes = list(filter(self._is_relevant, event.changes))
        if changes or event.rules_missing in self._scans_after:
            with self._lock:
                self._pending[event.family].append(event._replace(changes=changes))
                self._retries = 0
            self.wake()

    def run_once(self) -> float | None:
        """Scan each IP family that has changed. Return the delay until a retry, if one is needed.

        A failure is logged instead of raised. Raising would make the whole thread back off, which
        would delay the other IP family and the cleanup after the next change.
        """
        with self._lock:
            pending = {family: list(events) for family, events in self._pending.items() if events}
            retry = retry_seconds(self._retries)
            self._retries += 1

        has_failed = False
        for family, events in pending.items():
            try:
                self._scan(family, events)
            except KernelError as error:
                logs.get().warning(
                    _FAILURE_EVENT, family=family.value, error=str(error), retry_seconds=retry
                )
                has_failed = True
                failing_for = self.record_failure(family.value, error)
                done = len(events) - 1 if failing_for > _MAX_BACKLOG_SECONDS else 0
            else:
                self.record_success(family.value)
                done = len(events)
            with self._lock:
                del self._pending[family][:done]
        return retry if has_failed else None

    def _scan(self, family: Family, events: Sequence[DestinationsChanged]) -> None:
        """Delete the stale entries. Raises KernelError."""
        log = logs.get().bind(family=family.value)
        started = time.monotonic()
        deleted = 0
        try:
            for batch in self._stale(family, events[-1].destinations, events):
                deleted += conntrack.delete(family, batch) if batch else 0
                if self.is_stopping:
                    break
        finally:
            self._measure(family, time.monotonic() - started, deleted)
            if deleted:
                log.info("stale conntrack entries deleted", count=deleted)

    def _after_grace(
        self, entries: Iterable[ConntrackEntry], seconds: float
    ) -> Iterator[Sequence[ConntrackEntry]]:
        """Yield the entries in large groups, each ``seconds`` after it was read."""
        for waiting in itertools.batched(entries, _MAX_WAITING, strict=False):
            if not self.sleep_unless_stopped(seconds):
                return
            yield waiting

    @abstractmethod
    def _is_relevant(self, change: DestinationChange, /) -> bool:
        """Return whether a Service's change can make this cleaner's kind of entry stale."""

    @abstractmethod
    def _stale(
        self, family: Family, current: Destinations, events: Sequence[DestinationsChanged], /
    ) -> Iterator[Sequence[ConntrackEntry]]:
        """Yield the stale entries in batches. ``events`` are those that called for the scan."""


class UntranslatedCleaner(Cleaner):
    """Deletes the TCP and SCTP handshakes that began while their Service had no DNAT rules.

    Such an entry has no DNAT, so it blackholes every later packet, and each of those renews it.
    """

    def __init__(self, measure: Measure) -> None:
        super().__init__("conntrack-untranslated", measure)

    def _is_relevant(self, change: DestinationChange) -> bool:
        return not _translated(change.after) <= _translated(change.before)

    def _stale(
        self, family: Family, current: Destinations, _events: Sequence[DestinationsChanged]
    ) -> Iterator[Sequence[ConntrackEntry]]:
        def is_stale(entry: ConntrackEntry) -> bool:
            return entry.protocol != "udp" and _missed_dnat(entry, current)

        if current.services():
            entries = conntrack.connections(family, dnat=False, replied=False)
            yield from in_batches(filter(is_stale, entries))


class PeriodicCleaner(Cleaner):
    """Deletes the flows that may have begun while another program had flushed the rules.

    If that program restored its own copy, the agent finds no drift, so any commit calls for a scan
    within a sync period. The kernel filters these dumps, so they are cheap enough to repeat.

    Usually nothing was flushed, and a flow without DNAT is one that an administrator has exempted.
    Its reply may be on the way, so it gets a few seconds to arrive.
    """

    _scans_after = frozenset({RulesMissing.POSSIBLY})

    def __init__(self, measure: Measure) -> None:
        super().__init__("conntrack-periodic", measure)

    def _is_relevant(self, _change: DestinationChange, /) -> bool:
        return False

    def _stale(
        self, family: Family, current: Destinations, _events: Sequence[DestinationsChanged]
    ) -> Iterator[Sequence[ConntrackEntry]]:
        def is_stale(entry: ConntrackEntry) -> bool:
            return _missed_dnat(entry, current)

        def is_with_the_wrong_server(entry: ConntrackEntry) -> bool:
            destination = current.at("udp", entry.destination)
            if destination is None or works_without_dnat(entry, current):
                return False
            # A server on the node may keep its flows for as long as no endpoint could answer.
            is_wanted = destination.selected or entry.destination[0] not in current.host_ips
            return bool(is_wanted) and is_stale(entry)

        if not current.services():
            return
        unanswered = filter(is_stale, conntrack.connections(family, dnat=False, replied=False))
        for waiting in self._after_grace(unanswered, _REPLY_GRACE_SECONDS):
            yield from _still_stale(family, waiting, is_stale)

        # Read these last, so that they include the flows that got a reply in the meantime.
        answered = conntrack.connections(family, "udp", dnat=False, replied=True)
        yield from in_batches(filter(is_with_the_wrong_server, answered))


class UnansweredCleaner(Cleaner):
    """Deletes unanswered TCP handshakes with an endpoint that no longer gets new connections.

    For two minutes, such an entry would send the client's retransmissions to the removed endpoint,
    along with any later connection that reuses the source port.

    A healthy handshake is briefly unanswered too, and its endpoint can look removed: it may be
    draining, or so new that it is in the rules but not yet in ``Destinations``. Deleting the entry
    after the SYN-ACK would reset the connection. Each entry therefore gets a grace period, and is
    checked again just before it is deleted.

    ``fast_open`` returns the connections whose SYN is known to have carried data, as ``(client IP,
    client port, destination IP, destination port)``. They are kept: the endpoint may have processed
    the data already, and the client would replay it to the next one.
    """

    cpu_share = 0.05
    # Clients retransmit a SYN at most once per second, so more frequent scans would gain little.
    min_delay_seconds = 0.9

    def __init__(
        self, measure: Measure, fast_open: Callable[[Family], Container[tuple[str | int, ...]]]
    ) -> None:
        super().__init__("conntrack-unanswered", measure)
        self._fast_open = fast_open

    def _is_relevant(self, change: DestinationChange) -> bool:
        return not _selected_tcp_endpoints(change.before) <= _selected_tcp_endpoints(change.after)

    def _stale(
        self, family: Family, current: Destinations, _events: Sequence[DestinationsChanged]
    ) -> Iterator[Sequence[ConntrackEntry]]:
        def is_stale(entry: ConntrackEntry) -> bool:
            destination = current.at("tcp", entry.destination)
            return destination is not None and not destination.selects(entry.endpoint)

        entries = filter(is_stale, conntrack.connections(family, "tcp", dnat=True, replied=False))
        for waiting in self._after_grace(entries, _HANDSHAKE_GRACE_SECONDS):
            with_data = self._fast_open(family)
            without_data = (
                entry
                for entry in waiting
                if (*conntrack.client_of(family, entry), *entry.destination) not in with_data
            )
            yield from _still_stale(family, without_data, is_stale)


def in_batches(entries: Iterable[ConntrackEntry]) -> Iterator[Sequence[ConntrackEntry]]:
    """Group entries for deletion."""
    return itertools.batched(entries, conntrack.DELETIONS_PER_BATCH, strict=False)


def _still_stale(
    family: Family, entries: Iterable[ConntrackEntry], is_stale: Callable[[ConntrackEntry], bool]
) -> Iterator[Sequence[ConntrackEntry]]:
    """Read entries again, and yield batches of those that are still unanswered and stale."""
    for batch in itertools.batched(entries, _BATCH_SIZE, strict=False):
        yield list(filter(is_stale, conntrack.still_unanswered(family, batch)))


def _missed_dnat(entry: ConntrackEntry, current: Destinations) -> bool:
    """Return whether an entry without DNAT goes to a Service that would have translated it."""
    destination = current.at(entry.protocol, entry.destination)
    # An external IP can also be its own endpoint, which needs no translation.
    return destination is not None and not destination.serves(entry.endpoint)


def works_without_dnat(entry: ConntrackEntry, current: Destinations) -> bool:
    """Return whether a UDP flow without DNAT gets replies from the server that it is meant for.

    An administrator may have exempted it, so that it reaches the real load balancer, or the entry
    may be another program's view of it, in a conntrack zone of its own. Deleting it would end the
    session. But at the node's IPs, a local server may have answered in the Service's place, and at
    a cluster IP, a router that answers DNS for any address. If such a flow is exempt after all, its
    next packet recreates the same entry.
    """
    ip = entry.destination[0]
    is_ours = ip in current.host_ips or current.owner_of(ip) is not None
    return conntrack.is_established(entry) and not (is_ours and conntrack.is_in_default_zone(entry))


def with_protocol(
    destinations: Iterable[PortEndpoints], *protocols: str
) -> Iterator[PortEndpoints]:
    """Yield the Service ports that use one of ``protocols``."""
    return (destination for destination in destinations if destination.port.protocol in protocols)


def _translated(destinations: Iterable[PortEndpoints]) -> set[tuple[SocketAddress, bool, bool]]:
    """Return the TCP and SCTP addresses that have endpoints, and for which kinds of traffic."""
    return {
        (address, bool(destination.internal), bool(destination.external))
        for destination in with_protocol(destinations, "tcp", "sctp")
        if destination.selected
        for address in destination.port.socket_addresses
    }


def _selected_tcp_endpoints(destinations: Iterable[PortEndpoints]) -> set[tuple[str, str]]:
    """Return ``(Service port name, ip:port)`` for each TCP endpoint that gets new connections."""
    return {
        (destination.port.port_name, endpoint.address)
        for destination in with_protocol(destinations, "tcp")
        for endpoint in destination.selected
    }
