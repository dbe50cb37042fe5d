"""Parse the TARGET argument of ``onenth explain`` on a node or in the kubectl plugin.

A *target* is what the user typed: a Service, an IP or a node port. It expands to one or more
destinations.
"""

import enum
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Self

import msgspec

from agent.addresses import Family, bracketed, parse_ip, split_endpoint
from agent.text import abbreviate_list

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


class ConnectTarget(NamedTuple):
    """An endpoint (``ip:port``) to connect to, and the protocol to use (``tcp`` or ``udp``)."""

    endpoint: str
    protocol: str = "tcp"

    def __str__(self) -> str:
        return f"{self.endpoint}/{self.protocol}"


class DestinationKind(enum.Enum):
    """What a destination is to its Service. The values appear in JSON output."""

    CLUSTER_IP = "cluster-ip"
    #: One of the Service's ``externalIPs``, or its load balancer's IP.
    EXTERNAL_IP = "external-ip"
    NODE_PORT = "node-port"
    #: A ``healthCheckNodePort``, which the proxy serves itself.
    HEALTH_CHECK = "health-check"
    #: An address that needs no Service rule, such as an endpoint's.
    DIRECT = "direct"


class Destination(msgspec.Struct, frozen=True):
    """An address, port and protocol that a client connects to, before DNAT.

    Attributes:
        address: The IP. For a node port or a health check, empty means the node's own IP.
        service: The Service port that owns it (``namespace/name:port``), or empty if none is known.
    """

    kind: DestinationKind
    family: Family
    address: str
    port: int
    protocol: str
    service: str = ""

    @classmethod
    def direct(cls, endpoint: str, protocol: str) -> Self:
        """Return the destination of a connection that goes straight to ``ip:port``."""
        ip, port = split_endpoint(endpoint)
        return cls(DestinationKind.DIRECT, Family.of(ip), ip, port, protocol)

    @property
    def is_on_node(self) -> bool:
        """Whether this is a port on the nodes' own IPs."""
        return self.kind in {DestinationKind.NODE_PORT, DestinationKind.HEALTH_CHECK}

    @property
    def is_external(self) -> bool:
        """Whether it is meant for clients outside the cluster."""
        return self.is_on_node or self.kind is DestinationKind.EXTERNAL_IP

    @property
    def has_rules(self) -> bool:
        """Whether a Service proxy should have rules that DNAT it."""
        return self.kind not in {DestinationKind.HEALTH_CHECK, DestinationKind.DIRECT}

    @property
    def key(self) -> tuple[Family, str, int, str]:
        """What identifies the destination in a node's rules, where a node port has no address."""
        return self.family, "" if self.is_on_node else self.address, self.port, self.protocol

    @property
    def target(self) -> ConnectTarget:
        """The destination as ``ip:port`` and protocol."""
        return ConnectTarget(f"{bracketed(self.address)}:{self.port}", self.protocol)

    @property
    def label(self) -> str:
        """The display form, such as ``10.96.0.1:80/tcp`` or ``node port 30080/tcp``."""
        text = self.target.endpoint if self.address else f"node port {self.port}"
        kind = "health check " if self.kind is DestinationKind.HEALTH_CHECK else ""
        return f"{kind}{text}/{self.protocol}".removesuffix("/")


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


def parse_service_name(name: str, namespace: str) -> tuple[str, str]:
    """Split a Service's DNS name into ``namespace/name`` and the cluster domain.

    For example, ``web.shop.svc.cluster.local`` gives ``("shop/web", "cluster.local")``. The domain
    is empty if the name has none. A bare name such as ``web`` is taken to be in ``namespace``.
    """
    match = _DNS_NAME.fullmatch(name)
    if match is None:
        return f"{namespace}/{name}", ""
    return f"{match[2]}/{match[1]}", (match[3] or "").strip(".")


def matching_ports[T](target: ExplainTarget, ports: Iterable[tuple[str, int, T]]) -> list[T]:
    """Filter ``(port name, port number, value)`` tuples by the target, and return the values.

    A match by name takes precedence over a match by number. A target without a port matches all.
    """
    known = list(ports)
    if not target.port_name:
        return [port for _, _, port in known]
    named = [port for name, _, port in known if name == target.port_name]
    return named or [port for _, number, port in known if str(number) == target.port_name]


def describe_left_out(labels: Sequence[str]) -> str:
    """Return a sentence about the external addresses that a named client wasn't checked against."""
    return f"Not checked for this client: {abbreviate_list(labels)}. Pass one as the target."
