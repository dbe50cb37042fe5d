"""An in-memory simulation of ``iptables-restore --noflush`` and ``iptables-save``.

The fake matches the real iptables in the input it accepts and the resulting chains.
``tests/extended/kernel/proxy/test_fake_kernel.py`` verifies this.

Each table's section of the input, from ``*table`` to ``COMMIT``, is applied atomically. If a
section fails, the earlier ones stay committed.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence

from agent.addresses import Family
from agent.errors import ReadError, RestoreError, RestoreErrorKind
from agent.proxy.iptables.rules.chain_names import CANARY, DRY_RUN_CHAIN
from agent.proxy.iptables.sync.kernel_interface import TableUpdate
from tests.support.fakes.kernel_transaction import (
    BUILT_IN,
    Chains,
    RejectedInputError,
    TableTransaction,
)


def without_stamp(chains: dict[str, list[str]]) -> dict[str, list[str]]:
    """Empty the canary chain in a table's rules, because its write stamp is random."""
    return {name: [] if name == CANARY else rules for name, rules in chains.items()}


class FakeKernel:
    """The iptables tables of one IP family, with fault injection.

    Attributes:
        inputs: The input of every ``restore`` call so far, including failed ones.
        on_commit: Called with the table's name each time ``restore`` commits a table.
        faults: Patterns of input lines to reject even though they are valid.
        counters: The names of the nfacct counters that exist, and that rules may therefore use.
        unreadable: The ``(table, chain)`` pairs that can't be listed.
        reads: The chains of every ``read_chains`` call so far, as ``(table, chain)``.
    """

    is_legacy = False

    def __init__(self, family: Family = Family.V4, *, batch_characters: float = math.inf) -> None:
        """Start with only the empty built-in chains."""
        self.family = family
        self.batch_characters = lambda: batch_characters
        self.inputs: list[str] = []
        self.on_commit: Callable[[str], None] = lambda _table: None
        self.faults: list[re.Pattern[str]] = []
        self.counters: set[str] = set()
        self.unreadable: set[tuple[str, str]] = set()
        self.reads: list[tuple[str, str]] = []
        self._tables: dict[str, Chains] = {
            table: {chain: [] for chain in chains} for table, chains in BUILT_IN.items()
        }
        self._fail_next: list[RestoreErrorKind] = []
        self._fail_if: tuple[Callable[[str], bool], RestoreErrorKind] | None = None
        self._fail_reads = 0
        self._foreign_commits = 0

    # Faults ------------------------------------------------------------------------------

    def fail_next(self, count: int, refusal: RestoreErrorKind = RestoreErrorKind.BUSY) -> None:
        """Make the next ``count`` restores fail without committing anything."""
        self._fail_next += [refusal] * count

    def fail_if(self, condition: Callable[[str], bool], refusal: RestoreErrorKind) -> None:
        """Fail every restore whose input meets ``condition``, until ``heal``."""
        self._fail_if = condition, refusal

    def refuse(self, pattern: str) -> None:
        """Reject input lines that match the regular expression ``pattern``, until ``heal``."""
        self.faults.append(re.compile(pattern))

    def fail_reads(self, count: int) -> None:
        """Make the next ``count`` calls of ``chains`` or ``read_chains`` raise ReadError."""
        self._fail_reads += count

    def heal(self) -> None:
        """Remove all pending faults."""
        self._fail_next.clear()
        self._fail_if = None
        self._fail_reads = 0
        self.faults.clear()
        self.unreadable.clear()

    # Kernel interface --------------------------------------------------------------------

    def restore(self, text: str) -> None:
        """Apply ``iptables-restore`` input, and raise RestoreError on failure."""
        self.inputs.append(text)
        if self._fail_if and self._fail_if[0](text):
            self.fail_next(1, self._fail_if[1])
        if self._fail_next:
            refusal = self._fail_next.pop(0)
            raise RestoreError(f"injected: {refusal.value}", refusal)
        try:
            for part in self._transactions(text):
                self._commit(part)
                self.on_commit(part.table)
        except RejectedInputError as error:
            raise RestoreError(f"restore failed: {error}", RestoreErrorKind.INPUT) from error

    def check_rules(self, table: str, rules: Sequence[str]) -> None:
        self.restore(TableUpdate(table, {DRY_RUN_CHAIN: rules}).text())
        self.restore(TableUpdate(table, {DRY_RUN_CHAIN: ()}, [f"-X {DRY_RUN_CHAIN}"]).text())

    def chains(self, table: str) -> set[str]:
        """Return the names of the table's chains, including the built-in ones."""
        self._maybe_fail_read(table, ())
        return set(self._tables[table])

    def use_counts(self, table: str, names: Collection[str]) -> dict[str, int]:
        self._maybe_fail_read(table, ())
        rules = [(chain, text) for chain, texts in self.texts(table).items() for text in texts]
        uses = Counter(name for chain, text in rules for name in (chain, text.rpartition(" ")[2]))
        return uses if self.is_legacy else {name: uses[name] for name in names if name in uses}

    def read_chains(self, table: str, names: Collection[str]) -> dict[str, list[str]]:
        self._maybe_fail_read(table, names)
        self.reads += [(table, name) for name in names]
        chains = self._tables[table]
        return {name: [rule.text() for rule in chains[name]] for name in names if name in chains}

    def is_dormant(self, table: str) -> bool:  # noqa: ARG002 (required by the Kernel protocol)
        """Return False. The nftables ``dormant`` flag is only tested against a real kernel."""
        return False

    def has_sets(self, _table: str) -> bool:
        return False

    def wake(self, table: str) -> None:
        raise AssertionError(f"table {table} is not dormant")

    def version(self, table: str, chains: Collection[str]) -> int:  # noqa: ARG002 (as above)
        return self._foreign_commits

    def revision(self, table: str) -> int:
        return self.version(table, ())

    def generation(self) -> int:
        return self._foreign_commits + len(self.inputs)

    # Inspection and tampering ------------------------------------------------------------

    def save(self, table: str) -> str:
        """Return a table in the format of ``iptables-save -t TABLE``."""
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
        self._foreign_commits += 1

    def wipe(self, table: str) -> None:
        """Empty a table and delete its chains, as ``iptables -F`` and ``iptables -X`` do."""
        self._tables[table] = {chain: [] for chain in BUILT_IN[table]}
        self._foreign_commits += 1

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
        self._foreign_commits += 1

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
        for line in text.split("\n"):
            if not line or line.startswith("#"):
                continue
            if part is None:
                part = self._begin(line)
            elif line == "COMMIT":
                part.finish()
                yield part
                part = None
            else:
                part.read(line)
        if part is not None:
            raise RejectedInputError("COMMIT expected")

    def _begin(self, line: str) -> TableTransaction:
        table = line[1:].strip()
        if not line.startswith("*") or table not in self._tables:
            raise RejectedInputError(f"expected a table, but got '{line}'")
        return TableTransaction(
            table,
            self._tables[table],
            4 if self.family is Family.V4 else 6,
            faults=self.faults,
            counters=self.counters,
        )
