"""The outline of an nftables table: its chains and rule handles, which are cheap to read."""

from collections.abc import Mapping
from typing import NamedTuple


class ChainOutline(NamedTuple):
    """An nftables chain, without the content of its rules."""

    drops: bool  # whether this is a base chain with the policy ``drop``
    rules: tuple[bytes, ...]  # the kernel's handle for each rule


class TableOutline(NamedTuple):
    """What a poll reads of an nftables table.

    Attributes:
        handle: The kernel's ID for the table, or None if the table is missing or dormant. A table
            that is deleted and restored from a saved ruleset gets a new one.
        chains: Those of the requested chains that exist.
    """

    handle: int | None
    chains: Mapping[str, ChainOutline]
