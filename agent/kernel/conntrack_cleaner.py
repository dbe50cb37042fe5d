"""Delete the conntrack entries that disagree with the Services, in background threads.

NAT is decided on a flow's first packet, so an entry outlives the rules that created it. After a
sync that can have made entries stale, a *cleaner* scans conntrack and compares each entry with the
current ``Destinations``. The main loop doesn't wait for that. If the endpoints change during a
scan, it continues with the new ones, and a second scan rechecks the entries before that point.

Established TCP and SCTP connections are left alone, because they end by themselves.
"""

from __future__ import annotations

import threading
import time
from abc import abstractmethod
from collections import defaultdict
from itertools import islice
from typing import TYPE_CHECKING

from agent import logs
from agent.errors import KernelError
from agent.kernel import conntrack
from agent.kernel.worker import Worker, retry_seconds
from agent.state.model import FailoverLevel
from agent.sync.events import DestinationsChanged

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Sequence

    from agent.kernel.conntrack import ConntrackEntry
    from agent.state.destinations import Destination, DestinationChange, Destinations
    from agent.state.model import Family, SocketAddress
    from agent.sync.events import SyncEvent

    #: Called after each scan with the IP family, its duration in seconds and the entries deleted.
    Measure = Callable[[Family, float, int], None]

_FAILURE_EVENT = "cannot delete stale conntrack entries, retrying"
#: Maximum number of entries to delete, or to read again, in one netlink batch.
_BATCH_SIZE = 32
#: Once scans have been failing for this long, retries no longer cover earlier changes. Those would
#: otherwise pile up forever on a node whose conntrack table can't be read.
_MAX_BACKLOG_SECONDS = 600.0
_DNS_PORT = 53
#: How long a handshake gets to complete before its entry is deleted, and how many share that wait.
_GRACE_SECONDS = 0.2
_MAX_WAITING = 10_000


class _Cleaner(Worker):
    """Scans the conntrack table of the network namespace in which its thread was started."""

    cpu_share = 0.5

    def __init__(self, name: str, measure: Measure) -> None:
        super().__init__(name, _FAILURE_EVENT)
        self._measure = measure
        self._lock = threading.Lock()
        #: The events that call for a scan. They are only removed once one has succeeded.
        self._pending: dict[Family, list[DestinationsChanged]] = defaultdict(list)
        self._failing_since: dict[Family, float] = {}
        self._retries = 0

    def observe(self, event: SyncEvent) -> None:
        """Wake the thread if a sync may have made entries stale. Ignore other events."""
        if not isinstance(event, DestinationsChanged):
            return
        changes = list(filter(self._is_relevant, event.changes))
        if changes or event.is_restored:
            with self._lock:
                self._pending[event.family].append(event._replace(changes=changes))
                self._retries = 0
            self.wake()

    def step(self) -> float | None:
        """Scan each IP family that has changed. Return the delay until a retry, if one is needed.

        A failure is logged instead of raised. Raising would make the whole thread back off, which
        would delay the other IP family and the cleanup after the next change.
        """
        with self._lock:
            pending = {family: list(events) for family, events in self._pending.items() if events}
            retry = retry_seconds(self._retries)
            self._retries += 1

        for family, events in pending.items():
            started = time.monotonic()
            if self._scan(family, events, retry):
                self._failing_since.pop(family, None)
                done = len(events)
            else:
                failing_for = started - self._failing_since.setdefault(family, started)
                done = len(events) - 1 if failing_for > _MAX_BACKLOG_SECONDS else 0
            with self._lock:
                del self._pending[family][:done]
        return retry if self._failing_since else None

    def _scan(self, family: Family, events: Sequence[DestinationsChanged], retry: float) -> bool:
        """Delete the stale entries, and return whether that succeeded."""
        log = logs.get().bind(family=family.value)
        started = time.monotonic()
        deleted = 0
        former = [port for event in events for change in event.changes for port in change.before]
        try:
            for batch in self._stale(family, events[-1].destinations, former):
                deleted += conntrack.delete(family, batch) if batch else 0
                if self.is_stopping:
                    break
        except KernelError as error:
            log.warning(_FAILURE_EVENT, error=str(error), retry_seconds=retry)
            return False
        finally:
            self._measure(family, time.monotonic() - started, deleted)
            if deleted:
                log.info("stale conntrack entries deleted", count=deleted)
        return True

    @abstractmethod
    def _is_relevant(self, change: DestinationChange) -> bool:
        """Return whether a Service's change can make this cleaner's kind of entry stale."""

    @abstractmethod
    def _stale(
        self, family: Family, current: Destinations, former: Sequence[Destination], /
    ) -> Iterator[list[ConntrackEntry]]:
        """Yield the stale entries in batches. ``former`` has the changed ports as they were."""


class UdpCleaner(_Cleaner):
    """Deletes stale UDP flows, which would never expire while the client keeps sending.

    A flow to a Service port is stale unless it leads to a ready or serving endpoint. Traffic
    policies are ignored, to leave working flows alone. Any translated flow to an unused port of a
    cluster IP is stale. A flow to any other address may have been translated by another program, so
    it is only stale if it leads to an endpoint that a Service has just had at that address.

    An ejected node may be back in seconds, so flows to it are kept unless their Service is at
    ``full``, by its annotation or by the node's ``level``. DNS is the exception: its flows are over
    once the reply arrives, so an entry would only send a later query from the same source port to
    the ejected endpoint.
    """

    def __init__(self, measure: Measure, level: FailoverLevel) -> None:
        super().__init__("conntrack-udp", measure)
        self._level = level

    def _is_relevant(self, change: DestinationChange) -> bool:
        return list(_with_protocol(change.before, "udp")) != list(
            _with_protocol(change.after, "udp")
        )

    def _stale(
        self, family: Family, current: Destinations, former: Sequence[Destination]
    ) -> Iterator[list[ConntrackEntry]]:
        former_at: dict[SocketAddress, list[Destination]] = defaultdict(list)
        for port in _with_protocol(former, "udp"):
            for address in port.port.socket_addresses:
                former_at[address].append(port)

        def is_stale(entry: ConntrackEntry) -> bool:
            ip, port = entry.destination
            if destination := current.at("udp", entry.destination):
                if not destination.serving and ip in current.node_ips:
                    # An external IP without endpoints has no DNAT rule, so a node port applies.
                    destination = current.at("udp", ("", port)) or destination
                is_ejected = entry.endpoint[0] in destination.ejected and self._moves(destination)
                return is_ejected or not destination.serves(entry.endpoint)
            if current.is_cluster_ip(ip):
                return entry.endpoint != entry.destination
            ports = former_at.get(("udp", ip, port), [])
            if ip in current.node_ips:
                ports = ports + former_at.get(("udp", "", port), [])
            return any(destination.serves(entry.endpoint) for destination in ports)

        if current.services() or former_at:
            yield from _batches(filter(is_stale, conntrack.connections(family, "udp")))

    def _moves(self, destination: Destination) -> bool:
        port = destination.port
        return port.port == _DNS_PORT or port.failover_on(self._level) is FailoverLevel.FULL


class UntranslatedCleaner(_Cleaner):
    """Deletes the TCP and SCTP connection attempts that began before their Service had DNAT rules.

    Such an entry has no DNAT, so it blackholes every retransmission, and only expires two minutes
    after the last one.
    """

    def __init__(self, measure: Measure) -> None:
        super().__init__("conntrack-untranslated", measure)

    def _is_relevant(self, change: DestinationChange) -> bool:
        return not _translated(change.after) <= _translated(change.before)

    def _stale(
        self, family: Family, current: Destinations, _former: Sequence[Destination]
    ) -> Iterator[list[ConntrackEntry]]:
        entries = conntrack.unanswered_without_dnat(family) if current.services() else ()
        return _batches(
            entry
            for entry in entries
            if entry.protocol != "udp" and current.at(entry.protocol, entry.destination)
        )


class UnansweredCleaner(_Cleaner):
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
        self, family: Family, current: Destinations, _former: Sequence[Destination]
    ) -> Iterator[list[ConntrackEntry]]:
        def is_stale(entry: ConntrackEntry) -> bool:
            destination = current.at("tcp", entry.destination)
            return destination is not None and not destination.selects(entry.endpoint)

        entries = filter(is_stale, conntrack.dnat_entries(family, "tcp", replied=False))
        for waiting in _batches(entries, _MAX_WAITING):
            if not self.sleep_unless_stopped(_GRACE_SECONDS):
                return
            with_data = self._fast_open(family)
            for batch in _batches(
                entry
                for entry in waiting
                if (*conntrack.client_of(family, entry), *entry.destination) not in with_data
            ):
                yield list(filter(is_stale, conntrack.still_unanswered(family, batch)))


def _batches(
    entries: Iterable[ConntrackEntry], size: int = _BATCH_SIZE
) -> Iterator[list[ConntrackEntry]]:
    remaining = iter(entries)
    while batch := list(islice(remaining, size)):
        yield batch


def _with_protocol(destinations: Iterable[Destination], *protocols: str) -> Iterator[Destination]:
    return (destination for destination in destinations if destination.port.protocol in protocols)


def _translated(destinations: Iterable[Destination]) -> set[tuple[SocketAddress, bool, bool]]:
    """Return the TCP and SCTP addresses that have endpoints, and for which kinds of traffic."""
    return {
        (address, bool(destination.internal), bool(destination.external))
        for destination in _with_protocol(destinations, "tcp", "sctp")
        if destination.selected
        for address in destination.port.socket_addresses
    }


def _selected_tcp_endpoints(destinations: Iterable[Destination]) -> set[tuple[str, str]]:
    """Return ``(Service port name, ip:port)`` for each TCP endpoint that gets new connections."""
    return {
        (destination.port.port_name, endpoint.address)
        for destination in _with_protocol(destinations, "tcp")
        for endpoint in destination.selected
    }
