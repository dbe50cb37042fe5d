"""Tell the health checks whether the node has Service rules at all.

A successful sync proves that it does. Until the first one, and while syncs fail, only the kernel
knows: a rebooted node has no rules, whereas a restarted agent finds the previous ones in place.
"""

from __future__ import annotations

import itertools
import math
from typing import TYPE_CHECKING

from agent import logs
from agent.errors import KernelError, ReadError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.modes.interface import ProxyMode
    from agent.serve.health import HealthState


class RulesCheck:
    """Keeps ``health.found_rules`` up to date, reading the kernel at most every ``period`` seconds.

    The rules of any proxy mode count, because they serve traffic until the agent replaces them.
    """

    def __init__(self, health: HealthState, modes: Sequence[ProxyMode], period: float) -> None:
        self._health = health
        self._modes = modes
        self._period = period
        self._next_check_at = -math.inf

    def step(self) -> None:
        """Run the check if it is needed and due."""
        health = self._health
        if health.is_syncing:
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
