"""In-process notifications from the main loop and its workers. These are not Kubernetes Events.

Logging, metrics, health checks, conntrack cleanup and failover all observe them, and are wired up
in ``agent.daemon.components``.
"""

import enum
from collections.abc import Callable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple, Protocol

from agent.addresses import Family, SocketAddress
from agent.conditions import Cases, Condition
from agent.errors import KernelError, LeftoverError
from agent.proxy.cluster.objects import Key, Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.proxy.state.destinations import DestinationChange, Destinations
from agent.proxy.state.ejection import AddressProblem, Ejection, NodeState
from agent.proxy.state.failures import Failure, InvalidFlow, Reason
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.node import NodeInfo
from agent.proxy.state.services import Problem
from agent.proxy.state.store import Oversized
from agent.proxy.sync.drift import Drift
from agent.proxy.sync.family_syncer import FamilySyncer, SyncResult


class ObjectsChanged(NamedTuple):
    """``number`` API objects were added, updated or deleted. ``families`` may need a sync."""

    kind: Kind
    families: frozenset[Family]
    number: int = 1


class ObjectChecked(NamedTuple):
    """An API object was validated or deleted. ``problems`` replaces any reported for it earlier."""

    kind: Kind
    key: Key
    problems: Sequence[Problem]


class FirstListed(NamedTuple):
    """The initial list of a kind that the first sync waits for has arrived."""

    kind: Kind


class ListChecked(NamedTuple):
    """All objects of a kind were listed and validated.

    ``invalid`` holds the keys of the objects that may still have problems, with None for an object
    that couldn't be identified. Observers should forget the problems reported earlier for all other
    objects of this kind.
    """

    kind: Kind
    invalid: Collection[Key | None]


class OversizedChanged(NamedTuple):
    """The set of Services that exceed a size limit, and so are only partly served, has changed.

    ``services`` contains all of them, not just the new ones.
    """

    services: Oversized


class NodeChanged(NamedTuple):
    """This node's Node object was first listed, or has changed.

    ``info`` is None if the object has never been seen. After a deletion, ``info.exists`` is False.
    """

    info: NodeInfo | None


class NodeConfigChanged(NamedTuple):
    """The node configuration that an IP family's rules depend on was first read, or has changed."""

    view: NodeConfig


class SyncRequested(NamedTuple):
    """An IP family has changes waiting to be synced. Also sent at the start of every sync."""

    family: Family


class Synced(NamedTuple):
    """A sync succeeded, and took ``seconds``.

    ``triggers`` holds the ``last-change-trigger-time`` annotations of the synced EndpointSlices, as
    Unix timestamps. They are used to measure the network programming latency.
    """

    family: Family
    outcome: SyncResult
    syncer: FamilySyncer  # not thread-safe: use it only from the main loop
    seconds: float
    triggers: Sequence[float]
    changed: Sequence[Key] = ()  # the Services whose ports or endpoints it changed


class SyncFailed(NamedTuple):
    """A sync failed. The next attempt is in ``retry_seconds``."""

    family: Family
    error: KernelError
    seconds: float
    retry_seconds: float
    full: bool


class Audited(NamedTuple):
    """An audit finished in ``seconds``, or a poll found drift. ``differences`` lists any drift."""

    family: Family
    differences: Sequence[Drift]
    seconds: float


class AuditFailed(NamedTuple):
    """The kernel's rules could not be read."""

    family: Family
    error: KernelError


class ConflictChanged(NamedTuple):
    """Another program, such as a second proxy, has started or stopped competing for the rules.

    ``returned`` names any leftovers that appeared after the agent's last cleanup, which means that
    another proxy is still running and creating them.
    """

    family: Family
    ongoing: bool
    returned: Collection[str] = ()


class LeftoversRemoved(NamedTuple):
    """The takeover succeeded, and removed any ``leftovers``, such as ``IPVS virtual servers``."""

    family: Family
    leftovers: Collection[str]


class TakeoverFailed(NamedTuple):
    """Leftovers could not be listed or removed. The next audit tries again."""

    family: Family
    error: LeftoverError


class CiliumFound(NamedTuple):
    """Cilium was detected on this node. It load-balances pod traffic to cluster IPs itself."""


class HealthPortsChanged(NamedTuple):
    """The health check node ports of an IP family, or their endpoint counts, have changed.

    ``ports`` holds ``(health check node port, number of ready local endpoints)`` by Service.
    """

    family: Family
    ports: Mapping[Key, tuple[int, int]]


class DestinationsChanging(NamedTuple):
    """A sync is about to write ``changes``. Even if it fails, some may reach the kernel."""

    family: Family
    changes: Sequence[DestinationChange]


class RulesMissing(enum.IntEnum):
    """Whether rules may have been missing for a time, which lets new flows bypass DNAT."""

    NO = enum.auto()
    #: Another program may have removed the rules and put them back, which leaves no drift.
    POSSIBLY = enum.auto()
    #: Rules may have been missing until this sync. Also used when a node port IP is added or goes
    #: away, since any flow may then be stale.
    UNTIL_NOW = enum.auto()
    #: Like ``UNTIL_NOW``, and this sync has reverted another program's change.
    UNTIL_REPAIR = enum.auto()


class DestinationsChanged(NamedTuple):
    """A sync has applied ``changes``, or rules may have been missing."""

    family: Family
    destinations: Destinations
    changes: Sequence[DestinationChange]
    rules_missing: RulesMissing = RulesMissing.NO
    #: The UDP addresses of deleted Services whose old rules have just been removed. If there are
    #: any, ``rules_missing`` is at least ``UNTIL_NOW``.
    deleted_udp: frozenset[SocketAddress] = frozenset()


class NodesProbed(NamedTuple):
    """The other nodes were probed for reachability.

    ``states`` has the state of each node, and ``ejection`` says which nodes should now be ejected.

    This event is also an input to the main loop, which receives it through the event queue.
    """

    states: Mapping[str, NodeState]
    ejection: Ejection
    #: For each node that can't be probed, why it has no usable address.
    address_problems: Mapping[str, AddressProblem] = MappingProxyType({})

    @property
    def ejected_nodes(self) -> list[str]:
        """The sorted names of the nodes to report as ejected, including those on trial."""
        return sorted(
            name
            for name, state in self.states.items()
            if (state.is_dead or state.is_ejected) and name not in self.address_problems
        )


class EjectionChanged(NamedTuple):
    """Nodes were ejected or restored, which may change the rules of an IP family."""

    family: Family


class FailoverChecked(NamedTuple):
    """The agent tried to update the failover table. ``error`` is None if that succeeded."""

    family: Family
    error: str | None = None
    drift: str | None = None  # what another program had changed in the table, if anything
    limitation: str | None = None  # the failover features that this kernel doesn't support, if any


class FailoverSetsChecked(NamedTuple):
    """The nftables sets in the failover table were checked for overflow.

    ``full_sets`` names those that ran out of space in the last minute. The sets that only count
    failures aren't among them: ``uncounted`` has the reasons whose set is full.
    """

    family: Family
    full_sets: tuple[str, ...]
    uncounted: tuple[Reason, ...] = ()


class FailuresCounted(NamedTuple):
    """The failover table's counts were read. ``counts`` has the failures since the last reading."""

    family: Family
    counts: Mapping[Failure, int]
    invalid_flows: Sequence[InvalidFlow] = ()


class ConnectionsReset(NamedTuple):
    """The agent reset ``number`` open connections to a dead endpoint, so clients reconnect."""

    family: Family
    service: Key
    endpoint: str
    number: int


class ConditionChecked(NamedTuple):
    """``cases`` replaces the cases of a condition in an IP family or, with None, on the node."""

    condition: Condition
    cases: Cases
    family: Family | None = None


SyncEvent = (
    ObjectRejected
    | ConditionChecked
    | ObjectsChanged
    | ObjectChecked
    | FirstListed
    | ListChecked
    | OversizedChanged
    | NodeChanged
    | NodeConfigChanged
    | SyncRequested
    | Synced
    | SyncFailed
    | Audited
    | AuditFailed
    | ConflictChanged
    | LeftoversRemoved
    | TakeoverFailed
    | CiliumFound
    | HealthPortsChanged
    | DestinationsChanging
    | DestinationsChanged
    | NodesProbed
    | EjectionChanged
    | FailoverChecked
    | FailoverSetsChecked
    | ConnectionsReset
    | FailuresCounted
)
#: The results that worker threads queue for the main loop.
WorkerEvent = NodesProbed | ConnectionsReset | FailuresCounted
#: Passes an event to its observers. It must not block.
ReportEvent = Callable[[SyncEvent], None]


class Observer(Protocol):
    """A part of the agent that reacts to events."""

    def observe(self, event: SyncEvent) -> None:
        """Handle an event, or ignore it if it is irrelevant. Runs in the main loop: don't block."""
