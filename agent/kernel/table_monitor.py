"""Detect when another program modifies nftables tables, including those of iptables-nft.

The monitor subscribes to the kernel's netlink notifications of ruleset changes. Reading them takes
microseconds, whereas rereading a table of 50,000 elements takes 0.1 s. A socket filter drops
notifications about other tables, so they neither cost time nor fill the receive buffer.

The socket is closed while onenth writes a large transaction, because the kernel would allocate a
page for each element's notification. Afterward, the ruleset's generation ID, which every
transaction increments, shows whether anyone else wrote in the meantime. If so, we can't tell what
they changed, so we assume that anything in the watched tables may have changed.

The socket is opened on first use, in the calling thread's network namespace. The message format is
defined in ``linux/netfilter/nf_tables.h``.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import sys
from collections import Counter
from typing import TYPE_CHECKING

from agent.kernel.netlink import FAMILIES, HEADER_SIZE, messages, values
from agent.kernel.nftables_netlink import generation
from agent.kernel.table_filter import attach_table_filter

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from agent.state.model import Family

_NETLINK_NETFILTER = 12
_SOL_NETLINK = 270
_NETLINK_ADD_MEMBERSHIP = 1
_NFNLGRP_NFTABLES = 7
#: The socket is closed while onenth writes more than this many lines of rules.
_MAX_LINES = 5000
#: The attribute that holds the table name, in every message about a table or its contents.
_TABLE_ATTRIBUTE = 1
_NFT_MSG_NEWCHAIN = 3
_NFT_MSG_DELCHAIN = 5
_NFT_MSG_NEWRULE = 6
_NFT_MSG_DELRULE = 8
_NFTA_CHAIN_NAME = 3
_NFTA_RULE_CHAIN = 2
#: Maps each chain or rule message type to the attribute that holds the chain name.
_CHAIN_ATTRIBUTES = {
    _NFT_MSG_NEWCHAIN: _NFTA_CHAIN_NAME,
    _NFT_MSG_DELCHAIN: _NFTA_CHAIN_NAME,
    _NFT_MSG_NEWRULE: _NFTA_RULE_CHAIN,
    _NFT_MSG_DELRULE: _NFTA_RULE_CHAIN,
}
#: Sent when a table is created, and also when its flags change.
_NFT_MSG_NEWTABLE = 0
#: Fields of ``struct nlmsghdr``: the message type, and the netlink port ID of the process that made
#: the change.
_TYPE = slice(4, 6)
_WRITER = slice(12, 16)
_SO_RCVBUFFORCE = 33
_RECEIVE_BUFFER_BYTES = 4 << 20
_MAX_DATAGRAM_BYTES = 1 << 18


class TableMonitor:
    """Tracks other programs' changes to the given tables, in both IP families. Not thread-safe.

    Attributes:
        missed: How many times notifications may have been lost, because the receive buffer
            overflowed or the socket wasn't open.
    """

    def __init__(self, tables: Collection[str], chain_prefixes: tuple[str, ...] = ("",)) -> None:
        """Watch ``tables`` for changes.

        ``take_touched`` only reports *watched chains*: those whose names start with one of
        ``chain_prefixes``. By default, all chains are watched.
        """
        self.missed = 0
        self._tables = {table.encode() + b"\0": table for table in tables}
        self._prefixes = chain_prefixes
        self._changes: Counter[int] = Counter()
        self._touched: dict[int, set[tuple[str, str]]] = {
            number: set() for number in FAMILIES.values()
        }
        self._socket: socket.socket | None = None

    def close(self) -> None:
        """Stop receiving notifications. Using the monitor again reopens the socket."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def changes(self, family: Family) -> int:
        """Return a counter that increases when another program modifies a watched table.

        Lost notifications don't increase it, so check ``missed`` as well.
        """
        self._record(self._receive())
        return self._changes[FAMILIES[family]]

    def take_touched(self, family: Family) -> set[tuple[str, str]]:
        """Return ``(table, chain)`` for each chain that others modified since the last call.

        An empty chain name means that anything in the table may have changed: either notifications
        were lost, or the change wasn't specific to a chain.
        """
        self._record(self._receive())
        touched = self._touched[FAMILIES[family]]
        self._touched[FAMILIES[family]] = set()
        return touched

    @contextlib.contextmanager
    def writing(self, lines: int, transactions: int = 1) -> Iterator[None]:
        """Wrap one run of nft or iptables-restore, so that onenth's own changes aren't reported.

        If the block raises, anything that it committed is treated as another program's change.

        Args:
            lines: The number of input lines. The socket is closed during a large write.
            transactions: How many transactions the run will commit.
        """
        before = generation()
        self._record(self._receive())
        is_large = lines > _MAX_LINES
        if is_large:
            self.close()
        try:
            yield
        except BaseException:
            if is_large:
                self._open()
                if before is None or generation() != before:
                    self._record([None])
            raise
        if is_large:
            self._open()

        # If the generation ID rose by exactly the number of our own transactions, nobody else
        # wrote, and the notifications can be discarded.
        datagrams = [None, *self._receive()] if is_large else self._receive()
        if before is None or generation() != before + transactions:
            self._record(datagrams, includes_own=not is_large)

    def _open(self) -> None:
        monitor = socket.socket(
            socket.AF_NETLINK,
            socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK,
            _NETLINK_NETFILTER,
        )
        # The filter is only an optimization, since _parse also skips unwatched tables.
        with contextlib.suppress(OSError):
            attach_table_filter(monitor, self._tables.values())
        # Without CAP_NET_ADMIN in the initial user namespace, the buffer keeps its default size.
        with contextlib.suppress(OSError):
            monitor.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER_BYTES)
        try:
            monitor.bind((0, 0))  # the kernel sends no notifications to an unbound socket
            monitor.setsockopt(_SOL_NETLINK, _NETLINK_ADD_MEMBERSHIP, _NFNLGRP_NFTABLES)
        except OSError:
            monitor.close()
        else:
            self._socket = monitor

    def _receive(self) -> list[bytes | None]:
        """Drain the socket, opening it if needed. A None item marks possibly lost notifications."""
        datagrams: list[bytes | None] = []
        if self._socket is None:
            self._open()
            datagrams.append(None)
        while self._socket is not None:
            try:
                datagrams.append(self._socket.recv(_MAX_DATAGRAM_BYTES))
            except BlockingIOError:
                break
            except OSError as error:
                datagrams.append(None)
                if error.errno != errno.ENOBUFS:  # after an overflow, queued data is still valid
                    self.close()
        return datagrams

    def _record(self, datagrams: Iterable[bytes | None], *, includes_own: bool = False) -> None:
        """Update the change counters and the modified chains from a batch of notifications.

        ``includes_own`` means that the batch includes notifications about onenth's own write. In
        that case, if a single process made all the changes to watched chains, we assume that it was
        our nft or iptables-restore, and ignore its changes.
        """
        by_writer: dict[tuple[bytes, int], set[tuple[str, str]]] = {}
        for data in datagrams:
            if data is None:
                self._record_loss()
            elif self._may_touch(data):
                for writer, family, table, chain in self._parse(data):
                    touched = by_writer.setdefault((writer, family), set())
                    if chain is not None and (not chain or chain.startswith(self._prefixes)):
                        touched.add((table, chain))
            elif any(table in data for table in self._tables):
                # The datagram mentions a watched table, but no watched chain. To avoid parsing it
                # just for its IP family, count a change in both families.
                self._changes.update(self._touched.keys())

        writers = {writer for (writer, _), touched in by_writer.items() if touched}
        own = writers if includes_own and len(writers) == 1 else set()
        for (writer, family), touched in by_writer.items():
            if writer not in own:
                self._changes[family] += 1
                self._touched[family] |= touched

    def _may_touch(self, data: bytes) -> bool:
        """Cheaply check whether a datagram might concern a watched chain or a table's flags."""
        if any(prefix.encode() in data for prefix in self._prefixes):
            return True
        return any(_message_type(message) == _NFT_MSG_NEWTABLE for message in messages(data))

    def _record_loss(self) -> None:
        self.missed += 1
        for touched in self._touched.values():
            touched.update((table, "") for table in self._tables.values())

    def _parse(self, data: bytes) -> Iterator[tuple[bytes, int, str, str | None]]:
        """Yield ``(writer's port ID, family, table, chain)`` for each message on a watched table.

        If a message isn't about a chain or rule (a set update, for example), ``chain`` is:

        - "", meaning "any chain", if all chains are watched. NFT_MSG_NEWTABLE also gives "",
          because a table flag such as ``dormant`` affects every chain.
        - None, meaning "no watched chain", otherwise.
        """
        for message in messages(data):
            family = message[HEADER_SIZE]
            attributes = values(message)
            table = self._tables.get(attributes.get(_TABLE_ATTRIBUTE, b""))
            if table and family in self._touched:
                yield (
                    message[_WRITER],
                    family,
                    table,
                    self._chain(_message_type(message), attributes),
                )

    def _chain(self, kind: int, attributes: dict[int, bytes]) -> str | None:
        if kind in _CHAIN_ATTRIBUTES:
            return (
                attributes.get(_CHAIN_ATTRIBUTES[kind], b"").rstrip(b"\0").decode(errors="replace")
            )
        watches_all_chains = "" in self._prefixes
        return "" if kind == _NFT_MSG_NEWTABLE or watches_all_chains else None


def _message_type(message: bytes) -> int:
    """Return a message's ``NFT_MSG_*`` type, without the subsystem ID in the high byte."""
    return int.from_bytes(message[_TYPE], sys.byteorder) & 0xFF
