"""Sync one IP family's iptables rules to the desired state.

A *partial sync* diffs the Services that changed against the last applied rules. A *full sync* reads
the kernel's rules and diffs every Service against them, so it also repairs *drift*: rules that have
changed since we wrote them. A failed sync is always followed by a full one. Between syncs, *audits*
read some of the chains to detect drift.

If the kernel rejects a rule during a full sync, the rule's Service is *quarantined*: it is left
without rules so that the other Services can be written. A partial sync never quarantines a Service,
because the rejected rule may be valid: another program may have deleted the chain that it jumps to.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING

from agent.errors import RestoreError, RestoreErrorKind
from agent.modes.iptables.rules.base_chains import BASE_CHAINS
from agent.modes.iptables.rules.dispatch import port_name
from agent.modes.iptables.sync.audit import Audit
from agent.modes.iptables.sync.kernel_view import KernelView, read_view
from agent.modes.iptables.sync.planner import Planner, delete_chains
from agent.modes.iptables.sync.rejected_rules import rejected_rules
from agent.modes.iptables.sync.starting_points import StartingPoints
from agent.modes.iptables.sync.update_writer import UpdateWriter
from agent.sync.family_syncer import Drift, FamilySyncer, Measure, RuleStatistics, SyncResult
from agent.sync.quarantine import retry_delay

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from agent.cluster.objects import Key
    from agent.modes.iptables.rules.dispatch import ChainId
    from agent.modes.iptables.rules.ruleset import RuleSet
    from agent.modes.iptables.sync.kernel_interface import Kernel, TableUpdate
    from agent.state.model import NodeConfig
    from agent.state.store import Store


class IptablesSyncer(FamilySyncer):
    """Programs one IP family's iptables rules, and audits them for drift.

    Args:
        rules: The desired rules, which the syncer recompiles as Services change.
        kernel: Reads and writes the tables.
        clock: Returns monotonic time in seconds.
        max_chains: The batch size for writing many chains. None disables batching, and is meant for
            iptables-legacy, where every transaction copies the whole table.
        measure: Given the input of an iptables-restore run, returns a context manager to time it.
        take_touched: Returns the chains that other programs have modified since the last call.
    """

    def __init__(
        self,
        rules: RuleSet,
        kernel: Kernel,
        clock: Callable[[], float],
        *,
        max_chains: int | None = None,
        measure: Measure = contextlib.nullcontext,
        take_touched: Callable[[], set[ChainId]] = set,
    ) -> None:
        super().__init__(clock, measure)
        self.rules = rules
        rules.quarantined = self.quarantine.entries.keys()
        self.kernel = kernel
        self.planner = Planner(rules)
        self._clock = clock
        self._take_touched = take_touched
        self._max_chains = max_chains
        self._pending: set[Key] = set()
        self._written: dict[str, set[str]] = {}  # chains written by this partial sync, by table
        self._deletion_failures = 0  # consecutive full syncs that failed to delete an unused chain
        self._retry_deletion_at = math.inf
        self._starting_points = StartingPoints(rules, restarts_all=max_chains is None)
        self._audit = Audit(kernel, self.planner)

    @property
    def node(self) -> NodeConfig:
        """The node configuration that the rules are compiled for."""
        return self.rules.node

    def set_node(self, store: Store, node: NodeConfig) -> None:
        """Recompile all Services for a new node configuration, and make the next sync full."""
        self._pending |= self.rules.recompile(store, node)
        self.needs_full = True

    def statistics(self) -> RuleStatistics:
        """Return statistics about the desired rules, without reading the kernel."""
        return RuleStatistics(
            services=self.rules.services.keys(),
            endpoints=self.rules.total_endpoints,
            rules=self.rules.counts(),
            layout="tree" if self.rules.dispatch.is_tree else "flat",
            no_local_internal=self.rules.no_local_internal,
            no_local_external=self.rules.no_local_external,
        )

    def affinity_lists(self) -> Iterator[tuple[str, str]]:
        """Yield ``(chain name, Service port name)`` for every per-Service chain.

        The ``xt_recent`` lists for session affinity are named after endpoint chains, so this tells
        the caller which Service port a list belongs to.
        """
        for ports in self.rules.services.values():
            for owner, compiled in ports.items():
                yield from ((chain, port_name(owner)) for chain, _ in compiled.chains)

    def sync(self, store: Store, *, full: bool = False) -> SyncResult:
        """Update the kernel's rules to match the Services and endpoints in ``store``.

        This is a full sync if ``full`` or ``self.needs_full`` is set, and a partial sync otherwise.

        Raises:
            RestoreError: A transaction failed, and quarantining a Service could not resolve it.
            ReadError: The kernel's rules could not be read.
        """
        outcome = SyncResult(full or self.needs_full)
        foreign_changes = self.kernel.foreign_changes()
        if outcome.full:
            self._take_touched()  # discard: a full sync checks every chain anyway
        self.prepare(store)

        self._written = {}
        self.needs_full = True  # stays set if this sync raises
        outcome.services = len(self._pending)
        self._write(outcome)
        if outcome.full:
            for table in filter(self.kernel.is_dormant, BASE_CHAINS):
                self.kernel.wake(table)

        self._pending.clear()
        self.needs_full = False
        self._audit.learn(None if outcome.full else self._written, foreign_changes)
        return outcome

    def audit(self) -> list[Drift]:
        """Check a different sample of chains for drift each time. Raises ReadError on failure."""
        return self._audit.run()

    def audit_changes(self) -> list[Drift]:
        """Check the chains that other programs have modified. Raises ReadError if a read fails."""
        touched = self._take_touched()
        return self._audit.run_on(touched) if touched else []

    def due_at(self) -> float:
        """Return the ``clock`` time at which to retry a quarantined Service or a chain deletion.

        Returns infinity if there is nothing to retry.
        """
        return min(self.quarantine.next_due(), self._retry_deletion_at)

    def prepare(self, store: Store) -> None:
        """Compile the Services that changed, without writing them. ``sync`` also calls this."""
        self._pending |= self.rules.update(self.quarantine.take_changed(store), store)

    # Writing -----------------------------------------------------------------------------

    def _write(self, outcome: SyncResult) -> None:
        """Write the outdated chains and delete the unused ones, recording it all in ``outcome``."""
        services = sorted(self._pending)
        if outcome.full:
            known = self.rules.services.keys() | self.planner.accepted.services.keys()
            services = sorted(known | self._pending)
        view = self._view(services, outcome)
        if self._max_chains is not None:
            self._write_new_chains(
                services=services, view=view, max_chains=self._max_chains, outcome=outcome
            )

        # Each failure either quarantines at least one more Service or raises, so this terminates.
        while True:
            plan = self.planner.plan(services, view)
            if not outcome.full:
                delete_chains(plan.updates, plan.unused)
            try:
                self._restore(self._starting_points.apply(plan.updates), outcome)
            except RestoreError as error:
                self._quarantine(plan.updates, error, outcome)
                view = self._view(services, outcome)
            else:
                break

        self.planner.accept(services, plan)
        if outcome.full:
            self._delete(plan.unused, outcome)
        else:
            outcome.deleted = len(plan.unused)

    def _view(self, services: Sequence[Key], outcome: SyncResult) -> KernelView:
        if not outcome.full:
            return self.planner.take_accepted_view(services)
        view = read_view(self.kernel, self.rules)
        if not self.planner.accepted.shared:  # no sync has succeeded yet
            self.inherited_udp |= view.udp_destinations
        return view

    def _write_new_chains(
        self, services: Sequence[Key], view: KernelView, max_chains: int, outcome: SyncResult
    ) -> None:
        """Write new and outdated nat chains in batches, to keep the sync's main transaction small.

        Each written chain is recorded in ``view``, this sync's model of the kernel's rules, so that
        the main transaction doesn't write the chain again.
        """
        updates = self.planner.new_chains(services, view, max_chains)
        while (update := next(updates, None)) is not None:
            try:
                self._restore(self._starting_points.apply([update]), outcome)
            except RestoreError as error:
                self._quarantine([update], error, outcome)
                updates = self.planner.new_chains(services, view, max_chains)
            else:
                for name, rules in update.chains.items():
                    view.chains["nat", name] = tuple(rules)

    def _quarantine(
        self, updates: Sequence[TableUpdate], error: RestoreError, outcome: SyncResult
    ) -> None:
        """Quarantine the Services whose rules the kernel rejected.

        Re-raises ``error`` in a partial sync, or if no additional Service can be quarantined.
        """
        if error.kind is not RestoreErrorKind.INPUT or not outcome.full:
            raise error

        # If the error doesn't identify the rule, find it by bisection.
        rejected = {error.service: error.rule} if error.rule else {}
        for update in updates:
            if update and not rejected and error.table in {"", update.table}:
                rejected = rejected_rules(
                    update=update,
                    rules=self.planner.rules_by_service(update),
                    existing=self.kernel.chains(update.table),
                    restore=lambda attempt: self._restore([attempt], outcome),
                )
                if rejected:
                    error.table = update.table
        error.rule = next(iter(rejected.values()), "")

        quarantined = self.quarantine.entries
        services = {key: rule for key, rule in rejected.items() if key not in quarantined}
        if not services.keys() - {None}:
            raise error

        reason = error.stderr.strip() or str(error)
        for key, rule in services.items():
            if key is not None:
                outcome.quarantined[key] = self.quarantine.add(
                    key, reason, table=error.table, rule=rule
                )
                self.rules.put(key, {})

    def _delete(self, chains: set[ChainId], outcome: SyncResult) -> None:
        """Delete unused chains, and schedule a retry with backoff for any that can't be deleted.

        Deletion typically fails because another program's rule still jumps to the chain.
        """
        undeletable = self.planner.accepted.undeletable = set()
        while chains:
            updates: list[TableUpdate] = []
            delete_chains(updates, chains)
            try:
                self._restore(self._starting_points.apply(updates), outcome)
            except RestoreError as error:
                outcome.deletion_error = error
                # Retry without the chain that failed. If the error doesn't say which one that was,
                # treat all remaining chains as undeletable.
                verb, _, chain = error.rule.partition(" ")
                failed = {(error.table, chain)} if verb == "-X" else chains
                undeletable |= failed
                chains = chains - failed
            else:
                outcome.deleted = len(chains)
                break

        self._deletion_failures = self._deletion_failures + 1 if undeletable else 0
        self._retry_deletion_at = math.inf
        if undeletable:
            self._retry_deletion_at = self._clock() + retry_delay(self._deletion_failures)

    def _restore(self, updates: Sequence[TableUpdate], outcome: SyncResult) -> None:
        updates = [update for update in updates if update]
        if not updates:
            return

        writer = UpdateWriter(
            restore=lambda text: self._run(text, outcome),
            existing=self.kernel.chains,
            limit=self.size_limit,
            owners=self.planner.owners,
        )
        try:
            writer.write(updates)
        except RestoreError as error:
            error.service = self._service_of(error.rule, updates)
            raise
        for update in updates:
            outcome.lines[update.table] = outcome.lines.get(update.table, 0) + update.size
            if not outcome.full:
                self._written.setdefault(update.table, set()).update(update.chains)

    def _run(self, text: str, outcome: SyncResult) -> None:
        outcome.transactions += 1
        try:
            with self._measure(text):
                self.kernel.restore(text)
        except RestoreError as error:
            _add_error_location(error, text)
            raise

    def _service_of(self, rule: str, updates: Sequence[TableUpdate]) -> Key | None:
        """Return the Service that owns ``rule``, an input line from ``updates``, or None."""
        if not rule:
            return None
        for update in updates:
            for service, lines in self.planner.rules_by_service(update).items():
                if rule in lines:
                    return service
        return None


def _add_error_location(error: RestoreError, text: str) -> None:
    """Fill in ``error.table`` and ``error.rule`` by looking up ``error.line`` in the input."""
    if error.line is None:
        return
    *before, line = text.split("\n")[: error.line] or [""]
    error.table = next((head[1:] for head in reversed(before) if head.startswith("*")), "")
    if error.table and line != "COMMIT":
        error.rule = line
