"""What is known about other programs' changes to our tables, and the budget for finding out more.

"Drift" in ARCHITECTURE.md describes the policy that the proxy modes and failover share.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

#: The share of a core for each kind of check whose cost grows with the number of Services.
_CPU_SHARE = 0.025


class ForeignChanges(msgspec.Struct):
    """What other programs have touched in one IP family. Our rules there may still be intact."""

    chains: set[tuple[str, str]] = set()  # as (table, chain)
    tables: set[str] = set()  # tables with a change that isn't specific to a chain
    #: Whether anything else may have changed too, for example because notifications were lost.
    is_incomplete: bool = False
    #: Whether there is more to the loss than a gap during one of our own writes.
    is_loss_unexplained: bool = False

    def update(self, other: ForeignChanges) -> None:
        """Add the changes in ``other``."""
        self.chains |= other.chains
        self.tables |= other.tables
        self.is_incomplete |= other.is_incomplete
        self.is_loss_unexplained |= other.is_loss_unexplained


class CpuBudget:
    """Spaces out the runs of a task according to the CPU time of the last one.

    Both clocks return seconds. Without ``cpu_clock``, elapsed time counts as CPU time.
    """

    def __init__(
        self, clock: Callable[[], float], cpu_clock: Callable[[], float] | None = None
    ) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock or clock
        self.reset()

    def is_available(self, share: float = _CPU_SHARE, min_interval: float = 0.0) -> bool:
        """Return whether another run keeps the task within ``share`` of a core."""
        return self._clock() >= self._started_at + max(self._cost / share, min_interval)

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        """Wrap a run of the task."""
        self._started_at, cpu_at_start = self._clock(), self._cpu_clock()
        try:
            yield
        finally:
            # The CPU clock overcounts if another thread's child process exits in the meantime.
            self._cost = min(self._cpu_clock() - cpu_at_start, self._clock() - self._started_at)

    def reset(self) -> None:
        """Forget the cost of the last run."""
        self._started_at = self._clock()
        self._cost = 0.0
