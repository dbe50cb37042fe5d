"""Compare onenth's nftables table with the content that was last written to it.

Polls check the outline of the fixed and shared chains, and that no fixed set or map has been
flushed. Audits look for a flush of any other chain or map. After a foreign commit, a round
ends by comparing the content with a listing, as ``onenth verify`` does. But nft is slow, and starts
over after every commit, so if it can't finish, or isn't needed, rules and elements are counted.
"""

import contextlib
from collections.abc import Iterable, Iterator

from agent.errors import KernelError
from agent.linux.nft.listing import Listing, equal
from agent.linux.nftables_outline import ChainOutline
from agent.nftables.rules.chains import TABLE, declarations
from agent.nftables.rules.table_content import DesiredTable, TableContent
from agent.nftables.sync.kernel_interface import NftablesKernel
from agent.proxy.cluster.objects import Key
from agent.proxy.sync.drift import MAX_AUDITED_ELEMENTS, Drift, TableChecks, outline_drift
from agent.text import unique


class Audit(TableChecks):
    """Checks one IP family's table for drift. Failed reads raise KernelError.

    Attributes:
        handle: The kernel's ID for the table that the last full sync wrote to.
    """

    def __init__(self, kernel: NftablesKernel, rules: DesiredTable) -> None:
        super().__init__(
            kernel.commits, self._compare_outline, self._find_flushes, self._compare_contents
        )
        self.handle: int | None = None
        self._kernel = kernel
        self._rules = rules
        self._table = f"{rules.node.family.nft_name} {TABLE}"
        self._fixed_chains: dict[str, ChainOutline] = {}  # just after they were written
        #: For each running listing, what syncs have changed since it started, until a full one.
        self._rewritten: dict[object, list[TableContent]] = {}
        #: ``commits.by_others()`` when the whole content was last written or found intact.
        self._intact_at: int | None = None

    def record_sync(self, *, is_full: bool) -> None:
        """Note what is about to be written, which a running listing may or may not show."""
        if is_full:
            self._rewritten.clear()
            self._intact_at = self._kernel.commits.by_others()
        for rewritten in self._rewritten.values():
            rewritten.extend(self._rules.changed_content())

    def record_fixed_chains(self, names: Iterable[str]) -> None:
        """Note the rule handles of fixed chains that were just written. Any rewrite changes them.

        Counts alone wouldn't show a second agent, or a saved copy that is loaded into the table.
        """
        self._fixed_chains |= self._kernel.outline(names).chains

    def check_all(self) -> Iterator[list[Drift] | None]:
        """Compare every rule and element, and yield None while waiting for the listing."""
        commits = self._kernel.commits.by_others()
        listing = self._kernel.start_listing()
        self._rewritten[listing] = []
        try:
            while not listing.done():
                yield None
        finally:
            rewritten = self._rewritten.pop(listing, None)
        if rewritten is None:  # a full sync has replaced whatever the listing shows
            yield []
            return

        drift = find_drift(self._rules, listing.result(), self._table, ignored=rewritten)
        self._intact_at = None if drift or rewritten else commits
        yield drift

    def _compare_contents(self) -> Iterator[list[Drift] | None]:
        if self._intact_at is None or self._intact_at != self._kernel.commits.by_others():
            with contextlib.suppress(KernelError):  # the next round tries again
                yield from self.check_all()
                return
        yield from self._compare_sizes()

    def _compare_outline(self) -> list[Drift]:
        counts = self._rules.shared_rule_counts()
        outline = self._kernel.outline(counts)
        drift = outline_drift(outline, self._table, self.handle, counts)
        if drift and drift[0].chain is None:
            return drift

        rewritten = outline.chains.items() - self._fixed_chains.items()
        changed = sorted(name for name, _ in rewritten if name in self._fixed_chains)
        changed += filter(self._is_flushed, declarations(self._rules.node.family))
        return unique(drift + [Drift(self._table, name, "changed") for name in changed])

    def _find_flushes(self) -> list[Drift]:
        """Find the chains, sets and maps that are gone or empty, among those that polls skip."""
        content = self._rules.content()
        existing = self._kernel.existing()

        # The list of chains can miss one while another program commits, so it only gives hints.
        jumps = content.jump_counts()
        depleted = {
            name: len(chain.rules)
            for name, chain in content.chains.items()
            if existing.chains.get(name, -1) < len(chain.rules) + jumps[name]
        }
        drift = outline_drift(self._kernel.outline(depleted), self._table, self.handle, depleted)

        missing = (content.elements.keys() | content.sets) - existing.sets
        drift += [Drift(self._table, name, "missing") for name in sorted(missing)]
        for name in sorted(content.elements.keys() & content.sets - missing):
            # The first element is the oldest, and so can't have been added since a flush.
            if not self._kernel.has_element(name, next(iter(content.elements[name]))):
                drift.append(Drift(self._table, name, "changed"))
        return drift

    def _is_flushed(self, name: str) -> bool:
        """Return whether a set or map has lost an old element. A sync may have added new ones."""
        key = self._rules.oldest_key(name)
        return bool(key) and not self._kernel.has_element(name, key)

    def _is_miscounted(self, name: str) -> bool:
        limit = MAX_AUDITED_ELEMENTS
        expected = min(self._rules.set_size(name), limit)
        # A dump can miss an element while the kernel resizes the map, so confirm any difference.
        return all(self._kernel.set_size(name, limit) != expected for _ in range(2))

    def _compare_sizes(self) -> Iterator[list[Drift]]:
        """Look for stray chains, then count what polls don't. Syncs may run between the slices."""
        content = self._rules.content()
        strays = self._kernel.existing().chains.keys() - content.chains.keys()
        yield [Drift(self._table, name, "stray") for name in sorted(strays)]

        for name in content.elements:
            yield [Drift(self._table, name, "changed")] if self._is_miscounted(name) else []
        for service in list(self._rules.services):
            if counts := self._rules.own_rule_counts(service):
                yield outline_drift(self._kernel.outline(counts), self._table, self.handle, counts)


def find_drift(
    rules: DesiredTable, text: str, table: str, ignored: Iterable[TableContent] = ()
) -> list[Drift]:
    """Return the differences in ``text``, the output of ``nft list table`` ("" if it's missing).

    ``table`` is the name to report them under, such as ``ip onenth``. The chains, sets and elements
    in ``ignored`` aren't compared.
    """
    if not text:
        return [Drift(table, None, "missing")]
    actual = Listing(text)
    desired = rules.content()

    # Each difference is (name of the chain, set or map, element key or "", what happened).
    names = desired.chains.keys(), desired.elements.keys() | desired.sets
    found: set[tuple[str, str, str]] = set()
    for wanted, listed in zip(names, (actual.chains.keys(), actual.elements.keys()), strict=True):
        found |= {(name, "", "missing") for name in wanted - listed}
        found |= {(name, "", "stray") for name in listed - wanted}
    for name in desired.chains.keys() & actual.chains.keys():
        written, hook = desired.chains[name]
        lines = (hook, *written) if hook else written
        if not equal(lines, actual.chains[name]):
            found.add((name, "", "changed"))
    # This skips the session affinity sets, whose elements come from packets.
    for name in desired.elements.keys() & actual.elements.keys():
        different = desired.elements[name].items() ^ actual.elements[name].items()
        found |= {(name, key, "changed") for key, _ in different}

    skipped: set[tuple[str, str]] = set()
    for part in ignored:
        skipped |= {(name, "") for name in part.chains.keys() | part.sets}
        skipped |= {(name, key) for name, keys in part.elements.items() for key in keys}
    found = {(name, key, what) for name, key, what in found if (name, key) not in skipped}

    owners: dict[tuple[str, str], Key] = {}
    for service, content in rules.services.items() if found else ():
        owners |= {(name, ""): service for name in content.chains}
        owners |= {(name, key): service for name, keys in content.elements.items() for key in keys}
    drift = [Drift(table, None, "dormant")] if actual.is_dormant else []
    drift += (
        Drift(table, name, what, owners.get((name, key))) for name, key, what in sorted(found)
    )
    return unique(drift)
