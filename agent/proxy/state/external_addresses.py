"""Decide which of a Service's external IPs and load balancer IPs are served, and to which clients.

``loadBalancerSourceRanges`` fails closed: if a Service lists any ranges, its load balancer IPs
accept only the clients in the ranges that could be applied, even if that leaves none. The same goes
for the older annotation, which Kubernetes' cloud providers read if the field is empty.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from agent.addresses import Family, contains, is_loopback, parse_cidr, parse_ip, prefix_length
from agent.proxy.cluster.objects import (
    ANNOTATION_AZURE_TAGS,
    ANNOTATION_SOURCE_RANGES,
    Ingress,
    Service,
)
from agent.proxy.state.limits import (
    MAX_ADDRESSES,
    MAX_FAMILY_SOURCE_RANGES,
    MAX_PORTS,
    MAX_SOURCE_RANGES,
)

Parse = Callable[[str], tuple[Family, str] | None]
#: The CIDRs that an IP must be in, or None to allow any IP.
Allowlist = tuple[str, ...] | None

EXTERNAL_IP = "external IP"
LOAD_BALANCER_IP = "load balancer IP"
#: The source ranges that deny every client. An empty tuple would allow them all, so this is one
#: broadcast or multicast address, which the kernel never accepts as a packet's source.
NO_CLIENTS = {Family.V4: ("255.255.255.255/32",), Family.V6: ("ff00::/128",)}
_SETTINGS = {
    EXTERNAL_IP: "allowedExternalIPs (ONENTH_ALLOWED_EXTERNAL_IPS)",
    LOAD_BALANCER_IP: "allowedLoadBalancerIPs (ONENTH_ALLOWED_LOAD_BALANCER_IPS)",
}


class Unserved(NamedTuple):
    """An address or port that gets no rules. ``str`` gives the message.

    ``subject`` names it in a few words, for the first line of a report.
    """

    subject: str
    text: str

    def __str__(self) -> str:
        return self.text


class IgnoredAddress(NamedTuple):
    """A valid IP that a Service lists, but that gets no rules. ``str`` gives the message.

    Attributes:
        what: ``EXTERNAL_IP`` or ``LOAD_BALANCER_IP``.
        port: The only TCP port on which the IP is ignored, or 0 if it is ignored on all ports.
    """

    what: str
    ip: str
    reason: str
    port: int = 0

    def __str__(self) -> str:
        where = f" on port {self.port}/tcp" if self.port else ""
        return f"{self.what} {self.ip} is ignored{where}: {self.reason}"

    @property
    def subject(self) -> str:
        """See ``Unserved``."""
        return f"{self.ip} port {self.port}/tcp" if self.port else self.ip

    @classmethod
    def not_allowed(cls, what: str, ip: str) -> IgnoredAddress:
        """Describe an IP that is missing from the allowlist for its kind."""
        return cls(what, ip, f"not in {_SETTINGS[what]}")

    def covers(self, ip: str, port: int, protocol: str) -> bool:
        """Return whether a destination is affected. A port of 0 or protocol of "" matches any."""
        is_same_port = port in {0, self.port} and protocol in {"", "tcp"}
        return ip == self.ip and (not self.port or is_same_port)


class ClosedFamily(NamedTuple):
    """An IP family for which a Service's source ranges allow no client. ``str`` gives the message.

    ``origin`` names the field or annotation that has the ranges.
    """

    family: Family
    origin: str

    def __str__(self) -> str:
        return (
            f"its load balancer denies all {self.family.value} clients, because"
            f" {self.origin} has no usable {self.family.value} range; add one"
        )

    @property
    def subject(self) -> str:
        """See ``Unserved``."""
        return f"{self.family.value} load balancer IPs"


#: A part of an object that clients can't use. ``explain`` needs the data of the last two.
Refusal = Unserved | IgnoredAddress | ClosedFamily
#: A problem's message. A plain string is about something that keeps no client from connecting.
Message = str | Refusal


class FamilyAddresses(NamedTuple):
    """The fields of the same names in a ``ServicePort``, and ``restricted_ips``."""

    external_ips: tuple[str, ...]
    load_balancer_ips: tuple[str, ...]
    source_ranges: tuple[str, ...] = ()
    #: The load balancer IPs to which source ranges apply, including those over the size limit.
    restricted_ips: Sequence[str] = ()


def is_allowed(ip: str, allowlist: Allowlist) -> bool:
    """Return whether an allowlist includes a canonical IP."""
    return allowlist is None or any(contains(cidr, ip) for cidr in allowlist)


def ingress_of(service: Service) -> Sequence[Ingress]:
    """Return ``status.loadBalancer.ingress``, which may be missing."""
    if service.status is None or service.status.load_balancer is None:
        return ()
    return service.status.load_balancer.ingress or ()


def proxy_ips(service: Service, allowlist: Allowlist) -> list[str]:
    """Return the load balancer IPs with ``ipMode: Proxy`` that ``allowlist`` includes.

    They get no rules, but are reserved so that no other Service can use them as external IPs on
    the same port. Invalid IPs and those over the size limit are skipped silently.
    """
    texts = [ingress.ip or "" for ingress in ingress_of(service) if ingress.ip_mode == "Proxy"]
    limit = MAX_ADDRESSES // min(len(service.spec.ports or ()) or 1, MAX_PORTS)
    ips = [parsed[1] for parsed in map(parse_ip, texts[:limit]) if parsed]
    return [ip for ip in ips if is_allowed(ip, allowlist)]


def source_ranges_of(service: Service) -> tuple[Sequence[str], str]:
    """Return a Service's unparsed source ranges, and what messages call their origin."""
    if ranges := service.spec.load_balancer_source_ranges:
        return ranges, "loadBalancerSourceRanges"
    annotations = service.metadata.annotations or {}
    text = annotations.get(ANNOTATION_SOURCE_RANGES, "").strip()
    # Azure's firewall also admits the clients of these tags, whose addresses a node can't know.
    if annotations.get(ANNOTATION_AZURE_TAGS, "").strip(", \t\n"):
        text = ""
    return text.split(",") if text else (), "the load-balancer-source-ranges annotation"


class AddressReader:
    """Parses one Service's IP and CIDR lists once, up to the size limits.

    Every port needs its own rules for each IP and CIDR, so the limits are divided by
    ``total_ports``, the number of ports across all IP families.

    Attributes:
        invalid: Messages about the entries that are invalid.
        excess: Messages about the lists that exceed a size limit.
        not_allowed: The IPs that are missing from their allowlist.
        denied: Messages about the clients that are denied because source ranges fail closed.
    """

    def __init__(
        self, service: Service, total_ports: int, *, external: Allowlist, load_balancer: Allowlist
    ) -> None:
        self.invalid: list[Message] = []
        self.excess: list[Unserved] = []
        self.not_allowed: list[IgnoredAddress] = []
        self.denied: list[Message] = []
        self._total_ports = total_ports
        self._allowlists = {EXTERNAL_IP: external, LOAD_BALANCER_IP: load_balancer}

        # Only with ipMode VIP do packets arrive still addressed to the load balancer IP (KEP-1860).
        ingress = ingress_of(service)
        vips = [entry.ip or "" for entry in ingress if entry.ip_mode in {None, "", "VIP"}]
        self._vips = self._parse(vips, LOAD_BALANCER_IP, parse_ip, MAX_ADDRESSES)
        ranges, self._ranges_origin = source_ranges_of(service)
        what = "load balancer source range"
        self._ranges = self._parse(ranges, what, parse_cidr, MAX_SOURCE_RANGES)
        self._has_ranges = bool(ranges)
        external_ips = service.spec.external_ips or ()
        self._external = self._parse(external_ips, EXTERNAL_IP, parse_ip, MAX_ADDRESSES)
        self._ingress = ingress
        requested = parse_ip(service.spec.load_balancer_ip or "")
        self._requested_ip = requested[1] if requested else ""

    def in_family(self, family: Family, cluster_ip: str) -> FamilyAddresses:
        """Return what is served in one IP family, and add the reasons for the rest."""
        external = self._usable_ips(self._external.get(family, []), EXTERNAL_IP)
        vips = self._vips.get(family, [])
        ranges = self._ranges.get(family, [])
        if not self._has_ranges or any(prefix_length(cidr) == 0 for cidr in ranges):
            return FamilyAddresses(external, self._usable_ips(vips, LOAD_BALANCER_IP))

        # "minikube tunnel" reports the cluster IP as the load balancer's. Pods depend on that IP,
        # so it is only served as a cluster IP, to which source ranges never apply.
        vips = [ip for ip in vips if ip != cluster_ip]
        external = tuple(ip for ip in external if ip != cluster_ip)

        # An external IP's rule accepts every client. So if the IP is also a load balancer IP,
        # whatever its ipMode, it is only served as that.
        shared = self._also_in_ingress(external)
        external = tuple(ip for ip in external if ip not in shared)
        restricted = self._allowed_ips(list(dict.fromkeys((*vips, *shared))), LOAD_BALANCER_IP)
        served = self._apply_limit(restricted, MAX_ADDRESSES, f"{LOAD_BALANCER_IP}s")
        self.denied += (
            f"external IP {ip} is also its load balancer IP, so clients outside"
            f" {self._ranges_origin} are denied there"
            for ip in shared
        )
        # Anyone can request an IP. Serving it as a load balancer IP before it is assigned would
        # give it precedence over other Services' addresses.
        if self._requested_ip in external:
            external = tuple(ip for ip in external if ip != self._requested_ip)
            text = (
                f"external IP {self._requested_ip} is also its loadBalancerIP, to which"
                f" {self._ranges_origin} applies, so it is not served until the load balancer"
                " has that IP"
            )
            self.denied.append(Unserved(self._requested_ip, text))
        if external and len(self._ingress) > MAX_ADDRESSES:
            text = (
                "its external IPs are not served, because they may be among the load balancer IPs"
                f" that are too many to read, to which {self._ranges_origin} applies"
            )
            self.denied.append(Unserved("external IPs", text))
            external = ()

        limit = min(MAX_SOURCE_RANGES, MAX_FAMILY_SOURCE_RANGES * self._total_ports)
        usable = self._apply_limit(ranges, limit, "source ranges")
        if served and not usable:
            self.denied.append(ClosedFamily(family, self._ranges_origin))
        elif served and len(usable) < len(ranges):
            self.denied.append(
                f"its load balancer denies the clients in {ranges[len(usable)]} and all later"
                f" {family.value} source ranges, because there are too many"
            )
        return FamilyAddresses(external, served, usable or NO_CLIENTS[family], restricted)

    def _also_in_ingress(self, ips: Sequence[str]) -> dict[str, None]:
        """Return those of ``ips`` that are load balancer IPs of any ``ipMode``, in order."""
        entries = self._ingress[:MAX_ADDRESSES] if ips else ()
        listed = {parsed[1] for entry in entries if (parsed := parse_ip(entry.ip or ""))}
        return dict.fromkeys(ip for ip in ips if ip in listed)

    def _apply_limit(self, items: Sequence[str], limit: int, what: str) -> tuple[str, ...]:
        """Return the items within one port's share of ``limit``, and report any excess."""
        share = limit // self._total_ports
        if len(items) > share:
            text = f"it has {len(items)} {what}, of which {share} are used"
            self.excess.append(Unserved(f"some {what}", text))
        return tuple(items[:share])

    def _parse(
        self, texts: Sequence[str], what: str, parse: Parse, limit: int
    ) -> dict[Family, list[str]]:
        """Group the valid IPs or CIDRs by family, and report invalid ones unless they are blank."""
        if len(texts) > limit:
            text = f"it has {len(texts)} {what}s, of which {limit} are read"
            self.excess.append(Unserved(f"some {what}s", text))
        noun = "an IP address" if parse is parse_ip else "a CIDR"
        valid: dict[Family, list[str]] = {}
        for text in texts[:limit]:
            if parsed := parse(text):
                valid.setdefault(parsed[0], []).append(parsed[1])
            elif text.strip():
                subject = f"{what} {text[:80]!r}"
                self.invalid.append(Unserved(subject, f"{subject} is not {noun}"))
        return valid

    def _usable_ips(self, ips: list[str], what: str) -> tuple[str, ...]:
        """Drop and report the IPs that aren't allowed, and then those over the size limit."""
        return self._apply_limit(self._allowed_ips(ips, what), MAX_ADDRESSES, f"{what}s")

    def _allowed_ips(self, ips: list[str], what: str) -> list[str]:
        allowed = []
        for ip in ips:
            if is_loopback(ip):  # no refusal: "minikube tunnel" serves it on the user's machine
                self.invalid.append(f"{what} {ip} is a loopback address")
            elif is_allowed(ip, self._allowlists[what]):
                allowed.append(ip)
            else:
                self.not_allowed.append(IgnoredAddress.not_allowed(what, ip))
        return allowed
