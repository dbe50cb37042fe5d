"""Read and delete conntrack entries over netlink, in the calling thread's network namespace.

The table can hold a million entries and changes during a dump, so entries are streamed. Only the
protocol, addresses and ports are decoded up front, from fixed offsets in each message.

Deletion has to guard against a race. An entry that points to a removed endpoint can expire before
we delete it, and the client's next packet can create a valid entry with the same original tuple. To
leave the new entry alone, we delete by reply tuple, which contains the removed endpoint.

Another connection could have reused that reply tuple, so we also send the conntrack zone and the
entry's ID. The ID tells the two connections apart because it is a hash that covers the original
tuple (see ``nf_ct_get_id``). To send all three values, the request simply echoes the dumped
attributes from the reply tuple onward; the kernel ignores those that it doesn't need.

Functions that talk to the kernel raise the same errors as ``NetlinkSocket``. The netlink attributes
are defined in ``linux/netfilter/nfnetlink_conntrack.h``.
"""

import errno
import functools
import os
import re
import socket
import struct
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from itertools import chain

import msgspec

from agent.addresses import (
    PROTOCOL_NAMES,
    PROTOCOL_NUMBERS,
    Family,
    SocketAddress,
    canonical_addresses,
)
from agent.errors import NetlinkError, UnsupportedError
from agent.linux.netlink import (
    ATTRIBUTES_OFFSET,
    FAMILIES,
    NESTED,
    NetlinkSocket,
    attribute,
    messages,
    raise_unless_missing,
    value,
    values,
)
from agent.text import group_by

# Message types.
_SUBSYSTEM = 1 << 8
_GET = _SUBSYSTEM | 1
_DELETE = _SUBSYSTEM | 2
_GET_STATS = _SUBSYSTEM | 5

# Attribute types.
_TUPLE_ORIG = 1
_TUPLE_REPLY = 2
_TUPLE_IP = 1
_TUPLE_PROTOCOL = 2
_PROTOCOL_NUMBER = 1
_SOURCE_IP = {Family.V4: 1, Family.V6: 3}
_SOURCE_PORT = 2
_DESTINATION_IP = {Family.V4: 2, Family.V6: 4}
_DESTINATION_PORT = 3
_STATUS = 3
_PROTOINFO = 4
_PROTOINFO_STATE = 1  # the same for TCP and SCTP
_PROTOINFO_TCP_FLAGS_ORIGINAL = 4
_TIMEOUT = 7
_ZONE = 18
_FILTER = 25
_FILTER_ORIG_FLAGS = 1
_FILTER_REPLY_FLAGS = 2
_STATUS_MASK = 26

# The fields that a dump filter can match (net/netfilter/nf_internals.h).
_FILTER_SOURCE_IP = 1 << 0
_FILTER_DESTINATION_IP = 1 << 1
_FILTER_PROTOCOL = 1 << 3
_FILTER_DESTINATION_PORT = 1 << 5
#: Older kernels parse a filter's reply tuple with the wrong flags, and then miss entries.
_FIRST_KERNEL_WITH_REPLY_FILTER = (5, 16)
#: Each dump walks the whole table, so for more filters than this, one unfiltered dump is cheaper.
_MAX_FILTERED_DUMPS = 4
#: How many entries to pass to ``delete`` at a time.
DELETIONS_PER_BATCH = 128
#: IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED (linux/netfilter/nf_conntrack_tcp.h).
_DATA_UNACKNOWLEDGED = 0x10
#: IP_CT_TCP_FLAG_BE_LIBERAL. The kernel sets it on connections that it offloads to a flowtable or
#: picks up midstream. The ``nf_conntrack_tcp_be_liberal`` sysctl doesn't affect it.
_BE_LIBERAL = 0x08

# Status bits (linux/netfilter/nf_conntrack_common.h).
_SEEN_REPLY = 0x2
_SRC_NAT = 0x10
_DST_NAT = 0x20

#: For each protocol, its CTA_PROTOINFO_* attribute type and the number of its ESTABLISHED state
#: (linux/netfilter/nf_conntrack_tcp.h, nf_conntrack_sctp.h).
_PROTOINFO_AND_ESTABLISHED = {"tcp": (1, 3), "sctp": (3, 4)}
_TCP_STATES = {
    1: "syn_sent",
    2: "syn_recv",
    3: "established",
    4: "fin_wait",
    5: "close_wait",
    6: "last_ack",
    7: "time_wait",
    8: "close",
}
_STATUS_HEADER = struct.pack("=HH", 8, _STATUS)
_TIMEOUT_HEADER = struct.pack("=HH", 8, _TIMEOUT)
#: For each protocol, the bytes that precede its state in a message, and the states' names.
_STATES = {
    protocol: (
        struct.pack("=HHH", NESTED | kind, 5, _PROTOINFO_STATE),
        _TCP_STATES if protocol == "tcp" else {established: "established"},
    )
    for protocol, (kind, established) in _PROTOINFO_AND_ESTABLISHED.items()
}

Address = tuple[str, int]
#: ``(client IP, client port, destination IP, destination port)``
ConnectionKey = tuple[str | int, ...]


def _tuple_layout(ip_size: int) -> tuple[struct.Struct, bytes, bytes]:
    """Return the binary layout of the original and reply tuples that start a conntrack message.

    ``ip_size`` is the size of an IP address in bytes.

    Returns:
        A struct that unpacks both tuples, and the attribute headers expected on the original and
        the reply tuple. The struct yields the original tuple's header, destination IP, protocol
        and destination port, then the reply tuple's header, source IP and source port.
    """
    ports = "4x 2s2x"
    original = f"4s 4x 4x{ip_size}x 4x{ip_size}s 4x 4xB3x 8x {ports}"
    reply = f"4s 4x 4x{ip_size}s 4x{ip_size}x 4x 8x {ports} 8x"
    fields = struct.Struct(f"={original} {reply}")
    headers = [
        struct.pack("=HH", fields.size // 2, NESTED | kind) for kind in (_TUPLE_ORIG, _TUPLE_REPLY)
    ]
    return fields, headers[0], headers[1]


_TUPLE_LAYOUTS = {Family.V4: _tuple_layout(4), Family.V6: _tuple_layout(16)}
#: The source IP and port of the original tuple.
_CLIENT_LAYOUTS = {
    family: struct.Struct(f"=4x 4x 4x{ip_size}s 4x{ip_size}x 4x 8x 4x2s")
    for family, ip_size in ((Family.V4, 4), (Family.V6, 16))
}


class ConntrackEntry(msgspec.Struct, frozen=True, gc=False):
    """A partially decoded conntrack entry.

    Attributes:
        protocol: ``tcp``, ``udp`` or ``sctp``.
        destination: The IP and port that the client sends to, before DNAT.
        endpoint: The IP and port that replies come from. Equals ``destination`` without DNAT.
        message: The raw netlink message, from which other fields are decoded on demand.
    """

    protocol: str
    destination: Address
    endpoint: Address
    message: bytes


def connections(
    family: Family,
    protocol: str = "",
    *,
    dnat: bool | None = None,
    replied: bool | None = None,
    destinations: Collection[SocketAddress] | None = None,
) -> Iterator[ConntrackEntry]:
    """Stream the conntrack entries of an IP family.

    The kernel filters the dump. Older kernels ignore such filters, so each entry is checked again.

    Args:
        family: The IP family to dump.
        protocol: ``tcp``, ``udp`` or ``sctp``, or empty for all three.
        dnat: Whether the entries were DNATed, or None for both kinds.
        replied: Whether they have seen a reply (even if since closed), or None for both kinds.
        destinations: Limits them instead of ``protocol``. An empty IP stands for any.

    Raises:
        UnsupportedError: The kernel was built without CONFIG_NF_CT_NETLINK.
    """
    body = _status_filter({_DST_NAT: dnat, _SEEN_REPLY: replied})
    if destinations is None:
        entries = _dump(family, protocol, body + (_tuple_filter(protocol) if protocol else b""))
    else:
        entries = chain.from_iterable(
            _matching(family, name, _without_overlaps(group), status_filter=body)
            for name, group in group_by(destinations, lambda each: each[0]).items()
        )

    start = ATTRIBUTES_OFFSET + _TUPLE_LAYOUTS[family][0].size
    for entry in entries:
        if dnat is not None and dnat != (entry.destination != entry.endpoint):
            continue
        if replied is not None:
            # Searching for the header is several times faster than walking the attributes.
            status = entry.message.find(_STATUS_HEADER, start) + 4
            if replied != bool(entry.message[status + 3] & _SEEN_REPLY):
                continue
        yield entry


def udp_flows(
    family: Family, destinations: Collection[Address], endpoint_ips: Collection[str]
) -> Iterator[ConntrackEntry]:
    """Stream the UDP flows to any of ``destinations``, and those that lead to ``endpoint_ips``.

    A destination with an empty IP stands for that port on any IP. No other flow is decoded, and
    where it can, the kernel leaves them out of the dump. A flow can be yielded twice.
    """
    return _matching(family, "udp", destinations, endpoint_ips)


def _matching(
    family: Family,
    protocol: str,
    destinations: Collection[Address],
    endpoint_ips: Collection[str] = (),
    status_filter: bytes = b"",
) -> Iterator[ConntrackEntry]:
    pack = functools.partial(socket.inet_pton, FAMILIES[family])
    to = {(pack(ip) if ip else b"", port.to_bytes(2, "big")) for ip, port in destinations}
    endpoints = set(map(pack, endpoint_ips))
    fields = _TUPLE_LAYOUTS[family][0]

    def is_wanted(addresses: Container[object], ips: Container[bytes], message: bytes) -> bool:
        if len(message) < ATTRIBUTES_OFFSET + fields.size:
            return False
        _, ip, _, port, _, endpoint, _ = fields.unpack_from(message, ATTRIBUTES_OFFSET)
        return endpoint in ips or (ip, port) in addresses or (b"", port) in addresses

    # Each dump keeps only what it asked for, since it may repeat the others' entries: the kernel
    # ignores the ports of SCTP in a filter, and before 5.8, the whole filter. Many kernels also
    # invert the comparison of IPv6 addresses, so those are left out.
    is_v4 = family is Family.V4
    by_filter = group_by(
        to, lambda each: _tuple_filter(protocol, each[0] if is_v4 else b"", each[1])
    )
    dumps = {body: (set(group), set[bytes]()) for body, group in by_filter.items()}
    dumps |= {_tuple_filter(protocol, endpoint=ip): (set(), {ip}) for ip in endpoints}
    can_filter = not endpoints or (is_v4 and _kernel() >= _FIRST_KERNEL_WITH_REPLY_FILTER)
    if not can_filter or len(dumps) > _MAX_FILTERED_DUMPS:
        dumps = {_tuple_filter(protocol): (to, endpoints)}
    for body, wanted in dumps.items():
        selects = functools.partial(is_wanted, *wanted)
        yield from _dump(family, protocol, status_filter + body, selects)


def _kernel() -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))


def _dump(
    family: Family, protocol: str, body: bytes, is_wanted: Callable[[bytes], bool] | None = None
) -> Iterator[ConntrackEntry]:
    action = f"reading {family.value} conntrack entries"
    with NetlinkSocket() as sock:
        try:
            parts = sock.dump(action, FAMILIES[family], _GET, body)
            for message in filter(is_wanted, chain.from_iterable(map(messages, parts))):
                connection = parse(family, message)
                if connection is not None and protocol in {"", connection.protocol}:
                    yield connection
        except NetlinkError as error:
            if error.number != errno.EINVAL:
                raise
            raise UnsupportedError(
                f"{error}; this kernel does not support conntrack over netlink"
                " (CONFIG_NF_CT_NETLINK)",
                error.number,
            ) from error


def load_module() -> None:
    """Make the kernel load ``nf_conntrack``, as it does for any request to this subsystem."""
    with NetlinkSocket() as sock:
        sock.request("loading the conntrack module", socket.AF_UNSPEC, _GET_STATS)


def parse(family: Family, message: bytes) -> ConntrackEntry | None:
    """Decode a conntrack message, or return None if its protocol isn't TCP, UDP or SCTP.

    Also returns None for an entry whose zone applies to only one direction, which changes the
    layout. Software that sets up such zones does its own NAT, so those entries aren't ours.
    """
    fields, expected_orig, expected_reply = _TUPLE_LAYOUTS[family]
    if len(message) < ATTRIBUTES_OFFSET + fields.size:
        return None
    orig_header, dest_ip, protocol, dest_port, reply_header, endpoint_ip, endpoint_port = (
        fields.unpack_from(message, ATTRIBUTES_OFFSET)
    )
    if (
        orig_header != expected_orig
        or reply_header != expected_reply
        or protocol not in PROTOCOL_NAMES
    ):
        return None
    return ConntrackEntry(
        PROTOCOL_NAMES[protocol],
        _decode_address(dest_ip, dest_port),
        _decode_address(endpoint_ip, endpoint_port),
        message,
    )


@functools.lru_cache(maxsize=4096)
def _decode_address(packed: bytes, port: bytes) -> Address:
    """Decode an IP and a port. Cached because most of a node's entries share a few addresses."""
    family = socket.AF_INET if len(packed) == 4 else socket.AF_INET6
    return canonical_addresses(socket.inet_ntop(family, packed)), int.from_bytes(port, "big")


def answered_dnat(
    family: Family, destinations: Collection[SocketAddress] | None = None
) -> Iterator[tuple[ConntrackEntry, str, int]]:
    """Stream the DNAT entries that have seen a reply, as ``(entry, state, seconds left)``.

    The state is as in ``tcp_state``. For UDP it is ``established``, and for SCTP that or "".
    Searching for these fields' headers is several times faster than walking the attributes.
    """
    start = ATTRIBUTES_OFFSET + _TUPLE_LAYOUTS[family][0].size
    for entry in connections(family, dnat=True, replied=True, destinations=destinations):
        message = entry.message
        state = "established"  # an offloaded connection may lack a state and a timeout
        header, names = _STATES.get(entry.protocol, (b"", {}))
        if header and (at := message.find(header, start)) >= 0:
            state = names.get(message[at + len(header)], "")
        at = message.find(_TIMEOUT_HEADER, start)
        yield entry, state, int.from_bytes(message[at + 4 : at + 8], "big") if at >= 0 else 0


def is_unanswered_without_snat(entry: ConntrackEntry) -> bool:
    """Return whether an entry still has its client's source address, and hasn't seen a reply."""
    return not int.from_bytes(value(entry.message, _STATUS), "big") & (_SEEN_REPLY | _SRC_NAT)


def identity(family: Family, entry: ConntrackEntry) -> bytes:
    """Return an entry's raw original and reply tuples, which identify it across dumps."""
    return entry.message[ATTRIBUTES_OFFSET : ATTRIBUTES_OFFSET + _TUPLE_LAYOUTS[family][0].size]


def raw_client(family: Family, entry: ConntrackEntry) -> tuple[bytes, bytes]:
    """Return the packed IP and port of ``client_of``, which is many times faster."""
    return _CLIENT_LAYOUTS[family].unpack_from(entry.message, ATTRIBUTES_OFFSET)


def _without_overlaps(destinations: Collection[SocketAddress]) -> set[Address]:
    """Leave out the IPs whose port is also wanted on any IP, so that no entry matches twice."""
    on_any_ip = {port for _, ip, port in destinations if not ip}
    return {("" if port in on_any_ip else ip, port) for _, ip, port in destinations}


def unacknowledged(
    family: Family, keys: Sequence[ConnectionKey]
) -> Iterator[tuple[ConnectionKey, ConntrackEntry]]:
    """Look up TCP connections, and yield ``(key, entry)`` if the client has unacknowledged data.

    Only the default conntrack zone is searched. Connections that have ever been in a flowtable are
    skipped, because their ACKs may have bypassed conntrack.
    """
    wanted = set(keys)
    for entry in _get(family, [_original_tcp_tuple(family, key) for key in keys]):
        key = *client_of(family, entry), *entry.destination
        flags = _protocol_info(entry).get(_PROTOINFO_TCP_FLAGS_ORIGINAL, b"\0")[0]
        is_unacknowledged = flags & _DATA_UNACKNOWLEDGED and not flags & _BE_LIBERAL
        # A lookup can also match another connection's reply tuple.
        if is_unacknowledged and key in wanted:
            yield key, entry


def _original_tcp_tuple(family: Family, key: ConnectionKey) -> bytes:
    client_ip, client_port, ip, port = key
    addresses = attribute(
        _TUPLE_IP,
        attribute(_SOURCE_IP[family], socket.inet_pton(FAMILIES[family], str(client_ip))),
        attribute(_DESTINATION_IP[family], socket.inet_pton(FAMILIES[family], str(ip))),
        nested=True,
    )
    ports = attribute(
        _TUPLE_PROTOCOL,
        attribute(_PROTOCOL_NUMBER, bytes([socket.IPPROTO_TCP])),
        attribute(_SOURCE_PORT, struct.pack(">H", client_port)),
        attribute(_DESTINATION_PORT, struct.pack(">H", port)),
        nested=True,
    )
    return attribute(_TUPLE_ORIG, addresses, ports, nested=True)


def client_of(family: Family, connection: ConntrackEntry) -> Address:
    """Return the client's IP and port, before any SNAT."""
    return _tuple_address(connection, _TUPLE_ORIG, _SOURCE_IP[family], _SOURCE_PORT)


def translated_client_of(family: Family, connection: ConntrackEntry) -> Address:
    """Return the client's address and port as the endpoint sees them, after any SNAT."""
    return _tuple_address(connection, _TUPLE_REPLY, _DESTINATION_IP[family], _DESTINATION_PORT)


def _tuple_address(connection: ConntrackEntry, direction: int, ip: int, port: int) -> Address:
    """Decode the source or destination of an entry's original or reply tuple.

    ``direction``, ``ip`` and ``port`` are the netlink attribute types of the tuple and its fields.
    """
    fields = values(values(connection.message)[direction], 0)
    addresses = values(fields[_TUPLE_IP], 0)
    ports = values(fields[_TUPLE_PROTOCOL], 0)
    return _decode_address(addresses[ip], ports[port])


def is_in_default_zone(connection: ConntrackEntry) -> bool:
    """Return whether an entry is in conntrack zone 0, for which the kernel omits the attribute."""
    return _ZONE not in values(connection.message)


def seconds_left(connection: ConntrackEntry) -> int:
    """Return how many whole seconds the entry had left before expiring when it was read."""
    return int.from_bytes(value(connection.message, _TIMEOUT), "big")


def _status_filter(bits: Mapping[int, bool | None]) -> bytes:
    """Encode a dump filter for entries with these status bits set or clear. None allows both.

    Kernels before 5.15 ignore this filter.
    """
    mask = sum(bit for bit, is_set in bits.items() if is_set is not None)
    status = sum(bit for bit, is_set in bits.items() if is_set)
    wanted = attribute(_STATUS, struct.pack(">I", status))
    return wanted + attribute(_STATUS_MASK, struct.pack(">I", mask)) if mask else b""


def _has_seen_reply(message: bytes) -> bool:
    return bool(int.from_bytes(value(message, _STATUS), "big") & _SEEN_REPLY)


def is_established(connection: ConntrackEntry) -> bool:
    """Return whether a TCP or SCTP entry is ESTABLISHED, or a UDP entry has seen a reply."""
    if connection.protocol == "udp":
        return _has_seen_reply(connection.message)
    return _protocol_state(connection) == _PROTOINFO_AND_ESTABLISHED[connection.protocol][1]


def tcp_state(connection: ConntrackEntry) -> str:
    """Return a TCP entry's state as the sysctls name it, such as ``syn_sent``; "" if unknown."""
    return _TCP_STATES.get(_protocol_state(connection), "")


def _protocol_state(connection: ConntrackEntry) -> int:
    return int.from_bytes(_protocol_info(connection).get(_PROTOINFO_STATE, b""), "big")


def _protocol_info(connection: ConntrackEntry) -> dict[int, bytes]:
    """Return a TCP or SCTP entry's protocol-specific attributes, by type."""
    kind, _ = _PROTOINFO_AND_ESTABLISHED[connection.protocol]
    info = value(connection.message, _PROTOINFO)
    return values(values(info, 0).get(kind, b""), 0)


def still_unanswered(family: Family, entries: Sequence[ConntrackEntry]) -> list[ConntrackEntry]:
    """Reread ``entries``, and return those that still exist and still haven't seen a reply."""
    current = _get(family, _request_bodies(family, entries))
    return [entry for entry in current if not _has_seen_reply(entry.message)]


def _get(family: Family, bodies: Sequence[bytes]) -> list[ConntrackEntry]:
    """Look up one entry per request body, leaving out those that don't exist."""
    action = f"reading {family.value} conntrack entries"
    with NetlinkSocket() as sock:
        responses = sock.look_up(action, FAMILIES[family], _GET, bodies)
    current = (parse(family, response) for response in responses)
    return [entry for entry in current if entry is not None]


def delete(family: Family, stale: Sequence[ConntrackEntry]) -> int:
    """Delete entries in one batch, and return how many of them still existed.

    Pass at least one entry and at most a few hundred. The batch isn't atomic: if the kernel rejects
    one deletion, it still attempts the others before this function raises.
    """
    action = f"deleting {family.value} conntrack entries"
    with NetlinkSocket() as sock:
        _, errors = sock.query_batch(
            action, FAMILIES[family], _DELETE, _request_bodies(family, stale)
        )
    raise_unless_missing(action, errors)
    return len(stale) - len(errors)


def _request_bodies(family: Family, entries: Sequence[ConntrackEntry]) -> list[bytes]:
    """Return a request body that identifies each entry: its message from the reply tuple onward."""
    reply = ATTRIBUTES_OFFSET + _TUPLE_LAYOUTS[family][0].size // 2
    return [entry.message[reply:] for entry in entries]


def _tuple_filter(
    protocol: str, ip: bytes = b"", port: bytes = b"", *, endpoint: bytes = b""
) -> bytes:
    """Encode a dump filter for a protocol. Kernels before 5.8 ignore it.

    Unless empty, the packed destination ``ip`` and ``port`` and the ``endpoint`` IP must match too.
    Both IPs are IPv4.
    """
    fields = attribute(_PROTOCOL_NUMBER, bytes([PROTOCOL_NUMBERS[protocol]]))
    flags, reply_flags = _FILTER_PROTOCOL, 0
    address = reply = b""
    if port:
        flags |= _FILTER_DESTINATION_PORT
        fields += attribute(_DESTINATION_PORT, port)
    if ip:
        flags |= _FILTER_DESTINATION_IP
        address = attribute(_TUPLE_IP, attribute(_DESTINATION_IP[Family.V4], ip))
    if endpoint:
        reply_flags = _FILTER_SOURCE_IP
        source = attribute(_TUPLE_IP, attribute(_SOURCE_IP[Family.V4], endpoint))
        reply = attribute(_TUPLE_REPLY, source)
    used = attribute(
        _FILTER,
        attribute(_FILTER_ORIG_FLAGS, struct.pack("=I", flags)),
        attribute(_FILTER_REPLY_FLAGS, struct.pack("=I", reply_flags)),
        nested=True,
    )
    return attribute(_TUPLE_ORIG, address, attribute(_TUPLE_PROTOCOL, fields)) + reply + used
