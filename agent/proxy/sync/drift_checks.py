"""Run one IP family's polls and audits, which ``drift`` describes, between its syncs."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from agent.addresses import Family
from agent.errors import KernelError
from agent.proxy.sync import events
from agent.proxy.sync.drift import Drift
from agent.proxy.sync.family_syncer import FamilySyncer

#: The minimum time between two polls. An idle agent calls ``step`` twice a second.
_MIN_POLL_INTERVAL_SECONDS = 0.4
#: After a slow poll, as of a large iptables-legacy table, the next waits this many times as long.
_POLL_PAUSE_FACTOR = 4
#: How long an audit may keep starting chunks before a sync gets its turn.
_AUDIT_TURN_SECONDS = 0.05


class FoundDrift(NamedTuple):
    """The differences that a check has found, ``seconds`` after it began."""

    drift: Sequence[Drift]
    seconds: float


class DriftChecks:
    """Looks for other programs' changes to the rules. Reports clean audits and failed checks."""

    def __init__(
        self,
        family: Family,
        syncer: FamilySyncer,
        report: events.ReportEvent,
        clock: Callable[[], float],
    ) -> None:
        self._family = family
        self._syncer = syncer
        self._report = report
        self._clock = clock
        self._poll_at = 0.0
        self._audit: Iterator[FoundDrift | None] | None = None  # the running audit's next chunks
        self._is_waiting = False  # for a listing of the rules
        self._has_failed_audit = False

    @property
    def has_work(self) -> bool:
        """Whether an audit is running, and its next chunk needn't wait."""
        return self._audit is not None and not self._is_waiting

    def start_audit(self) -> None:
        """Begin an audit, unless the last one is still running."""
        self._audit = self._audit or self._run_audit()

    def step(self) -> FoundDrift | None:
        """Run a poll if one is due, and part of the audit. Stop at the first drift.

        After two failed audits in a row, this makes the syncer's next sync full. Either that
        restores whatever the audits missed, or it fails, and so do the health checks.
        """
        if self._poll_at <= self._clock() and (found := self._poll()):
            return found

        turn_ends_at = self._clock() + _AUDIT_TURN_SECONDS
        while self._audit and self._clock() < turn_ends_at:
            if found := next(self._audit, None):
                return found
            if self._is_waiting:  # the next step follows within half a second
                break
        return None

    def _poll(self) -> FoundDrift | None:
        started = self._clock()
        try:
            drift = self._syncer.poll()
        except KernelError as error:
            self._report(events.AuditFailed(self._family, error))
            drift = []
        seconds = self._clock() - started
        pause = max(_POLL_PAUSE_FACTOR * seconds, _MIN_POLL_INTERVAL_SECONDS)
        self._poll_at = self._clock() + pause
        return FoundDrift(drift, seconds) if drift else None

    def _run_audit(self) -> Iterator[FoundDrift | None]:
        """Run an audit, yielding after each chunk so that syncs don't have to wait for the rest."""
        started = self._clock()
        is_clean = True
        try:
            for drift in self._syncer.audit():
                self._is_waiting = drift is None
                is_clean = is_clean and not drift
                yield FoundDrift(drift, self._clock() - started) if drift else None
        except KernelError as error:
            self._report(events.AuditFailed(self._family, error))
            if self._has_failed_audit:
                self._syncer.distrust_rules()
            self._has_failed_audit = not self._has_failed_audit
        else:
            self._has_failed_audit = False
            if is_clean:
                self._report(events.Audited(self._family, [], self._clock() - started))
        self._audit = None
