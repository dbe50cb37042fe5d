"""Query the size of an iptables-legacy table, which takes only microseconds.

The legacy backend doesn't count its commits, so the size is the only cheap sign of a change.

Sizes come from the ``IPT_SO_GET_INFO`` socket option, which returns a ``struct ipt_getinfo`` (see
``linux/netfilter_ipv4/ip_tables.h``). IPv6 uses the same option number and struct layout.
"""

import ctypes
import socket
import struct
from typing import NamedTuple

from agent.addresses import Family
from agent.linux.netlink import FAMILIES
from agent.linux.nftables_netlink import HOOKS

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
    """Query a table's size. Returns None on any error, such as a missing CAP_NET_RAW.

    Querying a table that doesn't exist creates it.
    """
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
