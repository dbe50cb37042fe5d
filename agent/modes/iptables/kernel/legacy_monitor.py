"""Detect other programs' changes to iptables-legacy tables by polling the table sizes.

The legacy backend has no change notifications, but querying a table's size takes only microseconds.
A change that doesn't affect the size goes unnoticed until a periodic audit finds it.

Sizes come from the ``IPT_SO_GET_INFO`` socket option, which returns a ``struct ipt_getinfo`` (see
``linux/netfilter_ipv4/ip_tables.h``). IPv6 uses the same option number and struct layout.
"""

from __future__ import annotations

import contextlib
import ctypes
import socket
import struct
from typing import TYPE_CHECKING, NamedTuple

from agent.kernel.netlink import FAMILIES
from agent.state.model import Family
from agent.sync.foreign_changes import ForeignChanges

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

#: The tables that hold our rules. Querying a missing table would create it, but these two exist
#: from the first sync onward.
_TABLES = ("filter", "nat")
_LEVELS = {Family.V4: socket.IPPROTO_IP, Family.V6: socket.IPPROTO_IPV6}
_LIBC = ctypes.CDLL(None)
_IPT_SO_GET_INFO = 64
#: ``struct ipt_getinfo``: the table name, a bitmask of hooks, the offset of each hook's first rule,
#: the offset of each hook's policy, the number of entries, and the size in bytes.
_INFO = struct.Struct("=32sI5I5III")
_OUTPUT_HOOK = 3


class TableSize(NamedTuple):
    """A table's size in bytes, and whether it appears to have been flushed.

    ``is_flushed`` means that the OUTPUT chain is empty, although it should contain onenth's jumps.
    """

    size: int
    is_flushed: bool


def read_size(family: Family, table: str) -> TableSize | None:
    """Query a table's size. Returns None on any error, such as a missing CAP_NET_RAW."""
    # The table name is passed in through the result buffer. socket.getsockopt() doesn't support
    # that, so call libc directly.
    info = ctypes.create_string_buffer(table.encode(), _INFO.size)
    length = ctypes.c_uint32(_INFO.size)
    try:
        raw = socket.socket(FAMILIES[family], socket.SOCK_RAW, socket.IPPROTO_RAW)
    except OSError:
        return None
    with raw:
        if _LIBC.getsockopt(
            raw.fileno(), _LEVELS[family], _IPT_SO_GET_INFO, info, ctypes.byref(length)
        ):
            return None

    _, _, *offsets, _, size = _INFO.unpack(info.raw)
    first_rules = offsets[:5]
    policies = offsets[5:]
    return TableSize(size, is_flushed=first_rules[_OUTPUT_HOOK] == policies[_OUTPUT_HOOK])


class LegacyMonitor:
    """Watches one IP family's filter and nat tables for size changes.

    ``read`` returns the size of the named table, or None if it can't be read.
    """

    def __init__(self, read: Callable[[str], TableSize | None]) -> None:
        self._read = read
        self._sizes: dict[str, int] = {}
        self._changes = ForeignChanges()

    def take_changes(self) -> ForeignChanges:
        """Return the tables that other programs have resized since the last call.

        If a table seems to have been flushed, its OUTPUT chain is reported too.
        """
        self._poll_sizes()
        changes = self._changes
        self._changes = ForeignChanges()
        return changes

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Wrap one of our own writes, so that its size change isn't reported.

        A table that looks flushed afterward is still reported, because another program may have
        flushed it while we were writing.
        """
        self._poll_sizes()
        yield
        for table in _TABLES:
            if current := self._read(table):
                self._sizes[table] = current.size
                if current.is_flushed:
                    self._changes.chains.add((table, "OUTPUT"))

    def _poll_sizes(self) -> None:
        for table in _TABLES:
            if current := self._read(table):
                before = self._sizes.get(table, current.size)
                self._sizes[table] = current.size
                if current.size != before:
                    self._changes.tables.add(table)
                    # A firewall that reloads its rules may already have refilled OUTPUT.
                    if current.is_flushed or current.size < before / 2:
                        self._changes.chains.add((table, "OUTPUT"))
