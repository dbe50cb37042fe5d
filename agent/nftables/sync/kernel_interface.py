"""The kernel operations that the nftables syncer needs, as a protocol to keep it free of I/O."""

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from concurrent.futures import Future
from typing import NamedTuple, Protocol

from agent.linux.nftables_outline import TableOutline
from agent.proxy.sync.drift import Commits


class ExistingTable(NamedTuple):
    """The chains and sets (including maps) in the kernel's copy of onenth's table."""

    chains: Mapping[str, int]  # each one's number of rules, plus the number of jumps to it
    sets: AbstractSet[str]


class NftablesKernel(Protocol):
    """Access to onenth's nftables table for one IP family.

    Rejected commands raise ``RestoreError`` and change nothing. Failed reads raise
    ``KernelError``.
    """

    @property
    def commits(self) -> Commits:
        """Counts the transactions in all tables."""

    def apply(self, commands: str) -> None:
        """Apply an nft(8) script atomically."""

    def check(self, commands: str) -> None:
        """Dry-run an nft(8) script, raising ``RestoreError`` if it would be rejected."""

    def existing(self) -> ExistingTable:
        """Return the names of the table's chains, sets and maps, without reading their contents."""

    def listing(self) -> str:
        """Return the output of ``nft list table``, or "" if the table doesn't exist."""

    def start_listing(self) -> Future[str]:
        """Like ``listing``, but in the background, and without the elements of named sets."""

    def has_kube_proxy_table(self) -> bool:
        """Return whether a table written by kube-proxy's nftables mode exists in this family."""

    def outline(self, chains: Iterable[str]) -> TableOutline:
        """Return the outline of the table and the named chains."""

    def has_element(self, name: str, key: str) -> bool:
        """Return whether a set or map exists and has this key, which is in nft syntax."""

    def differing_keys(self, name: str, elements: Mapping[str, str]) -> list[str]:
        """Return the keys of those ``elements`` that a set or map lacks, or has in another form."""

    def set_size(self, name: str, limit: int) -> int:
        """Count the elements of a set or map, but stop at ``limit``. A missing set has none."""

    def affinity_overflows(self) -> AbstractSet[int]:
        """Return the elements of the set ``AFFINITY_OVERFLOWS``, or none if it is missing."""
