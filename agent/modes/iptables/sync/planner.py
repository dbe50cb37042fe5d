"""Plan the iptables-restore updates that turn the kernel's current rules into the desired ones.

A chain either belongs to one Service or is *shared*. Among the shared chains, *static* chains such
as KUBE-MARK-MASQ don't depend on Services. *Dispatch* chains such as KUBE-SERVICES match a packet
to its Service, and may be split into a tree of subchains, or *branches* (see ``rules.dispatch``).

A *full sync* diffs every chain against the kernel. A *partial sync* diffs only what has changed,
against the rules that were last applied. Either way, a ``KernelView`` holds the current rules.

Updates are ordered so that a packet never sees a half-programmed Service:

- A Service's chains are written together in one atomic update. New chains are written before
  anything jumps to them. Existing ones are rewritten in place, so jumps to them stay valid.
- New branches are written before anything jumps to them.
- Dispatch chains that are in use change atomically, once all of their jump targets exist.
- Unused chains are deleted last, when nothing jumps to them anymore.
- The filter table is updated both before and after the nat table (see ``reject_rules``), so that no
  packet slips through in between without being either DNATed or rejected.

``update_writer`` splits large updates into several transactions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.cluster.objects import Key
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.rules.base_chains import CANARY_TABLES
from agent.modes.iptables.rules.chain_names import PROBE_CHAIN
from agent.modes.iptables.rules.dispatch import ChainId
from agent.modes.iptables.rules.ruleset import ServiceChains, iter_chains
from agent.modes.iptables.sync.kernel_interface import TableUpdate, restore_input
from agent.modes.iptables.sync.kernel_view import KernelView, jumps_by_chain
from agent.modes.iptables.sync.reject_rules import RejectRules, targets_and_rules
from agent.modes.iptables.sync.starting_points import StartingPoints

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from agent.modes.iptables.rules.ruleset import RuleSet

#: Empty chains whose disappearance reveals that another program has flushed a table.
_CANARIES = tuple((table, chain_names.CANARY) for table in CANARY_TABLES)


class LastAppliedState(msgspec.Struct):
    """The rules as of the last successful sync."""

    services: dict[Key, ServiceChains] = {}  # chains and dispatch rules of each Service
    shared: dict[ChainId, tuple[str, ...]] = {}  # rules of each shared chain
    undeletable: set[ChainId] = set()  # unused chains that could not be deleted


class Plan(msgspec.Struct):
    """The updates for one iptables-restore run, and the state that they leave behind."""

    updates: list[TableUpdate]  # in the order in which they must be applied
    shared: dict[ChainId, tuple[str, ...]]  # desired rules of the shared chains that were diffed
    unused: set[ChainId]  # existing chains that are no longer needed


class Planner:
    """Diffs the desired rules against the kernel's, and remembers what was last applied."""

    def __init__(self, rules: RuleSet) -> None:
        self.rules = rules
        self.accepted = LastAppliedState()

    def take_accepted_view(
        self, services: Iterable[Key], drifted: Collection[ChainId] = ()
    ) -> KernelView:
        """Build the view for a partial sync from the last applied rules, without a kernel read.

        The view covers ``services`` and the dispatch chains that have changed. This consumes the
        record of changed dispatch chains, so a second call won't include them. The ``drifted``
        chains count as outdated, so the plan rewrites them, or deletes them if they are unused.
        """
        accepted = [self.accepted.services.get(key, {}) for key in services]
        service_chains = {
            ("nat", chain): texts for ports in accepted for chain, texts in iter_chains(ports)
        }
        changed = self.rules.dispatch.take_changed()
        shared = self.accepted.shared
        dispatch = {chain: shared[chain] for chain in shared.keys() & changed}
        return KernelView(
            chains={**dispatch, **service_chains, **dict.fromkeys(drifted)},
            rejects=targets_and_rules(accepted)[1],
            jumps={},
            changed=changed.union(drifted),
        )

    def plan(self, services: Collection[Key], view: KernelView) -> Plan:
        """Plan the transaction that takes the kernel from ``view`` to the desired rules.

        ``services`` must include every Service whose rules may differ from the kernel's. Unused
        chains are only listed in the plan; use ``delete_chains`` to remove them.
        """
        to_diff = self._shared_chains_to_diff(view)
        before, _ = targets_and_rules(self.accepted.services.get(key, {}) for key in services)
        after, rejects = targets_and_rules(self.rules.services.get(key, {}) for key in services)
        filters = RejectRules(
            actual=view.rejects, desired=rejects, translated=after, new=after - before
        )

        nat = TableUpdate("nat")
        mangle = TableUpdate("mangle")
        for key in services:
            nat.chains |= self._outdated_chains(key, view)

        updates = {"mangle": mangle, "filter": filters.before, "nat": nat}
        shared: dict[ChainId, tuple[str, ...]] = {}
        for table, chain in to_diff | {("filter", root) for root in filters.kept}:
            rules = shared[table, chain] = self._shared_rules((table, chain))
            actual = view.chains.get((table, chain))
            if table == "filter":
                filters.write(chain, rules, actual)
            elif rules != actual:
                updates[table].chains[chain] = rules

        for (table, source), existing_jumps in view.jumps.items():
            # The jumps from a built-in chain to onenth's chains must be in a fixed order, so delete
            # and reinsert all of them in one update.
            jumps = jumps_by_chain(self.rules.node)[table, source]
            updates[table].lines += [f"-D {source} {text}" for text in existing_jumps]
            updates[table].lines += [f"-I {source} {jump.rule.text()}" for jump in jumps]

        # An existing chain is unused if it is neither a desired shared chain nor a Service's.
        unused = view.chains.keys() - to_diff
        if unused:
            for key in services:
                service_chains = iter_chains(self.rules.services.get(key, {}))
                unused -= {("nat", chain) for chain, _ in service_chains}
        unused = {chain for chain in unused if is_deletable(chain[1])}
        return Plan([*updates.values(), filters.after], shared, unused)

    def accept(self, services: Iterable[Key], plan: Plan) -> None:
        """Record that the ``plan`` for ``services`` was applied successfully."""
        accepted = self.accepted
        accepted.shared |= plan.shared
        # The dispatch chains are now up to date, so stop tracking them as changed. A partial sync
        # has already done this in ``take_accepted_view``, but a full sync has not.
        self.rules.dispatch.take_changed()
        for chain in accepted.shared.keys() - {*self.rules.shared_ids(), *_CANARIES}:
            del accepted.shared[chain]
        for key in services:
            if key in self.rules.services:
                accepted.services[key] = self.rules.services[key]
            else:
                accepted.services.pop(key, None)

    def owners(self, services: Iterable[Key]) -> dict[ChainId, Key]:
        """Map each desired chain of ``services`` to the Service that owns it."""
        return {
            ("nat", chain): key
            for key in services
            for chain, _ in iter_chains(self.rules.services.get(key, {}))
        }

    def rules_by_service(self, update: TableUpdate) -> dict[Key | None, list[str]]:
        """Group an update's ``-A`` and ``-I`` lines by Service, to find who owns a rejected rule.

        Lines that don't belong to any Service are listed under None.
        """
        owners = self.owners(self.rules.services)
        shared = set(self.rules.shared_ids())
        lines: dict[Key | None, list[str]] = {}
        for chain in sorted(update.chains):
            chain_id = update.table, chain
            rules = self.rules.shared(chain_id) if chain_id in shared else []
            service_by_rule = {text: owner[0] for owner, text in rules if owner is not None}
            for text in update.chains[chain]:
                service = owners.get(chain_id) or service_by_rule.get(text)
                lines.setdefault(service, []).append(f"-A {chain} {text}")

        jumps = [line for line in update.lines if line.startswith("-I ")]
        if jumps:
            lines.setdefault(None, []).extend(jumps)
        return lines

    def _shared_chains_to_diff(self, view: KernelView) -> set[ChainId]:
        """Return all desired shared chains in a full sync, and otherwise only the changed ones."""
        shared = {*self.rules.shared_ids(), *_CANARIES}
        return shared if view.changed is None else shared & view.changed

    def _outdated_chains(self, key: Key, view: KernelView) -> dict[str, tuple[str, ...]]:
        """Return the desired rules of a Service's chains that are missing or differ in ``view``."""
        chains = iter_chains(self.rules.services.get(key, {}))
        return {chain: rules for chain, rules in chains if view.chains.get(("nat", chain)) != rules}

    def _shared_rules(self, chain: ChainId) -> tuple[str, ...]:
        if chain in _CANARIES:
            return ()
        return tuple(text for _, text in self.rules.shared(chain))


def is_deletable(chain: str) -> bool:
    """Return whether this is a kind of chain that the agent deletes once it is unused."""
    return (
        chain_names.is_service_chain(chain)
        or chain_names.is_tree_chain(chain)
        or chain == PROBE_CHAIN
    )


def delete_chains(updates: list[TableUpdate], chains: Iterable[ChainId]) -> None:
    """Modify ``updates`` in place to also delete ``chains``.

    Each deletion goes at the end of its table's last update, which is added if there is none.
    """
    for table, chain in sorted(chains):
        table_updates = [update for update in updates if update.table == table]
        if not table_updates:
            table_updates = [TableUpdate(table)]
            updates += table_updates
        table_updates[-1].delete(chain)


def render(rules: RuleSet) -> str:
    """Return the iptables-restore input that programs ``rules`` into empty tables."""
    planner = Planner(rules)
    rejects = planner.take_accepted_view(()).rejects
    view = KernelView({}, rejects, {chain: [] for chain in jumps_by_chain(rules.node)})
    updates = planner.plan(sorted(rules.services), view).updates
    return restore_input(StartingPoints(rules).apply([update for update in updates if update]))
