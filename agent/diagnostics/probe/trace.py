"""Receive the kernel's trace of packets that have ``nftrace`` set.

nftables, including iptables-nft, sends its events to a netlink multicast group. iptables-legacy
honors the same flag, but writes to the IP family's default logger, which we point at NFLOG group 0.
One socket receives both, so the events arrive in the order in which they happened.

The message formats are defined in ``linux/netfilter/nf_tables.h`` and ``nfnetlink_log.h``.
"""

import contextlib
import errno
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.addresses import Family
from agent.diagnostics.probe.packets import Headers, decode
from agent.errors import KernelError, as_kernel_error
from agent.linux import netlink
from agent.linux.netlink import decode_string
from agent.linux.sysctl import read_int

#: The names that nft uses for the ``NFPROTO_*`` numbers.
_TABLE_FAMILIES = {1: "inet", 2: "ip", 5: "netdev", 7: "bridge", 10: "ip6"}
#: The ``NF_*`` verdicts that end a packet's trace, at least for now.
DROP, STOLEN, QUEUE = 0, 2, 3
_VERDICT_MASK = 0xFF

_NFNLGRP_NFTRACE = 9
_SO_RCVBUFFORCE = 33
_RECEIVE_BUFFER_BYTES = 8 << 20
_MAX_DATAGRAM_BYTES = 1 << 16
#: Keeps a flood of events from holding up the caller.
_MAX_EVENTS_PER_READ = 5000
_NLMSG_ERROR = 2
_REQUEST_WITH_ACK = 0x05

_NFT_MSG_TRACE = 0x0A11
_TABLE, _CHAIN, _RULE_HANDLE, _VERDICT, _TRACE_ID = 1, 2, 3, 5, 6
_NETWORK_HEADER, _TRANSPORT_HEADER, _IIF, _OIF, _MARK, _POLICY = 8, 9, 10, 12, 14, 16
_VERDICT_CODE = 1

_NFULNL_MSG_PACKET, _NFULNL_MSG_CONFIG = 0x0400, 0x0401
_LOG_MARK, _LOG_IIF, _LOG_OIF, _LOG_PAYLOAD, _LOG_PREFIX = 2, 4, 5, 9, 10
_CFG_COMMAND, _CFG_MODE, _CFG_THRESHOLD = 1, 2, 5
_BIND, _PF_BIND, _PF_UNBIND = b"\1", b"\3", b"\4"
#: Copy the first 128 bytes of each packet (NFULNL_COPY_PACKET), and send each message at once.
_LOG_SETTINGS = netlink.attribute(_CFG_MODE, struct.pack("!IBx", 128, 2)) + netlink.attribute(
    _CFG_THRESHOLD, struct.pack("!I", 1)
)
#: Only one process can read an NFLOG group, so wait this long for a concurrent run to finish.
_BIND_SECONDS = 6.0
_LEGACY_TABLES = {Family.V4: "ip_tables_names", Family.V6: "ip6_tables_names"}


class Event(NamedTuple):
    """A rule that matched a traced packet, or a chain policy that applied to it.

    Attributes:
        family: The table's family as nft spells it, such as ``ip`` or ``inet``.
        rule: The rule's handle, or 0 for a policy. With iptables-legacy, it is the rule's position,
            and a policy comes after the last rule.
        verdict: An ``NF_*`` number. None with iptables-legacy, which doesn't report it.
        headers: The packet as it was when it entered the base chain.
        iif, oif: The indexes of the incoming and outgoing interfaces, or 0.
    """

    family: str
    table: str
    chain: str
    rule: int
    verdict: int | None
    headers: Headers
    iif: int
    oif: int
    mark: int

    @property
    def is_legacy(self) -> bool:
        """Whether the event is from iptables-legacy."""
        return self.verdict is None


class TraceSocket(contextlib.ExitStack):
    """Receives trace events in the calling thread's network namespace, in a ``with`` block."""

    def __init__(self) -> None:
        super().__init__()
        self._unread: deque[bytes] = deque()
        #: The headers and interfaces of each packet, by trace ID.
        self._packets: dict[int, tuple[Headers, int, int]] = {}

    def open(self) -> None:
        """Start receiving the events of nftables. Raises KernelError on failure."""
        with as_kernel_error("subscribing to traces"):
            self._socket = self.enter_context(
                socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, netlink.NETLINK_NETFILTER)
            )
            with contextlib.suppress(PermissionError):  # in a user namespace
                self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER_BYTES)
            self._socket.bind((0, 1 << (_NFNLGRP_NFTRACE - 1)))
            self._socket.connect((0, 0))  # accept messages only from the kernel

    def read(self, timeout: float) -> Iterator[Event]:
        """Yield the events that are waiting, or that arrive first within ``timeout`` seconds.

        Raises:
            KernelError: Events were lost, so the traces can't be trusted.
        """
        for _ in range(_MAX_EVENTS_PER_READ):
            if not (self._unread or select.select([self._socket], [], [], timeout)[0]):
                return
            timeout = 0
            message = self._unread.popleft() if self._unread else self._receive()
            kind = netlink.HEADER.unpack_from(message)[1]
            decoders = {_NFT_MSG_TRACE: self._nftables_event, _NFULNL_MSG_PACKET: _legacy_event}
            if kind in decoders and (event := decoders[kind](message)):
                yield event

    def _receive(self) -> bytes:
        """Return the next datagram's first message, and add any others to ``_unread``."""
        try:
            first, *others = netlink.messages(self._socket.recv(_MAX_DATAGRAM_BYTES))
        except OSError as error:
            raise KernelError(f"trace events were lost: {error.strerror}") from error
        self._unread.extend(others)
        return first

    def _nftables_event(self, message: bytes) -> Event | None:
        attributes = netlink.values(message)

        def number(kind: int) -> int:
            return int.from_bytes(attributes.get(kind, b""))

        # Only the first event in each base chain includes the packet.
        trace_id = number(_TRACE_ID)
        if _NETWORK_HEADER in attributes:
            self._packets.pop(trace_id, None)
            packet = attributes[_NETWORK_HEADER] + attributes.get(_TRANSPORT_HEADER, b"")
            if headers := decode(packet):
                self._packets[trace_id] = headers, number(_IIF), number(_OIF)
        if trace_id not in self._packets:
            return None

        code = attributes.get(_POLICY) or netlink.values(attributes[_VERDICT], 0)[_VERDICT_CODE]
        return Event(
            _TABLE_FAMILIES.get(message[netlink.HEADER_SIZE], "unknown"),
            decode_string(attributes[_TABLE]),
            decode_string(attributes[_CHAIN]),
            number(_RULE_HANDLE),
            int.from_bytes(code) & _VERDICT_MASK,
            *self._packets[trace_id],
            number(_MARK),
        )

    def add_legacy(self, families: Collection[Family]) -> str:
        """Also receive iptables-legacy's events, if it has tables. Return the reason on failure.

        This takes over the default logger, and afterward restores it if /proc/sys is writable.
        """
        families = list(filter(_has_legacy, families))
        if not families:
            return ""
        if read_int("net/netfilter/nf_conntrack_log_invalid"):
            return "that would replace the logger that nf_conntrack_log_invalid uses"

        deadline = time.monotonic() + _BIND_SECONDS
        while error := self._configure_log(
            0, netlink.attribute(_CFG_COMMAND, _BIND) + _LOG_SETTINGS
        ):
            if error not in {errno.EPERM, errno.EBUSY}:
                return "this kernel has no nfnetlink_log"
            if time.monotonic() > deadline:
                return "another program is reading NFLOG group 0"
            time.sleep(0.1)

        for number in (netlink.FAMILIES[family].value for family in families):
            setting = Path(f"/proc/sys/net/netfilter/nf_log/{number}")
            if (logger := setting.read_text("ascii")).strip() != "nfnetlink_log":
                self._configure_log(number, netlink.attribute(_CFG_COMMAND, _PF_BIND))
                self.callback(self._restore_logger, number, setting, logger)
        return ""

    def _restore_logger(self, family: int, setting: Path, logger: str) -> None:
        try:
            setting.write_text(logger, "ascii")
        except OSError:
            self._send_log_config(family, netlink.attribute(_CFG_COMMAND, _PF_UNBIND))

    def _configure_log(self, family: int, body: bytes) -> int:
        """Send a request about NFLOG group 0, and return the errno in the reply, or 0."""
        self._send_log_config(family, body)
        while netlink.HEADER.unpack_from(message := self._receive())[1] != _NLMSG_ERROR:
            self._unread.clear()  # these events belong to other runs
        (error,) = struct.unpack_from("=i", message, netlink.HEADER_SIZE)
        return -int(error)

    def _send_log_config(self, family: int, body: bytes) -> None:
        length = netlink.ATTRIBUTES_OFFSET + len(body)
        header = netlink.HEADER.pack(length, _NFULNL_MSG_CONFIG, _REQUEST_WITH_ACK, 0, 0)
        self._socket.send(header + struct.pack("=B3x", family) + body)


def _legacy_event(message: bytes) -> Event | None:
    """Decode an NFLOG message with a prefix such as ``TRACE: filter:FORWARD:rule:1``."""
    attributes = netlink.values(message)
    prefix = decode_string(attributes.get(_LOG_PREFIX, b""))
    headers = decode(attributes.get(_LOG_PAYLOAD, b""))
    if not prefix.startswith("TRACE: ") or headers is None:
        return None
    table, _, rest = prefix.removeprefix("TRACE: ").strip().partition(":")
    chain, _, position = rest.rsplit(":", 2)
    iif, oif, mark = (
        int.from_bytes(attributes.get(kind, b"")) for kind in (_LOG_IIF, _LOG_OIF, _LOG_MARK)
    )
    family = _TABLE_FAMILIES[message[netlink.HEADER_SIZE]]
    return Event(family, table, chain, int(position), None, headers, iif, oif, mark)


def _has_legacy(family: Family) -> bool:
    path = Path("/proc/thread-self/net", _LEGACY_TABLES[family])
    return path.exists() and bool(path.read_bytes())
