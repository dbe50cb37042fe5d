"""The interface for reading and writing the kernel's iptables tables during a sync.

``TableUpdate`` builds iptables-restore input, and an implementation of ``Kernel`` applies it.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

import msgspec

from agent.proxy.cluster.objects import Key
from agent.proxy.iptables.rules.dispatch import Owner

#: The names of the IP sets that each of a Service's ports uses for session affinity.
PortSets = Mapping[Owner, Sequence[str]]


class TableUpdate(msgspec.Struct):
    """The changes to one table, which the kernel commits atomically. Falsy if there are none."""

    table: str
    #: Chains to create or overwrite, mapped to their new rules (without the ``-A CHAIN`` prefix).
    chains: dict[str, Sequence[str]] = {}
    lines: list[str] = []  # commands to run after ``chains`` is written, such as "-X CHAIN"

    def __bool__(self) -> bool:
        return bool(self.chains or self.lines)

    @classmethod
    def join(cls, updates: Sequence[TableUpdate]) -> TableUpdate:
        """Merge one or more updates of the same table into a new one."""
        joined = cls(updates[0].table)
        for update in updates:
            joined.chains |= update.chains
            joined.lines += update.lines
        return joined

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
        """About how long the chains and commands are in ``text()``, without building it."""
        chains = sum(
            len(f"\n-A {name} ") * (1 + len(rules)) + sum(map(len, rules))
            for name, rules in self.chains.items()
        )
        return chains + sum(map(len, self.lines))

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


class Kernel(Protocol):
    """The iptables tables of one IP family. Failed reads raise ``KernelError``."""

    @property
    def is_legacy(self) -> bool:
        """Whether this is iptables-legacy, which can only read and replace whole tables."""

    def batch_characters(self) -> float:
        """Return the length of input above which several transactions are now faster than one."""

    def restore(self, text: str) -> None:
        """Apply iptables-restore input for one table, without flushing its other chains.

        Raises:
            RestoreError: The input was rejected, or iptables-restore could not be run.
        """

    def check_rules(self, table: str, rules: Sequence[str]) -> None:
        """Raise RestoreError unless the table would accept a chain with these rules."""

    def chains(self, table: str) -> set[str]:
        """Return the names of the table's chains."""

    def use_counts(self, table: str, names: Sequence[str]) -> Mapping[str, int]:
        """Map chains to their number of rules plus the number of jumps to them.

        On legacy, which has to read the whole table, the result isn't limited to ``names``.
        """

    def read_chains(self, table: str, names: Collection[str]) -> Mapping[str, Sequence[str]]:
        """Map each of the named chains that exists to its rules, without ``-A CHAIN``."""

    def is_dormant(self, table: str) -> bool:
        """Return whether the table has the nftables ``dormant`` flag, so that packets bypass it."""

    def has_sets(self, table: str) -> bool:
        """Return whether the table has nftables sets. iptables prints rules without those."""

    def wake(self, table: str) -> None:
        """Reactivate a dormant table."""

    def version(self, table: str, chains: Collection[str]) -> object:
        """Return a value that changes if another program adds or removes rules in ``chains``.

        It may change at other times too. None means that it is unknown.
        """

    def revision(self, table: str) -> object:
        """Like ``version``, for all of the table's chains."""

    def generation(self) -> int | None:
        """Return a number that changes with every write to any table, or None if there is none."""


class ClientSets(Protocol):
    """The IP sets in which one IP family's rules remember clients, for session affinity."""

    def refresh(self) -> None:
        """Forget what is known about the kernel's sets. Raises KernelError."""

    def provide(self, services: Mapping[Key, PortSets]) -> set[Key]:
        """Replace the sets that these Services need, and create the missing ones.

        Returns:
            The Services that must be compiled again, because a set is not to be had.

        Raises:
            KernelError: A transient error occurred.
        """

    def has_lost_set(self) -> bool:
        """Return whether another program has destroyed a set since ``provide``."""

    def may_have(self, name: str) -> bool:
        """Return whether rules may name this set, as far as the last ``provide`` has shown."""

    def crowded(self) -> set[str]:
        """Return the sets that have no room for new clients."""

    def stop(self) -> None:
        """Stop maintaining the sets, and leave them in place."""
