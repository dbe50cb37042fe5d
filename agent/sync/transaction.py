"""Input for ``iptables-restore --noflush``, table by table.

The tools of both backends keep the chains of their input in a sorted list, and search it from its
beginning. So chains are declared from the last name to the first, and rules go from the first chain
to the last.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec


class TableUpdate(msgspec.Struct):
    """A change of one table. The kernel applies it at one instant."""

    table: str
    #: Chains that are created or emptied, with their new rules.
    chains: dict[str, Sequence[str]] = {}
    lines: list[str] = []  # further lines of input, in order

    def __bool__(self) -> bool:
        return bool(self.chains or self.lines)

    def delete(self, chain: str) -> None:
        """Empty a chain and delete it."""
        self.chains[chain] = ()
        self.lines.append(f"-X {chain}")

    @property
    def size(self) -> int:
        """Number of lines, without the declarations of chains."""
        return len(self.lines) + sum(map(len, self.chains.values()))

    def text(self) -> str:
        """Return the input."""
        names = sorted(self.chains)
        parts = [f"*{self.table}", *(f"\n:{chain} - [0:0]" for chain in reversed(names))]
        for chain in names:
            if rules := self.chains[chain]:
                # Two parts, so that the text of a large chain is not copied again.
                start = f"\n-A {chain} "
                parts += [start, start.join(rules)]
        parts += [f"\n{line}" for line in self.lines]
        return "".join([*parts, "\nCOMMIT\n"])


def restore_input(updates: Sequence[TableUpdate]) -> str:
    """Return the input for several changes. Each of them is atomic, in this order."""
    return "".join(update.text() for update in updates)
