"""Delete the conntrack entries of unanswered TCP SYNs that were DNATed to a removed endpoint.

Such an entry lives for two minutes. Until it expires, the kernel keeps sending the client's
retransmissions to the removed endpoint, along with any later connection that reuses the source
port.

A healthy handshake is briefly unanswered too, and its endpoint can look removed: it may be
draining, or so new that it is in the rules but not yet known to this thread. Deleting the entry
after the SYN-ACK would reset the connection. Each entry therefore gets a grace period, and is
checked again just before it is deleted.

An entry is kept if its SYN is known to have carried data (TCP Fast Open): the endpoint may have
processed the data already, and the client would replay it to the next endpoint. This exception
applies only when onenth's optional failover feature is enabled, because we rely on that feature's
nftables rules to record which SYNs carried data.
"""

from __future__ import annotations

import time
from itertools import islice
from typing import TYPE_CHECKING

from agent import logs
from agent.errors import KernelError
from agent.kernel import conntrack
from agent.kernel.worker import Worker

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable

    from agent.state.destinations import Destination, Destinations
    from agent.state.model import Family
    from agent.sync.events import DestinationsChanged

#: How long a handshake gets to complete before its entry is deleted.
_GRACE_SECONDS = 0.2
#: A scan collects up to this many entries at a time, then sleeps for one shared grace period.
_MAX_WAITING = 10_000
#: Maximum number of entries to recheck and delete in one netlink batch.
_BATCH_SIZE = 32


class UnansweredCleaner(Worker):
    """A background thread that scans conntrack after each sync that removes TCP endpoints.

    Args:
        measure: Called after each scan with the IP family, the duration in seconds, and the number
            of entries deleted.
        fast_open_connections: Returns the connections whose unanswered SYN carried data, as
            ``(client IP, client port, destination IP, destination port)``.
    """

    cpu_share = 0.05
    # Clients retransmit a SYN at most once per second, so more frequent scans would gain little.
    min_delay_seconds = 0.9

    def __init__(
        self,
        measure: Callable[[Family, float, int], None],
        fast_open_connections: Callable[[Family], Container[tuple[str | int, ...]]],
    ) -> None:
        super().__init__("unanswered", "cannot delete unanswered conntrack entries, retrying")
        self._measure = measure
        self._fast_open_connections = fast_open_connections
        self._pending: dict[Family, Destinations] = {}

    def update(self, event: DestinationsChanged, *, is_first: bool) -> None:
        """Schedule a scan if a sync has taken any TCP endpoint out of load balancing.

        The first sync (``is_first``) always triggers a scan, because endpoints may have been
        removed while the agent wasn't running.
        """
        changes = (change for change in event.changes if change.before)
        removed = (
            _selected_tcp_endpoints(change.before) - _selected_tcp_endpoints(change.after)
            for change in changes
        )
        if is_first or any(removed):
            self._pending[event.family] = event.destinations
            self.wake()

    def step(self) -> None:
        """Run each IP family's pending scan. A scan that raises KernelError stays pending."""
        for family in list(self._pending):
            destinations = self._pending.pop(family)
            try:
                self._clean(family, destinations)
            except KernelError:
                self._pending[family] = destinations
                raise

    def _clean(self, family: Family, destinations: Destinations) -> None:
        def is_stale(entry: conntrack.ConntrackEntry) -> bool:
            destination = destinations.at("tcp", entry.destination)
            return destination is not None and not destination.selects(entry.endpoint)

        started = time.monotonic()
        deleted = 0
        entries = filter(is_stale, conntrack.dnat_entries(family, "tcp", replied=False))
        while waiting := list(islice(entries, _MAX_WAITING)):
            if not self.sleep_unless_stopped(_GRACE_SECONDS):
                break
            started += _GRACE_SECONDS  # exclude the wait from the reported duration
            candidates = self._exclude_fast_open(family, waiting)
            for first in range(0, len(candidates), _BATCH_SIZE):
                unanswered = conntrack.still_unanswered(
                    family, candidates[first : first + _BATCH_SIZE]
                )
                if stale := list(filter(is_stale, unanswered)):
                    deleted += conntrack.delete(family, stale)

        self._measure(family, time.monotonic() - started, deleted)
        if deleted:
            text = "unanswered conntrack entries deleted"
            logs.get().info(text, family=family.value, count=deleted)

    def _exclude_fast_open(
        self, family: Family, entries: Iterable[conntrack.ConntrackEntry]
    ) -> list[conntrack.ConntrackEntry]:
        with_data = self._fast_open_connections(family)
        return [
            entry
            for entry in entries
            if (*conntrack.client_of(family, entry), *entry.destination) not in with_data
        ]


def _selected_tcp_endpoints(destinations: Iterable[Destination]) -> set[tuple[str, str]]:
    """Return ``(Service port name, ip:port)`` for each TCP endpoint that gets new connections."""
    return {
        (destination.port.port_name, endpoint.address)
        for destination in destinations
        if destination.port.protocol == "tcp"
        for endpoint in destination.selected
    }
