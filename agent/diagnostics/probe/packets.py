"""Build probes, and decode the packet headers that come with trace events.

The formats are defined in RFC 768 (UDP), 791 (IPv4), 792 and 4443 (ICMP), 8200 (IPv6) and 9293
(TCP).
"""

import socket
import struct
from ipaddress import ip_address
from typing import NamedTuple

from agent.addresses import PROTOCOL_NUMBERS, bracketed, canonical_addresses
from agent.failover.packets import ACK, SYN, checksum

RST = 0x04
#: The UDP ports of VXLAN: the one that IANA assigned, and Linux's default.
VXLAN_PORTS = (4789, 8472)
#: The length of a UDP probe, whose payload is its sequence number.
UDP_LENGTH = 12
#: Failover leaves a SYN alone if its TTL is below 16. Otherwise, one probe's refusal would steer
#: the next probes, and real connections, away from that endpoint.
_TTL = 15
#: Common hardening rules drop a SYN without this option, which announces an MSS of 1,200 bytes.
_MSS_OPTION = struct.pack("!BBH", 2, 4, 1200)
_TCP_DATA_OFFSET = 6 << 4
_TCP_WINDOW = 64240
_IPV4_HEADER_BYTES = 20
_IPV6_HEADER_BYTES = 40
_ECHO_REQUEST, _ECHO_REQUEST_V6 = 8, 128


class Headers(NamedTuple):
    """The fields of a traced packet that identify it.

    ``sequence`` is the number of the probe that the packet is or replies to. It is None for a VXLAN
    packet. ``flags`` holds the TCP flags, and is 0 for UDP.
    """

    source: str
    destination: str
    port: int
    sequence: int | None
    flags: int = 0

    @property
    def socket_address(self) -> str:
        """The destination as ``ip:port``."""
        return f"{bracketed(self.destination)}:{self.port}"

    @property
    def is_reply(self) -> bool:
        """Whether this is a SYN-ACK or an RST in response to a probe."""
        return bool(self.flags & ACK)


def build(
    source: tuple[str, int],
    destination: tuple[str, int],
    protocol: str,
    sequence: int,
    flags: int = SYN,
    *,
    size: int = 0,
) -> bytes:
    """Return an IPv4 or IPv6 packet between two ``(IP, port)`` pairs, for ``tcp`` or ``udp``.

    A TCP packet is padded with zeros to ``size`` bytes, which a server ignores in a SYN. With the
    ACK flag, it also acknowledges ``sequence``. The protocol ``icmp`` gives a ping, without ports.
    """
    (source_ip, source_port), (destination_ip, port) = source, destination
    is_ipv6 = ":" in source_ip
    ping_number = socket.IPPROTO_ICMPV6 if is_ipv6 else socket.IPPROTO_ICMP
    number = ping_number if protocol == "icmp" else PROTOCOL_NUMBERS[protocol]
    if protocol == "icmp":
        before_checksum = bytes((_ECHO_REQUEST_V6 if is_ipv6 else _ECHO_REQUEST, 0))
        after_checksum = struct.pack("!I", sequence)
    elif protocol == "tcp":
        acknowledged = sequence if flags & ACK else 0
        fields = source_port, port, sequence, acknowledged, _TCP_DATA_OFFSET, flags, _TCP_WINDOW
        before_checksum = struct.pack("!HHIIBBH", *fields)
        after_checksum = bytes(2) + _MSS_OPTION
    else:
        before_checksum = struct.pack("!HHH", source_port, port, UDP_LENGTH)
        after_checksum = struct.pack("!I", sequence)

    length = len(before_checksum) + 2 + len(after_checksum)
    ip_header_bytes = _IPV6_HEADER_BYTES if is_ipv6 else _IPV4_HEADER_BYTES
    padding = max(0, size - ip_header_bytes - length)
    length += padding
    addresses = ip_address(source_ip).packed + ip_address(destination_ip).packed
    has_pseudo_header = number != socket.IPPROTO_ICMP
    covered = addresses + struct.pack("!HH", number, length) if has_pseudo_header else b""
    covered += before_checksum + after_checksum
    # In UDP, a checksum of 0 means that there is none, so use its other representation.
    segment = before_checksum + struct.pack("!H", checksum(covered) or 0xFFFF) + after_checksum
    segment += bytes(padding)  # zeros don't change a checksum

    if is_ipv6:
        return struct.pack("!B3xHBB", 0x60, length, number, _TTL) + addresses + segment
    header = struct.pack("!BxH4xBB", 0x45, _IPV4_HEADER_BYTES + length, _TTL, number)
    return header + struct.pack("!H", checksum(header + addresses)) + addresses + segment


def decode(packet: bytes) -> Headers | None:
    """Decode an IP header and the start of its payload. Returns None unless it is TCP or UDP."""
    packet = packet.ljust(_IPV6_HEADER_BYTES + 20, b"\0")
    if packet[0] >> 4 == 6:
        protocol, addresses, start = packet[6], (packet[8:24], packet[24:40]), _IPV6_HEADER_BYTES
    else:
        protocol, addresses, start = packet[9], (packet[12:16], packet[16:20]), _IPV4_HEADER_BYTES
    source, destination = (canonical_addresses(str(ip_address(ip))) for ip in addresses)

    if protocol == socket.IPPROTO_TCP:
        port, sequence, acknowledged, flags = struct.unpack_from("!2xHIIxB", packet, start)
        return Headers(
            source, destination, port, acknowledged - 1 if flags & ACK else sequence, flags
        )
    if protocol == socket.IPPROTO_UDP:
        port, length, payload = struct.unpack_from("!2xHH2xI", packet, start)
        is_tunnel = port in VXLAN_PORTS and length != UDP_LENGTH
        return Headers(source, destination, port, None if is_tunnel else payload)
    return None
