"""The interface between the agent's sync loop and a proxy mode (iptables or nftables).

A *sync* writes the desired rules to the kernel. An *audit* checks that the rules last applied are
still intact. The sync loop decides when to do each, and the mode's ``FamilySyncer`` decides how. A
Service whose rules the kernel rejects is *quarantined*: left without rules and retried later.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

import msgspec

from agent.cluster.objects import Key
from agent.errors import ReadError, RestoreError
from agent.sync.quarantine import Quarantine, QuarantineEntry
from agent.sync.size_limit import SizeLimit

if TYPE_CHECKING:
    from agent.state.model import NodeConfig
    from agent.state.store import Store

#: Instrumentation hook. It is called with the input for ``iptables-restore`` or ``nft``, and
#: returns a context manager that wraps the transaction.
Measure = Callable[[str], AbstractContextManager[object]]


class SyncResult(msgspec.Struct):
    """A summary of a successful sync, for logs and metrics."""

    full: bool  # whether the sync covered every Service, not just the changed ones
    services: int = 0  # number of Services whose rules changed
    transactions: int = 0
    lines: dict[str, int] = {}  # lines of iptables-restore or nft input, by table
    deleted: int = 0  # number of deleted chains
    #: The error from deleting unused chains, if that failed. The deletion is retried later.
    deletion_error: RestoreError | None = None
    #: Why a table was rewritten without being read.
    dump_error: ReadError | None = None
    #: The error that made this sync fall back from the tree layout to the flat one.
    tree_error: RestoreError | None = None
    #: The error that made this sync fall back from rewriting the drifted chains to a full sync.
    repair_error: RestoreError | None = None
    #: The Services that were quarantined in this sync, or in failed ones that preceded it.
    quarantined: dict[Key, QuarantineEntry] = {}
    #: What this sync deleted of a previous proxy's state, such as kube-proxy's nftables table.
    leftovers: tuple[str, ...] = ()
    #: Whether this sync rewrote a table that may have changed while notifications were lost.
    follows_loss: bool = False


class Drift(msgspec.Struct, frozen=True):
    """A difference between the last applied rules and those now in the kernel.

    ``chain`` names a chain or an nftables set or map, and is None if the whole table is affected.
    ``service`` is the affected Service, if any. ``what`` is one of:

    - ``missing`` or ``changed``: the chain or table was removed or modified.
    - ``dormant``: the table was disabled with the nftables ``dormant`` flag.
    - ``no jump``, ``jump twice`` or ``jump order``: a jump from a built-in chain to one of ours is
      missing, duplicated or out of order.
    - ``stray``: a chain or set exists that no current Service needs.
    """

    table: str
    chain: str | None
    what: str
    service: Key | None = None


class RuleStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics about the desired rules of one IP family.

    Attributes:
        services: The Services that have rules. This is a live view, which later syncs change.
        endpoints: The number of endpoints across all Service ports, ready or not.
        rules: The number of rules in each table. In nftables mode, set and map elements count too.
        layout: How packets are matched to a Service: by a ``flat`` list or a ``tree`` of iptables
            rules, or by an nftables ``map``.
        no_local_internal: The number of Service ports that drop internal traffic, because their
            traffic policy is Local and all of their usable endpoints are on other nodes.
        no_local_external: The same for external traffic.
    """

    services: AbstractSet[Key]
    endpoints: int
    rules: dict[str, int]
    layout: str
    no_local_internal: int
    no_local_external: int


class FamilySyncer(ABC):
    """Writes and audits the rules of one IP family. Each proxy mode has a subclass.

    Attributes:
        needs_full: Whether the next sync must cover every Service, not just the changed ones.
        quarantine: The Services whose rules the kernel has rejected.
        size_limit: The maximum size of one transaction.
    """

    def __init__(self, clock: Callable[[], float], measure: Measure) -> None:
        self.needs_full = True
        self.quarantine = Quarantine(clock)
        self.size_limit = SizeLimit()
        self._inherited_udp: set[tuple[str, int]] = set()
        self._measure = measure

    @property
    @abstractmethod
    def node(self) -> NodeConfig:
        """The node configuration that the rules are currently compiled for."""

    @abstractmethod
    def set_node(self, store: Store, node: NodeConfig) -> None:
        """Replace the node configuration, which forces the next sync to be a full one."""

    @abstractmethod
    def statistics(self) -> RuleStatistics:
        """Return statistics about the desired rules, which may not all be in the kernel yet."""

    @abstractmethod
    def sync(self, store: Store, *, full: bool = False) -> SyncResult:
        """Update the rules of the Services that have changed or, with ``full``, of all Services.

        After an error, the changes remain pending and the next call retries them.

        Raises:
            RestoreError: The rules could not be written.
            ReadError: The kernel's rules could not be read.
        """

    @abstractmethod
    def audit(self, *, is_periodic: bool = True) -> list[Drift]:
        """Check the rules that other programs have touched, and return any differences found.

        Unless ``is_periodic``, this takes microseconds if nothing was touched, so it can be polled.
        The periodic audit also looks for changes that polls can miss, maybe only in some rules.

        Raises:
            ReadError: Some rules couldn't be read, and the others have no drift. A later call, at
                the latest the next periodic one, tries them again.
        """

    @abstractmethod
    def audit_all(self) -> Iterator[list[Drift]]:
        """Check all of the rules, and yield the drift in each slice of the work.

        Syncs may run between two slices, but the last one must have succeeded.

        Raises:
            ReadError: The kernel's rules could not be read.
        """

    @property
    def has_audit_backlog(self) -> bool:
        """Whether ``audit`` stopped early to let syncs run, and should be called again."""
        return False

    def request_repair(self, drift: Sequence[Drift]) -> None:
        """Make the next sync revert the ``drift`` that an audit has just found."""
        self.needs_full |= bool(drift)

    def take_inherited_udp(self) -> set[tuple[str, int]]:
        """Return, once, the UDP ``(IP, port)`` pairs that were in a previous process's rules.

        The IP is "" for a node port. Conntrack cleanup uses them to find stale entries for Services
        that have since been deleted, so pairs that are still in use may be omitted.
        """
        inherited = self._inherited_udp
        self._inherited_udp = set()
        return inherited

    def due_at(self) -> float:
        """Return when a full sync is needed to retry failed work, such as a quarantined Service.

        The result is a monotonic time, or infinity if there is nothing to retry.
        """
        return self.quarantine.next_due()

    def affinity_lists(self) -> Iterable[tuple[str, str]]:
        """Pair the name of each ``xt_recent`` list with the name of the Service port it belongs to.

        Only iptables mode uses these lists, to remember clients for session affinity. The result
        may include lists that don't exist in the kernel.
        """
        return ()
