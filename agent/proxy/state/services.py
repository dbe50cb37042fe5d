"""Validate a Service object and convert it into ``ServicePort`` values for each IP family.

An invalid part, such as a malformed IP or an unknown protocol, is skipped and reported as a
``Problem``. The rest of the Service is still served. The same goes for the parts that exceed the
size limits in ``agent.proxy.state.limits``.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

import msgspec

from agent.addresses import Family, parse_ip
from agent.proxy.cluster.objects import (
    ANNOTATION_ALGORITHM,
    ANNOTATION_FAILOVER,
    ANNOTATION_PREFIX,
    Key,
    Service,
    ServicePortSpec,
    ServiceSpec,
    SlicePort,
    key_of,
)
from agent.proxy.state.algorithms import DEFAULT_ALGORITHMS, AlgorithmPolicy, choose_algorithm
from agent.proxy.state.external_addresses import (
    AddressReader,
    Allowlist,
    FamilyAddresses,
    Message,
    Refusal,
    Unserved,
    ingress_of,
)
from agent.proxy.state.limits import MAX_ADDRESSES, MAX_PORTS
from agent.proxy.state.model import FAILOVER_LEVELS, Algorithm, FailoverLevel, ServicePort
from agent.text import truncate

PROTOCOLS = {"TCP": "tcp", "UDP": "udp", "SCTP": "sctp"}
#: The API's default for ``sessionAffinityConfig.clientIP.timeoutSeconds``.
AFFINITY_DEFAULT = 10800
#: The ``reason`` of the Event that reports an unusable onenth annotation.
INVALID_ANNOTATION = "InvalidAnnotation"
#: The ``reason`` of the Event that reports a Service that asks for one of this node's own ports.
HOST_PORT_COVERED = "HostPortCovered"
#: The ``reason`` of the Event that reports an IP that is missing from its allowlist.
ADDRESS_NOT_ALLOWED = "AddressNotAllowed"
#: The ``reason`` of the Event that reports the clients that unusable source ranges deny.
CLIENTS_DENIED = "LoadBalancerClientsDenied"
#: The ``reason`` of the Event that reports an address that another Service has.
ADDRESS_CONFLICT = "AddressConflict"
#: The subject of a refusal that leaves nothing of an object.
WHOLE_OBJECT = "all ports"
#: The values that the API allows in enum fields, default first. An unknown value is treated as the
#: default, except that a load balancer IP with an unknown ``ipMode`` is ignored.
_TYPES = ("ClusterIP", "NodePort", "LoadBalancer", "ExternalName")
_POLICIES = ("Cluster", "Local")
_AFFINITIES = ("None", "ClientIP")
_MODES = ("VIP", "Proxy")
_PORT_NUMBERS = range(1, 1 << 16)
_AFFINITY_SECONDS = range(1, 86_401)
_MAX_PROBLEMS = 10
_MAX_PROBLEM_CHARS = 160
_LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")


class Problem(msgspec.Struct, frozen=True):
    """Something wrong with an API object, to be reported to the user.

    Attributes:
        key: The object's namespace and name.
        text: The message, which doesn't repeat the object's name.
        event: The ``reason`` of the Kubernetes Event to emit, or "" for no Event. The Service's
            owner can read it, so ``text`` must not name an object in another namespace.
    """

    key: Key
    text: str
    event: str = ""
    exceeds_limit: bool = False  # the problem is an exceeded size limit, not an invalid value
    is_detail: bool = False  # it only adds what another problem's Event must not reveal
    refusal: Refusal | None = None  # what ``text`` is about, if clients can't use that


class AddressPolicy(msgspec.Struct, frozen=True):
    """Restricts which external IPs and load balancer IPs a Service may use.

    ``external`` and ``load_balancer`` list the allowed CIDRs. None allows any IP, in which case
    anyone who can write a Service or its status can intercept the traffic that this node and its
    pods send to an arbitrary IP (CVE-2020-8554).
    """

    external: Allowlist = None
    load_balancer: Allowlist = None
    #: The TCP ports of host daemons such as the kubelet; see ``agent.proxy.state.protected_ports``.
    host_ports: frozenset[int] = frozenset()
    #: The ``(IP, TCP port)`` pairs at which this node reaches the API server.
    api_server: frozenset[tuple[str, int]] = frozenset()


ANY_ADDRESS = AddressPolicy()
#: A callback that receives a message about a problem with the object being parsed.
ReportProblem = Callable[[Message], None]


def make_problems(key: Key, texts: Iterable[Message], event: str = "") -> tuple[Problem, ...]:
    """Convert messages about an object into Problems, deduplicating and truncating them.

    Refusals come first. Messages after the first ten are replaced by a single "and N more".
    """
    unique = sorted(dict.fromkeys(texts), key=lambda message: isinstance(message, str))
    reported = unique[:_MAX_PROBLEMS]
    more = len(unique) - _MAX_PROBLEMS
    if more > 0:
        reported.append(f"and {more} more")
    return tuple(
        Problem(
            key,
            truncate(str(message), _MAX_PROBLEM_CHARS),
            event,
            refusal=None if isinstance(message, str) else message,
        )
        for message in reported
    )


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
        text = "its name or namespace is not a DNS label"
        return {}, make_problems(key, [Unserved(WHOLE_OBJECT, text)])

    annotation = (service.metadata.annotations or {}).get(ANNOTATION_ALGORITHM)
    algorithm, algorithm_problem = choose_algorithm(annotation, algorithms)
    reader = _ServiceReader(service, policy, algorithm)
    ports = {family: reader.ports(family) for family in reader.cluster_ips}

    annotation_texts = filter(None, (algorithm_problem, *_check_annotations(service)))
    addresses = reader.addresses
    excess = dict.fromkeys((*reader.excess, *addresses.excess))
    return ports, (
        *make_problems(key, (*addresses.invalid, *reader.invalid)),
        *(Problem(key, each.text, exceeds_limit=True, refusal=each) for each in excess),
        *make_problems(key, annotation_texts, INVALID_ANNOTATION),
        *make_problems(key, addresses.not_allowed, ADDRESS_NOT_ALLOWED),
        *make_problems(key, addresses.denied, CLIENTS_DENIED),
    )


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
            subject = f"cluster IP {text[:80]!r}"
            report(Unserved(subject, f"{subject} is not an IP address"))
    return ips


def _check_enum_fields(service: Service, report: ReportProblem) -> None:
    """Report enum fields whose value the API doesn't define."""
    spec = service.spec
    for what, allowed, texts in (
        ("type", _TYPES, [spec.type]),
        ("external traffic policy", _POLICIES, [spec.external_traffic_policy]),
        ("internal traffic policy", _POLICIES, [spec.internal_traffic_policy]),
        ("session affinity", _AFFINITIES, [spec.session_affinity]),
        ("load balancer IP mode", _MODES, [ingress.ip_mode for ingress in ingress_of(service)]),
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


class _ServiceReader:
    """Parses one Service.

    Attributes:
        invalid: Messages about the parts that are invalid.
        excess: Messages about the parts that exceed a size limit.
        addresses: Reads the external IPs, load balancer IPs and source ranges, and has the messages
            about those.
    """

    def __init__(self, service: Service, policy: AddressPolicy, algorithm: Algorithm) -> None:
        self.invalid: list[Message] = []
        self.excess: list[Unserved] = []
        self._service = service
        self._algorithm = algorithm

        _check_enum_fields(service, self.invalid.append)
        self.cluster_ips = _cluster_ips(service, self.invalid.append)
        families = len(self.cluster_ips) or 1
        ports = service.spec.ports or []
        self._ports = ports[: MAX_PORTS // families]
        if len(self._ports) < len(ports):
            text = f"it has {len(ports)} ports, of which {len(self._ports)} are used"
            self.excess.append(Unserved("some ports", text))

        self.addresses = AddressReader(
            service,
            total_ports=families * (len(self._ports) or 1),
            external=policy.external,
            load_balancer=policy.load_balancer,
        )

    def ports(self, family: Family) -> tuple[ServicePort, ...]:
        """Return the valid ports for an IP family in ``cluster_ips``, and then any closed ones."""
        addresses = self.addresses.in_family(family, self.cluster_ips[family])
        base = self._base(family, addresses)
        ports: dict[tuple[str, str], ServicePort] = {}
        for spec in self._ports:
            if port := read_port(spec, self.invalid.append):
                name, protocol, number = port
                if earlier := ports.get((name, protocol)):
                    text = f"port {name!r} is duplicated; using the last one"
                    is_lost = earlier.port != number
                    self.invalid.append(Unserved(f"port {earlier.port}", text) if is_lost else text)
                ports[name, protocol] = msgspec.structs.replace(
                    base,
                    port_name=name,
                    protocol=protocol,
                    port=number,
                    node_port=self._optional_port(spec.node_port, "node port"),
                )
        served = {(port.protocol, port.port) for port in ports.values()}
        return (*ports.values(), *self._closed_ports(base, addresses.restricted_ips, served))

    def _closed_ports(
        self, base: ServicePort, ips: Sequence[str], served: Collection[tuple[str, int]]
    ) -> Iterator[ServicePort]:
        """Close the ports at restricted ``ips`` that a size limit has cut off, up to a limit."""
        room = MAX_ADDRESSES // len(self.cluster_ips)
        specs = (self._service.spec.ports or [])[: len(self._ports) + room] if ips else ()
        valid = filter(None, (read_port(spec, lambda _: None) for spec in specs))
        for protocol, number in dict.fromkeys(port[1:] for port in valid):
            first = len(base.load_balancer_ips) if (protocol, number) in served else 0
            if cut_off := tuple(ips[first : first + room]):
                room -= len(cut_off)
                name = f"{number}:closed"  # no real port can have this name
                yield msgspec.structs.replace(
                    base, port_name=name, protocol=protocol, port=number, load_balancer_ips=cut_off
                ).closed()

    def _base(self, family: Family, addresses: FamilyAddresses) -> ServicePort:
        """Return a template with the fields that all of the Service's ports share in a family."""
        spec = self._service.spec
        is_local = spec.external_traffic_policy == "Local"
        is_external = spec.type in {"LoadBalancer", "NodePort"} or bool(spec.external_ips)
        health_check_port = 0
        if spec.type == "LoadBalancer" and is_local:
            health_check_port = self._optional_port(
                spec.health_check_node_port, "health check node port"
            )

        return ServicePort(
            service=key_of(self._service),
            port_name="",
            protocol="tcp",
            cluster_ip=self.cluster_ips[family],
            port=0,
            external_ips=addresses.external_ips,
            load_balancer_ips=addresses.load_balancer_ips,
            source_ranges=addresses.source_ranges,
            affinity_seconds=_affinity_seconds(spec, self.invalid.append),
            external_local=is_local and is_external,
            internal_local=spec.internal_traffic_policy == "Local",
            health_check_node_port=health_check_port,
            failover=_failover_level(self._service),
            algorithm=self._algorithm,
        )

    def _optional_port(self, number: int | None, what: str) -> int:
        """Return a node port's number, or 0 if it is unset or invalid."""
        if number and number not in _PORT_NUMBERS:
            subject = f"{what} {number}"
            self.invalid.append(Unserved(subject, f"{subject} is not between 1 and 65535"))
            return 0
        return number or 0


def read_port(
    spec: ServicePortSpec | SlicePort, report: ReportProblem
) -> tuple[str, str, int] | None:
    """Parse a Service or EndpointSlice port into a tuple such as ``("http", "tcp", 80)``.

    If the port is invalid, calls ``report`` and returns None.
    """
    name = spec.name or ""
    protocol = PROTOCOLS.get(spec.protocol or "TCP")
    if name and not is_dns_label(name):
        text = f"port name {name[:80]!r} is not a DNS label"
    elif protocol is None:
        text = f"port {name!r} has unknown protocol {str(spec.protocol)[:80]!r}"
    elif not spec.port:
        text = f"port {name!r} has no number"
    elif spec.port not in _PORT_NUMBERS:
        text = f"port {name!r} has number {spec.port}, which is not between 1 and 65535"
    else:
        return name, protocol, spec.port
    report(Unserved(f"port {spec.port or name[:80]!r}", text))
    return None


def _affinity_seconds(spec: ServiceSpec, report: ReportProblem) -> int:
    """Return the session affinity timeout in seconds, or 0 if affinity is off."""
    if spec.session_affinity != "ClientIP":
        return 0
    config = spec.session_affinity_config
    seconds = config.client_ip.timeout_seconds if config and config.client_ip else None
    if seconds is not None and seconds not in _AFFINITY_SECONDS:
        report(f"session affinity timeout {seconds} is not between 1 and 86400; using the default")
        return AFFINITY_DEFAULT
    return seconds or AFFINITY_DEFAULT
