"""Delete stale connection tracking entries after each sync, in a thread.

The sync thread submits the present endpoints and continues at once. The newest endpoints decide
about each entry, also in a pass over the table that began before. So a pass always reaches the end
of the table, however often endpoints change, and another one follows for what it read too early.
Between two passes the thread sleeps for as long as the last one used the processor, because a sync
needs the interpreter, too.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from itertools import chain, islice
from typing import TYPE_CHECKING

from agent import logs
from agent.kernel import conntrack
from agent.kernel.errors import KernelError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from agent.state.model import Family
    from agent.state.udp_flows import Target, UdpTable

#: Entries in memory at a time, and most deletions in one request.
_BATCH = 128
_FIRST_RETRY = 1.0
_LONGEST_RETRY = 60.0
_METRIC = "kubeproxy_conntrack_reconciler"


class ConntrackCleaner:
    """Cleans the table of the network namespace in which it was started."""

    def __init__(self, measure: Callable[[str, float, str], None]) -> None:
        self._measure = measure  # updates a metric of a family
        self._changed = threading.Condition()
        self._endpoints: dict[Family, UdpTable] = {}
        self._new_targets: defaultdict[Family, set[Target]] = defaultdict(set)
        self._udp_changed: set[Family] = set()  # since the last pass over UDP entries
        self._due: dict[Family, float] = {}
        self._retries: dict[Family, float] = {}
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="conntrack", daemon=True)

    def start(self) -> None:
        """Start the thread, in the caller's network namespace."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread after the request that it is sending."""
        with self._changed:
            self._stopping = True
            self._changed.notify()
        if self._thread.is_alive():
            self._thread.join()

    def submit(self, family: Family, endpoints: UdpTable) -> None:
        """Set the present endpoints; entries that lead elsewhere are deleted soon."""
        with self._changed:
            before = self._endpoints.get(family)
            if before is None or before.flows != endpoints.flows:
                self._udp_changed.add(family)
            self._endpoints[family] = endpoints
            self._new_targets[family] |= endpoints.new_targets
            self._due[family] = 0.0
            self._retries.pop(family, None)
            self._changed.notify()

    def _run(self) -> None:
        not_before = 0.0
        while (family := self._next(not_before)) is not None:
            started = time.thread_time()
            self._clean(family)
            not_before = time.monotonic() + time.thread_time() - started

    def _next(self, not_before: float) -> Family | None:
        """Wait for the next family that is due, and for a time; None at the end."""
        with self._changed:
            while not self._stopping:
                family = min(self._due, key=self._due.__getitem__, default=None)
                if family is None:
                    self._changed.wait()
                    continue
                seconds = max(self._due[family], not_before) - time.monotonic()
                if seconds <= 0:
                    del self._due[family]
                    return family
                self._changed.wait(seconds)
        return None

    def _clean(self, family: Family) -> None:
        started, deleted = time.monotonic(), 0
        try:
            for number in chain(self._delete_unanswered(family), self._delete_stale(family)):
                deleted += number
        except KernelError as error:
            retry = min(self._retries.get(family, _FIRST_RETRY / 2) * 2, _LONGEST_RETRY)
            with self._changed:
                self._udp_changed.add(family)
                self._retries[family] = retry
                self._due.setdefault(family, time.monotonic() + retry)
            text = "cannot delete stale conntrack entries, retrying"
            logs.get().warning(text, family=family.value, error=str(error), retry_seconds=retry)
        self._measure(f"{_METRIC}_sync_duration_seconds", time.monotonic() - started, family.value)
        self._measure(f"{_METRIC}_deleted_entries_total", deleted, family.value)
        if deleted:
            logs.get().info("stale conntrack entries deleted", family=family.value, number=deleted)

    def _delete_unanswered(self, family: Family) -> Iterator[int]:
        """Delete the entries of clients that called a new target before it had rules."""
        with self._changed:
            targets = frozenset(self._new_targets[family])
        if not targets:
            return
        entries = (
            entry
            for entry in conntrack.unanswered(family)
            if (entry.protocol, *entry.destination) in targets
        )
        while batch := list(islice(entries, _BATCH)):
            yield conntrack.delete(family, batch)
        with self._changed:
            self._new_targets[family] -= targets

    def _delete_stale(self, family: Family) -> Iterator[int]:
        """Delete UDP entries in one pass over the table, and yield their numbers."""
        if not self._endpoints[family] or family not in self._udp_changed:
            return
        self._udp_changed.discard(family)
        entries = conntrack.connections(family, "udp")
        while not self._stopping and (batch := list(islice(entries, _BATCH))):
            is_stale = self._endpoints[family].is_stale
            stale = [entry for entry in batch if is_stale(entry.destination, entry.endpoint)]
            if stale:
                yield conntrack.delete(family, stale)
