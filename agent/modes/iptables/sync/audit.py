"""Detect *drift*: differences between the iptables rules last applied and those in the kernel.

An *audit* is a periodic check for drift. Every audit covers our jumps in the built-in chains and
the *root* chains that all Services share, such as KUBE-SERVICES. It also covers a sample of the
rest: per-Service chains, and the *branch* chains that split a long root chain into a search tree. A
*round* is a series of audits whose samples together cover every chain. Between audits, chains that
another program is known to have changed are checked immediately.

Reading a chain with iptables is much slower than hashing the kernel's copy of it, so we remember
the hash that each chain had when it was last known to be correct. Only chains with a different or
unknown hash are read, and their rules are compared semantically rather than as text. If a table
can't be hashed, the whole sample is read.

With iptables-nft, we can count *foreign changes*, meaning writes by other programs. The audit is
skipped if there have been none since the last *full sync*, which checks and repairs every chain. If
no other program wrote during a sync, the chains written by that sync must be correct, so their
hashes are recorded right away.

With iptables-legacy, no such count is available, so we can never rule out a foreign change. A
chain's hash is therefore only recorded after an audit has compared its rules.
"""

from __future__ import annotations

from itertools import zip_longest
from typing import TYPE_CHECKING

from agent.cluster.objects import Key
from agent.errors import ReadError
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import BASE_CHAINS
from agent.modes.iptables.rules.ruleset import iter_chains
from agent.modes.iptables.sync.kernel_view import (
    check_jumps,
    jumps_by_chain,
    read_chain,
    read_table,
)
from agent.modes.iptables.sync.planner import Planner, is_deletable
from agent.modes.iptables.syntax.rule_parser import equal
from agent.sync.family_syncer import Drift

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from agent.modes.iptables.rules.dispatch import ChainId
    from agent.modes.iptables.sync.kernel_interface import Kernel

#: Maximum number of chains to read individually. Beyond this, the whole table is dumped.
_MAX_INDIVIDUAL_READS = 30
_TABLES = ("filter", "nat", "mangle")


#: The last applied rules, as ``{table: {chain: (rules, owning Service or None)}}``.
_Expected = dict[str, dict[str, "tuple[tuple[str, ...], Key | None]"]]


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


class Audit:
    """Checks one IP family's rules for drift, one sample of chains at a time."""

    def __init__(self, kernel: Kernel, planner: Planner) -> None:
        self._kernel = kernel
        self._planner = planner
        #: The foreign change count just before the last full sync. Always None on legacy.
        self._foreign_changes: int | None = None
        #: A stack of the Services and branch chains still to be checked in this round.
        self._remaining: list[Key | ChainId] = []
        #: Each chain's last known good hash, by table and chain name.
        self._hashes: dict[str, dict[str, bytes]] = {table: {} for table in _TABLES}

    def run(self) -> list[Drift]:
        """Check the next sample of chains, and return any drift.

        The last audit of a round also looks for stray chains, which no Service needs anymore.

        Raises:
            ReadError: The rules can't be read.
        """
        changes = self._kernel.foreign_changes()
        if changes is not None and changes == self._foreign_changes:
            return []

        sample, ended = self._sample()
        if changes is None and self._hashes["nat"]:
            self._defer_unknown(sample["nat"], ended=ended)
        drift = [item for table in _TABLES for item in self._compare(table, sample[table])]
        if ended:
            drift += self._find_stray_chains()
        return drift

    def run_on(self, touched: Collection[ChainId]) -> list[Drift]:
        """Check the chains that another program has changed, and return any drift.

        Root and built-in chains are checked first. If they have drifted, as after a flush, the
        other chains aren't read.

        Args:
            touched: ``(table, chain)`` pairs. Chains unrelated to onenth are ignored. An empty
                chain name means that we don't know which chains changed, in which case the table's
                root and built-in chains are checked.

        Raises:
            ReadError: The rules can't be read.
        """
        jumps = jumps_by_chain(self._planner.rules.node)
        unknown = {table for table, chain in touched if not chain}
        roots = [
            (table, chain)
            for table, chain in self._planner.accepted.shared
            if (table in unknown or (table, chain) in touched)
            and not chain_names.is_tree_chain(chain)
        ]
        tables = unknown | {table for table, _ in (*roots, *jumps.keys() & touched)}

        for table, chain in touched:
            # Don't trust the stored hash: it may have been taken after the other program's write.
            self._hashes[table].pop(chain, None)
        expected = self._expected((), roots)
        drift = [item for table in sorted(tables) for item in self._compare(table, expected[table])]
        return drift or self._compare_below_roots(touched)

    def _compare_below_roots(self, touched: Collection[ChainId]) -> list[Drift]:
        """Check the per-Service and branch chains among ``touched``."""
        chains = [(table, chain) for table, chain in touched if is_deletable(chain)]
        if not chains:
            return []
        everything = self._all_expected()
        expected: _Expected = {}
        for table, chain in sorted(chains):
            if chain in everything[table]:
                expected.setdefault(table, {})[chain] = everything[table][chain]
        return [item for table in expected for item in self._compare(table, expected[table])]

    def learn(
        self, written: Mapping[str, Collection[str]] | None, foreign_changes: int | None
    ) -> None:
        """Record the hashes of the chains that a sync has just written as known good.

        Args:
            written: The chain names by table, or None after a full sync to cover all chains.
            foreign_changes: The foreign change count before the sync. If it is None, or the count
                has risen since, another program may have modified the chains. Their old hashes are
                then discarded without recording new ones.
        """
        kernel = self._kernel
        if written is None:
            self._foreign_changes = foreign_changes
            self._hashes = {table: {} for table in _TABLES}
        for table, names in (written or {}).items():
            for name in names:
                self._hashes[table].pop(name, None)

        if foreign_changes is None:
            return
        chains = self._all_expected() if written is None else written
        try:
            hashes = {table: kernel.hashes(table, names) or {} for table, names in chains.items()}
        except ReadError:
            return  # without hashes, audits fall back to reading these chains
        if kernel.foreign_changes() == foreign_changes:
            for table, by_chain in hashes.items():
                self._hashes[table] |= by_chain

    # Selecting ---------------------------------------------------------------------------

    def _sample(self) -> tuple[_Expected, bool]:
        """Return the next chains to check, and whether they complete the current round."""
        accepted = self._planner.accepted
        branches = {chain for chain in accepted.shared if chain_names.is_tree_chain(chain[1])}
        shared = accepted.shared.keys() - branches
        services: list[Key] = []
        if not self._remaining:
            self._remaining += sorted(branches, reverse=True)
            self._remaining += reversed(interleave_namespaces(accepted.services))

        size = sample_size(self._planner.rules.own_count + len(branches))
        while self._remaining and size > 0:
            item = self._remaining.pop()
            if not isinstance(item, Key):
                shared |= {item} & branches
                size -= 1
            elif ports := accepted.services.get(item):
                services.append(item)
                size -= sum(len(port.chains) for port in ports.values())
        return self._expected(services, shared), not self._remaining

    def _defer_unknown(
        self, sample: dict[str, tuple[tuple[str, ...], Key | None]], *, ended: bool
    ) -> None:
        """Postpone per-Service chains that have no known hash until the last audit of the round.

        With iptables-legacy, a newly written chain has no known hash, so checking it means dumping
        the whole table. On a busy cluster, nearly every audit would have to do that.

        Args:
            sample: The nat chains to check. Postponed chains are removed from it in place.
            ended: Whether this is the last audit of the round. If so, nothing is postponed, and
                every nat chain without a known hash is added to ``sample``.
        """
        known = self._hashes["nat"]
        if ended:
            sample |= {
                chain: rules
                for chain, rules in self._all_expected()["nat"].items()
                if chain not in known
            }
        else:
            for chain in sample.keys() - known.keys():
                if sample[chain][1] is not None:
                    del sample[chain]

    def _all_expected(self) -> _Expected:
        accepted = self._planner.accepted
        return self._expected(accepted.services, accepted.shared)

    def _expected(self, services: Iterable[Key], shared: Iterable[ChainId]) -> _Expected:
        accepted = self._planner.accepted
        expected: _Expected = {table: {} for table in _TABLES}
        for table, chain in shared:
            expected[table][chain] = accepted.shared[table, chain], None
        for key in services:
            for chain, rules in iter_chains(accepted.services[key]):
                expected["nat"][chain] = rules, key
        return expected

    # Comparing ---------------------------------------------------------------------------

    def _compare(
        self, table: str, expected: Mapping[str, tuple[tuple[str, ...], Key | None]]
    ) -> Iterator[Drift]:
        """Yield the drift in the ``expected`` chains and in the table's jumps from built-in chains.

        Also reports a table disabled by the nftables ``dormant`` flag, and records the hashes of
        the chains that are correct.
        """
        kernel = self._kernel
        if table in BASE_CHAINS and kernel.is_dormant(table):
            yield Drift(table=table, chain="", what="dormant")

        known = self._hashes[table]
        jumps = jumps_by_chain(self._planner.rules.node)
        built_in = {
            chain: rules for (jump_table, chain), rules in jumps.items() if jump_table == table
        }
        hashes = kernel.hashes(table, [*expected, *built_in])

        # Chains with no known good hash must be read. If there are many, that takes a dump of the
        # whole table, so use the dump to check every chain and record all the hashes. With
        # iptables-legacy, newly written chains never have a known hash, so do this only if more
        # than half of ``expected`` has none.
        max_unknown = len(expected) // 2 if self._foreign_changes is None else _MAX_INDIVIDUAL_READS
        if hashes is not None and len(expected.keys() - known.keys()) > max_unknown:
            expected = self._all_expected()[table]
            hashes = kernel.hashes(table, [*expected, *built_in])

        # Read and compare only the chains that don't match a known good hash.
        unverified = {
            chain: expected[chain][0] if chain in expected else ()
            for chain in (*built_in, *expected)
            if hashes is None or chain not in known or known[chain] != hashes.get(chain)
        }
        actual = self._read(table, unverified)
        for chain in unverified:
            wanted, service = expected.get(chain, ((), None))
            if chain in built_in:
                what, _ = check_jumps(built_in[chain], actual.get(chain, ()))
            elif chain in actual:
                what = "" if equal(wanted, actual[chain]) else "changed"
            else:
                what = "missing"
            if what:
                yield Drift(table=table, chain=chain, what=what, service=service)
            elif hashes is not None and chain in hashes:
                known[chain] = hashes[chain]

    def _read(self, table: str, chains: Mapping[str, Sequence[str]]) -> Mapping[str, Sequence[str]]:
        """Read chains from the kernel, and map each one that exists to its actual rules.

        ``chains`` maps the name of each chain to read to its expected rules.
        """
        kernel = self._kernel
        # Legacy copies the whole table even to list one chain, so a dump is cheaper for two or
        # more.
        if len(chains) > (1 if self._foreign_changes is None else _MAX_INDIVIDUAL_READS):
            return read_table(kernel, table, chains, skip_others=True)
        listed = {chain: read_chain(kernel, table, chain) for chain in chains}
        return {chain: rules for chain, rules in listed.items() if rules is not None}

    def _find_stray_chains(self) -> list[Drift]:
        """Report the per-Service and branch chains that are in the kernel but no longer needed.

        A chain isn't reported if a sync has already tried and failed to delete it.
        """
        expected = self._all_expected()
        undeletable = self._planner.accepted.undeletable
        strays = []
        for table in ("filter", "nat"):
            unexpected = self._kernel.chains(table) - expected[table].keys()
            strays += [
                Drift(table, chain, "stray")
                for chain in sorted(unexpected)
                if is_deletable(chain) and (table, chain) not in undeletable
            ]
        return strays
