"""How the agent finds *drift*: any difference between the rules that it wrote and the kernel's.

Drift comes from other programs, such as a firewall that flushes a table when it reloads. Two checks
look for it. Both see only what is in the kernel now, so one that fails or is skipped loses nothing.

- A *poll* runs twice a second, if another program has committed a change. It checks only the chains
  that many Services depend on, which is enough to notice a flush.
- An *audit* runs every sync period. It finds any chain or map that was emptied or deleted, and
  compares a sample of everything else. Once the audits have cycled through all rules without
  finding drift, they pause until the next commit.

The sync that reverts drift is called a *repair*.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Protocol

import msgspec

from agent.linux.nftables_outline import TableOutline
from agent.proxy.cluster.objects import Key

_MIN_SAMPLE_SIZE = 100
#: How many nftables elements a check may read between two syncs. That takes about a second, and the
#: time grows with the square of their number, so a tenant's Services could make it minutes.
MAX_AUDITED_ELEMENTS = 100_000


class Drift(msgspec.Struct, frozen=True):
    """One difference that a poll or an audit has found.

    ``chain`` names a chain or an nftables set or map, and is None if the whole table is affected.
    ``service`` is the affected Service, if any. ``what`` is one of:

    - ``missing`` or ``changed``: the chain or table was removed or modified.
    - ``dormant``: the table was disabled with the nftables ``dormant`` flag.
    - ``no jump``: a jump from a built-in chain to one of ours is missing.
    - ``stray``: a chain or set exists that no current Service needs.
    """

    table: str
    chain: str | None
    what: str
    service: Key | None = None


def sample_size(total: int) -> int:
    """Return how many of ``total`` items one audit checks. The result can exceed ``total``.

    The sample shrinks from 50% of the items to 5% as their number grows, but is at least 100.
    """
    percent = max(50 - total // 125, 5)
    return max(_MIN_SAMPLE_SIZE, total * percent // 100)


class Commits(Protocol):
    """Counts the transactions in all nftables tables. A count is None if it can't be read."""

    def total(self) -> int | None:
        """Return a number that changes with every transaction."""

    def by_others(self) -> int | None:
        """Return a number that changes with every transaction except this agent's."""


def outline_drift(
    outline: TableOutline, table: str, handle: int | None, rule_counts: Mapping[str, int]
) -> list[Drift]:
    """Compare a table of our own with its expected ``handle`` and rules per chain."""
    if outline.handle is None or outline.handle != handle:
        return [Drift(table, None, "missing" if outline.handle is None else "changed")]
    drift = []
    for name, count in rule_counts.items():
        if (chain := outline.chains.get(name)) is None:
            drift.append(Drift(table, name, "missing"))
        elif chain.drops or len(chain.rules) != count:
            drift.append(Drift(table, name, "changed"))
    return drift


class TableChecks:
    """Polls and audits an nftables table that belongs to the agent alone.

    Args:
        commits: Shows whether there can be anything new to find.
        check_outline: The cheap check, for polls and for every audit.
        check_flushes: Looks for any emptied or deleted chain or map, in each audit that follows
            another program's commit.
        check_contents: The expensive check. The kernel can't list a part of a map, so instead of
            checking a sample each time, the last audit of each cycle checks everything. It
            works in chunks, and yields the drift in each, or None while it waits.

    Attributes:
        is_cycle_incomplete: ``check_contents`` sets this if it has put off part of its work, so
            that audits continue even if no one commits.
    """

    def __init__(
        self,
        commits: Commits,
        check_outline: Callable[[], list[Drift]],
        check_flushes: Callable[[], list[Drift]],
        check_contents: Callable[[], Iterable[list[Drift] | None]],
    ) -> None:
        self.is_cycle_incomplete = False
        self._commits = commits
        self._check_outline = check_outline
        self._check_flushes = check_flushes
        self._check_contents = check_contents
        #: For each check, ``commits.by_others()`` when it last found nothing.
        self._clean_at: dict[object, int | None] = {}
        self._audited: int | None = None  # ``commits.total()`` at the last clean cycle
        self._progress = 0  # how many Services the audits of this cycle have accounted for

    def poll(self) -> list[Drift]:
        """Check the table's outline, unless no other program has committed since it was intact."""
        return self._after_foreign_commit(self._check_outline)

    def audit(self, services: int) -> Iterator[list[Drift] | None]:
        """Run the next audit of a table with this many Services, until a chunk has drift."""
        commits = self._commits.total()
        if commits is not None and commits == self._audited:
            return
        self._progress += sample_size(services)
        drift: list[Drift] | None
        drift = self._check_outline() or self._after_foreign_commit(self._check_flushes)
        if not drift and self._progress >= services:
            self.is_cycle_incomplete = False
            for drift in self._check_contents():
                if drift:
                    break
                yield drift
            self._progress = 0
            self._audited = None if drift or self.is_cycle_incomplete else commits
        yield drift

    def _after_foreign_commit(self, check: Callable[[], list[Drift]]) -> list[Drift]:
        """Run a check, unless no other program has committed since it last found nothing."""
        commits = self._commits.by_others()
        if commits is not None and commits == self._clean_at.get(check):
            return []
        drift = check()
        self._clean_at[check] = None if drift else commits
        return drift
