"""Delete stale UDP flows, which would never expire while the client keeps sending.

Most of a node's UDP flows are DNS queries, so a scan only reads those that its changes can affect.

kube-proxy 1.37 keeps the flows to a Service that was deleted, and matches a node port's flows by
their port alone, whereas we also require one of the node's addresses.
"""

import ipaddress
import itertools
from collections import defaultdict
from collections.abc import Iterator, Sequence

from agent.addresses import Family, SocketAddress, is_loopback
from agent.linux import conntrack
from agent.linux.conntrack import ConntrackEntry
from agent.proxy.cluster.objects import Key
from agent.proxy.conntrack.cleaner import (
    Cleaner,
    Measure,
    in_batches,
    with_protocol,
    works_without_dnat,
)
from agent.proxy.state.destinations import DestinationChange, Destinations, PortEndpoints
from agent.proxy.state.model import FailoverLevel, ServicePort
from agent.proxy.sync.events import DestinationsChanged, RulesMissing

_DNS_PORT = 53


class UdpCleaner(Cleaner):
    """Deletes the UDP flows that disagree with the Services.

    A flow to a Service port is stale unless it leads to a ready or serving endpoint. Traffic
    policies are ignored, to leave working flows alone. Any translated flow to an unused port of a
    cluster IP is stale. A flow to any other address, or in another conntrack zone, may have been
    translated by another program, so it is only stale if it leads to an endpoint that a Service has
    just had at that address. That includes a node port on an IP that has stopped serving node
    ports. But all translated flows to a deleted Service's address are stale, because the old rules
    don't name the pods that were draining.

    A flow to a load balancer IP is also stale if the Service's source ranges deny its client. After
    a repair, so is an unanswered flow that has missed its masquerading, because it began while
    another program had emptied POSTROUTING.

    An ejected node may be back in seconds, so flows to it are kept unless their Service is at
    ``full``, by its annotation or by the node's ``level``. DNS is the exception: its flows are over
    once the reply arrives, so an entry would only send a later query from the same source port to
    the ejected endpoint.
    """

    def __init__(self, measure: Measure, level: FailoverLevel) -> None:
        super().__init__("conntrack-udp", measure)
        self._level = level

    def _is_relevant(self, change: DestinationChange) -> bool:
        return list(with_protocol(change.before, "udp")) != list(with_protocol(change.after, "udp"))

    def _stale(
        self, family: Family, current: Destinations, events: Sequence[DestinationsChanged]
    ) -> Iterator[Sequence[ConntrackEntry]]:
        changes = [change for event in events for change in event.changes]
        former = _FormerAddresses(changes, events)
        rules_missing = max(event.rules_missing for event in events)
        firewall = _Firewall(family, current.node.ip)

        def is_stale(entry: ConntrackEntry) -> bool:
            ip, port = entry.destination
            is_translated = entry.endpoint != entry.destination
            destination = current.at("udp", entry.destination)
            if destination is None:
                return is_translated and (
                    (current.owner_of(ip) is not None and conntrack.is_in_default_zone(entry))
                    or former.had_endpoint(entry)
                    or former.is_to_deleted_address(entry, current)
                    or _uses_node_port_on_closed_ip(entry, current)
                )

            if not destination.serving and ip in current.node_ips:
                # An external IP without endpoints has no DNAT rule, so a node port applies.
                destination = current.at("udp", ("", port)) or destination
            if destination.serves(entry.endpoint):
                is_ejected = entry.endpoint[0] in destination.ejected and self._moves(destination)
                is_stuck = rules_missing is RulesMissing.UNTIL_REPAIR and _lacks_snat(
                    entry, destination
                )
                return is_ejected or is_stuck or firewall.denies(entry, destination.port)
            if is_translated:
                return conntrack.is_in_default_zone(entry) or former.had_endpoint(entry)
            # An endpoint can have the Service's own address, so that its DNAT changed nothing.
            was_endpoint = former.had_endpoint(entry) and conntrack.is_in_default_zone(entry)
            return was_endpoint or not works_without_dnat(entry, current)

        if not (current.services() or former):
            return
        # After a failure, the changes may be incomplete.
        if self.is_failing(family.value) or rules_missing >= RulesMissing.UNTIL_NOW:
            flows = conntrack.connections(family, "udp")
        else:
            flows = self._affected_flows(family, changes)
        yield from in_batches(filter(is_stale, flows))

    def _affected_flows(
        self, family: Family, changes: Sequence[DestinationChange]
    ) -> Iterator[ConntrackEntry]:
        """Stream the flows to removed endpoints, and to ports that changed in some other way."""
        addresses: set[tuple[str, int]] = set()
        endpoint_ips: set[str] = set()
        for change in changes:
            before, after = _by_rules(change.before), _by_rules(change.after)
            for key, destination in (before | after).items():
                if key in before and key in after:
                    endpoint_ips |= self._withdrawn_ips(before[key], after[key])
                else:
                    addresses |= {(ip, port) for _, ip, port in destination.port.socket_addresses}
        return conntrack.udp_flows(family, addresses, endpoint_ips)

    def _withdrawn_ips(self, before: PortEndpoints, after: PortEndpoints) -> set[str]:
        ips = {each.ip for each in before.serving if not after.serves((each.ip, each.port))}
        return ips | (after.ejected - before.ejected) if self._moves(after) else ips

    def _moves(self, destination: PortEndpoints) -> bool:
        port = destination.port
        return port.port == _DNS_PORT or port.failover_on(self._level) is FailoverLevel.FULL


class _FormerAddresses:
    """The UDP addresses that had rules before some syncs. False if there were none."""

    def __init__(
        self, changes: Sequence[DestinationChange], events: Sequence[DestinationsChanged]
    ) -> None:
        self._deleted = {address for event in events for address in event.deleted_udp}
        self._ports: dict[SocketAddress, list[PortEndpoints]] = defaultdict(list)
        for port in with_protocol((port for change in changes for port in change.before), "udp"):
            for address in port.port.socket_addresses:
                self._ports[address].append(port)

    def __bool__(self) -> bool:
        return bool(self._deleted or self._ports)

    def had_endpoint(self, entry: ConntrackEntry) -> bool:
        ip, number = entry.destination
        ports = (self._ports.get(("udp", address, number), ()) for address in (ip, ""))
        return any(port.serves(entry.endpoint) for port in itertools.chain(*ports))

    def is_to_deleted_address(self, entry: ConntrackEntry, current: Destinations) -> bool:
        ip, number = entry.destination
        addresses = (ip, "") if ip in current.node_ips or is_loopback(ip) else (ip,)
        return any(("udp", address, number) in self._deleted for address in addresses)


class _SourceRanges:
    """A set of CIDRs, in which finding an IP takes one lookup per prefix length."""

    def __init__(self, cidrs: Sequence[str]) -> None:
        self._networks = frozenset(map(ipaddress.ip_network, cidrs))
        self._lengths = {network.prefixlen for network in self._networks}

    def __contains__(self, ip: str) -> bool:
        host = ipaddress.ip_network(ip)
        return any(host.supernet(new_prefix=length) in self._networks for length in self._lengths)


class _Firewall:
    """Applies source ranges to the flows of one scan, as the rules do to new flows."""

    def __init__(self, family: Family, node_ip: str) -> None:
        self._family = family
        self._node_ip = node_ip
        self._ranges: dict[Key, _SourceRanges] = {}

    def denies(self, entry: ConntrackEntry, port: ServicePort) -> bool:
        ip, number = entry.destination
        if not (port.source_ranges and number == port.port and ip in port.load_balancer_ips):
            return False
        if port.service not in self._ranges:
            self._ranges[port.service] = _SourceRanges(port.source_ranges)
        ranges = self._ranges[port.service]
        client, _ = conntrack.client_of(self._family, entry)
        if client in ranges:
            return False
        # If a load balancer IP is on one of its interfaces, the node connects from that IP.
        return not (self._node_ip and client in port.load_balancer_ips and self._node_ip in ranges)


def _lacks_snat(entry: ConntrackEntry, destination: PortEndpoints) -> bool:
    """Return whether an external flow waits for another node's replies, which bypass this one."""
    port = destination.port
    if port.external_local or entry.destination[0] == port.cluster_ip:
        return False
    endpoint = destination.serving_endpoint(entry.endpoint[0])
    is_remote = endpoint is not None and not endpoint.local
    return is_remote and conntrack.is_unanswered_without_snat(entry)


def _uses_node_port_on_closed_ip(entry: ConntrackEntry, current: Destinations) -> bool:
    """Return whether a flow to an IP outside ``node_ips`` leads to a node port's endpoint."""
    ip, port = entry.destination
    if is_loopback(ip) and "127.0.0.1" in current.node_ips:  # it stands for all of 127.0.0.0/8
        return False
    node_port = current.at("udp", ("", port))
    return node_port is not None and node_port.serves(entry.endpoint)


def _by_rules(destinations: Sequence[PortEndpoints]) -> dict[object, PortEndpoints]:
    """Key UDP ports by all that decides which packets are translated, whatever the endpoint."""
    return {
        (each.port, bool(each.selected), bool(each.internal), bool(each.external)): each
        for each in with_protocol(destinations, "udp")
    }
