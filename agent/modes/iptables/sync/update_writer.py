"""Apply table updates, splitting large ones into parts.

With iptables-nft, a transaction's CPU time grows with its rules times the chains that it mentions,
and the transaction must fit in the netlink socket buffer (see ``agent.sync.size_limit``). Each part
is a transaction of its own, so the parts are ordered to never expose a half-programmed Service:

- A chain is written after the chains that it jumps to. This is also safe when KUBE-SERVICES is
  split into subchains by IP prefix. Each subchain has all the rules for its prefix, so an updated
  subchain works even while its parent is still outdated.
- A Service's chains go in the same part, unless they exceed the hard limit.
- A chain that exceeds the hard limit is first built under a temporary name. Traffic is diverted to
  that copy while the real chain is refilled.
- Once all chains are written, the jumps from built-in chains are updated in a single part.
- Chains are deleted last.

If a part fails, the next full sync repairs the chains and deletes any leftover temporary copy.
"""

from __future__ import annotations

import itertools
from graphlib import TopologicalSorter
from typing import TYPE_CHECKING

from agent.errors import RestoreError, RestoreErrorKind
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.sync.kernel_interface import (
    TableUpdate,
    chain_characters,
    restore_input,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence

    from agent.modes.iptables.rules.dispatch import ChainId
    from agent.sync.size_limit import SizeLimit

    Chains = dict[str, Sequence[str]]


class UpdateWriter:
    """Applies updates in order, keeping transactions within a size limit.

    Args:
        restore: Runs iptables-restore on the given input.
        existing: Returns the names of the chains in the given table.
        limit: The size limits, which are lowered whenever a transaction is too large or too slow.
        owners: Returns a mapping from each per-Service chain to its Service.

    Attributes:
        committed: The updates, or parts of them, that are known to have been applied.
        attempted: The updates or parts in the most recent iptables-restore run.
    """

    def __init__(
        self,
        restore: Callable[[str], None],
        existing: Callable[[str], Collection[str]],
        limit: SizeLimit,
        owners: Callable[[], Mapping[ChainId, Hashable]] = dict,
    ) -> None:
        self.committed: list[TableUpdate] = []
        self.attempted: Sequence[TableUpdate] = ()
        self._restore = restore
        self._existing = existing
        self._limit = limit
        self._owners = owners

    def write(self, updates: Sequence[TableUpdate]) -> None:
        """Apply ``updates`` in a single iptables-restore run if they fit, or else in several.

        Raises:
            RestoreError: A transaction failed. Earlier transactions are not rolled back.
            ReadError: The existing chains could not be listed.
        """
        if self._limit.fits(sum(update.characters for update in updates)):
            self._commit(updates)
        elif len(updates) > 1:
            for update in updates:
                self.write([update])
        else:
            self._write_parts(updates[0])

    def _commit(self, updates: Sequence[TableUpdate]) -> None:
        """Run iptables-restore once, and fall back to smaller parts if the input is too large."""
        self.attempted = updates
        text = restore_input(updates)
        try:
            self._restore(text)
        except RestoreError as error:
            if error.kind is RestoreErrorKind.TOO_SLOW:
                # We can't tell what the killed process committed, so leave the rest to a full sync.
                self._limit.shrink_batches(len(text), error)
            if error.kind is not RestoreErrorKind.TOO_LARGE:
                raise
            self.write(self._handle_too_large(updates, text, error))
        else:
            self.committed += updates

    def _handle_too_large(
        self, updates: Sequence[TableUpdate], text: str, error: RestoreError
    ) -> Sequence[TableUpdate]:
        """Lower the limit after a "too large" error, and return the updates not yet committed."""
        if error.line is None and len(updates) > 1:
            self._limit.lower(len(text), error)
            raise error  # we can't tell which tables were committed, so leave it to a full sync
        committed = text.split("\n")[: (error.line or 1) - 1].count("COMMIT")
        self._limit.lower(len(updates[committed].text()), error)
        self.committed += updates[:committed]
        return updates[committed:]

    def _write_parts(self, update: TableUpdate) -> None:
        table = update.table
        deletions = [line for line in update.lines if line.startswith("-X ")]
        appends = [line for line in update.lines if line.startswith("-A ")]
        jumps = [line for line in update.lines if not line.startswith(("-X ", "-A "))]
        deleted = {line.removeprefix("-X ") for line in deletions} & update.chains.keys()
        chains = {name: rules for name, rules in update.chains.items() if name not in deleted}

        self._write_lines(table, update.before_parts)
        self._write_groups(table, _ordered_groups(table, chains, self._owners() if chains else {}))
        self._write_lines(table, appends)
        if jumps:
            self._commit([TableUpdate(table, lines=jumps)])
        self._write_groups(table, [{name: ()} for name in sorted(deleted)])
        self._write_lines(table, deletions)

    def _write_lines(self, table: str, lines: Sequence[str]) -> None:
        overhead = TableUpdate(table).characters
        for batch in self._limit.batches(lines, lambda line: overhead + len(line) + 1):
            self._commit([TableUpdate(table, lines=batch)])

    def _write_groups(self, table: str, groups: Sequence[Chains]) -> None:
        """Write groups of chains in order, splitting a group only if it exceeds the hard limit."""
        overhead = TableUpdate(table).characters

        def size(chains: Chains) -> int:
            return overhead + sum(itertools.starmap(chain_characters, chains.items()))

        for batch in self._limit.batches(groups, size):
            chains = {name: rules for group in batch for name, rules in group.items()}
            if size(chains) <= self._limit.characters:
                self._commit([TableUpdate(table, chains)])
            elif len(chains) > 1:
                self._write_groups(table, _ordered_groups(table, chains, {}))
            else:
                self._write_through_copy(table, *chains.popitem())

    def _write_through_copy(self, table: str, chain: str, rules: Sequence[str]) -> None:
        """Rewrite a chain that is too large for one transaction, switching traffic atomically."""
        # Pick an unused name, as a copy left by a failed sync may still be handling traffic.
        existing = self._existing(table)
        copy = next(name for name in _copy_names(table, chain) if name not in existing)
        self._commit([TableUpdate(table, {copy: ()})])
        try:
            self._write_lines(table, [f"-A {copy} {rule}" for rule in rules])
        except RestoreError as error:
            error.rule = error.rule.replace(copy, chain)
            raise

        # Divert traffic to the copy with a goto, which, unlike a jump, doesn't return to ``chain``.
        # The rules appended below therefore see no packets until the goto is deleted.
        self._commit([TableUpdate(table, {chain: (f"-g {copy}",)})])
        self._write_lines(table, [f"-A {chain} {rule}" for rule in rules])
        last = TableUpdate(table, lines=[f"-D {chain} -g {copy}"])
        last.delete(copy)
        self._commit([last])


def _copy_names(table: str, chain: str) -> Iterator[str]:
    """Yield candidate names for a temporary copy of ``chain``.

    They look like the names of KUBE-SERVICES subchains, so that a full sync or ``onenth cleanup``
    recognizes and deletes a leftover copy.
    """
    for number in itertools.count():
        yield chain_names.tree_chain(f"{table}/{chain}", f"copy {number}")


def _ordered_groups(table: str, chains: Chains, owners: Mapping[ChainId, Hashable]) -> list[Chains]:
    """Group chains by Service, and sort the groups so that jump targets come first.

    A chain that isn't in ``owners`` forms a group of its own.
    """
    group_of = {name: owners.get((table, name), name) for name in chains}
    groups: dict[Hashable, Chains] = {}
    order: TopologicalSorter[Hashable] = TopologicalSorter()
    for name, rules in chains.items():
        group = group_of[name]
        groups.setdefault(group, {})[name] = rules
        last_words = {rule.rpartition(" ")[2] for rule in rules}  # a jump's target comes last
        targets = {group_of[word] for word in last_words if word in chains}
        order.add(group, *(targets - {group}))
    return [groups[group] for group in order.static_order()]
