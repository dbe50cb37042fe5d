"""The kernel operations that the nftables syncer needs, as a protocol to keep it free of I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Set as AbstractSet

    from agent.sync.foreign_changes import ForeignChanges


class ExistingTable(NamedTuple):
    """The names of the chains and sets (including maps) in the kernel's copy of onenth's table."""

    chains: AbstractSet[str] = frozenset()
    sets: AbstractSet[str] = frozenset()


class NftablesKernel(Protocol):
    """Access to onenth's nftables table for one IP family.

    Rejected commands raise ``RestoreError`` and change nothing. Failed reads raise ``ReadError``.
    """

    def apply(self, commands: str) -> None:
        """Apply an nft(8) script atomically."""

    def check(self, commands: str) -> None:
        """Dry-run an nft(8) script, raising ``RestoreError`` if it would be rejected."""

    def existing(self) -> ExistingTable:
        """Return the names of the table's chains, sets and maps, without reading their contents."""

    def listing(self, timeout: float | None = None, /) -> str:
        """Return the output of ``nft list table``, or "" if the table doesn't exist.

        ``timeout`` replaces the default time limit, in seconds.
        """

    def has_kube_proxy_table(self) -> bool:
        """Return whether a table written by kube-proxy's nftables mode exists in this family."""

    def udp_destinations(self) -> set[tuple[str, int]]:
        """Return the UDP ``(IP, port)`` pairs that the table DNATs. A node port's IP is ""."""

    def has_rules(self) -> bool:
        """Return whether the table exists, isn't dormant, and has a rule in a base chain."""

    def sizes(self, sets: AbstractSet[str]) -> tuple[Counter[str], Counter[str]]:
        """Count the rules in each chain, and the elements in each of the named sets and maps."""

    def take_changes(self) -> ForeignChanges:
        """Return what other programs have touched since the last call."""
