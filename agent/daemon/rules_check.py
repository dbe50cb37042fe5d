"""Tell the health checks whether the node has Service rules at all.

A successful sync proves that it does, unless Services are quarantined. Otherwise, only the kernel
knows: a rebooted node has no rules, whereas a restarted agent finds the previous ones in place.
"""

from __future__ import annotations

import itertools
import math
from typing import TYPE_CHECKING

from agent import logs
from agent.errors import KernelError, ReadError
from agent.sync.events import Synced

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.modes.interface import ProxyMode
    from agent.serve.health import HealthState
    from agent.sync.events import SyncEvent


class RulesCheck:
    """Keeps ``health.found_rules`` up to date.

    It reads the kernel every ``period`` seconds and, until it finds rules, after every sync.
    The rules of any proxy mode count, because they serve traffic until the agent replaces them.
    """

    def __init__(self, health: HealthState, modes: Sequence[ProxyMode], period: float) -> None:
        self._health = health
        self._modes = modes
        self._period = period
        self._next_check_at = -math.inf

    def observe(self, event: SyncEvent) -> None:
        """Make the check due after a sync, unless it has already found rules."""
        if isinstance(event, Synced) and not self._health.found_rules:
            self._next_check_at = -math.inf
            # Otherwise, the agent would be ready while the other Services' health checks fail.
            if event.outcome.quarantined:
                self.step()

    def step(self) -> None:
        """Run the check if it is needed and due."""
        health = self._health
        if health.is_fully_synced:
            health.found_rules = True
        elif health.monotonic() >= self._next_check_at:
            health.found_rules = self._find_rules()
            self._next_check_at = health.monotonic() + self._period

    def _find_rules(self) -> bool:
        """Read the kernel. If a read fails and the others find no rules, keep the last result."""
        has_failed = False
        for family, mode in itertools.product(self._health.families, self._modes):
            try:
                if mode.has_services(family):
                    return True
            except (KernelError, ReadError) as error:
                logs.get().warning("cannot check for Service rules, retrying", error=str(error))
                has_failed = True
        return has_failed and self._health.found_rules
