"""Fill a network namespace's conntrack table, and empty it again.

``nf_conntrack_max`` is machine-wide, but each namespace counts its own entries, so other namespaces
are unaffected. The entries are ASSURED to prevent eviction, and have a mark for later deletion.

The netlink messages and attributes are defined in ``linux/netfilter/nfnetlink_conntrack.h``.
"""

import socket
import struct
from pathlib import Path

from agent.diagnostics.testbed.namespaces import Namespace

MARK = 0x6F6E6E
#: If ``nf_conntrack_max`` exceeds this, the tests simulate a full table instead of filling it.
MOST = 600_000
_NETLINK_NETFILTER = 12
_NEW, _DELETE = 1 << 8, 1 << 8 | 2
_REQUEST, _CREATE, _ACK = 0x1, 0x400, 0x4
_NESTED = 0x8000
_ORIG, _REPLY, _STATUS, _TIMEOUT, _MARK, _MARK_MASK = 1, 2, 3, 7, 8, 21
_SEEN_REPLY_ASSURED_CONFIRMED = 0b1110
_ENTRY_TIMEOUT_SECONDS = 600
_BATCH_SIZE = 400
_UDP = 17
#: The placeholder for the source port in the netlink message template. ``_entries`` fills it in
#: with ``bytes.replace``, so these two bytes must not occur in any other field.
_PORT = 0xABCD


def limit() -> int:
    """Return the maximum number of entries per namespace."""
    return int(Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text())


def fill(namespace: Namespace) -> None:
    """Add dummy UDP entries until the table is full. They expire after ten minutes."""
    namespace.call(_fill)


def empty(namespace: Namespace) -> None:
    """Delete only the entries that ``fill`` added."""
    mark = _attribute(_MARK, struct.pack("!I", MARK)) + _attribute(_MARK_MASK, b"\xff" * 4)
    namespace.call(_send, _message(_DELETE, _ACK, mark), wait_for_ack=True)


def _fill() -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as channel:
        channel.bind((0, 0))
        wanted = limit() + 10 * _BATCH_SIZE
        for first in range(1, wanted, _BATCH_SIZE):
            channel.send(_entries(first, first + _BATCH_SIZE))


def _entries(first: int, last: int) -> bytes:
    """Return netlink messages that create an entry for each number in ``range(first, last)``.

    The number's upper bits select a source IP in 198.18.0.0/16, and its lower 16 the source port.
    """
    client, server = b"\xc6\x12\x00\x00", b"\xc6\x13\x00\x01"
    body = (
        _tuple(_ORIG, client, server, _PORT, 9)
        + _tuple(_REPLY, server, client, 9, _PORT)
        + _attribute(_STATUS, struct.pack("!I", _SEEN_REPLY_ASSURED_CONFIRMED))
        + _attribute(_TIMEOUT, struct.pack("!I", _ENTRY_TIMEOUT_SECONDS))
        + _attribute(_MARK, struct.pack("!I", MARK))
    )
    template = _message(_NEW, _CREATE, body)
    port = struct.pack("!H", _PORT)
    return b"".join(
        template.replace(client, struct.pack("!HH", 0xC612, number >> 16)).replace(
            port, struct.pack("!H", (number & 0xFFFF) or 1)
        )
        for number in range(first, last)
    )


def _tuple(kind: int, source: bytes, destination: bytes, sport: int, dport: int) -> bytes:
    """Encode a UDP flow as a CTA_TUPLE_ORIG or CTA_TUPLE_REPLY attribute, depending on ``kind``."""
    ips = _attribute(1, source) + _attribute(2, destination)
    ports = (
        _attribute(1, bytes([_UDP]))
        + _attribute(2, struct.pack("!H", sport))
        + _attribute(3, struct.pack("!H", dport))
    )
    return _attribute(_NESTED | kind, _attribute(_NESTED | 1, ips) + _attribute(_NESTED | 2, ports))


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def _message(kind: int, flags: int, body: bytes) -> bytes:
    content = struct.pack("=BBH", socket.AF_INET, 0, 0) + body
    return struct.pack("=IHHII", 16 + len(content), kind, _REQUEST | flags, 1, 0) + content


def _send(message: bytes, *, wait_for_ack: bool) -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as channel:
        channel.bind((0, 0))
        channel.send(message)
        if wait_for_ack:
            error = struct.unpack_from("=i", channel.recv(4096), 16)[0]
            assert error == 0, f"the kernel rejected the request: errno {-error}"
