"""A minimal netlink client for large dumps and frequent requests, where pyroute2 is too slow.

The kernel only generates more of a dump as it is read, so a dump can be streamed without holding it
in memory. Messages are returned as raw bytes, and the caller decodes only the attributes it needs.
That is about ten times faster than pyroute2 or more. Use pyroute2 wherever speed doesn't matter.
Callers encode their own messages, so each kind needs a test against a real kernel.

Requests go to the network namespace of the thread that opened the socket. The wire format is
defined in netlink(7) and ``linux/netlink.h``.
"""

import contextlib
import errno
import itertools
import socket
import struct
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Self

from agent.addresses import Family
from agent.errors import (
    DumpInterruptedError,
    NetlinkError,
    as_kernel_error,
    error_from_errno,
)

#: These ``AF_*`` constants also serve as netfilter's ``NFPROTO_*``, which have the same values.
FAMILIES = {Family.V4: socket.AF_INET, Family.V6: socket.AF_INET6}

NETLINK_NETFILTER = 12
SOL_NETLINK = 270
_NETLINK_GET_STRICT_CHK = 12
_NLM_F_REQUEST = 0x01
_NLM_F_ACK = 0x04
_NLM_F_DUMP = 0x300
_NLM_F_DUMP_INTR = 0x10
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
#: The message types that open and close a transaction (``linux/netfilter/nfnetlink.h``).
_NFNL_MSG_BATCH_BEGIN = 0x10
_NFNL_MSG_BATCH_END = 0x11

#: ``struct nlmsghdr``: length, type, flags, sequence number and port ID.
HEADER = struct.Struct("=IHHII")
HEADER_SIZE = HEADER.size
_LENGTH = struct.Struct("=I")
#: Offset of the low byte of ``nlmsg_flags`` within a header.
_FLAGS_OFFSET = 6 if sys.byteorder == "little" else 7
#: Offset of the low byte of the request's flags within an ACK or error message, which consists of
#: its own header, a 4-byte errno and a copy of the request's header.
_ECHOED_FLAGS_OFFSET = HEADER_SIZE + 4 + _FLAGS_OFFSET
#: ``struct nfgenmsg`` (family, version, resource ID) sits between the header and the attributes.
_NFGENMSG_SIZE = 4
ATTRIBUTES_OFFSET = HEADER_SIZE + _NFGENMSG_SIZE
_ATTRIBUTE = struct.Struct("=HH")
_NLA_TYPE_MASK = 0x3FFF
NESTED = 0x8000

_MAX_DATAGRAM_BYTES = 1 << 16
#: Ten seconds, as a ``struct timeval``.
_TIMEOUT = struct.pack("@ll", 10, 0)
#: How many times to try a dump that keeps being interrupted by concurrent changes.
DUMP_ATTEMPTS = 20
#: The replies to a batch of lookups must all fit in the socket's receive buffer.
_MAX_LOOKUPS_PER_BATCH = 16


class NetlinkSocket:
    """A netlink socket, for netfilter by default. Use it as a context manager. Not thread-safe.

    The request methods share these arguments: ``action`` is a prefix for error messages, such as
    "listing chains"; ``family`` is an ``AF_*`` or ``NFPROTO_*`` number; ``kind`` is the message
    type, with the netfilter subsystem in the high byte; and ``body`` holds the encoded attributes.

    Unless noted otherwise, they raise PrivilegeError if the process is missing a capability,
    UnsupportedError if the kernel reports the request as unsupported, and NetlinkError if it fails
    for another reason or gets no reply within ten seconds.
    """

    def __init__(self, protocol: int = NETLINK_NETFILTER) -> None:
        with as_kernel_error(f"opening a netlink socket for protocol {protocol}"):
            self._socket = socket.socket(
                socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol
            )
            # Avoid settimeout(), which adds a poll() system call to every send and receive.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEOUT)
            self._socket.connect((0, 0))  # accept messages only from the kernel

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket, discarding any unread replies."""
        self._socket.close()

    def enable_dump_filters(self) -> None:
        """Make the kernel honor the attributes of rtnetlink dump requests (since Linux 4.20)."""
        with as_kernel_error("enabling dump filters"):
            self._socket.setsockopt(SOL_NETLINK, _NETLINK_GET_STRICT_CHK, 1)

    def commit(self, action: str, family: int, requests: Sequence[tuple[int, bytes]]) -> None:
        """Apply one or more nftables changes, given as ``(kind, body)``, in a single transaction.

        Don't reuse the socket after an error, as more error messages may still be queued on it.
        """
        *first, (kind, body) = requests
        subsystem = kind >> 8
        # BATCH_BEGIN and BATCH_END carry the subsystem in the last byte of ``struct nfgenmsg``.
        # ``_message`` encodes that 4-byte struct from a little-endian integer, hence the shift.
        batch_nfgenmsg = subsystem << 24
        self._send(
            action,
            _message(batch_nfgenmsg, _NFNL_MSG_BATCH_BEGIN, _NLM_F_REQUEST, b"")
            + b"".join(_message(family, kind, _NLM_F_REQUEST, body) for kind, body in first)
            + _message(family, kind, _NLM_F_REQUEST | _NLM_F_ACK, body)
            + _message(batch_nfgenmsg, _NFNL_MSG_BATCH_END, _NLM_F_REQUEST, b""),
        )
        _, ack = next(self._receive(action))
        _raise_on_error(action, ack)

    def request(self, action: str, family: int, kind: int, body: bytes = b"") -> list[bytes]:
        """Send one request and return the reply messages, excluding the final ACK."""
        replies, errors = self.query_batch(action, family, kind, [body])
        if errors:
            raise error_from_errno(action, errors[0])
        return replies

    def look_up(self, action: str, family: int, kind: int, bodies: Iterable[bytes]) -> list[bytes]:
        """Request any number of objects, and return the replies for those that exist."""
        found = []
        for batch in itertools.batched(bodies, _MAX_LOOKUPS_PER_BATCH, strict=False):
            replies, errors = self.query_batch(action, family, kind, batch)
            raise_unless_missing(action, errors)
            found += replies
        return found

    def query_batch(
        self, action: str, family: int, kind: int, bodies: Sequence[bytes]
    ) -> tuple[list[bytes], list[int]]:
        """Send independent requests in one write, and return ``(reply messages, errnos)``.

        A rejected request adds an errno instead of raising. All replies and errors must fit in the
        socket's receive buffer, so limit a batch to a few dozen lookups or a few hundred deletions.
        ``bodies`` must not be empty.
        """
        first = b"".join(_message(family, kind, _NLM_F_REQUEST, body) for body in bodies[:-1])
        self._send(action, first + _message(family, kind, _NLM_F_REQUEST | _NLM_F_ACK, bodies[-1]))
        replies: list[bytes] = []
        errors: list[int] = []
        for message_type, message in self._receive(action):
            if message_type != _NLMSG_ERROR:
                replies.append(message)
                continue
            errors.append(_error_number(message))
            # An ACK or error echoes its request's header. Only the last request has NLM_F_ACK set,
            # so that flag marks the end of the batch.
            if message[_ECHOED_FLAGS_OFFSET] & _NLM_F_ACK:
                break
        return replies, [number for number in errors if number]

    def dump(self, action: str, family: int, kind: int, body: bytes = b"") -> Iterator[bytes]:
        """Stream a dump in chunks of whole messages. Use ``messages`` to split each chunk.

        The socket can't be reused unless the dump is read to the end.

        Raises:
            DumpInterruptedError: The data changed during the dump, so entries may be missing.
                Raised only after the last chunk.
        """
        self._send(action, _message(family, kind, _NLM_F_REQUEST | _NLM_F_DUMP, body))
        interrupted = 0
        while True:
            data = self._read(action)
            # The message that ends the dump may share a datagram with the last entries.
            last = _last_message_offset(data)
            _, last_type, last_flags, _, _ = HEADER.unpack_from(data, last)
            # After a concurrent change, the kernel sets NLM_F_DUMP_INTR on the first message of the
            # next chunk or on NLMSG_DONE, so there is no need to check every message.
            interrupted |= (HEADER.unpack_from(data)[2] | last_flags) & _NLM_F_DUMP_INTR
            if last_type in {_NLMSG_DONE, _NLMSG_ERROR}:
                break
            yield data

        if last:
            yield data[:last]
        _raise_on_error(action, data[last:])
        if interrupted:
            text = f"{action}: the table changed while it was being read; try again"
            raise DumpInterruptedError(text)

    def dump_all(self, action: str, family: int, kind: int, body: bytes = b"") -> bytes:
        """Return a whole dump, retrying if it is interrupted. Use ``messages`` to split it.

        Raises:
            DumpInterruptedError: The data changed during all ``DUMP_ATTEMPTS`` attempts.
        """
        for _ in range(DUMP_ATTEMPTS - 1):
            try:
                return b"".join(self.dump(action=action, family=family, kind=kind, body=body))
            except DumpInterruptedError:
                continue
        return b"".join(self.dump(action=action, family=family, kind=kind, body=body))

    def dump_despite_changes(self, action: str, family: int, kind: int, body: bytes = b"") -> bytes:
        """Like ``dump_all``, for a dump that takes too long to fit between two commits.

        A commit to any nftables table marks a dump as interrupted, but rarely makes it skip an
        entry. An interrupted dump is repeated once, and both are returned, so expect duplicates.
        """
        return b"".join(self.stream_despite_changes(action, family, kind, body))

    def stream_despite_changes(
        self, action: str, family: int, kind: int, body: bytes
    ) -> Iterator[bytes]:
        """Like ``dump_despite_changes``, but in chunks, as with ``dump``."""
        for _ in range(2):
            with contextlib.suppress(DumpInterruptedError):
                yield from self.dump(action, family, kind, body)
                break

    def _send(self, action: str, data: bytes) -> None:
        try:
            self._socket.send(data)
        except OSError as error:
            raise NetlinkError(f"{action}: sending failed: {error}", error.errno or 0) from error

    def _receive(self, action: str) -> Iterator[tuple[int, bytes]]:
        """Yield ``(message type, raw message)`` indefinitely. The caller decides when to stop."""
        while True:
            for message in messages(self._read(action)):
                yield HEADER.unpack_from(message)[1], message

    def _read(self, action: str) -> bytes:
        """Receive one datagram, which may hold several messages."""
        try:
            return self._socket.recv(_MAX_DATAGRAM_BYTES)
        except BlockingIOError as error:
            text = f"{action}: timed out waiting for the kernel to reply"
            raise NetlinkError(text, errno.ETIMEDOUT) from error
        except OSError as error:
            text = f"{action}: receiving failed: {error}"
            raise NetlinkError(text, error.errno or errno.EIO) from error


class PersistentSocket:
    """A netfilter socket that is opened on demand, and stays open between ``with`` blocks.

    It is closed if a block raises, because it may still hold part of a response. Not thread-safe.
    """

    def __init__(self) -> None:
        self._socket: NetlinkSocket | None = None

    def __enter__(self) -> NetlinkSocket:
        self._socket = self._socket or NetlinkSocket()
        return self._socket

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type:
            self.close()

    def close(self) -> None:
        """Close the socket if it is open. The next ``with`` block opens a new one."""
        if self._socket:
            self._socket.close()
            self._socket = None


def _message(family: int, kind: int, flags: int, body: bytes) -> bytes:
    header = HEADER.pack(ATTRIBUTES_OFFSET + len(body), kind, flags, 0, 0)
    return header + family.to_bytes(_NFGENMSG_SIZE, "little") + body


def messages(data: bytes) -> Iterator[bytes]:
    """Split concatenated netlink messages, yielding each with its header and padding."""
    start = 0
    while start < len(data):
        length = int.from_bytes(data[start : start + 4], sys.byteorder)
        end = start + ((length + 3) & ~3)
        yield data[start:end]
        start = end


def _last_message_offset(data: bytes) -> int:
    """Return where the last of several concatenated netlink messages starts."""
    start = 0
    while (end := start + ((_LENGTH.unpack_from(data, start)[0] + 3) & ~3)) < len(data):
        start = end
    return start


def attribute(kind: int, *parts: bytes, nested: bool = False) -> bytes:
    """Encode an attribute (``struct nlattr`` in ``linux/netlink.h``), padded to 4 bytes.

    The payload is ``parts`` concatenated. ``nested`` sets the NLA_F_NESTED flag.
    """
    payload = b"".join(parts)
    length = _ATTRIBUTE.size + len(payload)
    if nested:
        kind |= NESTED
    padding = bytes(-length % 4)
    return _ATTRIBUTE.pack(length, kind) + payload + padding


def string(kind: int, text: str) -> bytes:
    """Encode an attribute whose payload is a NUL-terminated string."""
    return attribute(kind, text.encode() + b"\0")


def decode_string(payload: bytes) -> str:
    """Decode a NUL-terminated attribute, replacing invalid UTF-8 with backslash escapes."""
    return payload.rstrip(b"\0").decode(errors="backslashreplace")


def values(message: bytes, offset: int = ATTRIBUTES_OFFSET) -> dict[int, bytes]:
    """Map the type of each attribute in a message to its raw payload.

    ``offset`` is where the attributes start. The default suits a netfilter message; pass 0 to
    decode the payload of a nested attribute.
    """
    attributes: dict[int, bytes] = {}
    while offset < len(message):
        length, kind = _ATTRIBUTE.unpack_from(message, offset)
        attributes[kind & _NLA_TYPE_MASK] = message[offset + _ATTRIBUTE.size : offset + length]
        offset += (length + 3) & ~3
    return attributes


def value(message: bytes, kind: int) -> bytes:
    """Return one attribute of a netfilter message, or b"". This is quicker than ``values``."""
    offset = ATTRIBUTES_OFFSET
    while offset < len(message):
        length, found = _ATTRIBUTE.unpack_from(message, offset)
        if found & _NLA_TYPE_MASK == kind:
            return message[offset + _ATTRIBUTE.size : offset + length]
        offset += (length + 3) & ~3
    return b""


def nested_values(data: bytes) -> Iterator[bytes]:
    """Yield the payload of each item in a nested list attribute, ignoring the items' types."""
    offset = 0
    while offset < len(data):
        length, _ = _ATTRIBUTE.unpack_from(data, offset)
        yield data[offset + _ATTRIBUTE.size : offset + length]
        offset += (length + 3) & ~3


def raise_unless_missing(action: str, errors: Iterable[int]) -> None:
    """Raise the first error other than ENOENT, which only means that an object doesn't exist."""
    for number in errors:
        if number != errno.ENOENT:
            raise error_from_errno(action, number)


def _raise_on_error(action: str, message: bytes) -> None:
    """Raise a KernelError if an NLMSG_ERROR or NLMSG_DONE message carries a nonzero errno."""
    if number := _error_number(message):
        raise error_from_errno(action, number)


def _error_number(message: bytes) -> int:
    return -int.from_bytes(message[HEADER_SIZE : HEADER_SIZE + 4], sys.byteorder, signed=True)
