"""Build raw TCP and ICMP packets, used to ping nodes and reset connections.

The formats are defined in RFC 791 (IPv4), 792 (ICMP), 4443 (ICMPv6), 8200 (IPv6) and 9293 (TCP).
"""

import ipaddress
import struct

from agent.addresses import Family

SYN = 0x02
ACK = 0x10

_TCP = 6
_HOP_LIMIT = 64
#: Source and destination port, sequence and acknowledgment number, data offset, flags, window,
#: checksum, urgent pointer.
_TCP_HEADER = struct.Struct("!HHIIBBHHH")
#: The data offset byte holds the header length, in 32-bit words, in its upper four bits.
_TCP_OFFSET = _TCP_HEADER.size // 4 << 4
_WINDOW = 1024
#: The IPv4 header without its addresses. We set the version and header length, TTL and protocol;
#: the kernel fills in the total length, identification and checksum.
_IPV4_HEADER = struct.Struct("!B7xBB2x")
_IPV4_VERSION_AND_SIZE = 0x45
#: The IPv6 header without its addresses: version, payload length, next header, hop limit.
_IPV6_HEADER = struct.Struct("!B3xHBB")
_IPV6_VERSION = 0x60
_ECHO_REQUEST = 8
_ECHO_REQUEST_V6 = 128


def tcp_segment(
    source: tuple[str, int], destination: tuple[str, int], *, flags: int, sequence: int
) -> bytes:
    """Return an IPv4 or IPv6 packet holding a TCP segment with no options or payload.

    ``source`` and ``destination`` are ``(IP, port)`` pairs of the same IP family. ``flags`` is a
    bitmask such as ``SYN | ACK``. The acknowledgment number is always 0. The IPv4 total length
    and header checksum are left at 0, for the kernel to fill in.
    """
    addresses = b"".join(ipaddress.ip_address(ip).packed for ip, _ in (source, destination))
    fields = source[1], destination[1], sequence, 0, _TCP_OFFSET, flags, _WINDOW
    pseudo_header = addresses + struct.pack("!HH", _TCP, _TCP_HEADER.size)
    tcp_checksum = checksum(pseudo_header + _TCP_HEADER.pack(*fields, 0, 0))
    if Family.of(source[0]) is Family.V6:
        header = _IPV6_HEADER.pack(_IPV6_VERSION, _TCP_HEADER.size, _TCP, _HOP_LIMIT)
    else:
        header = _IPV4_HEADER.pack(_IPV4_VERSION_AND_SIZE, _HOP_LIMIT, _TCP)
    return header + addresses + _TCP_HEADER.pack(*fields, tcp_checksum, 0)


def echo_request(data: bytes, *, is_v6: bool) -> bytes:
    """Return an ICMP or ICMPv6 echo request, without an IP header.

    ``data`` is the payload, and must have an even length. The identifier and sequence number are 0.
    """
    if is_v6:  # the kernel computes the checksum of ICMPv6
        return struct.pack("!B7x", _ECHO_REQUEST_V6) + data
    icmp_checksum = checksum(struct.pack("!B7x", _ECHO_REQUEST) + data)
    return struct.pack("!BxH4x", _ECHO_REQUEST, icmp_checksum) + data


def checksum(data: bytes) -> int:
    """Return the Internet checksum of an even number of bytes (RFC 1071)."""
    words: tuple[int, ...] = struct.unpack(f"!{len(data) // 2}H", data)
    return -sum(words) % 0xFFFF
