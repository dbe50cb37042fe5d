"""Detect that another program keeps changing onenth's rules, such as a second kube-proxy.

Drift that a sync repairs for good is an accident. Drift that returns after each repair is a
conflict. onenth reports it and goes on repairing, because the other program's rules may be wrong.
"""

from __future__ import annotations

from collections import deque

#: Number of latest audits that count, and how many of them with drift are a conflict.
_AUDITS, _WITH_DRIFT = 10, 3


class ConflictDetector:
    """Counts audits that found drift."""

    def __init__(self) -> None:
        self.ongoing = False  # another program keeps changing the rules
        self._audits: deque[bool] = deque(maxlen=_AUDITS)

    def update(self, *, drift: bool, returned: bool) -> bool:
        """Record an audit, and return whether ``ongoing`` changed.

        Args:
            drift: the audit found drift.
            returned: leftovers of another proxy exist again, which alone proves a conflict.
        """
        self._audits.append(drift)
        before = self.ongoing
        self.ongoing = returned or sum(self._audits) >= (1 if before else _WITH_DRIFT)
        return self.ongoing is not before
