"""Track which of the failover table's sets have recently been too full to take an element."""

import math
from collections.abc import Callable, Mapping

from agent.failover.table import sets
from agent.failover.table.kernel_protocol import TableKernel
from agent.proxy.sync.events import FailoverSetsChecked, ReportEvent

#: How often to check for set overflows, and how long a set is reported as full after one.
_CHECK_SECONDS = 5.0
_FULL_SECONDS = 60.0


class OverflowMonitor:
    """Reports which sets have overflowed in the last minute, whenever that list changes."""

    def __init__(
        self, kernel: TableKernel, report: ReportEvent, clock: Callable[[], float]
    ) -> None:
        self._kernel = kernel
        self._report = report
        self._clock = clock
        self._overflows: Mapping[str, int] = {}
        self._full_until: dict[str, float] = {}  # set name -> when to stop reporting it as full
        self._check_at = -math.inf

    def check(self) -> None:
        """Read the overflow counters if that is due. Raises KernelError on failure."""
        now = self._clock()
        if now < self._check_at:
            return
        self._check_at = now + _CHECK_SECONDS

        overflows = self._kernel.overflows()
        full_until = {name: until for name, until in self._full_until.items() if until > now}
        for name, packets in overflows.items():
            if packets > self._overflows.get(name, 0):
                full_until[name] = now + _FULL_SECONDS
        if full_until.keys() != self._full_until.keys():
            essential = tuple(sorted(full_until.keys() - sets.TALLIES.values()))
            uncounted = tuple(reason for reason, name in sets.TALLIES.items() if name in full_until)
            self._report(FailoverSetsChecked(self._kernel.family, essential, uncounted))
        self._overflows = overflows
        self._full_until = full_until
