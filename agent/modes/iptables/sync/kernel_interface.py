"""The interface for reading and writing the kernel's iptables tables during a sync.

``TableUpdate`` builds iptables-restore input, and an implementation of ``Kernel`` applies it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Protocol

import msgspec

if TYPE_CHECKING:
    from agent.sync.foreign_changes import ForeignChanges


class TableUpdate(msgspec.Struct):
    """The changes to one table, which the kernel commits atomically. Falsy if there are none."""

    table: str
    #: Chains to create or overwrite, mapped to their new rules (without the ``-A CHAIN`` prefix).
    chains: dict[str, Sequence[str]] = {}
    lines: list[str] = []  # commands to run after ``chains`` is written, such as "-X CHAIN"
    #: ``-A`` commands to run first if this update is too large for one transaction and is split.
    #: A rule that moves between chains could otherwise be missing between two transactions, so
    #: these commands add the rule to its new chain up front.
    before_parts: list[str] = []

    def __bool__(self) -> bool:
        return bool(self.chains or self.lines)

    def delete(self, chain: str) -> None:
        """Add the commands that flush ``chain`` and then delete it."""
        self.chains[chain] = ()
        self.lines.append(f"-X {chain}")

    @property
    def size(self) -> int:
        """The number of rules and other commands, not counting chain declarations."""
        return len(self.lines) + sum(map(len, self.chains.values()))

    @property
    def characters(self) -> int:
        """The length of ``text()``, computed without building it."""
        chains = sum(chain_characters(name, rules) for name, rules in self.chains.items())
        lines = sum(map(len, self.lines)) + len(self.lines)
        return len(f"*{self.table}\nCOMMIT\n") + chains + lines

    def text(self) -> str:
        """Return the input for ``iptables-restore --noflush``.

        Chains are declared in descending order of name for speed. Both the legacy and nft backends
        keep chains in a sorted list and search it from the head, so this order makes each insertion
        cheap.
        """
        names = sorted(self.chains)
        parts = [f"*{self.table}", *(f"\n:{chain} - [0:0]" for chain in reversed(names))]
        for chain in names:
            if rules := self.chains[chain]:
                # Avoid ``start + start.join(rules)``, which would copy all the rules again.
                start = f"\n-A {chain} "
                parts += [start, start.join(rules)]
        parts += [f"\n{line}" for line in self.lines]
        return "".join([*parts, "\nCOMMIT\n"])


def chain_characters(chain: str, rules: Sequence[str]) -> int:
    """Return how many characters a chain's declaration and rules add to an update's text."""
    return len(f"\n:{chain} - [0:0]") + len(rules) * len(f"\n-A {chain} ") + sum(map(len, rules))


def restore_input(updates: Sequence[TableUpdate]) -> str:
    """Concatenate updates into one iptables-restore input, with a separate COMMIT for each."""
    return "".join(update.text() for update in updates)


class Kernel(Protocol):
    """The iptables tables of one IP family. Failed reads raise ``ReadError``."""

    def restore(self, text: str) -> None:
        """Apply iptables-restore input, each table atomically, without flushing other chains.

        Raises:
            RestoreError: The input was rejected, or iptables-restore could not be run.
        """

    def check_rules(self, rules: Sequence[str]) -> None:
        """Raise RestoreError unless the nat table would accept a chain with these rules."""

    def save(self, table: str) -> str:
        """Return at least the built-in and ``KUBE-*`` chains, in ``iptables-save`` format."""

    def save_chains(self, table: str, chains: Collection[str]) -> str:
        """Like ``save``, but chains other than ``chains`` may be left out."""

    def chains(self, table: str) -> set[str]:
        """Return the names of the table's chains."""

    def chain(self, table: str, chain: str) -> list[str] | None:
        """Return the chain's rules as ``-A CHAIN ...`` lines, or None if it does not exist."""

    def is_dormant(self, table: str) -> bool:
        """Return whether the table has the nftables ``dormant`` flag, so that packets bypass it."""

    def wake(self, table: str) -> None:
        """Reactivate a dormant table."""

    @property
    def has_notifications(self) -> bool:
        """Whether ``take_changes`` reports every change, or else says that it is incomplete."""

    def take_changes(self) -> ForeignChanges:
        """Return what other programs are known to have touched since the last call."""
