"""Keep the table ``onenth-failover`` of one IP family in the kernel.

No failure of this table fails a sync of the Service rules. It is reported, and the whole table is
written again after a delay. The delay also grows while another program keeps changing the table.
A table that cannot be written is deleted, because its elements would not follow the Services.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Protocol

from agent.backoff import backoff_delay
from agent.errors import KernelError
from agent.failover import rules
from agent.failover.elements import Element, all_elements, node_elements, service_elements
from agent.state.model import FailoverLevel
from agent.sync.events import FailoverChecked

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from agent.state.destinations import Destinations
    from agent.state.model import Family
    from agent.sync.events import DestinationsChanged, ReportEvent

#: Seconds between two checks of the rules. A check costs nothing if no table has changed.
_CHECK_PERIOD = 1.0
#: Seconds from a write to the next one. Each write in a row doubles them.
_FIRST_DELAY = 0.5
_LONGEST_DELAY = 60.0
#: Seconds that the table must stay intact, so that the next write begins a new row.
_QUIET = 10.0


class TableKernel(Protocol):
    """The table of one family in the kernel. All methods raise KernelError."""

    @property
    def family(self) -> Family:
        """The IP family."""

    def replace(self, commands: str) -> None:
        """Apply the input of ``nft --file`` in one transaction."""

    def change(self, *, added: Collection[Element], removed: Collection[Element]) -> None:
        """Add and delete elements."""

    def delete(self) -> None:
        """Delete the table if it exists."""

    def rules_hash(self) -> bytes | None:
        """Return a hash of the rules; None if the table is missing or dormant."""

    def elements(self) -> set[Element]:
        """Return the elements of the sets that the agent fills."""

    def generation(self) -> int | None:
        """Return the number that rises with each change of any table."""

    def timeouts(self) -> Mapping[str, int]:
        """Return conntrack's timeouts for TCP in seconds."""


class TableSyncer:
    """Writes the table after the first sync, follows changes, and repairs drift."""

    def __init__(
        self,
        kernel: TableKernel,
        level: FailoverLevel,
        *,
        report: ReportEvent,
        clock: Callable[[], float],
        audit_period: float,
    ) -> None:
        self._kernel = kernel
        self._level = level
        self._report = report
        self._clock = clock
        self._audit_period = audit_period
        self._destinations: Destinations | None = None  # None before the first sync
        self._node_ips = frozenset[str]()
        self._timeouts: Mapping[str, int] = {}
        self._hash: bytes | None = None
        self._generation: int | None = None  # at the last check of the rules
        self._audited_generation: int | None = None  # at the last check of the elements
        self.is_intact = False  # the last write succeeded, and no drift was found since
        self._drift = ""
        self._writes = 0  # of the whole table, in a row
        self._written_at = self._write_at = self._check_at = self._audit_at = -math.inf

    def update(self, event: DestinationsChanged) -> None:
        """Write the elements that changed in a sync."""
        self._destinations = event.destinations
        if not self.is_intact:
            self.step()
        elif self._level is not FailoverLevel.NONE:
            self._write_changes(event)

    def step(self) -> None:
        """Check or write the table if that is due."""
        if self._destinations is None:
            return
        if self.is_intact and self._level is not FailoverLevel.NONE:
            try:
                drift = self._find_drift(self._destinations)
            except KernelError as error:
                drift = str(error)
            if drift:
                self._invalidate(drift)
        if not self.is_intact and self._clock() >= self._write_at:
            self._write_all(self._destinations)

    def _write_changes(self, event: DestinationsChanged) -> None:
        before = (destination for change in event.changes for destination in change.before)
        after = (destination for change in event.changes for destination in change.after)
        old = service_elements(before, self._level)
        new = service_elements(after, self._level)
        if event.destinations.node_ips != self._node_ips:
            old |= node_elements(self._node_ips)
            self._node_ips = event.destinations.node_ips
            new |= node_elements(self._node_ips)
        if old != new:
            try:
                self._kernel.change(added=new - old, removed=old - new)
            except KernelError as error:
                self._invalidate(str(error))
                self.step()

    def _find_drift(self, destinations: Destinations) -> str:
        """Return what differs from the last write, or nothing. Elements wait for the audit."""
        now = self._clock()
        if now >= self._check_at:
            self._check_at = now + _CHECK_PERIOD
            generation = self._kernel.generation()
            if generation != self._generation:
                self._generation = generation
                rules_hash = self._kernel.rules_hash()
                if rules_hash != self._hash:
                    return "rules changed" if rules_hash else "table missing or dormant"
        if now >= self._audit_at:
            self._audit_at = now + self._audit_period
            if self._kernel.timeouts() != self._timeouts:
                return "conntrack timeouts changed"
            generation = self._kernel.generation()
            if generation is None or generation != self._audited_generation:
                self._audited_generation = generation
                if self._kernel.elements() != all_elements(destinations, self._level):
                    return "elements changed"
        return ""

    def _invalidate(self, drift: str) -> None:
        self.is_intact = False
        self._drift = drift
        if self._clock() - self._written_at >= _QUIET:
            self._writes = 0
            self._write_at = self._clock()

    def _write_all(self, destinations: Destinations) -> None:
        error = ""
        try:
            if self._level is FailoverLevel.NONE:
                self._kernel.delete()
            else:
                self._replace(destinations)
        except KernelError as failure:
            error = str(failure)
            with contextlib.suppress(KernelError):  # the first error is the cause
                self._kernel.delete()
        self.is_intact = not error
        self._written_at = self._clock()
        delay = backoff_delay(self._writes, first=_FIRST_DELAY, longest=_LONGEST_DELAY)
        self._write_at = self._written_at + delay
        self._writes += 1
        self._audit_at = self._written_at + self._audit_period
        self._report(FailoverChecked(self._kernel.family, error=error, drift=self._drift))
        self._drift = ""

    def _replace(self, destinations: Destinations) -> None:
        self._timeouts = self._kernel.timeouts()
        self._kernel.replace(rules.replace_table(self._kernel.family, self._level, self._timeouts))
        self._hash = self._kernel.rules_hash()
        if self._hash is None:
            raise KernelError("another program deleted the table after it was written")
        self._node_ips = destinations.node_ips
        self._kernel.change(added=all_elements(destinations, self._level), removed=())
