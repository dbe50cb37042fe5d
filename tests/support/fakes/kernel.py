"""An in-memory simulation of ``iptables-restore --noflush`` and ``iptables-save``.

The fake matches both iptables backends (nft and legacy) in the input it accepts, the line numbers
in its errors and the resulting chains. ``tests/extended/kernel/linux/test_fake_kernel.py`` verifies
this.

Each table's section of the input, from ``*table`` to ``COMMIT``, is applied atomically. If a
section fails, the earlier ones stay committed.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from agent.errors import ReadError, RestoreError, RestoreErrorKind
from agent.state.model import Family
from agent.sync.foreign_changes import ForeignChanges
from tests.support.fakes.kernel_transaction import (
    BUILT_IN,
    Fault,
    RejectedInputError,
    TableTransaction,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from tests.support.fakes.kernel_transaction import Chains


class FakeKernel:
    """The iptables tables of one IP family, with fault injection.

    Attributes:
        inputs: The input of every ``restore`` call so far, including failed ones.
        on_commit: Called with the table's name each time ``restore`` commits a table.
        faults: Patterns of input lines to reject even though they are valid.
        counters: The names of the nfacct counters that exist, and that rules may therefore use.
        changes: What the next ``take_changes`` returns. Tampering doesn't add to it.
        unreadable: The ``(table, chain)`` pairs that can't be listed, nor their tables dumped.
        has_notifications: Set this to limit audits to what ``changes`` calls for.
    """

    def __init__(self, family: Family = Family.V4, *, backend: str = "nft") -> None:
        """Start with only the empty built-in chains.

        ``backend`` is ``nft`` or ``legacy``. The two report different line numbers for some errors.
        """
        self.family = family
        self.legacy = backend == "legacy"
        self.inputs: list[str] = []
        self.on_commit: Callable[[str], None] = lambda _table: None
        self.faults: list[Fault] = []
        self.counters: set[str] = set()
        self._tables: dict[str, Chains] = {
            table: {chain: [] for chain in chains} for table, chains in BUILT_IN.items()
        }
        self._fail_next: list[RestoreErrorKind] = []
        self._fail_reads = 0
        self._stop_after: tuple[int, RestoreErrorKind] | None = None
        self.changes = ForeignChanges()
        self.has_notifications = False
        self.unreadable: set[tuple[str, str]] = set()

    # Faults ------------------------------------------------------------------------------

    def fail_next(self, count: int, refusal: RestoreErrorKind = RestoreErrorKind.BUSY) -> None:
        """Make the next ``count`` restores fail without committing anything."""
        self._fail_next += [refusal] * count

    def stop_after(self, parts: int, refusal: RestoreErrorKind = RestoreErrorKind.BROKEN) -> None:
        """Interrupt the next restore after ``parts`` tables, as if iptables-restore were killed.

        If the input has at most ``parts`` tables, the restore isn't interrupted.
        """
        self._stop_after = (parts, refusal)

    def refuse(self, pattern: str, *, names: str = "own") -> None:
        """Reject input lines that match the regular expression ``pattern``, until ``heal``.

        ``names`` selects the line number that the error reports: ``own`` for the matching line,
        ``commit`` for the table's COMMIT line, or ``none``.
        """
        self.faults.append(Fault(re.compile(pattern), names))

    def fail_reads(self, count: int) -> None:
        """Make the next ``count`` reads, such as ``save`` or ``chain``, raise ReadError."""
        self._fail_reads += count

    def heal(self) -> None:
        """Remove all pending faults."""
        self._fail_next.clear()
        self._fail_reads = 0
        self._stop_after = None
        self.faults.clear()
        self.unreadable.clear()

    # Kernel interface --------------------------------------------------------------------

    def restore(self, text: str) -> None:
        """Apply ``iptables-restore`` input, and raise RestoreError on failure."""
        self.inputs.append(text)
        if self._fail_next:
            refusal = self._fail_next.pop(0)
            raise RestoreError(f"injected: {refusal.value}", refusal, line=None, stderr="injected")
        stop, self._stop_after = self._stop_after, None
        try:
            for done, part in enumerate(self._transactions(text)):
                if stop is not None and done == stop[0]:
                    message = f"stopped behind {done} parts"
                    raise RestoreError(message, stop[1], line=None, stderr=message)
                self._commit(part)
                self.on_commit(part.table)
        except RejectedInputError as error:
            raise RestoreError(
                f"restore failed: {error}",
                RestoreErrorKind.INPUT,
                line=error.line,
                stderr=str(error),
            ) from error

    def check_rules(self, rules: Sequence[str]) -> None:
        """Succeed. Missing extensions are only tested with the real iptables."""

    def save(self, table: str) -> str:
        """Return a table in the format of ``iptables-save -t TABLE``."""
        self._maybe_fail_read(table, self._tables[table])
        chains = self._tables[table]
        own = sorted(chains.keys() - set(BUILT_IN[table]))
        lines = ["# Generated by the fake kernel", f"*{table}"]
        lines += [f":{chain} ACCEPT [0:0]" for chain in BUILT_IN[table]]
        lines += [f":{chain} - [0:0]" for chain in own]
        lines += [
            f"-A {chain} {rule.text()}".rstrip()
            for chain in (*BUILT_IN[table], *own)
            for rule in chains[chain]
        ]
        return "\n".join([*lines, "COMMIT", "# Completed", ""])

    def chains(self, table: str) -> set[str]:
        """Return the names of the table's chains, including the built-in ones."""
        self._maybe_fail_read(table, ())
        return set(self._tables[table])

    def chain(self, table: str, chain: str) -> list[str] | None:
        """Return the ``-A`` lines of ``iptables -S CHAIN``, or None if the chain doesn't exist."""
        self._maybe_fail_read(table, [chain])
        rules = self._tables[table].get(chain)
        if rules is None:
            return None
        return [f"-A {chain} {rule.text()}".rstrip() for rule in rules]

    def save_chains(self, table: str, chains: Collection[str]) -> str:  # noqa: ARG002 (as on legacy)
        return self.save(table)

    def is_dormant(self, table: str) -> bool:  # noqa: ARG002 (required by the Kernel protocol)
        """Return False. The nftables ``dormant`` flag is only tested against a real kernel."""
        return False

    def wake(self, table: str) -> None:
        raise AssertionError(f"table {table} is not dormant")

    def take_changes(self) -> ForeignChanges:
        changes, self.changes = self.changes, ForeignChanges()
        return changes

    # Inspection and tampering ------------------------------------------------------------

    def rules(self, table: str) -> Chains:
        """Map each chain in a table to its parsed rules. The caller must not modify the result."""
        return self._tables[table]

    def texts(self, table: str) -> dict[str, list[str]]:
        """Map each chain in a table to its rules as strings, without the ``-A CHAIN`` prefix."""
        return {
            chain: [rule.text() for rule in rules] for chain, rules in self._tables[table].items()
        }

    def flush(self, table: str) -> None:
        """Empty all chains of a table, as another program's ``iptables -F`` does."""
        for rules in self._tables[table].values():
            rules.clear()

    def wipe(self, table: str) -> None:
        """Empty a table and delete its chains, as ``iptables -F`` and ``iptables -X`` do."""
        self._tables[table] = {chain: [] for chain in BUILT_IN[table]}

    def tamper(self, table: str, *lines: str) -> None:
        """Apply ``iptables-restore`` lines to a table as if another program had done so.

        The lines aren't recorded in ``inputs``, ``on_commit`` isn't called, and injected faults
        don't apply.
        """
        text = "\n".join([f"*{table}", *lines, "COMMIT", ""])
        faults, self.faults = self.faults, []
        for part in self._transactions(text):
            self._commit(part)
        self.faults = faults

    def _maybe_fail_read(self, table: str, chains: Collection[str]) -> None:
        for owner, chain in self.unreadable:
            if owner == table and chain in chains:
                raise ReadError(f"cannot read {chain}")
        if self._fail_reads:
            self._fail_reads -= 1
            raise ReadError("injected")

    # Restore input -----------------------------------------------------------------------

    def _commit(self, part: TableTransaction) -> None:
        self._tables[part.table] = part.chains

    def _transactions(self, text: str) -> Iterator[TableTransaction]:
        """Yield an uncommitted transaction for each table section of the restore input.

        Parsing is lazy, so the caller can commit earlier sections before a later one raises
        RejectedInputError.
        """
        part: TableTransaction | None = None
        number = 0
        for number, line in enumerate(text.split("\n"), 1):
            if not line or line.startswith("#"):
                continue
            if part is None:
                if not line.startswith("*"):
                    raise RejectedInputError(f"line {number} failed", number)
                part = self._begin(line, number)
            elif line == "COMMIT":
                part.finish(number)
                yield part
                part = None
            else:
                part.read(line, number)
        if part is not None:
            raise RejectedInputError(f"COMMIT expected at line {number}", number)

    def _begin(self, line: str, number: int) -> TableTransaction:
        table = line[1:].strip()
        if table not in self._tables:
            raise RejectedInputError(f"table name '{table}' invalid", number)
        return TableTransaction(
            table,
            self._tables[table],
            4 if self.family is Family.V4 else 6,
            legacy=self.legacy,
            faults=self.faults,
            counters=self.counters,
        )
