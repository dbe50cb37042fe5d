"""Compare onenth's nftables table with the content that was last written to it.

Polls check the outline of the static and shared chains, and that no static set or map has been
flushed. Audits look for a flush of any other chain or map, and end each cycle by counting rules and
elements. After a foreign commit, they also compare the content, as ``onenth verify`` does.

Elements are looked up over netlink, which never reads the clients of session affinity. Rules are
compared with a listing. nft starts that over after every commit, so it may not finish.
"""

import contextlib
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet

from agent.errors import KernelError
from agent.linux.nft.listing import Listing, equal
from agent.linux.nftables_outline import ChainOutline
from agent.nftables.rules.chains import TABLE, declarations
from agent.nftables.rules.table_content import DesiredTable
from agent.nftables.sync.kernel_interface import NftablesKernel
from agent.proxy.cluster.objects import Key
from agent.proxy.sync.drift import MAX_AUDITED_ELEMENTS, Drift, TableChecks, outline_drift
from agent.text import batched_by_length, unique

#: The share of the time that comparing the content may take, in each of the two IP families.
_COMPARISON_SHARE = 0.05
#: About how many elements are looked up between two syncs.
_ELEMENTS_PER_BATCH = 2000


class Audit(TableChecks):
    """Checks one IP family's table for drift. Failed reads raise KernelError.

    Attributes:
        handle: The kernel's ID for the table that the last full sync wrote to.
    """

    def __init__(
        self, kernel: NftablesKernel, rules: DesiredTable, clock: Callable[[], float]
    ) -> None:
        super().__init__(
            kernel.commits, self._compare_outline, self._find_flushes, self._compare_contents
        )
        self.handle: int | None = None
        self._kernel = kernel
        self._rules = rules
        self._clock = clock
        self._table = f"{rules.node.family.nft_name} {TABLE}"
        self._static_chains: dict[str, ChainOutline] = {}  # just after they were written
        #: For each running listing, the chains and sets that syncs have changed since it started.
        #: A full sync removes the entry.
        self._rewritten: dict[object, set[str]] = {}
        #: ``commits.by_others()`` when the whole content was last written or found intact.
        self._intact_at: int | None = None
        self._compare_at = -math.inf  # when an audit may compare the content again
        self._seconds_reading = 0.0  # the total time that listings and lookups have taken

    def record_sync(self, *, is_full: bool) -> None:
        """Note what is about to be written, which a running listing may or may not show."""
        if is_full:
            self._rewritten.clear()
            self._intact_at = self._kernel.commits.by_others()
        for names in self._rewritten.values():
            for part in self._rules.changed_content():
                names.update(part.chains, part.sets)

    def record_static_chains(self, names: Iterable[str]) -> None:
        """Note the rule handles of static chains that were just written. Any rewrite changes them.

        Counts alone wouldn't show a second agent, or a saved copy that is loaded into the table.
        """
        self._static_chains |= self._kernel.outline(names).chains

    def check_all(self) -> Iterator[list[Drift] | None]:
        """Compare every rule and element, and yield None while waiting for the listing."""
        for drift in self._compare_rules():
            yield drift
            if drift and any(item.what == "missing" for item in drift):
                return  # the elements would only say the same again
        reported: set[str | None] = set()
        for drift in self._compare_elements():
            reported.update(item.chain for item in drift)
            yield drift
        for drift in self._count_elements():
            yield [item for item in drift if item.chain not in reported]

    def _compare_contents(self) -> Iterator[list[Drift] | None]:
        commits = self._kernel.commits.by_others()
        if self._intact_at is None or self._intact_at != commits:
            if self._clock() >= self._compare_at:
                yield from self._compare_within_budget(commits)
            else:
                self.is_cycle_incomplete = True
        yield from self._count_elements()
        yield from self._count_rules()

    def _compare_within_budget(self, commits: int | None) -> Iterator[list[Drift] | None]:
        """Compare the content, and delay the next comparison in proportion to its cost."""
        started, seconds_before = self._clock(), self._seconds_reading
        try:
            yield from self._compare_elements()
            with contextlib.suppress(KernelError):  # a later cycle tries again
                if (yield from self._compare_rules()):
                    self._intact_at = commits
        finally:
            cost = self._seconds_reading - seconds_before
            self._compare_at = started + cost / _COMPARISON_SHARE

    def _compare_rules(self) -> Generator[list[Drift] | None, None, bool]:
        """Compare the chains with a listing. Return whether it covered all, and all were intact."""
        started = self._clock()
        listing = self._kernel.start_listing()
        listing.add_done_callback(lambda _: self._count_time(started))
        self._rewritten[listing] = set()
        try:
            while not listing.done():
                yield None
        finally:
            rewritten = self._rewritten.pop(listing, None)
        if rewritten is None:  # a full sync has replaced whatever the listing shows
            return False

        drift = find_drift(self._rules, listing.result(), self._table, ignored=rewritten)
        yield drift
        return not (drift or rewritten)

    def _compare_elements(self) -> Iterator[list[Drift]]:
        """Look up every element that should exist. Syncs may run between the batches."""
        services = self._rules.services
        batches = batched_by_length(
            list(services),
            length=lambda key: services[key].size if key in services else 0,
            limit=lambda: _ELEMENTS_PER_BATCH,
        )
        for batch in batches if services else [[]]:  # some elements belong to no Service
            started = self._clock()
            drift = self._look_up_elements([key for key in batch if key in services])
            self._count_time(started)
            yield drift

    def _look_up_elements(self, services: Sequence[Key]) -> list[Drift]:
        drift = []
        for name, elements in self._rules.content(services).elements.items():
            if keys := self._kernel.differing_keys(name, elements):
                owners = {
                    key: service
                    for service in services
                    for key in self._rules.services[service].elements.get(name, ())
                }
                drift += [Drift(self._table, name, "changed", owners.get(key)) for key in keys]
        return unique(drift)

    def _count_time(self, started: float) -> None:
        self._seconds_reading += self._clock() - started

    def _compare_outline(self) -> list[Drift]:
        counts = self._rules.shared_rule_counts()
        outline = self._kernel.outline(counts)
        drift = outline_drift(outline, self._table, self.handle, counts)
        if drift and drift[0].chain is None:
            return drift

        rewritten = outline.chains.items() - self._static_chains.items()
        changed = sorted(name for name, _ in rewritten if name in self._static_chains)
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

    def _count_elements(self) -> Iterator[list[Drift]]:
        """Find the sets and maps with too many or too few elements, one at a time."""
        for name in self._rules.filled_sets():
            yield [Drift(self._table, name, "changed")] if self._is_miscounted(name) else []

    def _count_rules(self) -> Iterator[list[Drift]]:
        """Look for stray chains, then count the rules that polls don't, one Service at a time."""
        strays = self._kernel.existing().chains.keys() - self._rules.content().chains.keys()
        yield [Drift(self._table, name, "stray") for name in sorted(strays)]

        for service in list(self._rules.services):
            if counts := self._rules.own_rule_counts(service):
                yield outline_drift(self._kernel.outline(counts), self._table, self.handle, counts)


def find_drift(
    rules: DesiredTable, text: str, table: str, ignored: AbstractSet[str] = frozenset()
) -> list[Drift]:
    """Compare the rules, and the names of the sets, with a listing ("" if the table is missing).

    ``table`` is the name to report them under, such as ``ip onenth``. The chains and sets named in
    ``ignored`` aren't compared.
    """
    if not text:
        return [Drift(table, None, "missing")]
    actual = Listing(text)
    desired = rules.content()

    found: set[tuple[str, str]] = set()  # the name of a chain, set or map, and what happened to it
    names = desired.chains.keys(), desired.elements.keys() | desired.sets
    for wanted, listed in zip(names, (actual.chains.keys(), actual.elements.keys()), strict=True):
        found |= {(name, "missing") for name in wanted - listed}
        found |= {(name, "stray") for name in listed - wanted}
    for name in desired.chains.keys() & actual.chains.keys():
        written, hook = desired.chains[name]
        lines = (hook, *written) if hook else written
        if not equal(lines, actual.chains[name]):
            found.add((name, "changed"))

    owners = {name: key for key, content in rules.services.items() for name in content.chains}
    drift = [Drift(table, None, "dormant")] if actual.is_dormant else []
    return drift + [
        Drift(table, name, what, owners.get(name))
        for name, what in sorted(found)
        if name not in ignored
    ]
