"""What is known about other programs' changes to our tables, and what to do if that is too little.

"Drift" in ARCHITECTURE.md describes the policy that the proxy modes and failover share.
"""

from __future__ import annotations

import msgspec

from agent.backoff import backoff_delay

#: The longest backoff between two recoveries, in audit periods.
_MAX_BACKOFF_PERIODS = 16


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


class LossRecovery:
    """Decides when to check or rewrite a table that may have changed while notifications were lost.

    The first recovery is due at the next audit. If losses continue, the recoveries back off.
    """

    def __init__(self) -> None:
        self.is_needed = False  # set this after a loss, and clear it after the recovery
        self._recoveries = 0
        self._audits_to_wait = 0.0

    def take_due(self) -> bool:
        """Return whether to recover now. Call this once per audit period."""
        self._audits_to_wait -= 1
        if self._audits_to_wait > 0:
            return False
        if not self.is_needed:
            self._recoveries = 0
            return False
        self._audits_to_wait = backoff_delay(
            self._recoveries, initial=2, maximum=_MAX_BACKOFF_PERIODS
        )
        self._recoveries += 1
        return True
