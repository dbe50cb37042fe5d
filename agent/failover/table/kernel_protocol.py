"""The kernel operations that it takes to write and audit the ``onenth-failover`` table."""

from collections.abc import Collection, Iterable, Mapping
from typing import Protocol

from agent.addresses import Family
from agent.failover.table.sets import Element
from agent.linux.nftables_outline import TableOutline
from agent.proxy.sync.drift import Commits


class TableKernel(Protocol):
    """Kernel I/O for one IP family's failover table. Methods raise KernelError on failure."""

    @property
    def family(self) -> Family:
        """Whether this is the IPv4 or the IPv6 table."""

    @property
    def template(self) -> str:
        """The contents of ``table.nft`` and the files that it includes."""

    @property
    def commits(self) -> Commits:
        """Counts the transactions in all tables."""

    @property
    def handle(self) -> int | None:
        """The kernel's ID for the table that the last ``start_replace`` created."""

    def start_replace(self, commands: str) -> None:
        """Start applying an ``nft --file`` script as one transaction, in the background."""

    def is_replaced(self) -> bool:
        """Return whether the transaction from ``start_replace`` has finished.

        Raises:
            MissingFeatureError: The kernel rejected a feature that failover can run without.
            KernelError: The transaction failed for any other reason.
        """

    def change(self, *, added: Collection[Element], removed: Collection[Element]) -> None:
        """Delete ``removed`` first, then add ``added``."""

    def delete_alternates(self) -> None:
        """Flush the maps that hold the alternates, if they exist."""

    def delete(self) -> None:
        """Delete the table if it exists."""

    def outline(self, chains: Iterable[str]) -> TableOutline:
        """Return the outline of the table and the named chains."""

    def rule_comments(self) -> Mapping[str, list[str]]:
        """Return each nonempty chain's rule comments. Empty if the table is missing."""

    def elements(self) -> set[Element]:
        """Return the elements of the sets that the agent fills."""

    def has(self, element: Element) -> bool:
        """Return whether one of those sets has an element."""

    def overflows(self) -> Mapping[str, int]:
        """Map set names to how many packets have found the set full since the table was written."""

    def timeouts(self) -> Mapping[str, int]:
        """Return the node's conntrack timeouts in seconds, by TCP state (like ``close_wait``)."""
