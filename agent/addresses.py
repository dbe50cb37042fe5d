"""Parse IPs and CIDRs the way Kubernetes does, and convert them to one canonical form.

Old API objects may contain leading zeros, surrounding spaces, or CIDRs with host bits set. These
can't be passed on as is: Kubernetes reads ``010.8.9.10`` as decimal, whereas some iptables versions
read it as octal or reject it.

The canonical form is dotted decimal for IPv4 and RFC 5952 for IPv6. IPv6 addresses are always
written entirely in hex, such as ``::102:304`` rather than ``::1.2.3.4``. Each address has exactly
one canonical form, so other modules can compare addresses as strings.
"""

import enum
import functools
import ipaddress
import re
from collections.abc import Iterable

import msgspec

#: The transport protocols, with their IANA protocol numbers.
PROTOCOL_NUMBERS = {"tcp": 6, "udp": 17, "sctp": 132}
PROTOCOL_NAMES = {number: name for name, number in PROTOCOL_NUMBERS.items()}
#: ``(protocol, IP, port)``, with protocol ``tcp``, ``udp`` or ``sctp``. A node port's IP is "".
SocketAddress = tuple[str, str, int]


class Family(enum.Enum):
    """An IP family. The values are spelled as in the Kubernetes API."""

    V4 = "IPv4"
    V6 = "IPv6"

    # Enum's own hash runs in Python, and a dump of conntrack looks up the family for each entry.
    __hash__ = object.__hash__

    @classmethod
    def of(cls, ip: str) -> Family:
        """Return the family of a valid IP or CIDR. An ``ip:port`` is mistaken for IPv6."""
        return cls.V6 if ":" in ip else cls.V4

    @property
    def nft_name(self) -> str:
        """The nft(8) keyword for the table family and for header matches: ``ip`` or ``ip6``."""
        return "ip" if self is Family.V4 else "ip6"

    @property
    def host_bits(self) -> int:
        """The length of an address in bits, which is the prefix length of a single host."""
        return 32 if self is Family.V4 else 128


class Route(msgspec.Struct, frozen=True, gc=False):
    """A route on this node. ``gateway`` is empty for a directly connected network."""

    network: ipaddress.IPv4Network | ipaddress.IPv6Network
    interface: str
    gateway: str = ""


#: Stand-ins for a client outside the cluster, from the documentation ranges (RFC 5737, RFC 3849).
EXAMPLE_EXTERNAL_IPS = {Family.V4: "203.0.113.7", Family.V6: "2001:db8:ffff::7"}
#: The addresses that a socket binds to listen on all IPs of a family.
WILDCARDS = {Family.V4: "0.0.0.0", Family.V6: "::"}  # noqa: S104  only a constant

_OCTET = r"0*([0-9]{1,3})"
_V4 = re.compile(rf"{_OCTET}\.{_OCTET}\.{_OCTET}\.{_OCTET}")
_BYTE = r"(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
#: A regular expression for a canonical IPv4 address, without capturing groups.
IPV4 = rf"{_BYTE}(?:\.{_BYTE}){{3}}"
_CANONICAL_V4 = re.compile(IPV4)
_V6 = re.compile(r"[0-9A-Fa-f:.]{2,}")
#: The IPv6 addresses that inet_ntop(3) prints with dots: ``::1.2.3.4`` and ``::ffff:1.2.3.4``.
_DOTTED_V6 = re.compile(rf"::(?<![\w:]::)(ffff:)?({IPV4})(?!\.?\d)")
#: Matches the redundant zeros at the start of a hex group or an octet.
_LEADING_ZEROS = re.compile(r"(?<![0-9A-Fa-f])0+(?=[0-9A-Fa-f])")
_PREFIX = re.compile(r"0*([0-9]{1,3})")
#: Matches the canonical IPs that the API server rejects as endpoints: unspecified, loopback,
#: link-local and link-local multicast.
_FORBIDDEN_ENDPOINT = re.compile(
    r"127\.|169\.254\.|224\.0\.0\.|0\.0\.0\.0$|::1?$|fe[89ab][0-9a-f]:|ff[0-9a-f]2:"
)
#: Longer strings are rejected without being parsed.
_MAX_IP_CHARS = 256
#: The prefix length of the IPv4-mapped IPv6 range, ``::ffff:0:0/96``.
_MAPPED_PREFIX_BITS = 96
_FAMILIES = {4: Family.V4, 6: Family.V6}


def parse_ip(text: str) -> tuple[Family, str] | None:
    """Return an IP's family and canonical form, or None if it is invalid.

    As in Kubernetes, an IPv4-mapped IPv6 address is treated as IPv4. Zones (``%eth0``) are invalid.
    """
    if _CANONICAL_V4.fullmatch(text):  # fast path for the common case
        return Family.V4, text
    text = text.strip()
    return _parse_short_ip(text) if len(text) <= _MAX_IP_CHARS and text.isascii() else None


@functools.lru_cache(maxsize=4096)  # enough for several EndpointSlices, and at most 2 MB
def _parse_short_ip(text: str) -> tuple[Family, str] | None:
    address = _parse_lenient(text)
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        address = address.ipv4_mapped
    return None if address is None else (_FAMILIES[address.version], str(address))


def _parse_lenient(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP, allowing leading zeros. Return None if it is invalid."""
    if len(text) > _MAX_IP_CHARS:
        return None
    try:
        if match := _V4.fullmatch(text):
            return ipaddress.IPv4Address(bytes(map(int, match.groups())))
        if ":" in text and _V6.fullmatch(text):
            return ipaddress.IPv6Address(_LEADING_ZEROS.sub("", text))
    except ValueError:
        pass  # for example, an octet above 255 or too many groups
    return None


def parse_cidr(text: str) -> tuple[Family, str] | None:
    """Return a CIDR's family and canonical form, or None if it is invalid or a bare IP.

    Host bits are cleared. A CIDR within the IPv4-mapped range, ``::ffff:0:0/96``, becomes IPv4.
    """
    text, slash, prefix = text.strip().partition("/")
    address = _parse_lenient(text)
    length = _PREFIX.fullmatch(prefix)
    if not slash or address is None or length is None:
        return None

    bits = int(length[1])
    if bits > address.max_prefixlen:
        return None
    if (
        isinstance(address, ipaddress.IPv6Address)
        and address.ipv4_mapped
        and bits >= _MAPPED_PREFIX_BITS
    ):
        address = address.ipv4_mapped
        bits = bits - _MAPPED_PREFIX_BITS
    network = ipaddress.ip_network(f"{address}/{bits}", strict=False)
    return _FAMILIES[network.version], str(network)


def canonical_addresses(printed: str) -> str:
    """Convert a string's dotted IPv6 addresses to hex: ``::1.2.3.4`` becomes ``::102:304``.

    Apply this to the output of iptables, nft and pyroute2, which format addresses with
    inet_ntop(3). Strings from ``ipaddress`` need converting too: it prints IPv4-mapped addresses
    as ``::ffff:1.2.3.4``.
    """
    return _DOTTED_V6.sub(_without_dots, printed)


def _without_dots(match: re.Match[str]) -> str:
    high, low = divmod(int(ipaddress.IPv4Address(match[2])), 1 << 16)
    return f"::ffff:{high:x}:{low:x}" if match[1] else str(ipaddress.IPv6Address(high << 16 | low))


def prefix_length(cidr: str) -> int:
    """Return the number after the slash in a canonical CIDR."""
    return int(cidr.rpartition("/")[2])


def can_be_endpoint(ip: str) -> bool:
    """Return whether a canonical IP is allowed as a Service endpoint.

    Unspecified, loopback and link-local IPs are not, because they could expose a server that
    listens only on localhost, or a cloud's metadata server.
    """
    return _FORBIDDEN_ENDPOINT.match(ip) is None


@functools.lru_cache(maxsize=256)  # the same few IPs are compared with many CIDRs
def _ip_to_int(address: str) -> int:
    return int(ipaddress.ip_address(address))


@functools.lru_cache(maxsize=65536)
def _mask_and_value(cidr: str) -> tuple[int, int]:
    network = ipaddress.ip_network(cidr, strict=False)
    return int(network.netmask), int(network.network_address)


def collapse_cidrs(family: Family, cidrs: Iterable[str]) -> list[str]:
    """Merge one family's CIDRs or bare IPs into as few CIDRs as possible, in ascending order."""
    if family is Family.V4:
        return list(map(str, ipaddress.collapse_addresses(map(ipaddress.IPv4Network, cidrs))))
    return list(map(str, ipaddress.collapse_addresses(map(ipaddress.IPv6Network, cidrs))))


def contains(cidr: str, address: str) -> bool:
    """Return whether a CIDR contains an IP. The result is False if their IP families differ.

    ``cidr`` may also be a bare IP.

    Raises:
        ValueError: ``cidr`` is malformed, or ``address`` is a malformed IP of the same family.
    """
    mask, value = _mask_and_value(cidr)
    return Family.of(cidr) is Family.of(address) and _ip_to_int(address) & mask == value


def is_loopback(ip: str) -> bool:
    """Return whether a canonical IP is ``::1`` or in 127.0.0.0/8."""
    return ip == "::1" or ip.startswith("127.")


def split_endpoint(text: str) -> tuple[str, int]:
    """Split ``ip:port`` or ``[ip]:port``. A missing or non-numeric port is returned as 0."""
    if text.startswith("["):
        address, _, port = text[1:].partition("]")
        port = port.removeprefix(":")
    elif text.count(":") == 1:
        address, _, port = text.partition(":")
    else:
        address = text
        port = ""
    return address, int(port) if port.isdecimal() else 0


def bracketed(address: str) -> str:
    """Format an IP for use in ``host:port``: ``10.0.0.1`` or ``[fd00::1]``."""
    return f"[{address}]" if ":" in address else address
