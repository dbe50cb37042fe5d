"""Compare the kernel's iptables rules with the desired ones.

Polls and audits both check the top-level chains: the built-in ones that hold our jumps, the root
chains that all Services share, such as KUBE-SERVICES, and any branch that all cluster IPs share. An
audit adds the filter table's branches, any nat chain that has lost rules, and a sample of the nat
table's other chains, starting where the last sample ended. A full sync compares all of them.

kube-proxy notices a flush by its canary chain in the mangle table. We keep that chain too, but only
audits check it.

Rules are compared by meaning rather than as text. In a built-in chain, only the presence of our
jumps matters: as with kube-proxy, they may be duplicated or in any order.
"""

import functools
import itertools
import math
import re
import secrets
from collections import Counter
from collections.abc import (
    Callable,
    Container,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from collections.abc import Set as AbstractSet

from agent.errors import KernelError, ReadError
from agent.proxy.cluster.objects import Key
from agent.proxy.iptables.rules.base_chains import BASE_CHAINS, CANARY_TABLES, BaseJump, base_jumps
from agent.proxy.iptables.rules.chain_names import CANARY, is_deletable, is_tree_chain
from agent.proxy.iptables.rules.dispatch import ChainId
from agent.proxy.iptables.rules.ruleset import ChainOwners, RuleSet, iter_chains
from agent.proxy.iptables.rules.service_chains import DispatchChain
from agent.proxy.iptables.sync.kernel_interface import Kernel
from agent.proxy.iptables.syntax.canonical import canonical, equal
from agent.proxy.sync.drift import Drift, sample_size
from agent.text import unique

#: A chain, with its owner and its number of rules.
_SizedChain = tuple[ChainId, Key | None, int]

#: About how many rules to check between two syncs. Legacy reads the whole table each time.
_RULES_PER_CHUNK = 1000
_RULES_PER_LEGACY_CHUNK = 60_000
#: A full sync runs to its end, so on nft, its chunks only limit its memory use.
_RULES_PER_FULL_CHUNK = 10_000
#: How many chains' use counts to check between two syncs.
_COUNTS_PER_CHUNK = 2000
_STAMP = re.compile(r'-m comment --comment "onenth write \w+"')


def new_stamp() -> str:
    """Return a write stamp: a rule that does nothing, and has a random comment."""
    return f'-m comment --comment "onenth write {secrets.token_hex(8)}"'


class Audit:
    """Checks one IP family's rules for drift. Failed reads raise KernelError.

    Attributes:
        stamps: The write stamps that the nat table should have, or none if that is unknown.
        undeletable: Unused chains that another program jumps to. They don't count as drift.
    """

    def __init__(self, kernel: Kernel, rules: RuleSet) -> None:
        self.stamps: list[str] = []
        self.undeletable: set[ChainId] = set()
        self._kernel = kernel
        self._rules = rules
        self._polled: dict[str, object] = {}  # each table's version at its last clean poll
        self._counted: object = None  # the nat table's revision when its use counts were right
        self._cycle: Iterator[_SizedChain] | None = None  # what it has yet to check
        self._cycle_generation: int | None = None  # when it began, or None if a read failed
        self._clean_generation: int | None = None  # the same for the last completed cycle

    def poll(self) -> list[Drift]:
        """Check the top-level chains of each table that may have changed since they were intact."""
        return _check_each_table(BASE_CHAINS, self._poll_table)

    def _poll_table(self, table: str) -> list[Drift]:
        chains = {chain: None for chain in self._top_level_chains() if chain[0] == table}
        version = self._kernel.version(table, [name for _, name in chains])
        if version is not None and version == self._polled.get(table):
            return []
        drift = self._compare_table(table, chains)
        self._polled[table] = None if drift else version
        return drift

    def check_sample(self) -> Iterator[list[Drift]]:
        """Check the top-level chains, any that have lost rules, and the next sample.

        The last audit of a cycle also searches for strays.
        """
        generation = self._kernel.generation()
        if generation is not None and generation == self._clean_generation:
            return
        if self._cycle is None:
            self._cycle = self._nat_chains()
            self._cycle_generation = generation

        branches = len(self._rules.dispatch.chains()) - len(DispatchChain)
        size = sample_size(branches + self._rules.own_count)
        sample = list(itertools.islice(self._cycle, size))
        is_last = len(sample) < size
        if is_last:
            self._cycle = None
        revision = self._kernel.revision("nat")
        try:
            is_counted = revision is not None and revision == self._counted
            depleted = [] if is_counted else (yield from self._find_depleted_chains())
            # The filter table has no stamp to reveal a restored copy, so check all its branches.
            chains = itertools.chain(self._branches("filter"), unique(depleted + sample))
            yield from self._check(chains, finds_strays=is_last)
        except KernelError:
            self._cycle_generation = None
            raise
        self._counted = revision
        if is_last:
            self._clean_generation = self._cycle_generation

    def check_all(self) -> Iterator[list[Drift]]:
        """Check every chain, and yield the drift in each chunk."""
        chains = itertools.chain(self._branches("filter"), self._nat_chains())
        return self._check(chains, finds_strays=True)

    def intact_chains(self, chains: Container[ChainId]) -> Iterator[ChainId]:
        """Yield those of ``chains`` that are needed, and have the desired rules in the kernel."""
        if any(map(self._kernel.has_sets, BASE_CHAINS)):
            raise ReadError("a rule may look up an nftables set, which iptables doesn't show")
        shared = [(chain, None, len(self._rules.shared(chain))) for chain in self._rules.chains(())]
        own = self._own_chains(self._rules.services)
        others = (item for item in itertools.chain(own, shared) if item[0] in chains)
        size = math.inf if self._kernel.is_legacy else _RULES_PER_FULL_CHUNK
        while part := _take(others, size):
            for table in BASE_CHAINS:
                wrong = {item.chain for item in self._compare_table(table, part)}
                yield from (chain for chain in part if chain[0] == table and chain[1] not in wrong)

    def intact_services(self, services: AbstractSet[Key]) -> AbstractSet[Key]:
        """Return those of ``services`` that have their chains and dispatch rules in the kernel."""
        drift = self._compare_table("nat", self._rules.own_chains(services))
        wrong = {item.service for item in drift}

        dispatch = self._rules.dispatch
        for table in BASE_CHAINS:
            wanted = [
                (chain[1], owner[0], text)
                for chain in dispatch.chains()
                for owner, text in dispatch.rules(chain)
                if chain[0] == table and owner and owner[0] in services
            ]
            names = {name for name, _, _ in wanted}
            chains = self._kernel.read_chains(table, names) if names else {}
            actual = {canonical(text) for rules in chains.values() for text in rules}
            wrong |= {key for _, key, text in wanted if canonical(text) not in actual}
        return services - wrong

    def missing_jumps(self, tables: Iterable[str]) -> list[BaseJump]:
        """Return the jumps that the built-in chains lack, in the order in which to insert them."""
        missing = []
        for table in tables:
            actual = self._kernel.read_chains(table, self._jump_sources(table))
            missing += self._missing_jumps(table, actual)
        return missing

    def nat_state(self) -> tuple[list[str], bool]:
        """Return the nat table's write stamps, and whether packets reach our chains.

        The stamps don't count if the canary has any other rule. If a read fails, assume the worst.
        """
        try:
            actual = self._kernel.read_chains("nat", [CANARY, *self._jump_sources("nat")])
            is_bypassed = self._missing_jumps("nat", actual) or self._kernel.is_dormant("nat")
        except KernelError:
            return [], False
        stamps = list(actual.get(CANARY, ()))
        return (stamps if all(map(_STAMP.fullmatch, stamps)) else []), not is_bypassed

    def has_lost_stamp(self) -> bool:
        """Return whether the nat table was flushed or restored since our last write."""
        if not self.stamps:
            return False
        return not equal(self.stamps, self._kernel.read_chains("nat", [CANARY]).get(CANARY, ()))

    def unused(self, chains: Iterable[ChainId]) -> list[ChainId]:
        """Return those of ``chains`` that are of our making, but that nothing needs."""
        needed = self._rules.chains(self._rules.services)
        return sorted(chain for chain in chains if chain not in needed and is_deletable(chain[1]))

    # Selecting ---------------------------------------------------------------------------

    def _top_level_chains(self) -> ChainOwners:
        rules = self._rules
        roots = [*rules.static_ids(), *(place.value for place in DispatchChain)]
        built_in = [(jump.table, jump.source) for jump in base_jumps(rules.node)]
        return dict.fromkeys(roots + built_in + rules.dispatch.trunk())

    def _jump_sources(self, table: str) -> set[str]:
        return {jump.source for jump in base_jumps(self._rules.node) if jump.table == table}

    def _branches(self, table: str) -> Iterator[_SizedChain]:
        """Yield each of a table's branches. Syncs may run between items."""
        dispatch = self._rules.dispatch
        for chain in sorted(dispatch.chains()):
            if chain[0] == table and is_tree_chain(chain[1]) and chain in dispatch.chains():
                yield chain, None, len(dispatch.rules(chain))

    def _nat_chains(self) -> Iterator[_SizedChain]:
        """Like ``_branches``, for the nat table's branches and per-Service chains."""
        return itertools.chain(self._branches("nat"), self._own_chains(self._rules.services))

    def _own_chains(self, services: Iterable[Key]) -> Iterator[_SizedChain]:
        for key in sorted(services):
            for name, rules in iter_chains(self._rules.services.get(key, {})):
                yield ("nat", name), key, len(rules)

    def _find_depleted_chains(self) -> Generator[list[Drift], None, list[_SizedChain]]:
        """Return the nat chains that have too few rules, or too few jumps to them.

        Other programs' jumps can make up for a chain's lost rules, but not for the jumps that those
        rules made. So the other chains of the same Services are returned too.

        This yields no drift after each chunk, so that syncs can run. They may outdate the counts,
        so the result is only a hint.
        """
        rules = self._rules
        services = dict(rules.services)
        shared = (rules.shared(chain) for chain in rules.chains(()) if chain[0] == "nat")
        jumps = Counter(_target(text) for owned in shared for _, text in owned)

        def own_chains() -> Iterator[_SizedChain]:
            for key, ports in services.items():
                chains = dict(iter_chains(ports))
                jumps.update(_target(text) for texts in chains.values() for text in texts)
                yield from ((("nat", name), key, len(texts)) for name, texts in chains.items())

        depleted = []
        uses: Mapping[str, int] = {}
        everything = itertools.chain(list(self._branches("nat")), own_chains())
        for part in itertools.batched(everything, _COUNTS_PER_CHUNK, strict=False):
            if not (uses and self._kernel.is_legacy):  # legacy returns all of them at once
                uses = self._kernel.use_counts("nat", [name for (_, name), _, _ in part])
            depleted += [
                ((table, name), owner, size)
                for (table, name), owner, size in part
                if uses.get(name, -1) < size + jumps.pop(name, 0)
            ]
            yield []
        return [*depleted, *self._own_chains({owner for _, owner, _ in depleted if owner})]

    # Comparing ---------------------------------------------------------------------------

    def _check(self, others: Iterator[_SizedChain], *, finds_strays: bool) -> Iterator[list[Drift]]:
        """Compare the top-level chains and ``others`` in chunks."""
        size = _RULES_PER_LEGACY_CHUNK if self._kernel.is_legacy else _RULES_PER_CHUNK
        chains = self._top_level_chains() | _take(others, size)
        while chains:
            compare = functools.partial(self._compare_table, chains=chains)
            yield _check_each_table(CANARY_TABLES, compare)
            chains = _take(others, size)
        if finds_strays:
            yield _check_each_table(BASE_CHAINS, self._stray_chains)

    def _compare_table(self, table: str, chains: Mapping[ChainId, Key | None]) -> list[Drift]:
        """Return the drift in those of ``chains`` that are in ``table``."""
        owners = {name: owner for (place, name), owner in chains.items() if place == table}
        if not owners:
            return []
        actual = self._kernel.read_chains(table, owners)

        drift = [Drift(table, None, "dormant")] if self._kernel.is_dormant(table) else []
        bypassed = {jump.source for jump in self._missing_jumps(table, actual)} & owners.keys()
        drift += [Drift(table, name, "no jump") for name in sorted(bypassed)]
        for name, rules in sorted(self._expected(table, owners).items()):
            if name not in actual:
                drift.append(Drift(table, name, "missing", owners[name]))
            elif not equal(rules, actual[name]):
                drift.append(Drift(table, name, "changed", owners[name]))
        return drift

    def _expected(self, table: str, owners: Mapping[str, Key | None]) -> dict[str, Sequence[str]]:
        """Return the desired rules of the given chains, leaving out those that aren't needed."""
        rules = self._rules
        expected: dict[str, Sequence[str]] = {
            name: [text for _, text in rules.shared((table, name))]
            for name, owner in owners.items()
            if owner is None and rules.is_shared((table, name))
        }
        for key in set(filter(None, owners.values())):
            chains = iter_chains(rules.services.get(key, {}))
            expected |= {name: texts for name, texts in chains if name in owners}
        if table == "nat" and CANARY in owners:
            expected[CANARY] = self.stamps
        return expected

    def _missing_jumps(self, table: str, actual: Mapping[str, Sequence[str]]) -> list[BaseJump]:
        jumps = [jump for jump in base_jumps(self._rules.node) if jump.table == table]
        return [jump for jump in jumps if not any(map(jump.is_same, actual.get(jump.source, ())))]

    def _stray_chains(self, table: str) -> list[Drift]:
        existing = {(table, name) for name in self._kernel.chains(table)} - self.undeletable
        return [Drift(table, name, "stray") for _, name in self.unused(existing)]


def _target(rule: str) -> str:
    return rule.rpartition(" ")[2]


def _take(others: Iterator[_SizedChain], rules: float) -> ChainOwners:
    """Take chains from ``others`` until they have this many rules. One can have thousands."""
    chains: ChainOwners = {}
    for chain, owner, size in others:
        chains[chain] = owner
        rules -= size
        if rules <= 0:
            break
    return chains


def _check_each_table(tables: Iterable[str], check: Callable[[str], list[Drift]]) -> list[Drift]:
    """Run a check on each table. One that can't be read hides no drift in the others."""
    drift: list[Drift] = []
    errors: list[KernelError] = []
    for table in tables:
        try:
            drift += check(table)
        except KernelError as error:
            errors.append(error)
    if errors and not drift:
        raise errors[0]
    return drift
