"""Sync one IP family's iptables rules to the desired state.

A *partial sync* diffs the Services that changed against the last applied rules. A *full sync* reads
the kernel's rules and diffs every Service against them, so it also repairs *drift*: rules that have
changed since we wrote them. A failed sync is always followed by a full one. Between syncs, *audits*
read some of the chains to detect drift.

On iptables-nft, notifications tell us which chains to check, so a partial sync can repair them. A
full sync follows if that write fails, or if other chains may have drifted too.

If the kernel rejects a rule during a full sync, the rule's Service is *quarantined*: it is left
without rules so that the other Services can be written. A partial sync never quarantines a Service,
because the rejected rule may be valid: another program may have deleted the chain that it jumps to.
A Service is also quarantined if its rules alone make iptables-restore time out on the CPU.

If the rejected rule belongs to no Service, such as a jump within the dispatch tree, the sync falls
back to the flat layout. If a table can't be dumped, all of our chains in it are rewritten.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING

from agent.errors import ReadError, RestoreError, RestoreErrorKind
from agent.modes.iptables.rules.base_chains import BASE_CHAINS
from agent.modes.iptables.rules.chain_names import PROBE_CHAIN
from agent.modes.iptables.rules.dispatch import port_name
from agent.modes.iptables.rules.ruleset import sample_rules
from agent.modes.iptables.sync.audit import Audit, is_nat_flushed
from agent.modes.iptables.sync.kernel_interface import TableUpdate
from agent.modes.iptables.sync.kernel_view import (
    KernelView,
    jumps_by_chain,
    read_outdated_jumps,
    read_view,
)
from agent.modes.iptables.sync.planner import Planner, delete_chains
from agent.modes.iptables.sync.rejected_rules import rejected_rules
from agent.modes.iptables.sync.starting_points import StartingPoints
from agent.modes.iptables.sync.update_writer import UpdateWriter
from agent.sync.family_syncer import Drift, FamilySyncer, Measure, RuleStatistics, SyncResult
from agent.sync.quarantine import RetryTimer
from agent.sync.size_limit import BATCH_CHARS, SizeLimit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from agent.cluster.objects import Key
    from agent.modes.iptables.rules.dispatch import ChainId
    from agent.modes.iptables.rules.ruleset import RuleSet
    from agent.modes.iptables.sync.kernel_interface import Kernel
    from agent.state.model import NodeConfig
    from agent.state.store import Store

#: EMLINK, the error for too many nested jumps. The kernel may blame any of them, even a Service's.
_TOO_DEEP = "Too many links"
#: iptables-nft can't delete one of our jumps if it can't parse another program's rule above it.
_UNPARSABLE = "Parsing nftables rule failed"


class IptablesSyncer(FamilySyncer):
    """Programs one IP family's iptables rules, and audits them for drift.

    Args:
        rules: The desired rules, which the syncer recompiles as Services change.
        kernel: Reads and writes the tables.
        clock: Returns monotonic time in seconds.
        batch_characters: The size of the batches in which large updates are written. Infinity is
            meant for iptables-legacy, where every transaction copies the whole table.
        measure: Given the input of an iptables-restore run, returns a context manager to time it.
        cpu_clock: Returns the CPU seconds used so far, including by child processes. Defaults to
            ``clock``.
    """

    def __init__(
        self,
        rules: RuleSet,
        kernel: Kernel,
        clock: Callable[[], float],
        *,
        batch_characters: float = math.inf,
        measure: Measure = contextlib.nullcontext,
        cpu_clock: Callable[[], float] | None = None,
    ) -> None:
        super().__init__(clock, measure)
        self.size_limit = SizeLimit(batch_characters)
        self.rules = rules
        rules.quarantined = self.quarantine.entries.keys()
        self.kernel = kernel
        self.planner = Planner(rules)
        self._pending: set[Key] = set()
        self._drift: list[Drift] = []  # for the next sync to repair
        self._deletion_retry = RetryTimer(clock)
        self._tree_retry = RetryTimer(clock)
        self._starting_points = StartingPoints(rules, restarts_all=math.isinf(batch_characters))
        self._audit = Audit(kernel, self.planner, clock, cpu_clock or clock)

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

        This is a full sync if ``full`` or ``self.needs_full`` is set, or if a repair needs one.

        Raises:
            RestoreError: A transaction failed, and quarantining a Service could not resolve it.
            ReadError: The kernel's rules could not be read.
        """
        outcome = SyncResult(full or self.needs_full)
        drift = [] if self.needs_full else self._drift
        self._drift = []
        self.prepare(store)

        self.needs_full = True  # stays set if this sync raises
        outcome.services = len(self._pending)
        if drift:
            self._repair(drift, outcome)
        elif not outcome.full:
            services = sorted(self._pending)
            self._write_changes(services, self.planner.take_accepted_view(services), outcome)
        if outcome.full:
            self._write_everything(outcome)
        if outcome.full or drift:
            for table in filter(self.kernel.is_dormant, BASE_CHAINS):
                self.kernel.wake(table)

        outcome.quarantined = self.quarantine.start_backoffs()
        self.size_limit.sync_succeeded()
        self._pending.clear()
        self.needs_full = False
        return outcome

    def audit(self, *, is_periodic: bool = True) -> list[Drift]:
        """Check the touched chains, and the next sample if one is due. May raise ReadError."""
        return self._audit.check(is_periodic=is_periodic)

    def audit_all(self) -> Iterator[list[Drift]]:
        """Check every chain, a few hundred at a time. Raises ReadError if a read fails."""
        return self._audit.check_all()

    @property
    def has_audit_backlog(self) -> bool:
        """Whether ``audit`` has more chains to check right away."""
        return self._audit.has_backlog

    def request_repair(self, drift: Sequence[Drift]) -> None:
        """Make the next sync revert ``drift``, if possible without reading a whole table first."""
        self._drift += drift
        # If a full sync has to follow, only what all Services share is worth repairing before it.
        is_widespread = not self._audit.is_caught_up and any(item.service for item in drift)
        self.needs_full |= (
            is_widespread or is_nat_flushed(drift) or not self.kernel.has_notifications
        )

    def due_at(self) -> float:
        """Return the ``clock`` time at which to retry whatever the last full sync had to skip.

        Returns infinity if there is nothing to retry.
        """
        return min(self.quarantine.next_due(), self._deletion_retry.due_at, self._tree_retry.due_at)

    def prepare(self, store: Store) -> None:
        """Compile the Services that changed, without writing them. ``sync`` also calls this."""
        self._pending |= self.rules.update(self.quarantine.take_changed(store), store)

    # Writing -----------------------------------------------------------------------------

    def _repair(self, drift: Sequence[Drift], outcome: SyncResult) -> None:
        """Write the pending changes and what has drifted, and decide if a full sync follows."""
        damaged = {item.service for item in drift if item.service}
        chains = {(item.table, item.chain) for item in drift if item.chain}
        services = sorted(self._pending | damaged)
        view = self.planner.take_accepted_view(services, chains.union(self.planner.owners(damaged)))
        if not chains.isdisjoint(jumps_by_chain(self.node)):
            view.jumps = read_outdated_jumps(self.kernel, self.node)

        outcome.full |= not self._audit.is_caught_up
        try:
            self._write_changes(services, view, outcome)
        except RestoreError as error:
            if error.kind is not RestoreErrorKind.INPUT and _UNPARSABLE not in error.stderr:
                raise
            outcome.repair_error = error  # most likely, a jump's target has been deleted too
            outcome.full = True

    def _write_changes(self, services: list[Key], view: KernelView, outcome: SyncResult) -> None:
        """Write what differs from ``view`` and delete the unused chains, in a partial sync."""
        plan = self.planner.plan(services, view)
        delete_chains(plan.updates, plan.unused)
        self._restore(self._writer(services, outcome), plan.updates, outcome)
        self.planner.accept(services, plan)
        outcome.deleted = len(plan.unused)

    def _write_everything(self, outcome: SyncResult) -> None:
        """Read the kernel's rules, write the outdated chains, and delete the unused ones."""
        is_first = not self.planner.accepted.shared  # no sync has succeeded yet
        if is_first:
            # A broken image or a bad setting would otherwise quarantine every Service, and so
            # delete working rules.
            self.kernel.check_rules(sample_rules(self.node))

        self._audit.reset()
        self.rules.allow_tree(allowed=not self._tree_retry.is_waiting)
        known = self.rules.services.keys() | self.planner.accepted.services.keys()
        services = sorted(known | self._pending)
        view = read_view(self.kernel, self.rules)
        if is_first:
            self._inherited_udp |= view.udp_destinations

        # Each failure quarantines another Service, gives up on something or raises, so this ends.
        while True:
            plan = self.planner.plan(services, view)
            writer = self._writer(services, outcome)
            try:
                self._restore(writer, plan.updates, outcome)
            except RestoreError as error:
                if _UNPARSABLE in error.stderr and any(view.jumps.values()):
                    self._update_view(view, writer)
                    view.jumps = {chain: [] for chain in view.jumps}  # insert above the old ones
                    continue
                if error.kind not in {RestoreErrorKind.INPUT, RestoreErrorKind.TOO_SLOW}:
                    raise
                self._update_view(view, writer)
                if error.kind is RestoreErrorKind.TOO_SLOW:
                    self._handle_timeout(writer.attempted, error, outcome)
                else:
                    self._handle_rejection(writer.attempted, error, outcome)
            else:
                break

        self.planner.accept(services, plan)
        self._delete(plan.unused, outcome)
        if self.rules.is_tree_allowed:
            self._tree_retry.reset()
        outcome.dump_error = view.dump_error

    def _update_view(self, view: KernelView, writer: UpdateWriter) -> None:
        """Bring ``view`` up to date after a failed write, which is much faster than another dump.

        Raises:
            ReadError: Another program deleted our chains in the meantime. That makes the kernel
                reject valid rules, so no Service must be blamed.
        """
        for update in writer.committed:
            view.chains |= {
                (update.table, name): tuple(rules) for name, rules in update.chains.items()
            }
        for update in writer.attempted:  # any of these tables may or may not have been committed
            view.chains |= {(update.table, name): None for name in update.chains}
        if view.jumps:
            view.jumps = read_outdated_jumps(self.kernel, self.node)

        for table in {update.table for update in writer.attempted}:
            existing = self.kernel.chains(table)
            for (chain_table, name), rules in view.chains.items():
                if chain_table == table and rules is not None and name not in existing:
                    raise ReadError(f"another program deleted {table} chain {name} during the sync")

    def _handle_timeout(
        self, updates: Sequence[TableUpdate], error: RestoreError, outcome: SyncResult
    ) -> None:
        """Quarantine a Service if ``updates``, which timed out on the CPU, hold only its rules.

        Otherwise, re-raise ``error``. The next sync then writes smaller transactions.
        """
        owners = {key for update in updates for key in self.planner.rules_by_service(update)}
        if len(owners) == 1 and (key := owners.pop()):
            # If even a no-op times out, the node is to blame.
            no_op = TableUpdate(updates[0].table)
            no_op.delete(PROBE_CHAIN)
            self._run(no_op.text(), outcome)
            self._quarantine(key, error, "")
            self.size_limit.reset_batches()
            return

        # Smaller batches don't help with a single long dispatch chain, but the hard limit does.
        characters = sum(update.characters for update in updates)
        if sum(len(update.chains) for update in updates) == 1 and characters > BATCH_CHARS:
            self.size_limit.lower(characters, error)
        raise error

    def _handle_rejection(
        self, updates: Sequence[TableUpdate], error: RestoreError, outcome: SyncResult
    ) -> None:
        """Quarantine the Services whose rules the kernel rejected, or else give up the tree.

        Re-raises ``error`` if neither is possible.
        """
        is_tree = self.rules.dispatch.is_tree
        is_tree_too_deep = is_tree and _TOO_DEEP in error.stderr
        rejected = {} if is_tree_too_deep else self._rejected_rules(updates, error, outcome)
        quarantined = self.quarantine.entries
        services = {key: rule for key, rule in rejected.items() if key and key not in quarantined}
        for key, rule in services.items():
            self._quarantine(key, error, rule)
        if services:
            return
        if not is_tree:
            raise error

        self._tree_retry.record_failure()
        self.rules.allow_tree(allowed=False)
        outcome.tree_error = error

    def _rejected_rules(
        self, updates: Sequence[TableUpdate], error: RestoreError, outcome: SyncResult
    ) -> dict[Key | None, str]:
        """Map each Service to its rejected rule, using None for a rule that has no owner.

        If ``error`` doesn't identify the rule, it is found by bisection and added to ``error``.
        """
        if error.rule:
            return {error.service: error.rule}
        writer = self._writer((), outcome)
        for update in updates:
            if error.table not in {"", update.table}:
                continue
            if rejected := rejected_rules(
                update=update,
                rules=self.planner.rules_by_service(update),
                existing=self.kernel.chains(update.table),
                restore=lambda attempt: writer.write([attempt]),
            ):
                error.table = update.table
                error.rule = next(iter(rejected.values()))
                return rejected
        return {}

    def _quarantine(self, key: Key, error: RestoreError, rule: str) -> None:
        reason = error.stderr.strip() or str(error)
        self.quarantine.add(key, reason, table=error.table, rule=rule)
        self.rules.put(key, {})

    def _delete(self, chains: set[ChainId], outcome: SyncResult) -> None:
        """Delete unused chains, and schedule a retry with backoff for any that can't be deleted.

        Deletion typically fails because another program's rule still jumps to the chain.
        """
        undeletable = self.planner.accepted.undeletable = set()
        while remaining := chains - undeletable:
            updates: list[TableUpdate] = []
            delete_chains(updates, remaining)
            try:
                self._restore(self._writer((), outcome), updates, outcome)
            except RestoreError as error:
                if error.kind is RestoreErrorKind.TOO_SLOW:
                    raise  # the next sync deletes them in smaller batches
                outcome.deletion_error = error
                # Retry without the chain that failed. If the error doesn't say which one that was,
                # treat all remaining chains as undeletable.
                verb, _, chain = error.rule.partition(" ")
                failed = {(error.table, chain)} & remaining if verb == "-X" else set()
                undeletable |= failed or remaining
            else:
                outcome.deleted = len(remaining)
                break

        if undeletable:
            self._deletion_retry.record_failure()
        else:
            self._deletion_retry.reset()

    def _writer(self, services: Sequence[Key], outcome: SyncResult) -> UpdateWriter:
        """Return a writer that keeps the chains of each of ``services`` in one transaction."""
        return UpdateWriter(
            restore=lambda text: self._run(text, outcome),
            existing=self.kernel.chains,
            limit=self.size_limit,
            owners=lambda: self.planner.owners(services),
        )

    def _restore(
        self, writer: UpdateWriter, updates: Sequence[TableUpdate], outcome: SyncResult
    ) -> None:
        updates = self._starting_points.apply([update for update in updates if update])
        if not updates:
            return

        try:
            writer.write(updates)
        except RestoreError as error:
            error.service = self._service_of(error.rule, updates)
            raise
        for update in updates:
            outcome.lines[update.table] = outcome.lines.get(update.table, 0) + update.size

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
