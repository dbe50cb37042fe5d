"""Detect *drift*: differences between the iptables rules last applied and those in the kernel.

Chains that another program is known to have touched are checked at once. If it isn't known which
chains were touched, we check our jumps in the built-in chains and the *root* chains that all
Services share, such as KUBE-SERVICES.

The safety net is the *audit*. It covers the same chains and a sample of the rest: per-Service
chains, and the *branch* chains that split a long root chain into a search tree. A *round* is a
series of audits whose samples together cover every chain. iptables-legacy has no change
notifications, so it is audited every sync period. With iptables-nft, a round takes about an hour.
If notifications were lost or couldn't be attributed to a chain, an *urgent* round runs its audits
back to back.

Rules are compared semantically rather than as text. If reading several chains at once fails, they
are read one by one, so that a bad chain can't hide drift in the others. What remains unread is
tried again later.
"""

from __future__ import annotations

from itertools import islice, starmap
from typing import TYPE_CHECKING, NamedTuple

from agent.errors import ReadError
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import BASE_CHAINS
from agent.modes.iptables.rules.ruleset import iter_chains
from agent.modes.iptables.sync.kernel_view import (
    NEVER_EMPTY,
    check_jumps,
    jumps_by_chain,
    parse_table,
    read_chain,
)
from agent.modes.iptables.sync.planner import Planner, is_deletable
from agent.modes.iptables.syntax.rule_parser import equal
from agent.sync.family_syncer import Drift
from agent.sync.foreign_changes import CpuBudget
from agent.sync.rate_limit import RateLimit

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
    from collections.abc import Set as AbstractSet

    from agent.cluster.objects import Key
    from agent.modes.iptables.rules.dispatch import ChainId
    from agent.modes.iptables.sync.kernel_interface import Kernel

#: Up to this many chains are read with one process each, which on legacy avoids parsing a dump.
_MAX_INDIVIDUAL_READS = 5
#: How many touched chains to check between two syncs, not counting root chains.
_MAX_CHAINS_PER_CHECK = 1000
#: How many chains a full audit checks between two syncs. That takes about 0.1 s.
_CHAINS_PER_SLICE = 400
_MIN_SAMPLE_CHAINS = 100
_TABLES = ("filter", "nat", "mangle")
#: A node is *large* if its Services have more chains than this, so that reading them all is slow.
_LARGE_NODE_CHAINS = 1000
#: How long to read a table's chains one by one between two syncs, after a failed read.
_MAX_FALLBACK_SECONDS = 1.0
#: Unread chains are tried again after this multiple of the failed check's duration, plus a second.
_RETRY_FACTOR = 10
#: On nft, a routine round takes this long, or longer if it would exceed its share of a core.
_ROUND_SECONDS = 3600.0
_ROUTINE_CPU_SHARE = 0.004
#: How many urgent audits per hour may ignore the CPU budget. A round has up to about 20.
_URGENT_AUDITS_PER_HOUR = 64


class _Expected(NamedTuple):
    """The last applied rules of a chain, and the Service that owns it, if any."""

    rules: Sequence[str]
    service: Key | None = None


def sample_size(chains: int) -> int:
    """Return how many chains one audit should check, given the total number.

    The sample shrinks from 50% of the chains to 5% as the total grows. It is never smaller than 100
    chains, unless there are fewer than that in total.
    """
    percent = max(50 - chains // 125, 5)
    return min(chains, max(_MIN_SAMPLE_CHAINS, chains * percent // 100))


def is_nat_flushed(drift: Iterable[Drift]) -> bool:
    """Return whether ``drift`` suggests that the whole nat table was flushed or deleted."""
    return NEVER_EMPTY.issubset((item.table, item.chain) for item in drift)


class Audit:
    """Checks one IP family's rules for drift. Both clocks return seconds."""

    def __init__(
        self,
        kernel: Kernel,
        planner: Planner,
        clock: Callable[[], float],
        cpu_clock: Callable[[], float],
    ) -> None:
        self._kernel = kernel
        self._planner = planner
        self._clock = clock
        self._touched_chains: set[ChainId] = set()
        self._touched_tables: set[str] = set()
        self._unread: set[ChainId] = set()
        self._retry_at = 0.0  # when to try the unread chains again
        self._error: ReadError | None = None  # the last failed read, until ``check`` raises it
        self._round = self._non_roots()  # the chains that this round has yet to check
        self._urgent_rounds = 0  # how many rounds must end, including this one, to cover a loss
        self._burst = RateLimit(_URGENT_AUDITS_PER_HOUR / 3600, _URGENT_AUDITS_PER_HOUR, clock)
        self._table_budgets = {table: CpuBudget(clock, cpu_clock) for table in _TABLES}
        self._sample_budget = CpuBudget(clock, cpu_clock)

    @property
    def is_caught_up(self) -> bool:
        """Whether, on nft, every chain that may have been touched has been checked."""
        return not (self._touched_chains or self._unread or self._urgent_rounds)

    @property
    def has_backlog(self) -> bool:
        """Whether more chains are ready to be checked right away."""
        return bool(self._touched_chains or (self._urgent_rounds and self._burst.is_available))

    def reset(self) -> None:
        """Forget the changes so far. Call this before a full sync, which checks every chain."""
        self._kernel.take_changes()
        self._touched_chains.clear()
        self._touched_tables.clear()
        self._unread.clear()
        self._urgent_rounds = 0
        for budget in self._table_budgets.values():
            budget.reset()

    def check(self, *, is_periodic: bool) -> list[Drift]:
        """Check what has been touched, and then a sample if one is due. Return any drift.

        Raises:
            ReadError: Some chains couldn't be read, and the others have no drift.
        """
        started = self._clock()
        if is_periodic or started >= self._retry_at:
            self._touched_chains |= self._unread
            self._unread.clear()

        drift = self._check_changes()
        if not drift and (is_periodic or self._kernel.has_notifications):
            drift = self._check_sample()
        error, self._error = self._error, None
        if error and not drift:
            self._retry_at = self._clock() + 1 + _RETRY_FACTOR * (self._clock() - started)
            raise error
        return drift

    def _check_changes(self) -> list[Drift]:
        """Check what other programs have touched, or a slice of it, and return any drift.

        Checks of whole tables are spaced out, because a program such as Calico can trigger them
        constantly. A flush doesn't have to wait, as it also shows in the built-in chains.
        """
        changes = self._kernel.take_changes()
        if changes.is_incomplete:
            self._request_urgent_round()
            changes.tables.update(_TABLES)
        if changes.tables and self._kernel.has_notifications:
            changes.chains.update(jumps_by_chain(self._planner.rules.node), NEVER_EMPTY)
        self._touched_chains |= changes.chains
        self._touched_tables |= changes.tables

        drift = self._check_touched_chains() if self._touched_chains else []
        for table in sorted(self._touched_tables):
            if not drift and self._table_budgets[table].is_available():
                self._touched_tables.remove(table)
                with self._table_budgets[table].spending():
                    drift = self._check_table(table)
        return drift

    def _check_sample(self) -> list[Drift]:
        """Check the next sample of chains, if one is due, and return any drift.

        The last audit of a round also looks for stray chains.
        """
        total = max(self._planner.rules.own_count, _MIN_SAMPLE_CHAINS)
        size = sample_size(total)
        if not self._take_turn(share_of_round=size / total):
            return []

        sample = dict(islice(self._round, size)).keys()
        is_last = len(sample) < size
        if is_last:
            self._round = self._non_roots()
        with self._sample_budget.spending():
            drift = self._compare(self._roots() | sample)
            if is_last and not drift:
                drift = self._find_stray_chains(*BASE_CHAINS)

        if drift and self._kernel.has_notifications:
            self._request_urgent_round()  # we weren't notified of this, so there may be more
        elif is_last and self._urgent_rounds:
            self._urgent_rounds -= 1
        return drift

    def check_all(self) -> Iterator[list[Drift]]:
        """Check every chain regardless of the budgets, and yield the drift in each slice.

        Raises ReadError if some chains couldn't be read.
        """
        if self._kernel.has_notifications:
            yield self._compare(self._roots()) + self._find_stray_chains(*BASE_CHAINS)
            yield from starmap(self._compare, self._slices())
        else:
            yield from self._compare_with_dump()
        if self._unread:
            raise self._error or ReadError("some chains could not be read")

    def _compare_with_dump(self) -> Iterator[list[Drift]]:
        # Legacy can only read whole tables, so all slices share one dump. Syncs make it outdated,
        # which is why the chains that differ from it are compared again at the end.
        dump = parse_table(self._kernel.save("nat"), "nat", {})
        suspects: set[ChainId] = set()
        for batch, owners in self._slices():
            expected = self._expected("nat", {name for _, name in batch} & dump.keys(), owners)
            suspects |= batch - {
                ("nat", name) for name, (rules, _) in expected.items() if equal(rules, dump[name])
            }
            yield []
        yield self._compare(self._roots() | suspects)

    # Scheduling --------------------------------------------------------------------------

    def _request_urgent_round(self) -> None:
        if self._urgent_rounds:
            # Finish this round first. If every loss restarted it, it might never reach its end.
            self._urgent_rounds = 2
        else:
            self._urgent_rounds = 1
            self._round = self._non_roots()

    def _take_turn(self, share_of_round: float) -> bool:
        """Return whether to audit a sample now."""
        budget = self._sample_budget
        if not self._kernel.has_notifications:
            return not self._is_large or budget.is_available()
        if self._urgent_rounds:
            # Losses can go on forever. Before Linux 5.15, for example, any chain that another
            # program creates could be one of ours, renamed.
            return self._burst.take() or budget.is_available()
        return budget.is_available(_ROUTINE_CPU_SHARE, _ROUND_SECONDS * share_of_round)

    # Selecting ---------------------------------------------------------------------------

    @property
    def _is_large(self) -> bool:
        return self._planner.rules.own_count > _LARGE_NODE_CHAINS

    def _check_touched_chains(self) -> list[Drift]:
        """Check the touched root chains, and a slice of the others."""
        drift = self._compare(self._roots() & self._touched_chains)
        self._touched_chains = {chain for chain in self._touched_chains if is_deletable(chain[1])}
        if is_nat_flushed(drift):
            return drift

        others = set(islice(self._touched_chains, _MAX_CHAINS_PER_CHECK))
        self._touched_chains -= others
        return drift + self._compare(others)

    def _check_table(self, table: str) -> list[Drift]:
        """Check a table's root chains, or all of our chains in it on a small node."""
        chains = self._roots() if self._is_large else self._roots().union(dict(self._non_roots()))
        drift = self._compare({chain for chain in chains if chain[0] == table})
        # Stray chains are the quickest sign that another program has restored stale rules.
        return self._find_stray_chains(table) if table == "nat" and not drift else drift

    def _roots(self) -> set[ChainId]:
        """Return the root chains, and the built-in chains that jump to them."""
        chains = [*jumps_by_chain(self._planner.rules.node), *self._planner.accepted.shared]
        return {chain for chain in chains if not chain_names.is_tree_chain(chain[1])}

    def _non_roots(self) -> Iterator[tuple[ChainId, Key | None]]:
        """Yield each branch or per-Service chain with its owner. Syncs may run between items."""
        accepted = self._planner.accepted
        yield from ((chain, None) for chain in sorted(accepted.shared.keys() - self._roots()))
        for key in sorted(accepted.services):
            for name, _ in iter_chains(accepted.services.get(key, {})):
                yield ("nat", name), key

    def _slices(self) -> Iterator[tuple[set[ChainId], set[Key]]]:
        """Yield the non-root chains in batches, each with the Services that own any of them."""
        chains = self._non_roots()
        while batch := dict(islice(chains, _CHAINS_PER_SLICE)):
            yield set(batch), set(filter(None, batch.values()))

    def _expected(
        self, table: str, names: AbstractSet[str], owners: Collection[Key] = ()
    ) -> dict[str, _Expected]:
        """Return the last applied rules of those of the named chains that should exist.

        ``owners``, if given, saves searching all other Services for the chains.
        """
        accepted = self._planner.accepted
        expected = {
            name: _Expected(accepted.shared[table, name])
            for name in names
            if (table, name) in accepted.shared
        }
        if table == "nat" and any(map(chain_names.is_service_chain, names)):
            expected |= {
                name: _Expected(rules, key)
                for key in owners or accepted.services
                for name, rules in iter_chains(accepted.services.get(key, {}))
                if name in names
            }
        return expected

    # Comparing ---------------------------------------------------------------------------

    def _compare(self, chains: Collection[ChainId], owners: Collection[Key] = ()) -> list[Drift]:
        drift: list[Drift] = []
        for table in _TABLES:
            if names := {name for owner, name in chains if owner == table}:
                try:
                    drift += list(self._compare_table(table, names, owners))
                except ReadError as error:
                    drift += self._compare_one_by_one(table, names, error)
        return drift

    def _compare_one_by_one(self, table: str, names: Iterable[str], error: ReadError) -> set[Drift]:
        """Compare as many chains as time allows, roots first, after ``error`` from reading all."""
        drift: set[Drift] = set()
        deadline = self._clock() + _MAX_FALLBACK_SECONDS
        for name in sorted(names, key=lambda name: (is_deletable(name), name)):
            if self._clock() < deadline:
                try:
                    drift.update(self._compare_table(table, {name}, ()))
                    continue
                except ReadError as failure:
                    error = failure
            self._unread.add((table, name))
            self._error = error
        return drift

    def _compare_table(
        self, table: str, names: AbstractSet[str], owners: Collection[Key]
    ) -> Iterator[Drift]:
        """Yield the drift in the named chains. In a built-in one, only our jumps count."""
        if table in BASE_CHAINS and self._kernel.is_dormant(table):
            yield Drift(table=table, chain=None, what="dormant")

        expected = self._expected(table, names, owners)
        wanted = {name: expected[name].rules if name in expected else () for name in names}
        actual = self._read(table, wanted)
        for (owner, name), jumps in jumps_by_chain(self._planner.rules.node).items():
            if owner == table and name in names:
                problem, _ = check_jumps(jumps, actual.get(name, ()))
                if problem:
                    yield Drift(table, name, problem)
        for name, (rules, service) in sorted(expected.items()):
            if name not in actual:
                yield Drift(table, name, "missing", service)
            elif not equal(rules, actual[name]):
                yield Drift(table, name, "changed", service)
        yield from self._stray_chains(table, actual.keys() - expected.keys())

    def _read(self, table: str, chains: Mapping[str, Sequence[str]]) -> Mapping[str, Sequence[str]]:
        """Read chains from the kernel, and map each one that exists to its actual rules.

        ``chains`` maps the name of each chain to read to its expected rules. If the whole table is
        dumped, its other chains are included too, without their rules.
        """
        kernel = self._kernel
        if len(chains) > _MAX_INDIVIDUAL_READS:
            return parse_table(kernel.save_chains(table, chains), table, chains, skip_others=True)
        listed = {chain: read_chain(kernel, table, chain) for chain in chains}
        return {chain: rules for chain, rules in listed.items() if rules is not None}

    def _find_stray_chains(self, *tables: str) -> list[Drift]:
        """List the chains on nft. On legacy, other checks see the strays, as they dump tables."""
        return [
            drift
            for table in tables
            if self._kernel.has_notifications
            for drift in self._stray_chains(table, self._kernel.chains(table))
        ]

    def _stray_chains(self, table: str, names: Iterable[str]) -> list[Drift]:
        """Report the per-Service and branch chains among ``names`` that are no longer needed.

        A chain isn't reported if a sync has already tried and failed to delete it.
        """
        if table not in BASE_CHAINS:
            return []
        deletable = set(filter(is_deletable, names))
        unused = sorted(deletable - self._expected(table, deletable).keys())
        undeletable = self._planner.accepted.undeletable
        return [Drift(table, name, "stray") for name in unused if (table, name) not in undeletable]
