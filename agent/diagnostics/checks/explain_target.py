"""Parse the TARGET argument of ``onenth explain`` and look it up in the proxy's rules.

A *target* is what the user typed: a Service, an IP or a node port. It expands to *destinations*,
each of which is one IP (or node port), port and protocol that a client can connect to.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, TypeVar

import msgspec

from agent.diagnostics.checks.reachability import Reachability
from agent.diagnostics.checks.service_index import DispatchAction, DispatchEntry, ServiceIndex
from agent.state.addresses import bracketed, is_loopback, parse_ip
from agent.state.model import Family, ServicePort

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence


T = TypeVar("T")

_NAME = r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?"
_SERVICE = re.compile(rf"{_NAME}/{_NAME}(:[a-z0-9-]+)?")
#: Matches ``[IP:]PORT[/PROTOCOL]``. An IPv4 address must have at least two dots, because Services
#: and namespaces can have all-digit names: ``1.2:80`` is port 80 of Service 1 in namespace 2.
_ADDRESS = re.compile(
    r"((?P<ip>\[[0-9A-Fa-f:.]+\]|[0-9]*(\.[0-9]*){2,}):)?(?P<port>[0-9]{1,5})(/(?P<protocol>\w+))?"
)
_DNS_NAME = re.compile(r"([a-z0-9-]+)\.([a-z0-9-]+)(?:\.svc(?:\.([a-z0-9.-]*))?)?")
_KIND = re.compile(r"^(svc|services?)/")
PROTOCOLS = ("tcp", "udp", "sctp")
_MAX_PORT = 65535


class TargetError(ValueError):
    """The target is malformed."""


class ExplainTarget(msgspec.Struct, frozen=True):
    """A parsed target. Fields that don't apply or weren't given are empty or 0.

    Attributes:
        text: The target as shown in messages.
        service: The Service, as ``namespace/name``.
        port_name: The name or number of one of the Service's ports.
        address: The IP, if the target is an address.
        port: The port at ``address`` (0 for all ports), or the node port if there is no address.
        domain: The cluster domain, such as ``cluster.local``, if the target is a full DNS name.
    """

    text: str
    service: str = ""
    port_name: str = ""
    address: str = ""
    port: int = 0
    protocol: str = ""
    domain: str = ""

    @property
    def family(self) -> Family | None:
        """The IP family of ``address``, or None if the target is a Service or a node port."""
        if not self.address:
            return None
        return Family.of(self.address)


class ServiceDestination(msgspec.Struct, frozen=True):
    """An address, port and protocol that a client connects to, before DNAT.

    Attributes:
        service: The Service port that owns it (``namespace/name:port``), or empty if none is known.
        address: The IP, or empty for a node port on any of the node's IPs.
        is_external: Whether it is meant for clients outside the cluster.
        is_health_check: Whether it is a health check node port, which the proxy serves itself.
    """

    service: str
    address: str
    port: int
    protocol: str
    is_external: bool = False
    is_health_check: bool = False

    @property
    def label(self) -> str:
        """The display form, such as ``10.96.0.1:80/tcp`` or ``node port 30080/tcp``."""
        host = f"{bracketed(self.address)}:" if self.address else "node port "
        kind = "health check " if self.is_health_check else ""
        return f"{kind}{host}{self.port}/{self.protocol}"


class TargetWithoutRules(msgspec.Struct, frozen=True, tag="no-rules"):
    """The result of ``explain`` for a target that has no rules. ``hints`` give possible reasons."""

    message: str
    hints: tuple[str, ...] = ()
    result: Reachability = Reachability.FAILS


def parse_target(text: str, protocol: str = "", namespace: str = "default") -> ExplainTarget:
    """Parse a Service, ``IP``, ``IP:PORT[/PROTOCOL]`` or ``NODE_PORT[/PROTOCOL]``.

    A Service is written as ``namespace/name``, ``svc/name``, ``name`` or a DNS name, optionally
    followed by ``:port``. ``namespace`` is the default for a Service that doesn't specify one. A
    non-empty ``protocol`` overrides the protocol in ``text``.

    Raises:
        TargetError: ``text`` is in none of these formats, or has an invalid IP, port or protocol.
    """
    if parsed := parse_ip(text.strip("[]")):
        _, address = parsed
        return ExplainTarget(text, address=address, protocol=protocol)

    # "80/tcp" is a node port, but "80/web" is the Service "web" in the namespace "80".
    match = _ADDRESS.fullmatch(text)
    if match and (match["ip"] or match["protocol"] in {None, *PROTOCOLS}):
        target = _parse_address(match)
    else:
        target = _parse_service(text, namespace)
    return msgspec.structs.replace(target, protocol=protocol or target.protocol)


def _parse_address(match: re.Match[str]) -> ExplainTarget:
    """Validate the parts of ``[IP:]PORT[/PROTOCOL]``, as matched by ``_ADDRESS``."""
    text = match.string
    port = int(match["port"])
    if not 0 < port <= _MAX_PORT:
        raise TargetError(f"{text!r}: {port} is not a valid port (1-{_MAX_PORT})")
    if match["protocol"] not in {None, *PROTOCOLS}:
        raise TargetError(f"{text!r}: the protocol must be tcp, udp or sctp")

    protocol = match["protocol"] or ""
    if match["ip"] is None:
        return ExplainTarget(text, port=port, protocol=protocol)
    parsed = parse_ip(match["ip"].strip("[]"))
    if parsed is None:
        raise TargetError(f"{text!r}: {match['ip']} is not a valid IP address")
    _, address = parsed
    return ExplainTarget(text, address=address, port=port, protocol=protocol)


def _parse_service(text: str, namespace: str) -> ExplainTarget:
    name, colon, port_name = _KIND.sub("", text).partition(":")
    service, domain = (name, "") if "/" in name else parse_service_name(name, namespace)
    full_name = f"{service}{colon}{port_name}"
    if not _SERVICE.fullmatch(full_name):
        raise TargetError(
            f"{text!r} is not a Service, an address or a node port. Use NAMESPACE/NAME[:PORT] (a"
            " port name or number), ADDR:PORT (with IPv6 addresses in brackets) or a node port"
            " number"
        )
    if "/" not in name and "." in service:
        raise TargetError(
            f"{text!r} is not the DNS name of a Service. For a pod's name, such as"
            " db-0.db.shop.svc, specify its headless Service, db.shop.svc"
        )
    return ExplainTarget(full_name, service, port_name, domain=domain)


def service_argument(service: str) -> str:
    """Format a Service's ``namespace/name`` so that ``parse_target`` reads it back correctly.

    Ambiguous names get an ``svc/`` prefix. For example, ``80/tcp`` looks like a node port, so it
    becomes ``svc/80/tcp``. The Service ``web`` in a namespace named ``svc`` becomes
    ``svc/svc/web``.
    """
    return f"svc/{service}" if _KIND.match(service) or _ADDRESS.fullmatch(service) else service


def parse_service_name(name: str, namespace: str) -> tuple[str, str]:
    """Split a Service's DNS name into ``namespace/name`` and the cluster domain.

    For example, ``web.shop.svc.cluster.local`` gives ``("shop/web", "cluster.local")``. The domain
    is empty if the name has none. A bare name such as ``web`` is taken to be in ``namespace``.
    """
    match = _DNS_NAME.fullmatch(name)
    if match is None:
        return f"{namespace}/{name}", ""
    return f"{match[2]}/{match[1]}", (match[3] or "").strip(".")


def find_destinations(
    target: ExplainTarget, services: ServiceIndex, local: Collection[str] = ()
) -> list[ServiceDestination]:
    """Expand a target to its destinations.

    A Service expands to its cluster IP, with each port that the target selects. A bare IP expands
    to all of its ports. In both cases, only ports that have rules are returned. A node port or
    ``IP:PORT`` gives a destination even if it has no rules.

    ``local`` lists the node's IPs, so that ``NODE_IP:PORT`` can be recognized as a node port.
    """
    if target.service:
        return _cluster_ips(target, services)

    ports = [target.port]
    if target.address and not target.port:
        address_entries = (entry for entry in services.entries if entry.address == target.address)
        ports = sorted({entry.port for entry in address_entries if entry.port})

    is_local = target.address in {"", *local} or is_loopback(target.address)
    destinations = []
    for port in ports:
        entries = [
            entry
            for entry in services.entries
            if entry.port == port
            and (entry.address == target.address or (is_local and entry.is_node_port))
        ]
        destinations += _by_protocol(target, port, entries)
    return destinations


def _by_protocol(
    target: ExplainTarget, port: int, entries: Sequence[DispatchEntry]
) -> list[ServiceDestination]:
    """Return a destination for each protocol to check on ``port``.

    If the target names no protocol, use the protocols in ``entries``, falling back to TCP.
    """
    used = {entry.protocol for entry in entries if entry.treatment is not DispatchAction.ACCEPT}
    if target.protocol:
        protocols = [target.protocol]
    else:
        protocols = [protocol for protocol in PROTOCOLS if protocol in used] or ["tcp"]
    destinations = []
    for protocol in protocols:
        matching = [entry for entry in entries if entry.protocol == protocol]
        destination = ServiceDestination(
            service=next((entry.service for entry in matching if entry.service), ""),
            address=target.address,
            port=port,
            protocol=protocol,
            is_external=not target.address
            or any(entry.is_external or entry.is_node_port for entry in matching),
            is_health_check={entry.treatment for entry in matching} == {DispatchAction.ACCEPT},
        )
        destinations.append(destination)
    return destinations


def _cluster_ips(target: ExplainTarget, services: ServiceIndex) -> list[ServiceDestination]:
    """Return the cluster IP destination of each Service port that the target selects."""
    by_port: dict[tuple[str, int, str], ServiceDestination] = {}
    for entry in services.entries:
        if entry.is_cluster_ip and entry.port and entry.service.partition(":")[0] == target.service:
            by_port.setdefault((entry.service, entry.port, entry.protocol), destination_of(entry))

    ports = [(dst.service.partition(":")[2], dst.port, dst) for dst in by_port.values()]
    return [
        destination
        for destination in matching_ports(target, ports)
        if target.protocol in {"", destination.protocol}
    ]


def destination_of(entry: DispatchEntry) -> ServiceDestination:
    """Return the destination that an entry (a proxy rule or nftables map element) matches."""
    is_external = entry.is_external or entry.is_node_port
    return ServiceDestination(entry.service, entry.address, entry.port, entry.protocol, is_external)


def port_destinations(port: ServicePort) -> Iterator[ServiceDestination]:
    """Yield the cluster IP of a Service port, then its node port and external addresses."""
    if port.cluster_ip:
        yield ServiceDestination(port.name, port.cluster_ip, port.port, port.protocol)
    if port.node_port:
        yield ServiceDestination(port.name, "", port.node_port, port.protocol, is_external=True)
    for ip in dict.fromkeys((*port.load_balancer_ips, *port.external_ips)):
        if ip != port.cluster_ip:
            yield ServiceDestination(port.name, ip, port.port, port.protocol, is_external=True)


def matching_ports(target: ExplainTarget, ports: Iterable[tuple[str, int, T]]) -> list[T]:
    """Filter ``(port name, port number, value)`` tuples by the target, and return the values.

    A match by name takes precedence over a match by number. A target without a port matches all.
    """
    known = list(ports)
    if not target.port_name:
        return [port for _, _, port in known]
    named = [port for name, _, port in known if name == target.port_name]
    return named or [port for _, number, port in known if str(number) == target.port_name]


def node_port_owner(port: int, services: ServiceIndex) -> str:
    """Return the ``namespace/name:port`` that owns a node port, or an empty string if none does."""
    node_ports = (entry for entry in services.entries if entry.is_node_port)
    return next((entry.service for entry in node_ports if entry.port == port), "")


def destinations_of(service: str, services: ServiceIndex) -> list[str]:
    """Return a Service port's distinct destinations, formatted like ``10.96.0.1:80/tcp``.

    Health check node ports are left out.
    """
    texts = (
        entry.destination
        for entry in services.entries
        if entry.service == service and entry.port and entry.treatment is not DispatchAction.ACCEPT
    )
    return list(dict.fromkeys(texts))
