"""The diff between the kernel's rules and the desired rules, as shown by ``onenth verify --diff``.

Both proxy modes use these types. An nftables set or map is represented as a chain, and its elements
as rules.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING

import msgspec

from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Iterator


class ChangeType(enum.Enum):
    """What a sync would do to a chain. The value is the marker shown in a diff."""

    CREATE = "+"
    DELETE = "-"
    CHANGE = "~"


class RuleText(msgspec.Struct, frozen=True):
    """A rule to remove or add.

    For an iptables rule that is to be removed, ``number`` is its position in the chain, starting at
    1. In all other cases, it is 0.
    """

    text: str
    number: int = 0


class Change(msgspec.Struct, frozen=True):
    """A difference between the actual and desired contents of one chain.

    Attributes:
        service: The affected Service port (``namespace/name:port``), or empty if the rules aren't
            attributed to a particular Service.
        removed: Rules that are in the kernel but shouldn't be.
        added: Desired rules that are missing from the kernel.
        moved: Whether the chain has the right rules in the wrong order.
    """

    type: ChangeType
    table: str
    chain: str
    service: str = ""
    removed: tuple[RuleText, ...] = ()
    added: tuple[RuleText, ...] = ()
    moved: bool = False


class ChainDiff(msgspec.Struct, frozen=True):
    """A ``Change`` together with the IP family of its chain."""

    family: Family
    change: Change

    def lines(self) -> Iterator[str]:
        """Yield a heading, then the rules to remove (``-``) and to add (``+``), unwrapped."""
        change = self.change
        service = f" ({change.service})" if change.service else ""
        yield f"{change.type.value} {self.family.value} {change.table} {change.chain}{service}"
        yield from (f"  - {rule.text}" for rule in change.removed)
        yield from (f"  + {rule.text}" for rule in change.added)
        if change.moved:
            yield "  ~ the same rules in a different order"
