"""Sync onenth's nftables table for one IP family to the desired state.

A partial sync writes the difference from the last successful sync, and a full sync replaces the
table's entire content. Both normally take a single transaction.

If that is too large or too slow, the update is split into operations (see ``planner.py``). Flushing
the table would then interrupt traffic, so a full sync lists the table and writes only the
difference.
"""

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence

from agent.errors import RestoreError, RestoreErrorKind
from agent.nftables.rules.chains import CALICO_PLACEHOLDER, TABLE, base_chains
from agent.nftables.rules.table_content import (
    Commands,
    DesiredTable,
    TableContent,
    dry_run_commands,
)
from agent.nftables.sync.audit import Audit
from agent.nftables.sync.kernel_interface import NftablesKernel
from agent.nftables.sync.planner import UpdatePlanner, listed_content, nft_operation, skeleton
from agent.proxy.cluster.objects import Key
from agent.proxy.state.model import KUBE_PROXY_TABLE
from agent.proxy.state.store import ServiceRecord, Store
from agent.proxy.sync.drift import Drift
from agent.proxy.sync.family_syncer import FamilySyncer, Measure, SyncResult
from agent.proxy.sync.transactions import Operation, TransactionWriter


class NftablesSyncer(FamilySyncer):
    """Syncs onenth's table for one IP family, and checks it for drift.

    With ``keeps_placeholder``, each full sync also adds the placeholder for Calico (see
    ``kernel.calico``).
    """

    def __init__(
        self,
        rules: DesiredTable,
        kernel: NftablesKernel,
        clock: Callable[[], float],
        *,
        measure: Measure = contextlib.nullcontext,
        keeps_placeholder: bool = False,
    ) -> None:
        super().__init__(rules, clock, TransactionWriter())
        self.rules = rules
        self._kernel = kernel
        self._keeps_placeholder = keeps_placeholder
        self._measure = measure
        self._audit = Audit(kernel, rules, clock)
        self._is_first_sync = True  # until one succeeds
        self._is_table_unknown = True  # whether the next write must replace the entire content
        self._recreates_table = False  # whether it must delete the table first
        self._dirty_chain = ""  # a static chain that the next write must restore

    def crowded_ports(self) -> set[str]:
        """Return the Service ports whose affinity sets have refused a client in recent minutes."""
        ports = [
            item
            for content in self.rules.services.values()
            for item in content.sticky_ports.items()
        ]
        numbers = self._kernel.affinity_overflows() if ports else ()
        return {name for number, name in ports if number in numbers}

    # Writing -----------------------------------------------------------------------------

    def _compile(self, _store: Store, records: Iterable[ServiceRecord]) -> int:
        self.rules.update(records)
        return len(self.rules.pending)

    def _start_full_sync(self, store: Store, _result: SyncResult) -> None:
        self._is_table_unknown = True
        self._recreates_table = False
        # A full sync resets the round-robin counters, so pick new starting endpoints to avoid
        # always favoring the same ones. For the first sync, they have only just been picked.
        if not self._is_first_sync:
            self.rules.restart_round_robins(store)

    def _write(self, result: SyncResult) -> None:
        self._audit.record_sync(is_full=self._is_table_unknown)
        if self._is_table_unknown:
            self._replace(result)
            self._audit.record_static_chains(base_chains(self.node))
        else:
            if self._dirty_chain:
                self._commit(result, [self._static_chain_commands(self._dirty_chain)])
                self._audit.record_static_chains([self._dirty_chain])
            if commands := self.rules.changes():
                operation = Operation(
                    commands, len(commands), self.rules.pending, self._split_changes()
                )
                self.writer.write([operation], functools.partial(self._commit, result))

        self.rules.accept()
        self._is_first_sync = self._is_table_unknown = self._recreates_table = False
        self._dirty_chain = ""

    def _split_changes(self) -> Iterator[Operation[str]]:
        self._is_table_unknown = True  # in case only some of the operations succeed
        planner = UpdatePlanner(self.rules, *self.rules.changed_content())
        yield from planner.writes(sorted(self.rules.services.keys() & self.rules.pending))
        yield from planner.deletions()

    def _replace(self, result: SyncResult) -> None:
        """Replace the table's entire content. The first time, also delete kube-proxy's table."""
        takes_over = self._is_first_sync and self._kernel.has_kube_proxy_table()
        takeover = self._delete_commands(KUBE_PROXY_TABLE) if takes_over else ""
        takeover += self._placeholder_commands()

        # Note the table's ID first, or a saved copy that is restored during the write would pass.
        if self._kernel.outline(()).handle is None:
            self._commit(result, [f"add table {self._qualified_name(TABLE)}\n"])
        self._audit.handle = self._kernel.outline(()).handle

        if self._recreates_table:
            commands = self._delete_commands(TABLE) + self.rules.full_sync_commands()
        else:
            existing = self._kernel.existing()
            commands = self.rules.full_sync_commands(existing.chains.keys(), existing.sets)
        parts = self._split_replacement(takeover, result)
        operation = Operation(takeover + commands, len(commands), self.rules.services.keys(), parts)
        self.writer.write([operation], functools.partial(self._commit, result))

        if self._recreates_table:
            self._audit.handle = self._kernel.outline(()).handle
        if takes_over:
            result.leftovers = (f"nftables table {self._qualified_name(KUBE_PROXY_TABLE)}",)

    def _split_replacement(self, takeover: str, result: SyncResult) -> Iterator[Operation[str]]:
        """Write the static chains, list the table, and yield operations for the difference."""
        deletion = self._delete_commands(TABLE) if self._recreates_table else ""
        self._commit(result, [deletion, skeleton(self.rules)])

        desired = self.rules.content()
        actual = listed_content(self._kernel.listing(), self.rules, desired)
        planner = UpdatePlanner(self.rules, actual, desired)
        yield from planner.writes(sorted(self.rules.services))
        yield from planner.deletions()
        if takeover:  # last, as kube-proxy's table serves the Services that aren't written yet
            yield nft_operation(takeover)

    def _commit(self, result: SyncResult, scripts: Sequence[str]) -> None:
        """Apply nft scripts in a single transaction."""
        commands = "".join(scripts)
        result.transactions += 1
        with self._measure(commands):
            self._kernel.apply(commands)
        result.lines[TABLE] = result.lines.get(TABLE, 0) + commands.count("\n")

    def _dry_run(self, services: Sequence[Key]) -> None:
        if not services:
            self._kernel.check(dry_run_commands(self.node))
        present = [key for key in services if key in self.rules.services]
        commands = self.rules.full_sync_commands(services=present)
        self._kernel.check(self._delete_commands(TABLE) + commands)

    def _start_over(self, error: RestoreError) -> bool:
        """Recreate the table, where another onenth version may have left a conflicting set."""
        is_rejected = error.kind is RestoreErrorKind.INPUT and self._is_table_unknown
        if not is_rejected or self._recreates_table:
            return False
        self._recreates_table = True
        return True

    # Drift -------------------------------------------------------------------------------

    def poll(self) -> list[Drift]:
        """Check the outline of the shared chains, if another program has committed a change."""
        return self._audit.poll()

    def audit(self) -> Iterator[list[Drift] | None]:
        """Check that outline, look for flushes, and once per cycle, check everything."""
        return self._audit.audit(len(self.rules.services))

    def audit_all(self) -> Iterator[list[Drift] | None]:
        """Compare every rule and element."""
        return self._audit.check_all()

    def _repair_in_place(self, drift: Sequence[Drift]) -> bool:
        """Mark a single edited chain dirty. More damage suggests a flush or a restored copy."""
        match drift:
            case [item] if item.what == "changed" and item.chain in base_chains(self.node):
                self._dirty_chain = item.chain
                return True
        return False

    # Commands ----------------------------------------------------------------------------

    def _static_chain_commands(self, name: str) -> str:
        content = TableContent()
        content.chains[name] = base_chains(self.node)[name]
        commands = Commands(self.node)
        commands.write(content, TableContent())
        return commands.text()

    def _placeholder_commands(self) -> str:
        """Return the commands that add Calico's placeholder chain, or "" if it isn't needed."""
        if not self._keeps_placeholder:
            return ""
        name = self._qualified_name(KUBE_PROXY_TABLE)
        return f"add table {name}\nadd chain {name} {CALICO_PLACEHOLDER}\n"

    def _delete_commands(self, table: str) -> str:
        """Return the commands that delete a table, whether it exists or not."""
        name = self._qualified_name(table)
        return f"add table {name}\ndelete table {name}\n"

    def _qualified_name(self, table: str) -> str:
        return f"{self.rules.node.family.nft_name} {table}"
