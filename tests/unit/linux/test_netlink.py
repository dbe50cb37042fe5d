"""Tests for the netlink client and for parsing conntrack entries, using canned kernel replies."""

import errno
import socket
import struct
from collections.abc import Callable, Iterator
from typing import Any, Self
from unittest.mock import Mock

import pytest
from pyroute2.netlink.nfnetlink.nfctsocket import NFCTAttrTuple, nfct_msg

from agent.addresses import Family
from agent.errors import (
    DumpInterruptedError,
    NetlinkError,
    PrivilegeError,
    UnsupportedError,
)
from agent.linux import conntrack, nftables_netlink
from agent.linux.netlink import NetlinkSocket, messages

DONE, ERROR, ENTRY = 3, 2, 0x100  # NLMSG_DONE, NLMSG_ERROR, and the type of a conntrack entry
INTERRUPTED = 0x10  # NLM_F_DUMP_INTR


def message(kind: int, payload: bytes = b"", flags: int = 0) -> bytes:
    padding = -len(payload) % 4
    header = struct.pack("=IHHII", 16 + len(payload), kind, flags, 0, 0)
    return header + payload + bytes(padding)


def status(number: int) -> bytes:
    """Encode an errno (0 for success) as the payload of NLMSG_ERROR or NLMSG_DONE."""
    return struct.pack("=i", -number)


class FakeSocket:
    """A fake socket that returns the given datagrams, or raises the given errors, in order."""

    def __init__(self, *datagrams: bytes | OSError) -> None:
        self.datagrams = list(datagrams)
        self.closed = False

    def send(self, data: bytes) -> int:
        return len(data)

    def recv(self, size: int) -> bytes:
        assert size >= 1 << 16
        datagram = self.datagrams.pop(0)
        if isinstance(datagram, OSError):
            raise datagram
        return datagram

    def close(self) -> None:
        self.closed = True


def netlink_receiving(*datagrams: bytes | OSError) -> NetlinkSocket:
    """Return a real ``NetlinkSocket`` that reads from a ``FakeSocket`` instead of the kernel."""
    netlink = NetlinkSocket()
    netlink._socket.close()
    netlink._socket = FakeSocket(*datagrams)  # type: ignore[assignment]
    return netlink


def dump(*datagrams: bytes | OSError) -> list[bytes]:
    """Run a dump to which the kernel replies with ``datagrams``, and return the payloads."""
    parts = netlink_receiving(*datagrams).dump("reading", 0, ENTRY)
    return [answer[16:] for part in parts for answer in messages(part)]


def request(*datagrams: bytes | OSError) -> list[bytes]:
    """Send a request to which the kernel replies with ``datagrams``, and return the payloads."""
    answers = netlink_receiving(*datagrams).request("asking", 0, ENTRY)
    return [answer[16:] for answer in answers]


def test_a_dump_is_read_until_the_done_message() -> None:
    answers = dump(
        message(ENTRY, b"one.") + message(ENTRY, b"2..."),
        message(ENTRY, b"three...") + message(DONE, status(0)),
    )

    assert answers == [b"one.", b"2...", b"three..."]


def test_a_payload_that_looks_like_the_done_message_does_not_end_a_dump() -> None:
    """An IPv6 address in a set element can start with these bytes."""
    lookalike = message(DONE, status(0))

    answers = dump(message(ENTRY, lookalike), message(ENTRY, b"2...") + message(DONE, status(0)))

    assert answers == [lookalike, b"2..."]


@pytest.mark.parametrize(
    ("number", "is_missing"), [(errno.EMFILE, False), (errno.EPROTONOSUPPORT, True)]
)
def test_a_socket_error_means_no_nftables_only_if_the_protocol_is_unsupported(
    monkeypatch: pytest.MonkeyPatch, number: int, *, is_missing: bool
) -> None:
    monkeypatch.setattr(socket, "socket", Mock(side_effect=OSError(number, "failed")))

    assert nftables_netlink.is_missing() is is_missing


def test_a_dump_is_read_lazily() -> None:
    """Each datagram of a dump stays in the socket until the caller asks for it."""
    netlink = netlink_receiving(
        message(ENTRY, b"1...") + message(ENTRY, b"2..."), message(DONE, status(0))
    )
    next(netlink.dump("reading", 0, ENTRY))

    assert len(netlink._socket.datagrams) == 1  # type: ignore[attr-defined]


def test_an_interrupted_dump_raises_after_its_last_message() -> None:
    entries = message(ENTRY, b"1...", INTERRUPTED) + message(ENTRY, b"2...")
    parts = netlink_receiving(entries, message(DONE, status(0))).dump("reading", 0, ENTRY)

    assert next(parts) == entries
    with pytest.raises(DumpInterruptedError, match="reading: the table changed"):
        next(parts)


@pytest.mark.parametrize(
    ("number", "kind"),
    [
        (errno.EPERM, PrivilegeError),
        (errno.EOPNOTSUPP, UnsupportedError),
        (errno.ENOENT, NetlinkError),
    ],
)
@pytest.mark.parametrize("ask", [dump, request])
def test_a_kernel_error_raises_the_matching_exception(
    ask: Callable[..., list[bytes]], number: int, kind: type[Exception]
) -> None:
    with pytest.raises(kind) as caught:
        ask(message(ERROR, status(number) + message(ENTRY, flags=5)))  # it echoes the request

    assert getattr(caught.value, "number", number) == number


def test_an_error_in_the_done_message_is_raised() -> None:
    """NLMSG_DONE can carry an errno, which means that the dump is incomplete."""
    with pytest.raises(NetlinkError) as caught:
        dump(message(ENTRY, b"1..."), message(DONE, status(errno.EIO)))

    assert caught.value.number == errno.EIO


def test_a_batch_returns_the_errors_of_its_requests() -> None:
    """The kernel replies only to the requests that fail, and to the last one in the batch.

    The last request asks for a reply by setting NLM_F_ACK (4) in addition to NLM_F_REQUEST (1).
    """
    request, last = message(ENTRY, flags=1), message(ENTRY, flags=5)
    gone = message(ERROR, status(errno.ENOENT) + request)
    netlink = netlink_receiving(gone + gone, message(ERROR, status(0) + last))

    assert netlink.query_batch("deleting", 0, ENTRY, [b"...."] * 4) == ([], [errno.ENOENT] * 2)


@pytest.mark.parametrize(
    "error",
    [
        pytest.param(BlockingIOError(errno.EAGAIN, "Try again"), id="timeout"),
        pytest.param(OSError(errno.ENOBUFS, "No buffer space"), id="no buffers"),
    ],
)
def test_a_receive_failure_raises_netlink_error_with_an_errno(error: OSError) -> None:
    with pytest.raises(NetlinkError, match="reading: ") as caught:
        dump(error)

    assert caught.value.number > 0


def test_dump_all_starts_over_if_the_table_changes() -> None:
    """Messages from the interrupted attempt must not appear in the result."""
    first, second, end = message(ENTRY, b"1..."), message(ENTRY, b"2..."), message(DONE, status(0))
    changed = message(DONE, status(0), flags=INTERRUPTED)
    again = [second, end]

    assert netlink_receiving(first + second, end).dump_all("reading", 0, ENTRY) == first + second
    assert netlink_receiving(first, changed, *again).dump_all("reading", 0, ENTRY) == again[0]


# Conntrack entries


def attribute(kind: int, payload: bytes, *, nested: bool = False) -> bytes:
    head = struct.pack("=HH", 4 + len(payload), kind | (0x8000 if nested else 0))
    return head + payload + bytes(-len(payload) % 4)


def ct_tuple(
    source: bytes, destination: bytes, ports: tuple[int, int], protocol: int = 17
) -> bytes:
    """Encode the conntrack tuple for one direction of a connection, which is UDP by default."""
    first = 1 if len(source) == 4 else 3
    addresses = attribute(first, source) + attribute(first + 1, destination)
    transport = attribute(1, bytes([protocol]))
    transport += attribute(2, struct.pack("!H", ports[0])) + attribute(
        3, struct.pack("!H", ports[1])
    )
    return attribute(1, addresses, nested=True) + attribute(2, transport, nested=True)


def entry(orig: bytes, reply: bytes, *more: bytes) -> bytes:
    """Build a conntrack message from its original and reply tuples and any extra attributes."""
    attributes = attribute(1, orig, nested=True) + attribute(2, reply, nested=True)
    return message(ENTRY, bytes(4) + attributes + b"".join(more))


CLIENT, SERVICE, POD = bytes([192, 0, 2, 7]), bytes([10, 96, 0, 10]), bytes([10, 64, 0, 3])
ORIG = ct_tuple(CLIENT, SERVICE, (4000, 53))
REPLY = ct_tuple(POD, CLIENT, (5353, 4000))


def test_conntrack_entry_is_parsed_in_both_ip_families() -> None:
    """The destination comes from the original tuple, and the endpoint is the reply's source."""
    v4 = conntrack.parse(Family.V4, entry(ORIG, REPLY, attribute(12, b"\0\1\0\2")))
    first, second = bytes.fromhex("20010db8" + "0" * 23 + "1"), bytes.fromhex("fd" + "0" * 29 + "2")
    v6 = conntrack.parse(
        Family.V6, entry(ct_tuple(first, second, (1, 2)), ct_tuple(second, first, (2, 1)))
    )

    assert v4 is not None
    assert (v4.protocol, v4.destination, v4.endpoint) == (
        "udp", ("10.96.0.10", 53), ("10.64.0.3", 5353),
    )  # fmt: skip
    assert v6 is not None
    assert (v6.destination, v6.endpoint) == (("fd00::2", 2), ("fd00::2", 2))


@pytest.mark.parametrize(
    "raw",
    [
        pytest.param(entry(ct_tuple(CLIENT, SERVICE, (1, 2), protocol=47), REPLY), id="GRE"),
        pytest.param(entry(ORIG, attribute(1, b"")), id="no addresses in the reply"),
        pytest.param(message(ENTRY, bytes(4) + attribute(1, ORIG)), id="no reply"),
        pytest.param(entry(ct_tuple(bytes(16), bytes(16), (1, 2)), REPLY), id="another family"),
        pytest.param(entry(ORIG + attribute(3, b"\0\5"), REPLY), id="zone of one direction"),
        pytest.param(message(ENTRY), id="empty"),
    ],
)
def test_an_entry_that_cannot_belong_to_a_service_is_skipped(raw: bytes) -> None:
    assert conntrack.parse(Family.V4, raw) is None


class FakeNetlinkSocket:
    """A fake for the ``NetlinkSocket`` class.

    Each constructor argument scripts one call to ``dump``: it lists the replies to yield and the
    errors to raise.
    """

    def __init__(self, *scripts: list[bytes | Exception]) -> None:
        self.scripts = list(scripts)
        self.filtered: list[bool] = []

    def __call__(self) -> FakeNetlinkSocket:
        return self

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def dump(self, _: str, __: int, ___: int, body: bytes = b"") -> Iterator[bytes]:
        self.filtered.append(bool(body))
        for answer in self.scripts.pop(0):
            if isinstance(answer, Exception):
                raise answer
            yield answer


@pytest.fixture(name="fake_dumps")
def _fake_dumps(monkeypatch: pytest.MonkeyPatch) -> Callable[..., FakeNetlinkSocket]:
    """Return a function that makes the conntrack module receive the given scripted dumps."""

    def install(*scripts: list[bytes | Exception]) -> FakeNetlinkSocket:
        table = FakeNetlinkSocket(*scripts)
        monkeypatch.setattr(conntrack, "NetlinkSocket", table)
        return table

    return install


def test_a_kernel_without_ctnetlink_is_unsupported(
    fake_dumps: Callable[..., FakeNetlinkSocket],
) -> None:
    """The kernel returns EINVAL for an nfnetlink subsystem that it doesn't have."""
    fake_dumps([NetlinkError("no table", errno.EINVAL)])
    with pytest.raises(UnsupportedError, match="CONFIG_NF_CT_NETLINK"):
        list(conntrack.connections(Family.V4))


def encoded(family: int, *attributes: tuple[str, Any]) -> bytes:
    """Encode conntrack attributes with pyroute2, stripping the nlmsghdr and nfgenmsg headers."""
    message = nfct_msg()
    message["nfgen_family"] = family
    message["attrs"] = list(attributes)
    message.encode()
    return bytes(message.data[20:])


def test_protocol_filter_encoding_matches_pyroute2() -> None:
    """A request to dump only UDP entries has two attributes.

    One is a conntrack tuple with protocol 17 (UDP). The other tells the kernel to filter by the
    protocol in that tuple.
    """
    wanted = NFCTAttrTuple(family=socket.AF_INET, proto=17)
    attrs = wanted.attrs()  # also sets wanted.flags
    flags = [("CTA_FILTER_ORIG_FLAGS", wanted.flags), ("CTA_FILTER_REPLY_FLAGS", 0)]

    assert conntrack._tuple_filter("udp") == encoded(
        socket.AF_INET,
        ("CTA_TUPLE_ORIG", {"attrs": attrs}),
        ("CTA_FILTER", {"attrs": flags}),
    )
