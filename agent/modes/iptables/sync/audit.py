"""Detect *drift*: differences between the iptables rules last applied and those in the kernel.

Chains that another program is known to have touched are checked at once. If it isn't known which
chains were touched, we check our jumps in the built-in chains and the *root* chains that all
Services share, such as KUBE-SERVICES.

The safety net is the periodic *audit*. It covers the same chains and a sample of the rest:
per-Service chains, and the *branch* chains that split a long root chain into a search tree. A
*round* is a series of audits whose samples together cover every chain. iptables-legacy has no
change notifications, so there the rounds never stop. With iptables-nft, one round runs after
notifications were lost or couldn't be attributed to a chain.

Rules are compared semantically rather than as text. Failed reads raise ``ReadError``.
"""

from __future__ import annotations

import contextlib
import math
from itertools import zip_longest
from typing import TYPE_CHECKING, NamedTuple

from agent.cluster.objects import Key
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import BASE_CHAINS
from agent.modes.iptables.rules.ruleset import iter_chains
from agent.modes.iptables.sync.kernel_view import (
    check_jumps,
    jumps_by_chain,
    parse_table,
    read_chain,
)
from agent.modes.iptables.sync.planner import Planner, is_deletable
from agent.modes.iptables.syntax.rule_parser import equal
from agent.sync.family_syncer import Drift
from agent.sync.foreign_changes import ForeignChanges

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from agent.modes.iptables.rules.dispatch import ChainId
    from agent.modes.iptables.sync.kernel_interface import Kernel

#: On nft, up to this many chains are read with one process each. Legacy copies the whole table even
#: to list one chain, so there a dump is cheaper for two or more.
_MAX_INDIVIDUAL_READS = 30
_TABLES = ("filter", "nat", "mangle")
#: A node is *large* if its Services have more chains than this, so that reading them all is slow.
_LARGE_NODE_CHAINS = 1000
#: The share of a core that each ``_CpuBudget`` allows. An IP family has two.
_CPU_SHARE = 0.025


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
    return min(chains, max(100, chains * percent // 100))


def interleave_namespaces(keys: Iterable[Key]) -> list[Key]:
    """Order Services round-robin by namespace, so that a large namespace can't delay the rest."""
    by_namespace: dict[str, list[Key]] = {}
    for key in sorted(keys):
        by_namespace.setdefault(key.namespace, []).append(key)
    rounds = zip_longest(*by_namespace.values())
    return [key for turn in rounds for key in turn if key is not None]


class _CpuBudget:
    """Spaces out the runs of a task so that it uses at most ``_CPU_SHARE`` of a core."""

    def __init__(self, clock: Callable[[], float], cpu_clock: Callable[[], float]) -> None:
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._available_at = -math.inf

    @property
    def is_available(self) -> bool:
        return self._clock() >= self._available_at

    @contextlib.contextmanager
    def spending(self) -> Iterator[None]:
        started, cpu_at_start = self._clock(), self._cpu_clock()
        yield
        # The CPU clock overcounts if another thread's child process exits in the meantime.
        cost = min(self._cpu_clock() - cpu_at_start, self._clock() - started)
        self._available_at = started + cost / _CPU_SHARE

    def reset(self) -> None:
        self._available_at = -math.inf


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
        self._unchecked = ForeignChanges()
        self._is_round_due = False  # whether to start another round after the current one
        #: A stack of the Services and branch chains still to be checked in this round.
        self._remaining: list[Key | ChainId] = []
        self._table_budget = _CpuBudget(clock, cpu_clock)
        self._sample_budget = _CpuBudget(clock, cpu_clock)

    def reset(self) -> None:
        """Forget the changes so far. Call this before a full sync, which checks every chain."""
        self._kernel.take_changes()
        self._unchecked = ForeignChanges()
        self._table_budget.reset()
        if self._kernel.has_notifications:
            self._is_round_due = False
            self._remaining = []

    def check_changes(self) -> list[Drift]:
        """Check what other programs have touched, and return any drift.

        Checks of whole tables are spaced out, because a program such as Calico can trigger them
        constantly. A flush doesn't have to wait, as it is reported as a change to a built-in chain.
        """
        changes = self._kernel.take_changes()
        if changes.is_incomplete:
            self._is_round_due = True
            changes.tables.update(_TABLES)
        unchecked = self._unchecked
        unchecked.update(changes)

        drift = self._check_chains(unchecked.chains) if unchecked.chains else []
        unchecked.chains.clear()
        if not drift and unchecked.tables and self._table_budget.is_available:
            with self._table_budget.spending():
                drift = self._check_tables(unchecked.tables)
            unchecked.tables.clear()
        return drift

    def check_sample(self) -> list[Drift]:
        """Check the next sample of chains, if one is due, and return any drift.

        On nft, the last audit of a round also looks for stray chains, which no Service needs
        anymore. On legacy, every audit sees them, because it dumps whole tables.
        """
        if not self._kernel.has_notifications:
            self._is_round_due = True
        # Space out rounds that follow each other without a break. That happens on nft too: before
        # Linux 5.15, any chain that another program creates could be one of ours, renamed.
        if self._is_round_due and self._is_large and not self._sample_budget.is_available:
            return []
        if not self._remaining and not self._is_round_due:
            return []

        with self._sample_budget.spending():
            drift = self._compare(self._roots() | self._take_sample())
            if self._kernel.has_notifications and not self._remaining:
                drift += self._find_stray_chains()
            return drift

    # Selecting ---------------------------------------------------------------------------

    @property
    def _is_large(self) -> bool:
        return self._planner.rules.own_count > _LARGE_NODE_CHAINS

    def _check_chains(self, chains: Collection[ChainId]) -> list[Drift]:
        """Check the root chains among ``chains``, and unless they have drifted, the others."""
        roots = {chain: rules for chain, rules in self._roots().items() if chain in chains}
        drift = self._compare(roots)
        others = {chain for chain in chains if is_deletable(chain[1])}
        if drift or not others:
            return drift

        expected = self._non_roots()
        drift = self._compare({chain: expected[chain] for chain in others if chain in expected})
        return drift if others <= expected.keys() else drift + self._find_stray_chains()

    def _check_tables(self, tables: Collection[str]) -> list[Drift]:
        """Check the root chains of ``tables``, or all of our chains in them on a small node."""
        expected = self._roots() if self._is_large else self._roots() | self._non_roots()
        return self._compare({chain: expected[chain] for chain in expected if chain[0] in tables})

    def _take_sample(self) -> dict[ChainId, _Expected]:
        """Return the next chains of the round, starting a new round if the last one has ended."""
        accepted = self._planner.accepted
        branches = self._branches()
        if not self._remaining:
            self._is_round_due = False
            self._remaining += sorted(branches, reverse=True)
            self._remaining += reversed(interleave_namespaces(accepted.services))

        size = sample_size(self._planner.rules.own_count + len(branches))
        sample: dict[ChainId, _Expected] = {}
        while self._remaining and len(sample) < size:
            item = self._remaining.pop()
            if isinstance(item, Key):
                sample |= self._service_chains([item])
            elif item in branches:
                sample[item] = branches[item]
        return sample

    def _roots(self) -> dict[ChainId, _Expected]:
        """Return the root chains, and the built-in chains that jump to them."""
        built_in = dict.fromkeys(jumps_by_chain(self._planner.rules.node), _Expected(()))
        return built_in | {
            (table, name): _Expected(rules)
            for (table, name), rules in self._planner.accepted.shared.items()
            if not chain_names.is_tree_chain(name)
        }

    def _branches(self) -> dict[ChainId, _Expected]:
        return {
            (table, name): _Expected(rules)
            for (table, name), rules in self._planner.accepted.shared.items()
            if chain_names.is_tree_chain(name)
        }

    def _non_roots(self) -> dict[ChainId, _Expected]:
        return self._branches() | self._service_chains(self._planner.accepted.services)

    def _service_chains(self, keys: Iterable[Key]) -> dict[ChainId, _Expected]:
        services = self._planner.accepted.services
        return {
            ("nat", name): _Expected(rules, key)
            for key in keys
            for name, rules in iter_chains(services.get(key, {}))
        }

    # Comparing ---------------------------------------------------------------------------

    def _compare(self, expected: Mapping[ChainId, _Expected]) -> list[Drift]:
        drift: list[Drift] = []
        for table in _TABLES:
            if chains := {
                name: expected[owner, name] for owner, name in expected if owner == table
            }:
                drift += self._compare_table(table, chains)
        return drift

    def _compare_table(self, table: str, expected: Mapping[str, _Expected]) -> Iterator[Drift]:
        """Yield the drift in the ``expected`` chains. In a built-in one, only our jumps count."""
        if table in BASE_CHAINS and self._kernel.is_dormant(table):
            yield Drift(table=table, chain=None, what="dormant")

        jumps = jumps_by_chain(self._planner.rules.node)
        actual = self._read(table, {name: chain.rules for name, chain in expected.items()})
        for name, (rules, service) in expected.items():
            if (table, name) in jumps:
                problem, _ = check_jumps(jumps[table, name], actual.get(name, ()))
                if problem:
                    yield Drift(table, name, problem)
            elif name not in actual:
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
        if len(chains) > (_MAX_INDIVIDUAL_READS if kernel.has_notifications else 1):
            return parse_table(kernel.save_chains(table, chains), table, chains, skip_others=True)
        listed = {chain: read_chain(kernel, table, chain) for chain in chains}
        return {chain: rules for chain, rules in listed.items() if rules is not None}

    def _find_stray_chains(self) -> list[Drift]:
        return [
            drift
            for table in BASE_CHAINS
            for drift in self._stray_chains(table, self._kernel.chains(table))
        ]

    def _stray_chains(self, table: str, names: Iterable[str]) -> list[Drift]:
        """Report the per-Service and branch chains among ``names`` that are no longer needed.

        A chain isn't reported if a sync has already tried and failed to delete it.
        """
        deletable = {(table, name) for name in names if is_deletable(name)}
        if not deletable or table not in BASE_CHAINS:
            return []
        stray = deletable - self._non_roots().keys() - self._planner.accepted.undeletable
        return [Drift(table, name, "stray") for _, name in sorted(stray)]
