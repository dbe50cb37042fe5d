"""Decide which conntrack entries have become stale after a change to the Services.

NAT rules see only the first packet of a flow, and a UDP conntrack entry doesn't expire while the
client keeps sending. The flow therefore stays pinned to a removed endpoint until its entry is
deleted. Whether an entry is stale depends on its *destination*, the IP and port before DNAT:

- If the destination belongs to a Service port, the entry is stale unless it points to one of the
  port's ready or serving endpoints. Traffic policies are ignored, to leave working flows alone.
- If it is an unused port of a cluster IP, every DNATed entry is stale.
- If no Service uses it but a previous proxy process had rules for it (an *inherited* destination),
  every DNATed entry is stale, because we can't tell which endpoints that process used.
- For any other destination, another program may have done the DNAT. The entry is stale only if it
  points to an endpoint that a Service used to have at that destination (see ``FormerEndpoints``).

The agent *ejects* (stops using) the endpoints of an unreachable node. The node may be back in
seconds, so flows to ejected endpoints are kept unless the ``failover`` setting is ``full``, its
highest level. DNS is the exception: a DNS flow is over once the reply arrives, so keeping its entry
would only send a later query from the same source port to the ejected endpoint.

TCP and SCTP connections to a removed endpoint end by themselves. However, a connection attempt made
before the Service had rules creates an entry without DNAT. That entry blackholes every retry, and
only expires two minutes after the last retry. This module therefore also collects new TCP and SCTP
destinations (*targets*), so that their unanswered entries can be deleted.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

import msgspec

from agent.state.model import FailoverLevel, SocketAddress

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from agent.cluster.objects import Key
    from agent.state.model import Family, ServicePort
    from agent.state.store import ServiceRecord

Address = tuple[str, int]
_DNS_PORT = 53


class UdpTable(msgspec.Struct, frozen=True):
    """A snapshot of the valid endpoints for each UDP destination in one IP family."""

    addresses: dict[Address, frozenset[Address]]  # endpoints by destination, excluding node ports
    node_ports: dict[int, frozenset[Address]]  # endpoints by node port
    node_ips: frozenset[str]  # the IPs that node ports are served on
    cluster_ips: frozenset[str]  # includes Services without UDP ports
    #: The TCP and SCTP destinations added since the previous snapshot. If ``is_restored`` is set,
    #: all TCP and SCTP destinations count as new.
    new_targets: frozenset[SocketAddress] = frozenset()
    other_node_ips: frozenset[str] = frozenset()  # this node's IPs that don't serve node ports
    #: Whether Service rules may have been missing from the kernel since the previous snapshot,
    #: which would have let new flows bypass DNAT.
    is_restored: bool = False
    inherited: frozenset[Address] = frozenset()  # destinations found in a previous process's rules

    @property
    def flows(self) -> object:
        """The fields that determine where UDP flows go, as one opaque value.

        Compare this value between snapshots to detect UDP changes while ignoring TCP-only Services.
        """
        return self.addresses, self.node_ports, self.node_ips

    def is_stale(self, destination: Address, endpoint: Address) -> bool:
        """Return whether a conntrack entry that sends ``destination`` to ``endpoint`` is stale.

        For an entry without DNAT, the two are equal.
        """
        ip, port = destination
        endpoints = self.endpoints_at(destination)
        if endpoints is not None:
            return endpoint not in endpoints
        if endpoint == destination:
            return False
        if ip in self.other_node_ips and endpoint in self.node_ports.get(port, ()):
            return True
        return ip in self.cluster_ips

    def endpoints_at(self, destination: Address) -> frozenset[Address] | None:
        """Return a destination's valid endpoints, or None if no Service uses the destination."""
        ip, port = destination
        endpoints = self.addresses.get(destination)

        # A node IP can also be a Service's external IP. If that Service has no endpoints, it has no
        # DNAT rule either, so packets fall through to a node port with the same number.
        if not endpoints and ip in self.node_ips:
            return self.node_ports.get(port, endpoints)
        return endpoints

    def changed_in(self, later: UdpTable) -> Iterator[tuple[Address, frozenset[Address]]]:
        """Yield each destination that ``later`` changes or removes, with its old endpoints."""
        # All IPs of a Service port share one endpoint set, so cache comparisons by set identity.
        is_changed: dict[tuple[int, int], bool] = {}
        for destination, endpoints in self.addresses.items():
            present = later.addresses.get(destination)
            pair = id(endpoints), id(present)
            if pair not in is_changed:
                is_changed[pair] = endpoints is not present and endpoints != present
            if is_changed[pair]:
                yield destination, endpoints

        lost_ips = self.node_ips - later.node_ips
        for port, endpoints in self.node_ports.items():
            is_same = endpoints == later.node_ports.get(port)
            for ip in lost_ips if is_same else self.node_ips:
                yield (ip, port), endpoints

    def __bool__(self) -> bool:
        return bool(self.cluster_ips)  # every proxied Service has a cluster IP


class FormerEndpoints:
    """Remembers the old endpoints of changed destinations until their flows are cleaned up."""

    def __init__(self) -> None:
        # Each destination's past endpoint sets, kept unmerged to save memory. All IPs of a Service
        # port share the same set objects, and merging would create a new set for each IP.
        self._endpoints: dict[Address, set[frozenset[Address]]] = {}
        self.inherited: set[Address] = set()  # destinations whose endpoints are unknown

    def __bool__(self) -> bool:
        return bool(self._endpoints or self.inherited)

    def add(self, before: UdpTable, after: UdpTable) -> None:
        """Remember the old endpoints of each destination that ``after`` changes or removes."""
        for destination, endpoints in before.changed_in(after):
            self._endpoints.setdefault(destination, set()).add(endpoints)

    def merge(self, other: FormerEndpoints) -> None:
        """Add the former endpoints and inherited destinations of ``other`` to this instance."""
        self.inherited |= other.inherited
        for destination, groups in other._endpoints.items():
            self._endpoints.setdefault(destination, set()).update(groups)

    def is_stale(self, present: UdpTable, destination: Address, endpoint: Address) -> bool:
        """Like ``UdpTable.is_stale``, but also detect flows to destinations that were removed."""
        if present.is_stale(destination, endpoint):
            return True
        if present.endpoints_at(destination) is not None:
            return False
        if destination in self.inherited:
            return endpoint != destination
        groups = self._endpoints.get(destination, ())
        return any(endpoint in endpoints for endpoints in groups)


class UdpServices:
    """Tracks one IP family's Services, and builds ``UdpTable`` snapshots of them.

    ``level`` is this node's ``failover`` setting, which decides whether flows to ejected endpoints
    are stale.
    """

    def __init__(self, family: Family, level: FailoverLevel = FailoverLevel.NONE) -> None:
        self._level = level
        self._family = family
        self._services: dict[Key, list[tuple[ServicePort, frozenset[Address]]]] = {}
        self._ports: dict[Key, tuple[ServicePort, ...]] = {}
        self._new_targets = set[SocketAddress]()
        self._inherited = set[Address]()
        self._changed = True
        self._is_restored = False

    def restored(self, inherited: Iterable[Address] = ()) -> None:
        """Record that rules may have been missing, so that some flows may have bypassed DNAT.

        ``inherited`` lists the destinations found in a previous process's rules. The IP is empty
        for a node port.
        """
        self._inherited.update(inherited)
        self._is_restored = True
        self._changed = True

    def take_changed(self) -> bool:
        """Return whether changes since the last call require a new snapshot. Initially True."""
        changed = self._changed
        self._changed = False
        return changed

    def update(self, records: Iterable[ServiceRecord]) -> None:
        """Apply the records of added, changed and deleted Services."""
        for record in records:
            before = self._ports.pop(record.key, ())
            all_ports = record.service_ports(self._family)
            if all_ports:
                self._ports[record.key] = all_ports
            new = _stream_targets(all_ports) - _stream_targets(before)
            self._new_targets |= new

            ports = [port for port in all_ports if port.protocol == "udp"]
            had_udp = self._services.pop(record.key, None) is not None
            self._changed |= had_udp or bool(ports) or bool(new)
            if ports:
                self._services[record.key] = self._with_endpoints(record, ports)

    def _with_endpoints(
        self, record: ServiceRecord, ports: Iterable[ServicePort]
    ) -> list[tuple[ServicePort, frozenset[Address]]]:
        """Pair each port with the endpoints that its existing flows may keep using."""
        listed = record.listed_endpoints(self._family)
        result = []
        for port in ports:
            endpoints = listed.get((port.port_name, "udp"), ())
            moves_flows = port.failover_on(self._level) is FailoverLevel.FULL
            if record.ejection and (moves_flows or port.port == _DNS_PORT):
                endpoints = record.ejection.apply(port, endpoints)
            serving = frozenset(
                (endpoint.ip, endpoint.port)
                for endpoint in endpoints
                if endpoint.serving or endpoint.ready
            )
            result.append((port, serving))
        return result

    def table(self, node_ips: Collection[str], serving: Collection[str] | None = None) -> UdpTable:
        """Build a snapshot of the current UDP destinations and their endpoints.

        This consumes the new TCP and SCTP destinations and whatever ``restored`` has recorded, so
        the next snapshot won't repeat them.

        Args:
            node_ips: All of this node's IPs in the family.
            serving: The IPs that node ports are served on, or None for all of ``node_ips``.
        """
        serving = node_ips if serving is None else serving
        is_restored = self._is_restored
        self._is_restored = False
        if is_restored:
            self._new_targets = _stream_targets(itertools.chain(*self._ports.values()))
        services = [*itertools.chain(*self._services.values())]
        new_targets = frozenset(self._new_targets)
        self._new_targets = set()

        return UdpTable(
            addresses={
                (ip, port.port): endpoints for port, endpoints in services for ip in port.addresses
            },
            node_ports={
                port.node_port: endpoints for port, endpoints in services if port.node_port
            },
            node_ips=frozenset(serving),
            cluster_ips=frozenset(ports[0].cluster_ip for ports in self._ports.values()),
            new_targets=new_targets,
            other_node_ips=frozenset(node_ips).difference(serving),
            is_restored=is_restored,
            inherited=self._take_inherited(node_ips),
        )

    def _take_inherited(self, node_ips: Collection[str]) -> frozenset[Address]:
        """Return and clear the inherited destinations, expanding node ports to every node IP."""
        inherited = self._inherited
        self._inherited = set()
        node_ports = [port for ip, port in inherited if not ip]
        return frozenset(inherited).union(itertools.product(node_ips, node_ports))


def _stream_targets(ports: Iterable[ServicePort]) -> set[SocketAddress]:
    """Return the TCP and SCTP ``(protocol, IP, port)`` tuples. A node port's IP is empty."""
    stream_ports = [port for port in ports if port.protocol != "udp"]
    return {address for port in stream_ports for address in port.socket_addresses}
