"""Detect when another program modifies nftables tables, including those of iptables-nft.

The monitor subscribes to the kernel's netlink notifications of ruleset changes. A socket filter
drops those about other tables, so they neither cost time nor fill the receive buffer.

The socket is closed while onenth writes a large transaction, because the kernel allocates a page
for each element's notification as long as anyone listens. That is also why the whole agent shares
one monitor. Afterward, the ruleset's generation ID, which every transaction increments, shows
whether anyone else wrote in the meantime. If so, their notifications count as lost.

The socket is opened on first use, in the calling thread's network namespace. Nothing here is
thread-safe. The message format is defined in ``linux/netfilter/nf_tables.h``.
"""

from __future__ import annotations

import contextlib
import errno
import socket
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from agent import logs
from agent.kernel.netlink import FAMILIES, HEADER, NETLINK_NETFILTER, SOL_NETLINK, messages, values
from agent.kernel.nftables_netlink import HOOKS, decode_string, generation
from agent.kernel.table_filter import attach_table_filter
from agent.sync.foreign_changes import ForeignChanges

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from agent.state.model import Family

_NETLINK_ADD_MEMBERSHIP = 1
_NFNLGRP_NFTABLES = 7
_SO_RCVBUFFORCE = 33
_RECEIVE_BUFFER_BYTES = 4 << 20
_MAX_DATAGRAM_BYTES = 1 << 18
#: The socket is closed while onenth writes more than this many lines of rules.
_MAX_LINES = 5000

_NLM_F_EXCL_OR_CREATE = 0x600
_NFT_MSG_NEWTABLE = 0  # also sent when a table's flags change, such as ``dormant``
_NFT_MSG_NEWCHAIN = 3  # also sent when a chain is renamed or its policy changes
_NFT_MSG_DELCHAIN = 5
_NFT_MSG_NEWRULE = 6
_NFT_MSG_DELRULE = 8
_NFT_MSG_NEWSETELEM = 12
_NFT_MSG_DELSETELEM = 14
#: The attribute that holds the table name, in every message about a table or its contents.
_TABLE_ATTRIBUTE = 1
_NFTA_CHAIN_NAME = 3
_NFTA_RULE_CHAIN = 2
_NFTA_SET_ELEM_LIST_SET = 2
#: Maps each chain or rule message type to the attribute that holds the chain name.
_CHAIN_ATTRIBUTES = {
    _NFT_MSG_NEWCHAIN: _NFTA_CHAIN_NAME,
    _NFT_MSG_DELCHAIN: _NFTA_CHAIN_NAME,
    _NFT_MSG_NEWRULE: _NFTA_RULE_CHAIN,
    _NFT_MSG_DELRULE: _NFTA_RULE_CHAIN,
}


class _Notification(NamedTuple):
    kind: int  # an ``NFT_MSG_*`` number
    flags: int
    writer: int  # the netlink port ID of the process that made the change
    family: int
    table: str
    attributes: dict[int, bytes]


class _Received(NamedTuple):
    datagrams: list[bytes]
    is_complete: bool


class TableMonitor:
    """Receives the notifications of both IP families, and passes them to each ``TableWatch``."""

    def __init__(self) -> None:
        self._watches: dict[tuple[int, str], TableWatch] = {}
        self._socket: socket.socket | None = None
        self._has_warned = False

    def add(self, watch: TableWatch, family: Family, tables: Collection[str]) -> None:
        """Send the notifications about ``tables`` to ``watch``."""
        self._watches |= {(FAMILIES[family], table): watch for table in tables}
        self.close()  # the socket's filter is out of date

    def close(self) -> None:
        """Stop receiving notifications. Using the monitor again reopens the socket."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def receive(self) -> _Received:
        """Drain the socket, opening it if needed."""
        if self._socket is None:
            self._open()
            return _Received([], is_complete=False)

        datagrams = []
        is_complete = True
        while True:
            try:
                datagrams.append(self._socket.recv(_MAX_DATAGRAM_BYTES))
            except BlockingIOError:
                return _Received(datagrams, is_complete)
            except OSError as error:
                is_complete = False
                if error.errno != errno.ENOBUFS:  # after an overflow, queued data is still valid
                    self.close()
                    return _Received(datagrams, is_complete)

    def _open(self) -> None:
        try:
            self._socket = _subscribe({table for _, table in self._watches})
        except OSError as error:
            if not self._has_warned:
                text = "cannot monitor nftables for changes, checking the rules periodically"
                logs.get().warning(text, error=str(error))
        self._has_warned = self._socket is None

    def dispatch(self, received: _Received, *, during_own_write: bool = False) -> None:
        """Pass the result of ``receive`` to the watches that it concerns."""
        for datagram in received.datagrams:
            for notification in map(_parse, messages(datagram)):
                if watch := self._watches.get((notification.family, notification.table)):
                    watch.record(notification)
        if not received.is_complete:
            for watch in self._watches.values():
                watch.record_loss(during_own_write=during_own_write)


class TableWatch:
    """Collects other programs' changes to some of one IP family's tables.

    Args:
        chain_prefixes: For tables that are shared with other programs, how the names of the chains
            to report begin. By default, the tables are ours alone, and every change is reported in
            ``ForeignChanges.tables``.
        dynamic_sets: The sets that packets fill. Changes to their elements aren't reported.
    """

    def __init__(
        self,
        monitor: TableMonitor,
        family: Family,
        tables: Collection[str],
        chain_prefixes: tuple[str, ...] = (),
        dynamic_sets: Collection[str] = (),
    ) -> None:
        self._monitor = monitor
        self._prefixes = chain_prefixes
        self._dynamic_sets = dynamic_sets
        self._changes = ForeignChanges()
        #: The latest changes, which may include our own, by the writer's port ID.
        self._recent = defaultdict[int, ForeignChanges](ForeignChanges)
        self._own_pid = -1
        monitor.add(self, family, tables)

    def take_changes(self) -> ForeignChanges:
        """Return what other programs have touched since the last call."""
        self._settle()
        changes = self._changes
        self._changes = ForeignChanges()
        return changes

    @contextlib.contextmanager
    def writing(self, lines: int, transactions: int = 1) -> Iterator[None]:
        """Wrap a write to the watched tables, so that it isn't reported as a foreign change.

        If the block raises, anything that it committed is treated as another program's change.

        Args:
            lines: The number of input lines. The socket is closed during a large write.
            transactions: How many transactions the write will commit.
        """
        before = generation()
        self._settle()
        is_large = lines > _MAX_LINES
        if is_large:
            self._monitor.close()
        committed = 0
        try:
            yield
            committed = transactions
        finally:
            # If the generation ID rose by exactly the number of our own transactions, nobody else
            # wrote, so it doesn't matter what the notifications say or whether any were lost.
            received = self._monitor.receive()
            if before is None or generation() != before + committed:
                self._monitor.dispatch(received, during_own_write=True)
                if committed and not is_large:
                    self.discard_own_write()

    def identify_writer(self, pid: int) -> None:
        """Say which child process made the write that ``writing`` is currently wrapping."""
        self._own_pid = pid

    def discard_own_write(self) -> None:
        """Discard our own share of the changes since ``take_changes`` or ``writing``.

        A process's first netlink socket gets its PID as the port ID, unless that is taken (see
        netlink(7)). Failing that, we only know that our process is one of the writers.
        """
        self._monitor.dispatch(self._monitor.receive())
        if self._own_pid in self._recent:
            del self._recent[self._own_pid]
        elif len(self._recent) == 1:
            self._recent.clear()

    def _settle(self) -> None:
        """Attribute all changes so far to other programs."""
        self._monitor.dispatch(self._monitor.receive())
        while self._recent:
            self._changes.update(self._recent.popitem()[1])

    def record_loss(self, *, during_own_write: bool) -> None:
        """Note that notifications may have been lost."""
        self._changes.is_incomplete = True
        self._changes.is_loss_unexplained |= not during_own_write

    def record(self, notification: _Notification) -> None:
        """Note a change to one of the watched tables."""
        kind, flags, writer, _, table, attributes = notification
        is_element = kind in {_NFT_MSG_NEWSETELEM, _NFT_MSG_DELSETELEM}
        if is_element and decode_string(attributes[_NFTA_SET_ELEM_LIST_SET]) in self._dynamic_sets:
            return

        if not self._prefixes or kind == _NFT_MSG_NEWTABLE:
            self._recent[writer].tables.add(table)
        elif kind in _CHAIN_ATTRIBUTES:
            chain = decode_string(attributes.get(_CHAIN_ATTRIBUTES[kind], b""))
            if chain.startswith(self._prefixes):
                self._recent[writer].chains.add((table, chain))

            # A rename carries only the new name, so it could be one of our chains. Before Linux
            # 5.15, notifications have no flags, which makes every new chain look like a rename.
            is_update = kind == _NFT_MSG_NEWCHAIN and not flags & _NLM_F_EXCL_OR_CREATE
            if is_update and chain not in HOOKS:
                self._recent[writer].is_incomplete = True


def _subscribe(tables: Collection[str]) -> socket.socket:
    """Return a nonblocking socket for notifications about ``tables``, or raise OSError."""
    monitor = socket.socket(
        socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, NETLINK_NETFILTER
    )
    # The filter is only an optimization, since ``dispatch`` also skips unwatched tables.
    with contextlib.suppress(OSError):
        attach_table_filter(monitor, tables)
    # Without CAP_NET_ADMIN in the initial user namespace, the buffer keeps its default size.
    with contextlib.suppress(OSError):
        monitor.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER_BYTES)
    try:
        monitor.bind((0, 0))  # the kernel sends no notifications to an unbound socket
        monitor.setsockopt(SOL_NETLINK, _NETLINK_ADD_MEMBERSHIP, _NFNLGRP_NFTABLES)
    except OSError:
        monitor.close()
        raise
    return monitor


def _parse(message: bytes) -> _Notification:
    _, message_type, flags, _, writer = HEADER.unpack_from(message)
    kind = message_type & 0xFF  # the high byte is the subsystem
    attributes = values(message)
    table = decode_string(attributes.get(_TABLE_ATTRIBUTE, b""))
    return _Notification(kind, flags, writer, message[HEADER.size], table, attributes)
