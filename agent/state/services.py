"""Validate a Service object and convert it into ``ServicePort`` values for each IP family.

An invalid part, such as a malformed IP or an unknown protocol, is skipped and reported as a
``Problem``. The rest of the Service is still served. The same goes for the parts that exceed the
size limits in ``agent.state.limits``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import msgspec

from agent.cluster.objects import (
    ANNOTATION_ALGORITHM,
    ANNOTATION_FAILOVER,
    ANNOTATION_PREFIX,
    Key,
    key_of,
)
from agent.state.addresses import contains, is_loopback, parse_cidr, parse_ip, prefix_length
from agent.state.algorithms import DEFAULT_ALGORITHMS, AlgorithmPolicy, choose_algorithm
from agent.state.limits import MAX_ADDRESSES, MAX_PARSED_ENTRIES, MAX_PORTS, MAX_SOURCE_RANGES
from agent.state.model import FAILOVER_LEVELS, Algorithm, FailoverLevel, Family, ServicePort
from agent.text import truncate

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.cluster.objects import Ingress, Service, ServicePortSpec, ServiceSpec, SlicePort

PROTOCOLS = {"TCP": "tcp", "UDP": "udp", "SCTP": "sctp"}
#: The API's default for ``sessionAffinityConfig.clientIP.timeoutSeconds``.
AFFINITY_DEFAULT = 10800
#: The ``reason`` of the Event that reports an unusable onenth annotation.
INVALID_ANNOTATION = "InvalidAnnotation"
#: The ``reason`` of the Event that reports a Service that intercepts one of this node's own ports.
HOST_PORT_COVERED = "HostPortCovered"
#: The values that the API allows in enum fields, default first. An unknown value is treated as the
#: default, except that a load balancer IP with an unknown ``ipMode`` is ignored.
_TYPES = ("ClusterIP", "NodePort", "LoadBalancer", "ExternalName")
_POLICIES = ("Cluster", "Local")
_AFFINITIES = ("None", "ClientIP")
_MODES = ("VIP", "Proxy")
_MAX_PROBLEMS = 10
_MAX_PROBLEM_CHARS = 160
_LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")


class Problem(msgspec.Struct, frozen=True):
    """Something wrong with an API object, to be reported to the user.

    Attributes:
        key: The object's namespace and name.
        text: The message, which doesn't repeat the object's name.
        event: The ``reason`` of the Kubernetes Event to emit, or "" for no Event.
    """

    key: Key
    text: str
    event: str = ""
    exceeds_limit: bool = False  # the problem is an exceeded size limit, not an invalid value


class AddressPolicy(msgspec.Struct, frozen=True):
    """Restricts which external IPs and load balancer IPs a Service may use.

    ``external`` and ``load_balancer`` list the allowed CIDRs. None allows any IP, in which case
    anyone who can write a Service or its status can intercept the traffic that this node and its
    pods send to an arbitrary IP (CVE-2020-8554).
    """

    external: tuple[str, ...] | None = None
    load_balancer: tuple[str, ...] | None = None
    #: The TCP ports of host daemons such as sshd. The agent warns about a Service that uses one of
    #: these ports on a node IP, because it would intercept the daemon's traffic.
    host_ports: frozenset[int] = frozenset()
    #: The ``(IP, TCP port)`` pairs at which this node reaches the API server.
    api_server: frozenset[tuple[str, int]] = frozenset()


ANY_ADDRESS = AddressPolicy()
#: A callback that receives a message about a problem with the object being parsed.
ReportProblem = Callable[[str], None]
Parse = Callable[[str], tuple[Family, str] | None]
T = TypeVar("T")


def make_problems(key: Key, texts: Iterable[str], event: str = "") -> tuple[Problem, ...]:
    """Convert messages about an object into Problems, deduplicating and truncating them.

    Messages after the first ten are replaced by a single "and N more".
    """
    unique = list(dict.fromkeys(texts))
    reported = unique[:_MAX_PROBLEMS]
    more = len(unique) - _MAX_PROBLEMS
    if more > 0:
        reported.append(f"and {more} more")
    return tuple(Problem(key, truncate(text, _MAX_PROBLEM_CHARS), event) for text in reported)


def is_dns_label(text: str) -> bool:
    """Return whether a string is an RFC 1123 label, as Service and port names must be."""
    return _LABEL.fullmatch(text) is not None


def service_ports(
    service: Service,
    policy: AddressPolicy = ANY_ADDRESS,
    algorithms: AlgorithmPolicy = DEFAULT_ALGORITHMS,
) -> tuple[dict[Family, tuple[ServicePort, ...]], tuple[Problem, ...]]:
    """Return a Service's ports by IP family, in ``spec.ports`` order, and any problems found.

    The mapping is empty for ExternalName and headless Services, and for those without a valid name,
    namespace or cluster IP.
    """
    key = key_of(service)
    if not _is_proxied(service):
        return {}, ()
    if not is_dns_label(key.name) or not is_dns_label(key.namespace):
        return {}, make_problems(key, ["its name or namespace is not a DNS label"])

    annotation = (service.metadata.annotations or {}).get(ANNOTATION_ALGORITHM)
    choice = choose_algorithm(annotation, algorithms)
    reader = _ServiceReader(service, policy, choice.algorithm)
    ports = {family: reader.ports(family) for family in reader.cluster_ips}

    annotation_texts = filter(None, (choice.problem, *_check_annotations(service)))
    first_ports = [port for family_ports in ports.values() for port in family_ports[:1]]
    range_warnings = [text for port in first_ports for text in reader.source_range_warnings(port)]
    excess = [Problem(key, text, exceeds_limit=True) for text in dict.fromkeys(reader.excess)]
    return ports, (
        *make_problems(key, reader.invalid),
        *excess,
        *make_problems(key, annotation_texts, INVALID_ANNOTATION),
        *make_problems(key, range_warnings, "LoadBalancerOpen"),
    )


def proxy_ips(service: Service, policy: AddressPolicy) -> list[str]:
    """Return the load balancer IPs with ``ipMode: Proxy`` that ``policy`` allows.

    They get no rules, but are reserved so that no other Service can use them as external IPs on
    the same port. Invalid IPs and those over the size limit are skipped silently.
    """
    texts = [ingress.ip or "" for ingress in _ingress(service) if ingress.ip_mode == "Proxy"]
    limit = MAX_ADDRESSES // min(len(service.spec.ports or ()) or 1, MAX_PORTS)
    ips = [parsed[1] for parsed in map(parse_ip, texts[:limit]) if parsed]
    return [ip for ip in ips if _is_allowed(ip, policy.load_balancer)]


def _is_allowed(ip: str, ranges: tuple[str, ...] | None) -> bool:
    return ranges is None or any(contains(cidr, ip) for cidr in ranges)


def _api_server_ips(service: Service, policy: AddressPolicy) -> set[str]:
    """Return the IPs at which this Service's TCP ports would intercept API server traffic.

    The Service may not use these IPs: the agent would be cut off, and wouldn't even see the Service
    being deleted. ``default/kubernetes`` and Services in kube-system are exempt, because some
    clusters expose the API server through such a Service.
    """
    key = key_of(service)
    if key.namespace == "kube-system" or key == Key("default", "kubernetes"):
        return set()
    ports = {port.port for port in service.spec.ports or () if port.protocol in {None, "TCP"}}
    return {ip for ip, port in policy.api_server if port in ports}


def _is_proxied(service: Service) -> bool:
    spec = service.spec
    return spec.cluster_ip not in {None, "", "None"} and spec.type != "ExternalName"


def _cluster_ips(service: Service, report: ReportProblem) -> dict[Family, str]:
    """Return each family's cluster IP. Falls back to ``clusterIP`` if ``clusterIPs`` is unset."""
    ips: dict[Family, str] = {}
    for text in service.spec.cluster_ips or [service.spec.cluster_ip or ""]:
        if parsed := parse_ip(text):
            ips.setdefault(*parsed)
        elif text:
            report(f"cluster IP {text[:80]!r} is not an IP address")
    return ips


def _check_enum_fields(service: Service, report: ReportProblem) -> None:
    """Report enum fields whose value the API doesn't define."""
    spec = service.spec
    for what, allowed, texts in (
        ("type", _TYPES, [spec.type]),
        ("external traffic policy", _POLICIES, [spec.external_traffic_policy]),
        ("internal traffic policy", _POLICIES, [spec.internal_traffic_policy]),
        ("session affinity", _AFFINITIES, [spec.session_affinity]),
        ("load balancer IP mode", _MODES, [ingress.ip_mode for ingress in _ingress(service)]),
    ):
        for text in texts:
            if text and text not in allowed:
                report(f"{what} {text[:80]!r} is unknown")


def _failover_level(service: Service) -> FailoverLevel | None:
    """Parse the ``onenth.dev/failover`` annotation. Return None if it is missing or invalid."""
    text = (service.metadata.annotations or {}).get(ANNOTATION_FAILOVER, "")
    return FAILOVER_LEVELS.get(text)


def _check_annotations(service: Service) -> Iterator[str]:
    for name, text in (service.metadata.annotations or {}).items():
        if name == ANNOTATION_FAILOVER:
            if text not in FAILOVER_LEVELS:
                values = ", ".join(FAILOVER_LEVELS)
                yield f"annotation {name} has unknown value {text[:40]!r}; use {values}"
        elif name.startswith(ANNOTATION_PREFIX) and name != ANNOTATION_ALGORITHM:
            names = f"{ANNOTATION_FAILOVER} or {ANNOTATION_ALGORITHM}"
            yield f"annotation {name[:80]!r} is unknown; use {names}"


def _ingress(service: Service) -> Sequence[Ingress]:
    if service.status is None or service.status.load_balancer is None:
        return ()
    return service.status.load_balancer.ingress or ()


class _ServiceReader:
    """Parses one Service. Its IP and CIDR lists are parsed once, up to the size limits.

    Attributes:
        invalid: Messages about the parts that are invalid or not allowed.
        excess: Messages about the parts that exceed a size limit.
    """

    def __init__(self, service: Service, policy: AddressPolicy, algorithm: Algorithm) -> None:
        self.invalid: list[str] = []
        self.excess: list[str] = []
        self._service = service
        self._policy = policy
        self._algorithm = algorithm

        spec = service.spec
        _check_enum_fields(service, self.invalid.append)
        self.cluster_ips = _cluster_ips(service, self.invalid.append)
        families = len(self.cluster_ips) or 1
        self._ports = self._apply_limit(spec.ports or (), MAX_PORTS // families, "ports")

        # Every port needs its own rules for each IP and CIDR, so the size limits are divided by the
        # number of ports across all families.
        self._total_ports = families * (len(self._ports) or 1)

        # Only with ipMode VIP do packets arrive still addressed to the load balancer IP (KEP-1860).
        vips = [vip.ip or "" for vip in _ingress(service) if vip.ip_mode in {None, "VIP"}]
        self._load_balancer_ips = self._parse(vips, "load balancer IP", parse_ip)
        ranges = spec.load_balancer_source_ranges or ()
        self._ranges = self._parse(ranges, "load balancer source range", parse_cidr)
        self._has_unread_ranges = len(ranges) > MAX_PARSED_ENTRIES
        self._external = self._parse(spec.external_ips or (), "external IP", parse_ip)
        self._api_server_ips = _api_server_ips(service, policy)

    def ports(self, family: Family) -> tuple[ServicePort, ...]:
        """Return the valid ports for an IP family, which must be in ``cluster_ips``."""
        base = self._base(family)
        ports: dict[tuple[str, str], ServicePort] = {}
        for spec in self._ports:
            if port := read_port(spec, self.invalid.append):
                name, protocol, number = port
                if (name, protocol) in ports:
                    self.invalid.append(f"port {name!r} is duplicated; using the last one")
                ports[name, protocol] = msgspec.structs.replace(
                    base,
                    port_name=name,
                    protocol=protocol,
                    port=number,
                    node_port=spec.node_port or 0,
                )
        return tuple(ports.values())

    def source_range_warnings(self, port: ServicePort) -> Iterator[str]:
        """Yield a warning for each way in which ``loadBalancerSourceRanges`` fails to apply.

        As in kube-proxy, there are two cases in which all clients are allowed: the port's IP family
        has no valid range, or a load balancer IP is also listed as an external IP.
        """
        if not self._service.spec.load_balancer_source_ranges:
            return
        if any(map(_includes_everyone, self._ranges.values())):
            return

        family = Family.of(port.cluster_ip).value
        if port.load_balancer_ips and not port.source_ranges:
            yield (
                f"none of its load balancer source ranges can be used for {family}, so its"
                " load balancer accepts all clients of that IP family"
            )

        if not port.source_ranges:
            return
        external_ips = set(port.external_ips)
        for ip in port.load_balancer_ips:
            if ip in external_ips:
                yield (
                    f"its load balancer IP {ip} is also one of its externalIPs, so the load"
                    " balancer source ranges do not apply to it"
                )

    def _base(self, family: Family) -> ServicePort:
        """Return a template with the fields that all of the Service's ports share in a family."""
        spec = self._service.spec
        policy = self._policy
        ranges = self._ranges.get(family, [])
        vips = self._load_balancer_ips.get(family, [])

        # Only the first MAX_PARSED_ENTRIES of loadBalancerSourceRanges are parsed, so we may have
        # missed all of this family's ranges. An empty list would allow all clients, so fail closed
        # by not serving the load balancer IPs.
        if self._has_unread_ranges and not ranges:
            vips = []
        if _includes_everyone(ranges):
            ranges = []

        is_local = spec.external_traffic_policy == "Local"
        is_external = spec.type in {"LoadBalancer", "NodePort"} or bool(spec.external_ips)
        health_check_port = 0
        if spec.type == "LoadBalancer" and is_local:
            health_check_port = spec.health_check_node_port or 0

        return ServicePort(
            service=key_of(self._service),
            port_name="",
            protocol="tcp",
            cluster_ip=self.cluster_ips[family],
            port=0,
            external_ips=self._allowed_ips(
                self._external.get(family, []), policy.external, "external IP"
            ),
            load_balancer_ips=self._allowed_ips(vips, policy.load_balancer, "load balancer IP"),
            source_ranges=self._apply_limit(
                ranges, MAX_SOURCE_RANGES // self._total_ports, "source ranges"
            ),
            affinity_seconds=_affinity_seconds(spec),
            external_local=is_local and is_external,
            internal_local=spec.internal_traffic_policy == "Local",
            health_check_node_port=health_check_port,
            failover=_failover_level(self._service),
            algorithm=self._algorithm,
        )

    def _apply_limit(self, items: Sequence[T], limit: int, what: str) -> tuple[T, ...]:
        """Return the first ``limit`` items and report any excess. ``what`` names the items."""
        if len(items) > limit:
            self.excess.append(f"it has {len(items)} {what}, of which {limit} are used")
        return tuple(items[:limit])

    def _parse(self, texts: Sequence[str], what: str, parse: Parse) -> dict[Family, list[str]]:
        """Group the valid IPs or CIDRs by family, and report invalid ones unless they are blank."""
        if len(texts) > MAX_PARSED_ENTRIES:
            self.excess.append(
                f"it has {len(texts)} {what}s, of which {MAX_PARSED_ENTRIES} are read"
            )
        noun = "an IP address" if parse is parse_ip else "a CIDR"
        valid: dict[Family, list[str]] = {}
        for text in texts[:MAX_PARSED_ENTRIES]:
            if parsed := parse(text):
                valid.setdefault(parsed[0], []).append(parsed[1])
            elif text.strip():
                self.invalid.append(f"{what} {text[:80]!r} is not {noun}")
        return valid

    def _allowed_ips(
        self, ips: list[str], ranges: tuple[str, ...] | None, what: str
    ) -> tuple[str, ...]:
        """Apply the size limit to ``ips``, then drop and report the IPs that are not allowed."""
        allowed = []
        for ip in self._apply_limit(ips, MAX_ADDRESSES // self._total_ports, f"{what}s"):
            if is_loopback(ip):
                self.invalid.append(f"{what} {ip} is a loopback address")
            elif ip in self._api_server_ips:
                self.invalid.append(f"{what} {ip} would intercept connections to the API server")
            elif _is_allowed(ip, ranges):
                allowed.append(ip)
            else:
                self.invalid.append(f"{what} {ip} is not allowed by the configuration")
        return tuple(allowed)


def _includes_everyone(ranges: Iterable[str]) -> bool:
    return any(prefix_length(cidr) == 0 for cidr in ranges)


def read_port(
    spec: ServicePortSpec | SlicePort, report: ReportProblem
) -> tuple[str, str, int] | None:
    """Parse a Service or EndpointSlice port into a tuple such as ``("http", "tcp", 80)``.

    If the port is invalid, calls ``report`` and returns None.
    """
    name = spec.name or ""
    protocol = PROTOCOLS.get(spec.protocol or "TCP")
    if name and not is_dns_label(name):
        report(f"port name {name[:80]!r} is not a DNS label")
    elif protocol is None:
        report(f"port {name!r} has unknown protocol {str(spec.protocol)[:80]!r}")
    elif not spec.port:
        report(f"port {name!r} has no number")
    else:
        return name, protocol, spec.port
    return None


def _affinity_seconds(spec: ServiceSpec) -> int:
    """Return the session affinity timeout in seconds, or 0 if affinity is off."""
    if spec.session_affinity != "ClientIP":
        return 0
    config = spec.session_affinity_config
    if config is None or config.client_ip is None:
        return AFFINITY_DEFAULT
    return config.client_ip.timeout_seconds or AFFINITY_DEFAULT
