"""The cheap questions that polls ask of nftables, including the tables of iptables-nft."""

import contextlib
from collections.abc import Iterable, Iterator

from agent.addresses import Family
from agent.errors import KernelError
from agent.linux import nftables_netlink
from agent.linux.netlink import PersistentSocket
from agent.linux.nftables_outline import TableOutline


class RulesetPoller:
    """Counts commits, and reads the outline of tables. Not thread-safe.

    The kernel has one generation ID for all tables, so the whole agent shares one instance, and
    tells it about its own commits. A miscount only costs a needless poll, or leaves a change to the
    next audit.
    """

    def __init__(self) -> None:
        self._own_commits = 0
        self._reuses_reading = False
        self._reading: int | None = None  # the latest ``total``, while it may be reused
        # Closing a socket waits for any running commit, and for the kernel to clean up after it.
        self._socket = PersistentSocket()

    def close(self) -> None:
        """Close the netlink socket. Any further use reopens it."""
        self._socket.close()

    @contextlib.contextmanager
    def reusing_reading(self) -> Iterator[None]:
        """Within this block, let ``by_others`` use the latest ``total`` instead of asking again.

        The main loop wraps each step in this, so that all of its polls cost one request. A commit
        that happens in the meantime shows in the next step, or after one of our own.
        """
        self._reuses_reading, self._reading = True, None
        try:
            yield
        finally:
            self._reuses_reading = False

    def record_own_commit(self, total_before: int | None) -> None:
        """Note that the agent has committed a transaction, given the ``total`` just before it.

        The kernel doesn't count a transaction that changes nothing, such as flushing an empty
        chain. If we did, it would cancel out another program's commit in ``by_others``.
        """
        if self.total() != total_before:
            self._own_commits += 1

    def total(self) -> int | None:
        """Return the generation ID, which each transaction increments, or None on error."""
        self._reading = None
        with contextlib.suppress(KernelError), self._socket as channel:
            self._reading = nftables_netlink.generation(channel)
        return self._reading

    def by_others(self) -> int | None:
        """Return the generation ID minus the agent's own commits, or None on error."""
        can_reuse = self._reuses_reading and self._reading is not None
        total = self._reading if can_reuse else self.total()
        return None if total is None else total - self._own_commits

    def outline(self, family: Family, table: str, chains: Iterable[str]) -> TableOutline:
        """Read the outline of a table and the named chains. Raises KernelError on failure."""
        with self._socket as channel:
            return nftables_netlink.outline(channel, family, table, chains)
