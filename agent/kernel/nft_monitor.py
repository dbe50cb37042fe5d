"""Notice when another program changes onenth's nftables tables.

The kernel announces each change of a ruleset to all sockets that subscribe to them. Reading the
announcements takes microseconds, and reading a table of 50,000 elements 0.1 s.

The monitor is closed while onenth writes, because the kernel would announce every element. The
generation of the ruleset then shows whether another program changed anything at the same time.
All of it belongs to the network namespace of the calling thread.

Messages and attributes: ``linux/netfilter/nf_tables.h``.
"""

from __future__ import annotations

import contextlib
import socket
import sys
from collections import Counter
from typing import TYPE_CHECKING

from agent.kernel.netlink import FAMILIES, HEADER_SIZE, messages, values
from agent.kernel.nftables_netlink import generation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.state.model import Family

_NETFILTER, _SOL_NETLINK, _ADD_MEMBERSHIP = 12, 270, 1
_GROUP_NFTABLES = 7
_SUBSYSTEM = 10
#: The table's name is the first attribute of every message about a table or a part of it.
_TABLE = 1
_SO_RCVBUFFORCE = 33
_BUFFER = 4 << 20
_DATAGRAM = 1 << 18


class TableMonitor:
    """Counts changes of a table by other programs, for all families. Owned by one thread."""

    def __init__(self, table: str) -> None:
        self._table = table.encode() + b"\0"
        self._changes: Counter[int] = Counter()
        self._socket: socket.socket | None = None
        self._open()

    def close(self) -> None:
        """Close the monitor; changes until it is opened again count as one."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def changes(self, family: Family) -> int:
        """Return a number that rises when another program may have changed the table."""
        self._read()
        return self._changes[FAMILIES[family]]

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Ignore one change: the transaction that the caller writes.

        If the body raises an error, the kernel has not accepted the transaction.
        """
        before, own = generation(), 1
        self._read()
        self.close()
        try:
            yield
        except BaseException:
            own = 0
            raise
        finally:
            self._open()
            after = generation()
            if before is None or after is None or after != before + own:
                self._count_all()

    def _open(self) -> None:
        monitor = socket.socket(
            socket.AF_NETLINK,
            socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK,
            _NETFILTER,
        )
        try:
            monitor.bind((0, 0))  # the kernel sends no announcements to an unbound socket
            monitor.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, _GROUP_NFTABLES)
            with contextlib.suppress(OSError):  # needs CAP_NET_ADMIN in the first user namespace
                monitor.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER)
        except OSError:
            monitor.close()
            self._count_all()
        else:
            self._socket = monitor

    def _count_all(self) -> None:
        """Count a change of unknown extent."""
        self._changes.update(FAMILIES.values())

    def _read(self) -> None:
        """Read the announcements since the last call."""
        if self._socket is None:
            self._open()  # it could not be opened before: anything may have changed since
            self._count_all()
        while self._socket is not None:
            try:
                data = self._socket.recv(_DATAGRAM)
            except BlockingIOError:
                return
            except OSError:  # the kernel dropped announcements, since the buffer was full
                self._count_all()
                self.close()
                self._open()
                return
            if self._table in data:
                self._take(data)

    def _take(self, data: bytes) -> None:
        """Count a change for each family whose table the messages name."""
        for message in messages(data):
            kind = int.from_bytes(message[4:6], sys.byteorder)
            if kind >> 8 == _SUBSYSTEM and values(message).get(_TABLE) == self._table:
                self._changes[message[HEADER_SIZE]] += 1
