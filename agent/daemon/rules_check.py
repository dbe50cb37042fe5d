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
        self._synced_at = -math.inf  # the last sync before the last check, as a Unix time

    def observe(self, event: SyncEvent) -> None:
        """Check at once if a first sync quarantines Services, so the others' health checks pass."""
        if isinstance(event, Synced) and event.outcome.quarantined and not self._health.found_rules:
            self._health.found_rules = self._find_rules()

    def step(self) -> None:
        """Run the check if it is needed and due."""
        health = self._health
        synced_at = max(family.updated_at for family in health.families.values())
        may_have_appeared = not health.found_rules and synced_at != self._synced_at
        if health.is_fully_synced:
            health.found_rules = True
        elif may_have_appeared or health.monotonic() >= self._next_check_at:
            self._synced_at = synced_at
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
