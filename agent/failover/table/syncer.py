"""Keep one IP family's ``onenth-failover`` nftables table up to date in the kernel.

The table's rules are fixed; only set and map elements, such as the alternates, change with the
Services.

**Syncs of the Service rules never wait for this table to be rewritten.** nft writes the rules in
the background. The main loop only writes set elements, and splits long tasks into short steps. If a
write fails, we report the error and rewrite the whole table, after the same ``RecoveryBackoff`` as
for Service syncs. Only if nft itself keeps failing, as on an unsuitable kernel, does the delay
grow.

**An alternate is always an endpoint that the Service's own rules could select.** It is deleted
before the sync that removes the endpoint, and added only after a sync has succeeded. If the table's
contents are in doubt, all alternates are deleted, or failing that, the whole table. Alternates are
also deleted at shutdown, because whichever proxy runs next may not keep them up to date.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator

from agent.errors import KernelError
from agent.failover.table.auditor import TableAuditor
from agent.failover.table.element_syncer import ElementSyncer
from agent.failover.table.features import Feature
from agent.failover.table.kernel_protocol import TableKernel
from agent.failover.table.overflows import OverflowMonitor
from agent.failover.table.replacer import TableReplacer
from agent.proxy.sync.drift import Drift
from agent.proxy.sync.events import (
    AuditFailed,
    DestinationsChanged,
    DestinationsChanging,
    FailoverChecked,
    ReportEvent,
)
from agent.proxy.sync.scheduler import RecoveryBackoff


class _RewriteSchedule:
    """Decides when the next rewrite may start. All times are in seconds.

    Attributes:
        failures: How many attempts to write the table have failed since nft last succeeded.
    """

    def __init__(self, clock: Callable[[], float], max_delay: float) -> None:
        self.failures = 0
        self._clock = clock
        self._max_delay = max_delay
        self._backoff = RecoveryBackoff(clock)
        self._started_at = self._due_at = -math.inf

    @property
    def is_due(self) -> bool:
        return self._clock() >= self._due_at

    def request(self) -> None:
        if not self.failures:
            self._due_at = self._backoff.next_at()

    def record_start(self) -> None:
        self._started_at = self._clock()

    def record_end(self, *, has_failed: bool) -> None:
        now = self._clock()
        self._backoff.record(now - self._started_at)
        if has_failed:
            self.failures += 1
            delay = min(self.failures, self._max_delay)  # a second more after each failure
            self._due_at = max(now + delay, self._backoff.next_at())


class TableSyncer:
    """Writes the table after the first Service sync, keeps it up to date, and repairs drift.

    Kernel errors are passed to ``report`` as events instead of being raised. ``clock`` and
    ``audit_period`` are in seconds. ``missing`` holds the features already known to be missing.

    Attributes:
        is_intact: Whether the rules were written successfully, with no drift found since.
    """

    def __init__(
        self,
        kernel: TableKernel,
        *,
        report: ReportEvent,
        clock: Callable[[], float],
        audit_period: float,
        missing: Iterable[Feature] = (),
    ) -> None:
        self.is_intact = False
        self._kernel = kernel
        self._report = report
        self._rules = TableReplacer(kernel, missing)
        self._elements = ElementSyncer(kernel, clock)
        self._auditor = TableAuditor(
            kernel, self._rules, self._elements, clock=clock, period=audit_period
        )
        self._overflows = OverflowMonitor(kernel, report, clock)
        self._schedule = _RewriteSchedule(clock, max_delay=audit_period)
        self._is_synced = False  # whether any Service sync has succeeded yet
        self._is_writing = False  # from the start of nft until all elements are written
        self._has_unknown_alternates = True  # a killed agent may have left stale ones behind
        self._drift: str | None = None  # the reason for the next rewrite

    @property
    def failures(self) -> int:
        """How many attempts to write the table have failed since nft last succeeded."""
        return self._schedule.failures

    @property
    def can_reset(self) -> bool:
        """Whether the agent is able to reset clients' TCP connections to dead endpoints.

        Resets require raw sockets, an intact table, and kernel support for the nftables ``reject``
        statement, which sends the RST. Thread-safe.
        """
        return self.is_intact and not self._rules.missing & {Feature.REJECT, Feature.RAW_SOCKETS}

    @property
    def is_complete(self) -> bool:
        """Whether the table is intact, and the last rewrite has also filled its sets."""
        return self.is_intact and not self._is_writing

    def withdraw(self, event: DestinationsChanging) -> None:
        """Delete the alternates that an upcoming Service sync will make invalid."""
        with self._rewrite_on_error():
            self._elements.withdraw(event.changes)
        self._delete_unknown_alternates()

    def update(self, event: DestinationsChanged) -> None:
        """Update the set elements after a successful Service sync."""
        node = event.destinations.node
        if self._is_synced and node.service_cidrs != self._rules.node.service_cidrs:
            self.invalidate(self._drift or "")  # without a warning, as nobody modified the table
        self._rules.node = node
        self._is_synced = True
        self._auditor.services = len(event.destinations.services())
        with self._rewrite_on_error():
            self._elements.update(event.destinations, event.changes)

    def step(self) -> bool:
        """Do a small piece of any work that is due. Return whether to call again immediately."""
        if not self._is_synced:
            return False
        if self.is_complete:
            with self._rewrite_on_error():
                self._elements.write_pending()
                self._check()
        if self._is_writing or (not self.is_intact and self._schedule.is_due):
            self._write()
        return self.is_intact and self._elements.has_pending

    def find_drift(self) -> list[Drift]:
        """Audit the whole table. Call this if ``is_complete``. Raises KernelError on failure."""
        return self._auditor.find_drift()

    def stop(self) -> None:
        """Delete all alternates at shutdown.

        The table stays, so failed handshakes are still retried. Without alternates, the Service's
        own rules select the endpoint for each retry.
        """
        if self._is_synced:
            self._forget_table()

    @contextlib.contextmanager
    def _rewrite_on_error(self) -> Iterator[None]:
        """Catch a KernelError and schedule a rewrite, since the table's contents are unknown."""
        try:
            yield
        except KernelError as error:
            self.invalidate(str(error))

    def _check(self) -> None:
        """Run the checks that are due. A failed read is no reason to rewrite the table."""
        try:
            if drift := self._auditor.check():
                self.invalidate(drift)
            self._overflows.check()
        except KernelError as error:
            self._report(AuditFailed(self._kernel.family, error))

    def invalidate(self, drift: str) -> None:
        """Schedule a rewrite of the whole table. ``drift`` is the reason to log."""
        self._forget_table()
        self._drift = drift
        self._schedule.request()

    def _forget_table(self) -> None:
        self.is_intact = self._is_writing = False
        self._elements.forget_table()
        self._has_unknown_alternates = True
        self._delete_unknown_alternates()

    def _delete_unknown_alternates(self) -> None:
        """Flush the alternates if they may be stale. If that fails, delete the whole table.

        Errors are suppressed: if both requests fail, so will the next rewrite, which reports its
        error.
        """
        for delete in (self._kernel.delete_alternates, self._kernel.delete):
            if self._has_unknown_alternates:
                with contextlib.suppress(KernelError):
                    delete()
                    self._has_unknown_alternates = False

    def _write(self) -> None:
        """Start or continue a rewrite. When it ends, report the result and set the backoff."""
        error = None
        try:
            if not self._continue_writing():
                return
        except KernelError as failure:
            error = str(failure)
            with contextlib.suppress(KernelError):  # report the original error instead
                self._kernel.delete()
            self._forget_table()
        self._is_writing = False
        limitation = None if error else self._rules.limitation
        self._report(FailoverChecked(self._kernel.family, error, self._drift, limitation))
        self._drift = None
        self._auditor.postpone_audit()
        self._schedule.record_end(has_failed=bool(error))

    def _continue_writing(self) -> bool:
        """Do the next step of writing the whole table. Return whether the table is complete."""
        if not self._is_writing:
            self._is_writing = True
            self._schedule.record_start()
            self._rules.start()

        # Once nft has finished, start filling the sets.
        if not self.is_intact:
            if not self._rules.is_done():
                return False
            self.is_intact = True
            self._has_unknown_alternates = False
            self._schedule.failures = 0
            self._elements.fill_new_table()
        self._elements.write_pending()
        return not self._elements.has_pending
