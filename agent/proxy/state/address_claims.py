"""Resolve conflicts between Services that claim the same IP, protocol and port.

The API server doesn't check ``externalIPs`` or load balancer IPs for conflicts. A Service could
list the cluster IP of kube-dns as an external IP and hijack the cluster's DNS traffic. Addresses
that the cluster assigned therefore win over those that a Service's author chose; see ``Rank``.
Between claims of equal rank, the oldest Service wins, with ties broken by namespace and name. Rank
comes before age because an attacker could add an external IP to a Service older than the victim.

A node port is claimed once, under the placeholder address ``node``, which stands for all of the
node's IPs. For example, on a node with the IP 10.0.0.1, node port 30080 competes with a Service
that uses port 30080 on the external IP 10.0.0.1.
"""

import enum
from bisect import bisect_left, insort
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.proxy.state.external_addresses import Unserved
from agent.proxy.state.model import ServicePort
from agent.proxy.state.services import ADDRESS_CONFLICT, Problem, make_problems

#: Maximum number of competing Services to recheck when an address gets a new winner, strongest
#: claims first. Skipping the rest is safe because they lose either way, although their "belongs to
#: Service X" messages may keep naming the old winner.
MAX_CONFLICT_UPDATES = 10
#: The placeholder addresses under which node ports are claimed. They appear in conflict messages.
_NODE_PLACEHOLDERS = {Family.V4: "node", Family.V6: "IPv6 node"}


class ClaimedAddress(NamedTuple):
    """What a Service claims. ``address`` is an IP, or ``node`` or ``IPv6 node`` for a node port."""

    address: str
    protocol: str
    port: int

    def __str__(self) -> str:
        return f"{self.address} port {self.port}/{self.protocol}"


class Rank(enum.IntEnum):
    """A claim's priority, based on where its address came from. The lowest value wins."""

    CLUSTER_IP = 0
    ASSIGNED = 1  # a load balancer IP or a node port
    #: Also assigned by the cluster, but not DNATed: a health check node port, or a load balancer IP
    #: with ``ipMode: Proxy``.
    RESERVED = 2
    EXTERNAL_IP = 3


class Claim(NamedTuple):
    """One Service's claim on an address. Claims compare as tuples, and the lowest wins."""

    rank: Rank
    created: str
    service: Key


class Conflict(NamedTuple):
    """An address that a Service claimed, and the other Service that won it."""

    claimed: ClaimedAddress
    winner: Key

    def __str__(self) -> str:
        return f"{self.claimed} belongs to Service {self.winner}"


Claims = dict[ClaimedAddress, Claim]


def conflict_problems(key: Key, conflicts: Collection[Conflict]) -> tuple[Problem, ...]:
    """Describe a Service's conflicts. Only the node learns of winners in other namespaces."""
    local = [each for each in conflicts if each.winner.namespace == key.namespace]
    foreign = [each for each in conflicts if each.winner.namespace != key.namespace]
    texts = [(each.claimed, str(each)) for each in local]
    texts += [
        (each.claimed, f"{each.claimed} belongs to a Service in another namespace")
        for each in foreign
    ]
    public = [Unserved(str(claimed), text) for claimed, text in texts]
    details = [replace(each, is_detail=True) for each in make_problems(key, map(str, foreign))]
    return (*make_problems(key, public, ADDRESS_CONFLICT), *details)


def claims_of(
    ports: Iterable[ServicePort], created: str, proxy_ips: Collection[str] = ()
) -> Claims:
    """Map each address that a Service claims to its strongest claim on that address.

    Args:
        ports: The Service's ports in all IP families.
        created: Its RFC 3339 ``creationTimestamp``, which is compared as a string. If empty, as in
            a handwritten manifest, the Service is treated as the newest.
        proxy_ips: Its load balancer IPs with ``ipMode: Proxy``.
    """
    claims: Claims = {}
    for port in ports:
        reserved = [ClaimedAddress(ip, port.protocol, port.port) for ip in proxy_ips]
        reserved += _health_check_addresses(port)
        for claimed, rank in (
            *_dnat_addresses(port),
            *((claimed, Rank.RESERVED) for claimed in reserved),
        ):
            claim = Claim(rank, created or "~", port.service)
            claims[claimed] = min(claim, claims.get(claimed, claim))
    return claims


def _dnat_addresses(port: ServicePort) -> Iterator[tuple[ClaimedAddress, Rank]]:
    """Yield each address that a Service port's rules would DNAT, with the rank of its claim."""
    if port.node_port:
        yield (
            ClaimedAddress(_node_placeholder(port.cluster_ip), port.protocol, port.node_port),
            Rank.ASSIGNED,
        )
    if port.cluster_ip:
        yield ClaimedAddress(port.cluster_ip, port.protocol, port.port), Rank.CLUSTER_IP
    for ip in port.external_ips:
        yield ClaimedAddress(ip, port.protocol, port.port), Rank.EXTERNAL_IP
    for ip in port.load_balancer_ips:
        yield ClaimedAddress(ip, port.protocol, port.port), Rank.ASSIGNED


def _health_check_addresses(port: ServicePort) -> list[ClaimedAddress]:
    number = port.health_check_node_port
    return [ClaimedAddress(_node_placeholder(port.cluster_ip), "tcp", number)] if number else []


def _node_placeholder(ip: str) -> str:
    """Return the placeholder address for node ports in the IP family of ``ip``."""
    return _NODE_PLACEHOLDERS[Family.of(ip)]


class AddressClaims:
    """Tracks the claims of all Services and decides which Service wins each address."""

    def __init__(self) -> None:
        self._claims: dict[ClaimedAddress, list[Claim]] = {}  # sorted, so the first one wins
        self._node_ips: dict[str, frozenset[str]] = {}

    def update(self, before: Claims, after: Claims) -> set[Key]:
        """Replace one Service's claims, and return the Services whose conflicts need rechecking."""
        affected: set[Key] = set()
        for claimed, claim in before.items() - after.items():
            affected.update(self._affected_services(claimed, claim))
            claims = self._claims[claimed]
            del claims[bisect_left(claims, claim)]
            if not claims:
                del self._claims[claimed]
        for claimed, claim in after.items() - before.items():
            insort(self._claims.setdefault(claimed, []), claim)
            affected.update(self._affected_services(claimed, claim))
        return affected

    def set_node_ips(self, family: Family, ips: Collection[str]) -> set[Key]:
        """Set the IPs that node ports are served on, and return the Services to recheck."""
        before = self._node_ips.get(_NODE_PLACEHOLDERS[family], frozenset())
        after = frozenset(ips)
        if before == after:
            return set()
        self._node_ips[_NODE_PLACEHOLDERS[family]] = after
        changed = before ^ after
        affected: set[Key] = set()
        for claimed in self._claims:
            if claimed.address in changed:
                overlapping = self._overlapping_claims(
                    claimed, {_node_placeholder(claimed.address)}
                )
                affected.update(claims[0].service for claims in overlapping)
        return affected

    def _affected_services(self, claimed: ClaimedAddress, claim: Claim) -> Iterator[Key]:
        """Yield the Services to recheck when a claim is added or removed.

        A claim that isn't the best one for its address affects no other Service.
        """
        if self._claims[claimed][0] != claim:
            return
        node = _node_placeholder(claimed.address)
        overlapping = self._node_ips.get(claimed.address, frozenset())
        if claimed.address in self._node_ips.get(node, ()):
            overlapping = frozenset({node})
        for claims in self._overlapping_claims(claimed, overlapping):
            yield from (other.service for other in claims[:MAX_CONFLICT_UPDATES])

    def _overlapping_claims(
        self, claimed: ClaimedAddress, overlapping: Collection[str]
    ) -> Iterator[list[Claim]]:
        """Yield the claims that compete for ``claimed``, as one sorted list per address.

        The claims on ``claimed`` itself come first, followed by those on the same protocol and port
        at each address in ``overlapping``.
        """
        for address in (claimed.address, *overlapping):
            if claims := self._claims.get(claimed._replace(address=address)):
                yield claims

    def _winner(self, claimed: ClaimedAddress) -> Key:
        """Return the Service that wins an address. At a node IP, node port claims compete too."""
        claim = self._claims[claimed][0]
        node = _node_placeholder(claimed.address)
        if claimed.address in self._node_ips.get(node, ()):
            claim = min([claim, *self._claims.get(claimed._replace(address=node), [])[:1]])
        return claim.service

    def _node_port_conflicts(self, claimed: ClaimedAddress) -> Iterator[Conflict]:
        """Yield a conflict for each node IP at which a stronger claim overrides this node port.

        Yields nothing if ``claimed`` isn't a node port.
        """
        for address in self._node_ips.get(claimed.address, ()):
            external = claimed._replace(address=address)
            for claim in self._claims.get(external, [])[:1]:
                if claim < self._claims[claimed][0] and claim.rank is not Rank.RESERVED:
                    yield Conflict(external, claim.service)

    def served(
        self, ports: tuple[ServicePort, ...]
    ) -> tuple[tuple[ServicePort, ...], list[Conflict]]:
        """Return a Service's ports without the addresses that other Services won.

        Args:
            ports: One Service's ports in one IP family. Their claims must already have been
                registered with ``update``.

        Returns:
            The adjusted ports, and the conflicts. If another Service wins a node port
            at particular node IPs only, the node port is kept and ``shares_node_port`` is set.
        """
        service_ports: list[ServicePort] = []
        conflicts: list[Conflict] = []
        for port in ports:
            lost: set[str] = set()
            overridden: list[Conflict] = []
            for claimed, _ in _dnat_addresses(port):
                winner = self._winner(claimed)
                if winner != port.service:
                    lost.add(claimed.address)
                    conflicts.append(Conflict(claimed, winner))
                else:
                    overridden += self._node_port_conflicts(claimed)

            conflicts += overridden
            remaining = _without_addresses(port, lost) if lost else port
            service_ports.append(
                replace(remaining, shares_node_port=True) if overridden else remaining
            )

        # All of a Service's ports have the same health check node port.
        for claimed in _health_check_addresses(ports[0]) if ports else ():
            conflicts += self._node_port_conflicts(claimed)
        if not conflicts:
            return ports, conflicts
        return tuple(service_ports), conflicts


def _without_addresses(port: ServicePort, lost: set[str]) -> ServicePort:
    """Return a copy of the port without the addresses in ``lost``.

    If ``lost`` contains the placeholder address for node ports, the node port is removed too.
    """
    return replace(
        port,
        cluster_ip="" if port.cluster_ip in lost else port.cluster_ip,
        external_ips=tuple(ip for ip in port.external_ips if ip not in lost),
        load_balancer_ips=tuple(ip for ip in port.load_balancer_ips if ip not in lost),
        node_port=0 if _node_placeholder(port.cluster_ip) in lost else port.node_port,
    )
