"""Take over from a proxy that ran in another mode, and detect one that is still running.

A previous proxy's *leftovers*, such as its nftables table or IPVS virtual servers, may see packets
before onenth's rules do and DNAT them to endpoints that no longer exist. They are removed only once
onenth's rules are in place, so that Services are never without rules.

If leftovers reappear, a second proxy must be running. onenth then reports a conflict and leaves
them alone, because the other proxy would only recreate them.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from agent.addresses import Family
from agent.errors import KernelError, LeftoverError, ParseError
from agent.proxy.sync import events

#: How many recent audits ``ConflictDetector`` considers.
_AUDIT_WINDOW = 10
#: A conflict starts when this many of the recent audits have found modified rules.
_CONFLICT_THRESHOLD = 3

_ERRORS = (KernelError, OSError, ParseError)


class Leftover(NamedTuple):
    """A kernel object left behind by a proxy, and the function that removes it.

    ``name`` is shown to the user, as in ``nftables table ip kube-proxy``. An entry without a
    name isn't reported: it only prepares for removing later entries, for example by deleting the
    rules that still reference a leftover IP set.
    """

    name: str | None
    remove: Callable[[], None]


class CleanupResult(NamedTuple):
    """The result of one part of ``onenth cleanup``, usually for one IP family.

    Attributes:
        where: A label for the output, such as ``IPv4`` or, with an iptables backend, ``nft IPv4``.
        items: Descriptions of what was removed, or would be in a dry run.
        problems: Messages that explain what could not be removed.
        keeps_firewall: Whether the KUBE-FIREWALL chain exists and was left in place.
        kept_guard: The nftables table that shields 127.0.0.1 from other hosts, if it was kept
            because ``route_localnet`` is still on. Otherwise empty.
    """

    where: str
    items: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    keeps_firewall: bool = False
    kept_guard: str = ""


class LeftoverList:
    """The leftovers of one IP family. The ``read`` function lists them in removal order."""

    def __init__(self, read: Callable[[], Iterable[Leftover]]) -> None:
        self._read = read

    def find(self) -> frozenset[str]:
        """Return the names of all leftovers. Raises LeftoverError if the kernel cannot be read."""
        return frozenset(leftover.name for leftover in self._list() if leftover.name)

    def remove(self) -> None:
        """Try to remove every leftover, then raise one LeftoverError that lists any failures.

        Those that established connections still depend on may remain.
        """
        errors = []
        for leftover in self._list():
            try:
                leftover.remove()
            except _ERRORS as error:
                errors.append(str(error))
        if errors:
            raise LeftoverError("; ".join(errors))

    def clean(self, where: str, *, dry_run: bool) -> CleanupResult:
        """Remove all leftovers for ``onenth cleanup``, or only list them if ``dry_run`` is set.

        The result is labeled with ``where``. A LeftoverError is reported in it rather than raised.
        """
        problems: tuple[str, ...] = ()
        try:
            removed = self.find()
            if removed and not dry_run:
                try:
                    self.remove()
                except LeftoverError as error:
                    problems = (str(error),)
                removed -= self.find()
        except LeftoverError as error:
            return CleanupResult(where, problems=(str(error),))
        return CleanupResult(where, items=tuple(sorted(removed)), problems=problems)

    def _list(self) -> list[Leftover]:
        try:
            return list(self._read())
        except LeftoverError:
            raise
        except _ERRORS as error:
            raise LeftoverError(f"cannot check for kube-proxy leftovers: {error}") from error


class Takeover:
    """Removes one IP family's leftovers, and reports a conflict with a proxy that still runs."""

    def __init__(self, family: Family, leftovers: LeftoverList, report: events.ReportEvent) -> None:
        self._family = family
        self._leftovers = leftovers
        self._report = report
        self._conflict = ConflictDetector()
        #: Leftovers that have appeared since the last removal, a sign of another running proxy.
        self._returned: frozenset[str] = frozenset()
        #: The leftovers that survived the last removal, or None before the first attempt.
        self._remaining: frozenset[str] | None = None

    def after_sync(self, removed: Collection[str]) -> None:
        """Report what a sync has itself ``removed``, and make the first attempt at the rest."""
        if removed:
            self._report(events.LeftoversRemoved(self._family, removed))
        if self._remaining is None:
            self.remove_leftovers()

    def remove_leftovers(self) -> bool:
        """Remove the leftovers, unless new ones have appeared. Return whether any were removed."""
        try:
            removed = self._remove()
        except LeftoverError as error:
            self._report(events.TakeoverFailed(self._family, error))
            return False
        self._report(events.LeftoversRemoved(self._family, removed))
        return bool(removed)

    def record_drift(self) -> None:
        """Count drift as a sign of a conflict."""
        self._conflict.record_drift()

    def check_conflict_ended(self) -> bool:
        """Report any change in the conflict, and return whether it ended. Call once per audit."""
        if not self._conflict.update(returned=bool(self._returned)):
            return False
        self._report(events.ConflictChanged(self._family, self._conflict.ongoing, self._returned))
        return not self._conflict.ongoing

    def _remove(self) -> frozenset[str]:
        present = self._leftovers.find()
        self._returned = frozenset() if self._remaining is None else present - self._remaining
        if self._returned:
            return frozenset()
        try:
            if present:
                self._leftovers.remove()
        finally:
            self._remaining = self._leftovers.find() if present else present
        return present - self._remaining


class ConflictDetector:
    """Detects that another program, such as kube-proxy, keeps modifying onenth's rules.

    One-off drift is treated as an accident, but drift that keeps coming back is a conflict. onenth
    reports the conflict and continues to repair the rules, because the rules that the other program
    writes may be wrong.

    All drift between two periodic audits counts once. Otherwise a single firewall reload, which
    changes the rules several times, could look like a conflict.
    """

    def __init__(self) -> None:
        self.ongoing = False  # another program keeps changing the rules
        self._audits: deque[bool] = deque(maxlen=_AUDIT_WINDOW)
        self._has_drift = False
        #: Whether each audit of this conflict saw another proxy, which also explains the drift of
        #: the period in which it left.
        self._sightings: deque[bool] = deque(maxlen=_AUDIT_WINDOW + 1)

    def record_drift(self) -> None:
        """Record drift, to be counted by the next ``update``."""
        self._has_drift = True

    def update(self, *, returned: bool) -> bool:
        """End an audit period, and return whether to report its result.

        It should be reported if ``ongoing`` changed, if another proxy has just been identified, or
        if that proxy has been gone for too long to explain the recent drift.

        Args:
            returned: Whether another proxy's leftovers have reappeared, which proves a conflict.
        """
        self._audits.append(self._has_drift)
        self._has_drift = False
        before = self.ongoing, any(self._sightings)
        self._sightings.append(returned)

        # Once started, a conflict lasts until none of the recent audits has found drift.
        threshold = 1 if self.ongoing else _CONFLICT_THRESHOLD
        self.ongoing = returned or sum(self._audits) >= threshold
        if not self.ongoing:
            self._sightings.clear()
        return (self.ongoing, any(self._sightings)) != before
