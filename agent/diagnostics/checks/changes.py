"""The diff between the kernel's rules and the desired rules, as shown by ``onenth plan``.

Both proxy modes use these types. An nftables set or map is represented as a chain, and its elements
as rules.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING

import msgspec

from agent.text import group_by

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

#: The placeholder Service name for rules that are shared by all Services.
SHARED = ""


class ChangeType(enum.Enum):
    """What a sync would do to a chain or a Service. The value is the marker shown in a diff."""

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


class Item(msgspec.Struct, frozen=True):
    """One line in the summary of a Service's changes, such as ``+ endpoint 10.0.0.5:80``."""

    type: ChangeType
    text: str


class Group(msgspec.Struct, frozen=True):
    """All the changes to one Service.

    Attributes:
        service: ``namespace/name``, or ``SHARED``.
        items: A human-readable summary of ``changes``, without duplicates.
    """

    type: ChangeType
    service: str
    items: tuple[Item, ...]
    changes: tuple[Change, ...]


class PlannedChanges(msgspec.Struct, frozen=True):
    """What the agent would change in one IP family's rules.

    Attributes:
        rules: The total number of desired rules.
        groups: The changes, grouped by Service.
        new_layout: The layout to which the agent would convert the iptables rules that match
            packets to Services: ``flat`` (one list) or ``tree`` (chains grouped by destination
            prefix). Empty if the layout would stay the same.
    """

    rules: int
    groups: tuple[Group, ...]
    new_layout: str = ""


def group_changes(
    changes: Iterable[Change],
    *,
    existing: Iterable[str],
    desired: Iterable[str],
    describe: Callable[[Change], Iterable[Item]],
) -> tuple[Group, ...]:
    """Group changes by Service. The groups are sorted by name, with ``SHARED`` last.

    Args:
        changes: The per-chain differences, in any order.
        existing: The Services (``namespace/name``) or Service ports that currently have rules.
        desired: The Services that should have rules.
        describe: Returns the summary lines for one change.
    """
    by_service = group_by(changes, lambda change: change.service.partition(":")[0])
    with_rules = {SHARED, *(name.partition(":")[0] for name in existing)}
    needing_rules = {SHARED, *desired}

    groups: list[Group] = []
    for service in sorted(by_service, key=lambda service: (service == SHARED, service)):
        if service not in needing_rules:
            change_type = ChangeType.DELETE
        elif service not in with_rules:
            change_type = ChangeType.CREATE
        else:
            change_type = ChangeType.CHANGE

        grouped = tuple(by_service[service])
        items = dict.fromkeys(item for change in grouped for item in describe(change))
        ordered = sorted(items, key=lambda item: list(ChangeType).index(item.type))
        groups.append(
            Group(type=change_type, service=service, items=tuple(ordered), changes=grouped)
        )
    return tuple(groups)
