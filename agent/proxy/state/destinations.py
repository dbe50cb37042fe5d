"""An index from a connection's *destination* (before DNAT) to its Service port and endpoints.

The main thread updates the index after the kernel has accepted the rules. Other threads can read it
without a lock, because the values are immutable and each dictionary access is atomic.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

import msgspec

from agent.addresses import Family, SocketAddress
from agent.proxy.cluster.objects import Key
from agent.proxy.state.model import Endpoint, NodeConfig, ServicePort
from agent.proxy.state.store import ServiceRecord, Store
from agent.proxy.state.topology import Selection, select

_NOT_EJECTED = frozenset[str]()


class PortEndpoints(msgspec.Struct, frozen=True, gc=False):
    """A Service port and several subsets of its endpoints, each sorted by ``ip:port`` string.

    Attributes:
        listed: All endpoints in the Service's EndpointSlices, whatever their conditions.
        serving: All ready or serving endpoints, regardless of traffic policies, topology hints and
            ejection.
        usable: The endpoints that this node would send traffic to if none were ejected.
        selected: The endpoints that this node actually sends traffic to.
        internal: The selected endpoints for traffic to the cluster IP.
        external: The selected endpoints for traffic to the node port, external IPs and load
            balancer IPs. With ``externalTrafficPolicy: Local``, this holds only the endpoints that
            are valid for both kinds of client: external clients, which follow the Local policy, and
            this node and its pods, which still follow the Cluster policy.
        choices: How many endpoints ``internal`` would have if none were ejected.
        ejected: The IPs of the ejected endpoints.
        is_truncated: Whether the Service exceeds the endpoint limit, so that even ``listed`` may be
            missing endpoints.
    """

    port: ServicePort
    listed: tuple[Endpoint, ...]
    serving: tuple[Endpoint, ...]
    usable: tuple[Endpoint, ...]
    selected: tuple[Endpoint, ...]
    internal: tuple[Endpoint, ...]
    external: tuple[Endpoint, ...]
    choices: int
    ejected: frozenset[str]
    is_truncated: bool

    def selects(self, address: tuple[str, int]) -> bool:
        """Return whether new connections can be sent to the endpoint at ``(IP, port)``."""
        return _contains(self.selected, address)

    def serves(self, address: tuple[str, int]) -> bool:
        """Return whether the endpoint at ``(IP, port)`` is ready or serving."""
        return _contains(self.serving, address)

    def serving_endpoint(self, ip: str) -> Endpoint | None:
        """Return a ready or serving endpoint with this IP and any target port, if there is one."""
        return _with_ip(self.serving, ip)

    def listed_endpoint(self, ip: str) -> Endpoint | None:
        """Like ``serving_endpoint``, but fall back to an endpoint that isn't serving."""
        return self.serving_endpoint(ip) or _with_ip(self.listed, ip)

    def is_terminating_or_gone(self, ip: str) -> bool:
        """Return whether the endpoints with this IP are all terminating, or known to be gone."""
        endpoints = list(_all_with_ip(self.listed, ip))
        if not endpoints:
            return not self.is_truncated
        return all(endpoint.terminating for endpoint in endpoints)


def _contains(endpoints: tuple[Endpoint, ...], address: tuple[str, int]) -> bool:
    index = _position(endpoints, *address)
    return index < len(endpoints) and (endpoints[index].ip, endpoints[index].port) == address


def _with_ip(endpoints: tuple[Endpoint, ...], ip: str) -> Endpoint | None:
    return next(_all_with_ip(endpoints, ip), None)


def _all_with_ip(endpoints: tuple[Endpoint, ...], ip: str) -> Iterator[Endpoint]:
    for index in range(_position(endpoints, ip, 0), len(endpoints)):
        if endpoints[index].ip != ip:
            return
        yield endpoints[index]


def _position(endpoints: tuple[Endpoint, ...], ip: str, port: int) -> int:
    """Return the index of the first endpoint that sorts at or after ``ip:port``.

    Uses binary search, as this runs once per conntrack entry and there can be 10,000 endpoints.
    """
    return bisect_left(endpoints, Endpoint(ip, port).address, key=attrgetter("address"))


class DestinationChange(NamedTuple):
    """The ports of one Service before and after a sync."""

    service: Key
    before: tuple[PortEndpoints, ...]
    after: tuple[PortEndpoints, ...]


class PendingChanges(NamedTuple):
    """Index updates that have been computed but not applied yet.

    Attributes:
        generation: The change counter of the ``Store`` (the cache of Services and EndpointSlices)
            at the time that the updates were computed.
        node: The node configuration that was used to select the endpoints.
    """

    changes: list[DestinationChange]
    generation: int
    node: NodeConfig


class Destinations:
    """The Service ports of one IP family, indexed by Service and by destination address.

    Attributes:
        node_ips: The IPs that node ports are served on.
        host_ips: The IPs of all of this node's interfaces.
        node: The settings of the last update. Before the first, a placeholder without a name.
        generation: The store's generation as of that update.
        quarantined: Services that are in the index but have no rules, because the kernel rejected
            them.
    """

    def __init__(self) -> None:
        self.node_ips = self.host_ips = frozenset[str]()
        self.node = NodeConfig(Family.V4, "")
        self.generation = 0
        self.quarantined: frozenset[Key] = frozenset()
        self._by_service: dict[Key, tuple[PortEndpoints, ...]] = {}
        self._by_address: dict[SocketAddress, PortEndpoints] = {}
        self._by_cluster_ip: dict[str, PortEndpoints] = {}  # any one of the Service's ports

    def __iter__(self) -> Iterator[PortEndpoints]:
        """Yield all Service ports. Only the main thread may do this."""
        for destinations in self._by_service.values():
            yield from destinations

    def services(self) -> Collection[Key]:
        """Return the Services that have ports. Only the main thread may iterate over them."""
        return self._by_service.keys()

    def at(self, protocol: str, address: tuple[str, int]) -> PortEndpoints | None:
        """Return the Service port at ``(IP, port)``, which may be a node port, or None."""
        ip, port = address
        destination = self._by_address.get((protocol, ip, port))
        if destination is None and ip in self.node_ips:
            return self._by_address.get((protocol, "", port))
        return destination

    def owner_of(self, cluster_ip: str) -> Key | None:
        """Return the Service that has this cluster IP, if any."""
        destination = self._by_cluster_ip.get(cluster_ip)
        return destination.port.service if destination else None

    def of_service(self, key: Key) -> tuple[PortEndpoints, ...]:
        """Return a Service's ports, or an empty tuple if it isn't in the index."""
        return self._by_service.get(key, ())

    def update(self, store: Store, node: NodeConfig) -> list[DestinationChange]:
        """Bring the index up to date with the Services in ``store``, and return the changes."""
        return self.apply(self.pending(store, node))

    def pending(self, store: Store, node: NodeConfig) -> PendingChanges:
        """Compute the changes since the last ``apply``, without modifying the index.

        If the node's zone has changed, every Service is recomputed, because topology hints may now
        select different endpoints.
        """
        records = store.changed_since(self.generation if node.zone == self.node.zone else 0)
        changes = [
            DestinationChange(
                record.key, self.of_service(record.key), _build_destinations(record, node)
            )
            for record in records
        ]
        return PendingChanges(changes, store.generation, node)

    def apply(self, pending: PendingChanges) -> list[DestinationChange]:
        """Apply the result of the most recent ``pending`` call, and return its changes."""
        self.generation = pending.generation
        self.node = pending.node
        for change in pending.changes:
            self._replace(change)
        return pending.changes

    def _replace(self, change: DestinationChange) -> None:
        """Replace one Service's entries, adding before removing so that readers never see a gap."""
        for destination in change.after:
            self._by_address.update(dict.fromkeys(destination.port.socket_addresses, destination))
            self._by_cluster_ip[destination.port.cluster_ip] = destination
        for destination in change.before:
            if self._by_cluster_ip.get(destination.port.cluster_ip) is destination:
                del self._by_cluster_ip[destination.port.cluster_ip]
            for address in destination.port.socket_addresses:
                if self._by_address.get(address) is destination:
                    del self._by_address[address]
        if change.after:
            self._by_service[change.service] = change.after
        else:
            self._by_service.pop(change.service, None)


def _build_destinations(record: ServiceRecord, node: NodeConfig) -> tuple[PortEndpoints, ...]:
    listed = record.listed_endpoints(node.family)
    is_truncated = bool(record.endpoint_limit_problem(node.family))
    destinations = []
    for port in record.service_ports(node.family):
        port_id = port.port_name, port.protocol
        endpoints = listed.get(port_id, ())
        selection = select(port, endpoints, node.name, node.zone)
        usable = selection.reachable
        choices = len(selection.local if port.internal_local else selection.cluster)

        ejected = record.ejection.ejected_ips(port, endpoints) if record.ejection else _NOT_EJECTED
        if ejected:
            selection = select(port, record.ejection.apply(port, endpoints), node.name, node.zone)

        # Usually every endpoint is usable, so all three subsets can share one tuple.
        all_listed = serving = usable
        if len(usable) < len(endpoints):
            all_listed = endpoints
            serving = tuple(
                endpoint for endpoint in endpoints if endpoint.ready or endpoint.serving
            )

        destinations.append(
            PortEndpoints(
                port=port,
                listed=all_listed,
                serving=serving,
                usable=usable,
                selected=selection.reachable,
                internal=selection.local if port.internal_local else selection.cluster,
                external=_for_all_clients(selection) if port.external_local else selection.cluster,
                choices=choices,
                ejected=ejected,
                is_truncated=is_truncated,
            )
        )
    return tuple(destinations)


def _for_all_clients(selection: Selection) -> tuple[Endpoint, ...]:
    """Return the endpoints that both the Local and the Cluster traffic policy select."""
    in_cluster = {endpoint.address for endpoint in selection.cluster if endpoint.local}
    return tuple(endpoint for endpoint in selection.local if endpoint.address in in_cluster)


def ejected_of(destinations: Iterable[PortEndpoints]) -> frozenset[str]:
    """Return the endpoint IPs that are ejected from any of the given Service ports."""
    return _NOT_EJECTED.union(*(destination.ejected for destination in destinations))
