"""Sync onenth's nftables table for one IP family to the desired state.

A *partial sync* writes what has changed since the last successful sync. A *full sync* replaces the
table's entire content, and is used at startup, after a failure, and after another program has
modified the table. Both normally take a single transaction.

If the kernel rejects a full sync, the offending Services are found by bisection with dry runs. They
are *quarantined*: left without rules, so that the other Services can sync.

If a transaction is too large for the kernel, or times out on the CPU, the sync is split into small
updates, called *steps* (see ``steps.py``), and spread over several transactions. Flushing the table
would then interrupt traffic, so a full sync reads the table and writes only the difference. A
Service whose steps time out on their own is quarantined.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import TYPE_CHECKING

from agent.errors import RestoreError, RestoreErrorKind
from agent.modes.nftables.rules.chains import CALICO_MARKER, KUBE_PROXY_TABLE, TABLE
from agent.modes.nftables.rules.table_content import probe_commands
from agent.modes.nftables.sync.audit import find_drift
from agent.modes.nftables.sync.steps import Step, StepPlanner, listed_content, skeleton
from agent.sync.family_syncer import Drift, FamilySyncer, Measure, RuleStatistics, SyncResult
from agent.sync.foreign_changes import CpuBudget
from agent.sync.quarantine import rejected_items
from agent.sync.size_limit import MIN_TRANSACTION_CHARS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from agent.cluster.objects import Key
    from agent.modes.nftables.rules.table_content import DesiredTable
    from agent.modes.nftables.sync.kernel_interface import NftablesKernel
    from agent.state.model import NodeConfig
    from agent.state.store import Store

#: The errors that a single Service's rules can cause.
_SERVICE_ERROR_KINDS = (RestoreErrorKind.INPUT, RestoreErrorKind.TOO_LARGE)
#: The timeout for an audit's listing, which blocks syncs. nft starts over whenever another program
#: commits a change, so on a busy node it may never finish.
_AUDIT_TIMEOUT_SECONDS = 20.0


class NftablesSyncer(FamilySyncer):
    """Syncs onenth's table for one IP family, and detects changes by other programs (*drift*).

    With ``keeps_marker``, each full sync also adds an empty *marker chain* to the ``kube-proxy``
    table, because Calico auto-detects nftables by looking for a chain in that table.
    """

    def __init__(
        self,
        rules: DesiredTable,
        kernel: NftablesKernel,
        clock: Callable[[], float],
        *,
        measure: Measure = contextlib.nullcontext,
        keeps_marker: bool = False,
    ) -> None:
        super().__init__(clock, measure)
        self.rules = rules
        rules.quarantined = self.quarantine.entries.keys()
        self._kernel = kernel
        self._keeps_marker = keeps_marker
        self._is_first_sync = True  # until one succeeds
        self._is_modified = False  # by another program, since the last full sync began
        self._needs_flush_check = False
        self._needs_size_check = False
        self._needs_rewrite = False
        self._rewrite_budget = CpuBudget(clock)

    @property
    def node(self) -> NodeConfig:
        """The node configuration that the table is compiled for."""
        return self.rules.node

    def set_node(self, store: Store, node: NodeConfig) -> None:
        """Recompile all Services for a new node configuration, and request a full sync."""
        self.rules.recompile(store, node)
        self.needs_full = True

    def statistics(self) -> RuleStatistics:
        """Return statistics on the desired table, counting set and map elements as rules."""
        return RuleStatistics(
            services=self.rules.services.keys(),
            endpoints=self.rules.total_endpoints,
            rules=self.rules.counts(),
            layout="map",
            no_local_internal=self.rules.no_local_internal,
            no_local_external=self.rules.no_local_external,
        )

    def sync(self, store: Store, *, full: bool = False) -> SyncResult:
        """Write the Services that changed in ``store``, or do a full sync if requested or needed.

        Raises:
            RestoreError: A transaction failed. The next sync will be a full one.
            ReadError: The kernel's table could not be read.
        """
        outcome = SyncResult(full or self.needs_full)
        self.rules.update(self.quarantine.take_changed(store))

        self.needs_full = True  # until this attempt has succeeded
        outcome.services = len(self.rules.pending)
        if outcome.full:
            self._write_everything(store, outcome)
        elif commands := self.rules.changes():
            self._write_changes(commands, outcome)

        outcome.quarantined = self.quarantine.start_backoffs()
        self.size_limit.sync_succeeded()
        self.rules.accept()
        self.needs_full = False
        return outcome

    def audit(self, *, is_periodic: bool = True) -> list[Drift]:
        """Report drift if another program has modified the table since the last full sync.

        After notifications were lost, a poll checks that the table wasn't flushed. The periodic
        audit asks for a full sync, within a CPU budget, or else counts the rules and elements.
        Counting is all it does if another program merely committed during a large write of ours,
        or on a busy node, the IP families' full syncs would trigger each other forever.
        """
        self._poll()
        if self._is_modified:
            return [Drift(self._qualified_name(TABLE), None, "changed")]
        if self._needs_flush_check and not self._kernel.has_rules():
            return [Drift(self._qualified_name(TABLE), None, "missing")]
        self._needs_flush_check = False

        if is_periodic and self._needs_rewrite and self._rewrite_budget.is_available():
            self.needs_full = True
        elif is_periodic and self._needs_size_check:
            content = self.rules.content()
            rules = Counter({name: len(chain.rules) for name, chain in content.chains.items()})
            elements = Counter({name: len(keys) for name, keys in content.elements.items()})
            if self._kernel.sizes(elements.keys()) != (rules, elements):
                return [Drift(self._qualified_name(TABLE), None, "changed")]
            self._needs_size_check = False
        return []

    def audit_all(self) -> Iterator[list[Drift]]:
        """Compare the whole table in one slice, because nft can't list a part of a map."""
        listing = self._kernel.listing(_AUDIT_TIMEOUT_SECONDS)
        yield find_drift(self.rules, listing, self._qualified_name(TABLE))

    def _poll(self) -> None:
        changes = self._kernel.take_changes()
        self._is_modified |= bool(changes.tables)
        self._needs_rewrite |= changes.is_loss_unexplained
        if changes.is_incomplete:
            self._needs_flush_check = self._needs_size_check = True

    # Writing -----------------------------------------------------------------------------

    def _write_everything(self, store: Store, outcome: SyncResult) -> None:
        # A full sync resets the round-robin counters, so pick new starting endpoints to avoid
        # always favoring the same ones. The first sync skips this, because starting endpoints were
        # just picked when the Services were compiled.
        if self._is_first_sync:
            # A bad setting would otherwise quarantine every Service, and so delete working rules.
            self._kernel.check(probe_commands(self.node))
        else:
            self.rules.restart_round_robins(store)

        self._kernel.take_changes()  # they are about to be overwritten
        self._is_modified = self._needs_size_check = False
        with self._rewrite_budget.spending() if self._needs_rewrite else contextlib.nullcontext():
            self._replace(store, outcome)
        outcome.follows_loss = self._needs_rewrite
        self._is_first_sync = self._needs_rewrite = False

    def _apply(self, commands: str, outcome: SyncResult) -> None:
        outcome.transactions += 1
        try:
            with self._measure(commands):
                self._kernel.apply(commands)
        except RestoreError as error:
            if error.kind is RestoreErrorKind.TOO_SLOW:
                self.size_limit.shrink_batches(len(commands), error)
            raise
        outcome.lines[TABLE] = outcome.lines.get(TABLE, 0) + commands.count("\n")

    def _apply_if_small(self, commands: str, outcome: SyncResult) -> bool:
        """Apply commands in one transaction, or return False if they are too large for one."""
        if not self.size_limit.fits(len(commands)):
            return False
        try:
            self._apply(commands, outcome)
        except RestoreError as error:
            if error.kind is not RestoreErrorKind.TOO_LARGE:
                raise
            self.size_limit.lower(len(commands), error)
            return False
        return True

    def _write_changes(self, commands: str, outcome: SyncResult) -> None:
        if self._apply_if_small(commands, outcome):
            return
        planner = StepPlanner(self.rules, *self.rules.changed_content())
        services = sorted(self.rules.services.keys() & self.rules.pending)
        self._write_steps([*planner.writes(services), *planner.deletions()], outcome)

    def _replace(self, store: Store, outcome: SyncResult) -> None:
        """Replace the table's entire content. The first time, also delete kube-proxy's table."""
        takeover = ""
        if self._is_first_sync and self._kernel.has_kube_proxy_table():
            takeover = self._delete_commands(KUBE_PROXY_TABLE)

        try:
            is_replaced = self._replace_atomically(store, takeover, outcome)
        except RestoreError as error:
            if error.kind not in {RestoreErrorKind.TOO_LARGE, RestoreErrorKind.TOO_SLOW}:
                raise
            # The sync timed out, or the kernel rejected it and a dry run to find the offending
            # Services was too large or too slow. Fall back to writing in steps.
            is_replaced = False
        if not is_replaced:
            self._replace_in_steps(store, outcome)
            # Delete kube-proxy's table last, as it serves the Services that aren't written yet.
            if commands := takeover + self._marker_commands():
                self._apply(commands, outcome)

        if takeover:
            outcome.leftovers = (f"nftables table {self._qualified_name(KUBE_PROXY_TABLE)}",)

    def _replace_atomically(self, store: Store, takeover: str, outcome: SyncResult) -> bool:
        """Replace the content in one transaction. Return False if that is too large."""
        existing = self._kernel.existing()
        if self._is_first_sync and existing.sets:  # left by a previous agent process
            self._inherited_udp |= self._kernel.udp_destinations()

        # If the commands are rejected, first try recreating the table: another program or onenth
        # version may have left a set whose declaration conflicts with ours. If that is rejected
        # too, quarantine the offending Services and start over.
        recreates = False
        while True:
            if recreates:
                commands = self._delete_commands(TABLE) + self.rules.full_sync_commands()
            else:
                commands = self.rules.full_sync_commands(existing.chains, existing.sets)
            try:
                return self._apply_if_small(takeover + self._marker_commands() + commands, outcome)
            except RestoreError as error:
                if error.kind is not RestoreErrorKind.INPUT:
                    raise
                if recreates:
                    self._quarantine_rejected(store, error)
                recreates = not recreates

    # Writing in steps --------------------------------------------------------------------

    def _replace_in_steps(self, store: Store, outcome: SyncResult) -> None:
        try:
            self._write_difference(store, outcome)
        except RestoreError as error:
            if error.kind is not RestoreErrorKind.INPUT:
                raise
            # No Service is to blame, so the table must hold an incompatible object. Recreate it.
            self._apply(self._delete_commands(TABLE) + skeleton(self.rules), outcome)
            self._write_difference(store, outcome)

    def _write_difference(self, store: Store, outcome: SyncResult) -> None:
        """Read the table and write what differs, quarantining Services that the kernel rejects."""
        self._apply(skeleton(self.rules), outcome)
        while True:
            desired = self.rules.content()
            actual = listed_content(self._kernel.listing(), self.rules, desired)
            planner = StepPlanner(self.rules, actual, desired)
            rejected: dict[Key, str] = {}
            try:
                self._write_steps(planner.writes(sorted(self.rules.services)), outcome, rejected)
            finally:  # even if a later step failed, or the next sync would start from scratch
                for key, reason in rejected.items():
                    self._quarantine(store, key, reason)
            if not rejected:
                self._write_steps(planner.deletions(), outcome)
                return

    def _write_steps(
        self, steps: Iterable[Step], outcome: SyncResult, rejected: dict[Key, str] | None = None
    ) -> None:
        """Apply steps in order, batched into transactions that fit the size limit.

        Args:
            steps: The steps to apply.
            outcome: Updated with the number of transactions and lines written.
            rejected: Collects the Services that the kernel rejects, each with the reason. Their
                remaining steps are skipped. If None, any rejection raises RestoreError.
        """
        for planned in self.size_limit.batches(steps, lambda step: len(step.commands)):
            batch = [step for step in planned if step.service not in (rejected or ())]
            try:
                smaller = self._write_batch(batch, outcome)
            except RestoreError as error:
                if rejected is not None and error.kind is RestoreErrorKind.TOO_SLOW:
                    rejected |= self._blame_timeout(batch, error)
                    continue
                if rejected is None or error.kind not in _SERVICE_ERROR_KINDS:
                    raise
                if len(batch) == 1:
                    rejected |= self._blame_service(batch[0], error)
                    continue
                # Bisect the batch to find the rejected step.
                half = len(batch) // 2
                self._write_steps(batch[:half], outcome, rejected)
                smaller = batch[half:]
            self._write_steps(smaller, outcome, rejected)

    def _write_batch(self, batch: Sequence[Step], outcome: SyncResult) -> Sequence[Step]:
        """Try to apply steps in one transaction, and return the steps that are still to be done.

        The result is empty on success. If a batch of several steps is too large, they are all
        returned, for the caller to regroup into smaller batches. If a single step is too large, the
        smaller steps that it splits into are returned.
        """
        commands = "".join(step.commands for step in batch)
        if not commands:
            return ()
        if len(batch) == 1 and not batch[0].parts:
            # The step can't be split, so try it regardless of the limit, which is only an estimate.
            self._apply(commands, outcome)
            return ()
        if self._apply_if_small(commands, outcome):
            return ()
        return batch if len(batch) > 1 else batch[0].parts

    def _blame_timeout(self, batch: Sequence[Step], error: RestoreError) -> dict[Key, str]:
        """Return ``{service: reason}`` if a batch that timed out holds only one Service's steps.

        Otherwise, re-raise ``error``. The next sync then writes smaller batches.
        """
        service, *others = {step.service for step in batch}
        if service is None or others:
            raise error
        self._kernel.check(skeleton(self.rules))  # if even this times out, the node is to blame
        self.size_limit.reset_batches()
        return {service: str(error)}

    def _blame_service(self, step: Step, error: RestoreError) -> dict[Key, str]:
        """Return ``{service: reason}`` if a step's failure can be blamed on its Service.

        Raises:
            RestoreError: The Service isn't to blame, or the dry run to confirm it couldn't be done.
                For example, another program may have deleted the table between two steps.
        """
        if step.service is None:
            raise error
        if error.kind is RestoreErrorKind.TOO_LARGE:
            if len(step.commands) < MIN_TRANSACTION_CHARS:
                raise error
            # The step is too large and can't be split, like a rule with thousands of source ranges.
            return {step.service: str(error)}

        # Confirm with a dry run that the Service is rejected even on its own in a fresh table.
        try:
            self._kernel.check(self._recreate_commands([step.service]))
        except RestoreError as rejection:
            if rejection.kind not in _SERVICE_ERROR_KINDS:
                raise
            if rejection.kind is RestoreErrorKind.INPUT:
                return {step.service: rejection.stderr.strip()}
            # The Service is too large to dry-run. Blame it unless another program has interfered.
            self._poll()
            if not self._is_modified:
                return {step.service: error.stderr.strip()}
        raise error

    # Commands and quarantine -------------------------------------------------------------

    def _recreate_commands(self, services: Iterable[Key]) -> str:
        """Return the commands that recreate the table with only these Services."""
        return self._delete_commands(TABLE) + self.rules.full_sync_commands(services=services)

    def _marker_commands(self) -> str:
        """Return the commands that add the marker chain for Calico, or "" if it isn't needed."""
        if not self._keeps_marker:
            return ""
        name = self._qualified_name(KUBE_PROXY_TABLE)
        return f"add table {name}\nadd chain {name} {CALICO_MARKER}\n"

    def _delete_commands(self, table: str) -> str:
        """Return the commands that delete a table, whether it exists or not."""
        name = self._qualified_name(table)
        return f"add table {name}\ndelete table {name}\n"

    def _qualified_name(self, table: str) -> str:
        return f"{self.rules.node.family.nft_name} {table}"

    def _quarantine_rejected(self, store: Store, error: RestoreError) -> None:
        """Bisect the Services with dry runs, and quarantine those that the kernel rejects.

        Re-raises ``error`` if no Service is to blame.
        """
        accepted: list[Key] = []

        def accepts(services: Sequence[Key]) -> bool:
            tried = [*accepted, *services]
            try:
                self._kernel.check(self._recreate_commands(tried))
            except RestoreError as rejection:
                if rejection.kind is not RestoreErrorKind.INPUT:
                    raise
                if len(services) == 1:
                    reasons[services[0]] = rejection.stderr.strip()
                return False
            accepted[:] = tried
            return True

        reasons: dict[Key, str] = {}
        services = sorted(self.rules.services)
        rejected = rejected_items(services, accepts) if services and accepts([]) else []
        if not rejected:
            raise error
        for key in rejected:
            self._quarantine(store, key, reasons.get(key) or error.stderr.strip())

    def _quarantine(self, store: Store, key: Key, reason: str) -> None:
        self.quarantine.add(key, reason, TABLE)
        if record := store.get(key):
            self.rules.update([record])
