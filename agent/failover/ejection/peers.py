"""Track the peers of this node that host Service endpoints.

A peer is probed at an address that no other Node or local interface has, so that
a reply proves that the peer itself is alive (see ``agent.failover.ejection.node_addresses``).
"""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from agent.failover.ejection.node_addresses import AddressOwnership
from agent.failover.ejection.node_endpoints import UNNAMED, NodeEndpoints
from agent.proxy.state.ejection import AddressProblem

#: Seconds to wait before fetching a Node again if its address is still unknown. The first lookup
#: can be too early, because endpoints can appear before their Node does.
_RETRY_DELAY_SECONDS = 10.0
#: Seconds between checks for addresses that have moved to or from this node.
_LOCAL_POLL_SECONDS = 1.0


class Directory(Protocol):
    """A cache of all Nodes' addresses, implemented by ``NodeDirectory``."""

    @property
    def addresses(self) -> Mapping[str, tuple[str, ...]]:
        """Each node's IPs by node name. The mapping is replaced on every change, never mutated."""

    @property
    def is_failing(self) -> bool:
        """Whether the last request for Nodes failed."""

    def look_up(self, name: str) -> None:
        """Schedule a read of all addresses of one Node."""

    def recheck(self, name: str) -> None:
        """Schedule a check of whether an unresponsive node has changed its address."""

    def look_up_control_plane(self) -> None:
        """Schedule a read of the control plane Nodes."""


class NodePeers:
    """Matches endpoints with Node addresses to determine the peers and where to probe them.

    An endpoint without a ``nodeName``, such as an API server, is attributed to the node that has
    its IP. Not thread-safe, except that the thread that writes the rules may update ``endpoints``.

    Args:
        own_name: This node's name.
        directory: The source of Node addresses.
        clock: Returns monotonic time in seconds.
        local_ips: Returns the IPs of this node's interfaces.

    Attributes:
        addresses: Maps each peer's name to its unique addresses, best first and never empty.
            A cloud provider can delete a dead Node while its endpoints still exist. Such a peer
            still needs to be probed, so we remember each address until another node reuses it.
        unknown_names: The nodes that have endpoints but no unique address.
        other_nodes: The unique addresses of all other Nodes that have any, whether or not they
            have endpoints.
    """

    def __init__(
        self,
        own_name: str,
        directory: Directory,
        clock: Callable[[], float],
        local_ips: Callable[[], frozenset[str]],
    ) -> None:
        self.endpoints = NodeEndpoints()
        self.directory = directory
        self.addresses: dict[str, tuple[str, ...]] = {}
        self.unknown_names: set[str] = set()
        self.other_nodes: Mapping[str, tuple[str, ...]] = {}
        self._own_name = own_name
        self._clock = clock
        self._read_local_ips = local_ips
        self._version = 0  # the last seen value of endpoints.version
        self._listed: Mapping[str, tuple[str, ...]] = {}
        self._local_ips = frozenset[str]()
        self._poll_local_at = -math.inf
        self._is_directory_failing = False
        self._ownership = AddressOwnership()
        self._owners: dict[str, str] = {}  # unique address -> node name
        self._unknown: set[str] = set()  # unknown_names, plus endpoint IPs with no known node
        self._recently_unknown: set[str] = set()
        self._second_lookup_at = math.inf

    def is_alone(self) -> bool:
        """Return whether there are no peers, and no endpoint could turn out to be on one."""
        if self.addresses or self.unknown_names or self.endpoints.names():
            return False
        return self.endpoints.ips_on(UNNAMED) <= self._local_ips

    def nodes_of(self, ips: Iterable[str]) -> set[str]:
        """Return the names of the peers that have any of ``ips`` as an endpoint IP or node IP."""
        names: set[str] = set()
        for ip in ips:
            names.update(self.endpoints.nodes_of(ip))
            names.add(self._owners.get(ip, UNNAMED))
        return self.addresses.keys() & names

    def ips_on(self, name: str) -> set[str]:
        """Return the IPs whose replies prove that a peer is alive: its own, and its pods'.

        A host-network endpoint at a shared address is left out, because another machine may be the
        one replying. ``name`` must be in ``addresses``.
        """
        pods = {ip for ip in self.endpoints.ips_on(name) if not self._ownership.is_in_use(ip)}
        return pods.union(self.addresses[name])

    def address_problems(self) -> dict[str, AddressProblem]:
        """Map each of ``unknown_names`` to the reason why it has no unique address."""
        absent = AddressProblem.UNREADABLE if self._is_directory_failing else AddressProblem.MISSING
        return {
            name: AddressProblem.SHARED if name in self._ownership.unique_ips else absent
            for name in self.unknown_names
        }

    def refresh(self) -> bool:
        """Pick up endpoint and address changes, and return whether the peers may have changed."""
        if self._clock() >= self._second_lookup_at:
            self._look_up(self._recently_unknown & self._unknown)
            self._recently_unknown = set()
            self._second_lookup_at = math.inf

        listed = self.directory.addresses
        local_ips = self._local_ips
        if listed is not self._listed or self._clock() >= self._poll_local_at:
            local_ips = self._read_local_ips()
            self._poll_local_at = self._clock() + _LOCAL_POLL_SECONDS

        is_failing = self.directory.is_failing
        if listed is not self._listed or local_ips != self._local_ips:
            self._listed = listed
            self._local_ips = local_ips
            self._update_ownership()
        elif self._version == self.endpoints.version and is_failing == self._is_directory_failing:
            return False
        self._version = self.endpoints.version
        self._is_directory_failing = is_failing
        self._update_peers()
        return True

    def _update_ownership(self) -> None:
        """Recompute the unique addresses.

        A Node whose address is newly found to be shared is fetched again, in case it has other
        addresses or our cached copy is stale.
        """
        already_disputed = self._ownership.disputed
        self._ownership.update(self._listed, self._local_ips)
        self.other_nodes = {
            name: ips
            for name, ips in self._ownership.unique_ips.items()
            if ips and name != self._own_name
        }
        newly_disputed = {name for name, _ in self._ownership.disputed - already_disputed}
        for name in sorted(newly_disputed - {self._own_name}):
            self.directory.look_up(name)

    def _remembered_addresses(self) -> dict[str, tuple[str, ...]]:
        """Return the addresses of peers whose Node is gone, except those that have been reused."""
        remembered = {}
        for name in self.addresses.keys() - self._ownership.unique_ips.keys():
            if ips := tuple(ip for ip in self.addresses[name] if not self._ownership.is_in_use(ip)):
                remembered[name] = ips
        return remembered

    def _update_peers(self) -> None:
        """Recompute the peers, and look up new node names and endpoint IPs with no known Node."""
        known = {**self._remembered_addresses(), **self.other_nodes}
        self._owners = {ip: name for name, ips in known.items() for ip in ips}
        unnamed_ips = self.endpoints.ips_on(UNNAMED)
        names = self.endpoints.names()
        names.update(self._owners[ip] for ip in self._owners.keys() & unnamed_ips)
        names.discard(self._own_name)
        self.addresses = {name: known[name] for name in known.keys() & names}
        self.unknown_names = names.difference(known)

        unknown = self.unknown_names | unnamed_ips.difference(self._owners)
        if new := unknown - self._unknown:
            self._look_up(new)
            self._recently_unknown |= new
            self._second_lookup_at = min(
                self._second_lookup_at, self._clock() + _RETRY_DELAY_SECONDS
            )
        self._unknown = unknown

    def _look_up(self, unknown: set[str]) -> None:
        for name in sorted(unknown & self.unknown_names):
            self.directory.look_up(name)
        # For an endpoint without a node name we only have an IP, and the API can't look up a Node
        # by IP. Such an endpoint is usually an API server or outside the cluster, so fetch just the
        # control plane Nodes. If the IP is a worker's, the periodic relist of all Nodes finds it.
        if unknown - self.unknown_names:
            self.directory.look_up_control_plane()
