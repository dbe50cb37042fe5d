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
from agent.kernel.nftables_netlink import HOOKS
from agent.modes.iptables.rules import chain_names
from agent.state.model import Family
from agent.sync.foreign_changes import ForeignChanges

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

#: The tables that hold our rules, each with a chain that is never empty. Querying a missing table
#: would create it, but these two exist from the first sync onward.
_TABLES = {"filter": chain_names.FORWARD, "nat": chain_names.SERVICES}
_LEVELS = {Family.V4: socket.IPPROTO_IP, Family.V6: socket.IPPROTO_IPV6}
_LIBC = ctypes.CDLL(None)
_IPT_SO_GET_INFO = 64
#: ``struct ipt_getinfo``: the table name, a bitmask of hooks, the offset of each hook's first rule,
#: the offset of each hook's policy, the number of entries, and the size in bytes.
_INFO = struct.Struct("=32sI5I5III")


class TableSize(NamedTuple):
    """The size in bytes of a table, and of the rules in each of its built-in chains."""

    size: int
    chains: dict[str, int]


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

    _, hooks, *offsets, _, size = _INFO.unpack(info.raw)
    first_rules = offsets[:5]
    policies = offsets[5:]
    chains = {name: policies[n] - first_rules[n] for n, name in enumerate(HOOKS) if hooks >> n & 1}
    return TableSize(size, chains)


class LegacyMonitor:
    """Watches one IP family's filter and nat tables for size changes.

    ``read`` returns the size of the named table, or None if it can't be read.
    """

    def __init__(self, read: Callable[[str], TableSize | None]) -> None:
        self._read = read
        self._sizes: dict[str, TableSize] = {}
        #: How many bytes other programs have added to each table, and could remove again.
        self._added = dict.fromkeys(_TABLES, 0)
        self._changes = ForeignChanges()

    def take_changes(self) -> ForeignChanges:
        """Return the tables that other programs have resized since the last call.

        Chains that may have been flushed are reported too.
        """
        self._poll_sizes()
        changes = self._changes
        self._changes = ForeignChanges()
        return changes

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Wrap one of our own writes, so that its size change isn't reported.

        A built-in chain that has shrunk or is empty afterward is still reported, because another
        program may have flushed it while we were writing.
        """
        self._poll_sizes()
        yield
        for table, before, after in self._read_sizes():
            for chain, size in after.chains.items():
                if size < before.chains[chain] or not size:
                    self._changes.chains.add((table, chain))

    def _poll_sizes(self) -> None:
        for table, before, after in self._read_sizes():
            if after != before:
                self._changes.tables.add(table)
            for chain, size in after.chains.items():
                # Port forwarding scripts flush PREROUTING and refill it right away.
                is_refilled = chain == "PREROUTING" and size > before.chains[chain]
                if size < before.chains[chain] or is_refilled:
                    self._changes.chains.add((table, chain))

            self._added[table] += after.size - before.size
            if self._added[table] < 0 or after.size < before.size / 2:
                self._added[table] = 0
                self._changes.chains.add((table, _TABLES[table]))

    def _read_sizes(self) -> Iterator[tuple[str, TableSize, TableSize]]:
        """Yield each readable table with its previous and current size."""
        for table in _TABLES:
            if current := self._read(table):
                yield table, self._sizes.get(table, current), current
                self._sizes[table] = current
