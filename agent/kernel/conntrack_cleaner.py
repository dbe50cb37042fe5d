"""Delete stale conntrack entries in a background thread after each rule sync.

Two kinds of entries are stale: UDP flows to a Service that don't lead to a current endpoint, and
unanswered TCP or SCTP connection attempts made before their Service address had DNAT rules.

The agent's main loop passes the current endpoints to the thread, and doesn't wait for the cleanup.
If the endpoints change during a scan of the UDP entries, the scan continues with the new endpoints
instead of restarting, so frequent changes can't keep it from finishing. A second scan then rechecks
the entries that were read before the change.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from itertools import chain, islice
from typing import TYPE_CHECKING

from agent import logs
from agent.errors import KernelError
from agent.kernel import conntrack
from agent.kernel.worker import Worker, retry_seconds
from agent.state.udp_flows import FormerEndpoints
from agent.sync.events import FlowsChanged

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from agent.state.model import Family, SocketAddress
    from agent.state.udp_flows import UdpTable
    from agent.sync.events import SyncEvent

#: Maximum number of entries to process at a time, and to delete in one netlink batch.
_BATCH_SIZE = 128
#: Once cleanups have been failing for this long, retries no longer cover earlier changes. Those
#: would otherwise pile up forever on a node whose conntrack table can't be read.
_MAX_BACKLOG_SECONDS = 600.0
_FAILURE_EVENT = "cannot delete stale conntrack entries, retrying"


class ConntrackCleaner(Worker):
    """Cleans the conntrack table of the network namespace in which its thread was started.

    Args:
        measure: Called after each cleanup, even a failed one, with the IP family, the duration in
            seconds and the number of entries deleted.
    """

    cpu_share = 0.5

    def __init__(self, measure: Callable[[Family, float, int], None]) -> None:
        super().__init__("conntrack", _FAILURE_EVENT)
        self._measure = measure
        self._lock = threading.Lock()
        self._endpoints: dict[Family, UdpTable] = {}
        self._new_targets: defaultdict[Family, set[SocketAddress]] = defaultdict(set)
        self._former: defaultdict[Family, FormerEndpoints] = defaultdict(FormerEndpoints)
        self._udp_changed: set[Family] = set()  # families whose UDP entries need a new scan
        self._pending: set[Family] = set()
        self._retries = 0
        self._failing_since: dict[Family, float] = {}

    def observe(self, event: SyncEvent) -> None:
        """Record the endpoints in a ``FlowsChanged`` event and wake the thread. Ignore others."""
        if not isinstance(event, FlowsChanged):
            return
        family, endpoints = event
        with self._lock:
            before = self._endpoints.get(family)
            if before is None or endpoints.is_restored:
                self._udp_changed.add(family)
            if before is not None and before.flows != endpoints.flows:
                self._udp_changed.add(family)
                self._former[family].add(before, endpoints)
            self._former[family].inherited |= endpoints.inherited
            self._endpoints[family] = endpoints
            self._new_targets[family] |= endpoints.new_targets
            self._pending.add(family)
            self._retries = 0
        self.wake()

    def step(self) -> float | None:
        """Clean each IP family that has changed, or whose last cleanup failed.

        A failure is logged instead of raised. Raising would make the whole thread back off, which
        would delay the other IP family and the cleanup after the next endpoint change.

        Returns:
            The retry delay in seconds if any family is still pending, or else None.
        """
        with self._lock:
            families = self._pending
            self._pending = set()
            retry = retry_seconds(self._retries)
            self._retries += 1
        for family in families:
            self._clean(family, retry)
        return retry if self._pending else None

    def _clean(self, family: Family, retry: float) -> None:
        started = time.monotonic()
        deleted = 0
        try:
            for number in chain(self._delete_unanswered(family), self._delete_stale(family)):
                deleted += number
        except KernelError as error:
            with self._lock:
                self._udp_changed.add(family)
                self._pending.add(family)
                if started - self._failing_since.setdefault(family, started) > _MAX_BACKLOG_SECONDS:
                    self._former.pop(family, None)
                    self._new_targets.pop(family, None)
            logs.get().warning(
                _FAILURE_EVENT, family=family.value, error=str(error), retry_seconds=retry
            )
        else:
            self._failing_since.pop(family, None)
        self._measure(family, time.monotonic() - started, deleted)
        if deleted:
            logs.get().info("stale conntrack entries deleted", family=family.value, count=deleted)

    def _delete_unanswered(self, family: Family) -> Iterator[int]:
        """Delete unanswered entries that predate the DNAT rules for a new TCP or SCTP address.

        NAT is decided on a connection's first packet, so retransmissions bypass the new rules for
        as long as the entry exists. Yields the number of entries deleted in each batch.
        """
        with self._lock:
            targets = self._new_targets.pop(family, set())
            node_ips = self._endpoints[family].node_ips
        if not targets:
            return

        def is_new(entry: conntrack.ConntrackEntry) -> bool:
            ip, port = entry.destination
            is_node_port = ip in node_ips and (entry.protocol, "", port) in targets
            return is_node_port or (entry.protocol, ip, port) in targets

        entries = filter(is_new, conntrack.unanswered_without_dnat(family))
        try:
            while batch := list(islice(entries, _BATCH_SIZE)):
                yield conntrack.delete(family, batch)
        except KernelError:
            with self._lock:
                self._new_targets[family] |= targets
            raise

    def _delete_stale(self, family: Family) -> Iterator[int]:
        """Delete stale UDP entries if a scan is needed, yielding the number deleted per batch."""
        with self._lock:
            if family not in self._udp_changed:
                return
            self._udp_changed.discard(family)
            former = self._former.pop(family, FormerEndpoints())
        if not self._endpoints[family] and not former:
            return
        try:
            yield from self._scan_udp(family, former)
        except KernelError:
            with self._lock:
                self._former[family].merge(former)
            raise

    def _scan_udp(self, family: Family, former: FormerEndpoints) -> Iterator[int]:
        """Scan the UDP entries once and delete stale ones, yielding the number deleted per batch.

        ``former`` holds the endpoints that Service addresses used to have. Without it, we couldn't
        recognize flows to addresses that no longer belong to any Service.
        """
        entries = conntrack.connections(family, "udp")
        while not self.is_stopping:
            batch = list(islice(entries, _BATCH_SIZE))
            if not batch:
                break
            current = self._endpoints[family]
            stale = [
                entry
                for entry in batch
                if former.is_stale(current, entry.destination, entry.endpoint)
            ]
            if stale:
                yield conntrack.delete(family, stale)
