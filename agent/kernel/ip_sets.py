"""List and copy IP sets, in the calling thread's network namespace.

pyroute2 creates, swaps and destroys sets, but takes 0.1 ms to decode each set or member, and there
can be thousands. The message format is defined in ``linux/netfilter/ipset/ip_set.h``.

All functions raise KernelError if a request fails.
"""

from __future__ import annotations

import errno
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_IPSET, ipset

from agent.kernel.netlink import NetlinkSocket, attribute, messages, nested_values, string, values
from agent.kernel.nftables_netlink import decode_string

if TYPE_CHECKING:
    from collections.abc import Iterator

#: The errors for a set that a rule uses, or that another program is listing.
BUSY_ERRORS = (ipset.IPSET_ERR_BUSY, errno.EBUSY)

#: Exists if the ``ip_set`` module is loaded or built in. Any request would load it.
_MODULE = Path("/sys/module/ip_set")
_LIST = NFNL_SUBSYS_IPSET << 8 | ipset.IPSET_CMD_LIST
_ADD = NFNL_SUBSYS_IPSET << 8 | ipset.IPSET_CMD_ADD
_PROTOCOL = attribute(1, b"\6")  # the oldest version that every kernel speaks
_BIG_ENDIAN = 0x4000  # a flag in an attribute's type

_NAME = 2
_FLAGS = 6
_DATA = 7
_MEMBERS = 8
_LINE_NUMBER = 9
_DATA_IP = 1
_DATA_TIMEOUT = 6
_DATA_BUCKETS = 18
_DATA_MEMBERS = 24
_DATA_REFERENCES = 25


class SetUsage(NamedTuple):
    """The size of a set's hash table, its number of members, and how many rules name it."""

    buckets: int
    members: int
    references: int


def names() -> list[str]:
    """Return the names of all sets."""
    return [decode_string(item[_NAME]) for item in _list(ipset.IPSET_FLAG_LIST_SETNAME, "")]


def usages(prefix: str) -> dict[str, SetUsage]:
    """Describe each set whose name starts with ``prefix``."""
    found = {}
    for item in _list(ipset.IPSET_FLAG_LIST_HEADER, prefix):
        header = values(item[_DATA], 0)
        kinds = _DATA_BUCKETS, _DATA_MEMBERS, _DATA_REFERENCES
        fields = (header.get(kind, b"") for kind in kinds)
        found[decode_string(item[_NAME])] = SetUsage(*map(int.from_bytes, fields))
    return found


def _list(flags: int, prefix: str) -> Iterator[dict[int, bytes]]:
    if not _MODULE.exists():
        return
    body = _PROTOCOL + attribute(_FLAGS | _BIG_ENDIAN, flags.to_bytes(4, "big"))
    with NetlinkSocket() as channel:
        dump = channel.dump_all("listing IP sets", 0, _LIST, body)
    start = prefix.encode()
    items = (values(message) for message in messages(dump) if start in message)
    yield from (item for item in items if item[_NAME].startswith(start))


def copy_members(source: str, target: str) -> None:
    """Add the members of one ``hash:ip`` set to another, each with the time that it has left."""
    action = f"copying IP set {source}"
    head = _PROTOCOL + string(_NAME, target) + attribute(_LINE_NUMBER, bytes(4))
    with NetlinkSocket() as channel:
        dump = channel.dump_all(action, 0, _LIST, _PROTOCOL + string(_NAME, source))
        for item in map(values, messages(dump)):
            if members := list(map(_encode_member, nested_values(item.get(_MEMBERS, b"")))):
                channel.request(action, 0, _ADD, head + attribute(_MEMBERS, *members, nested=True))


def _encode_member(listed: bytes) -> bytes:
    """Encode a listed member again, as the kernel only accepts it with flags for the byte order."""
    fields = values(listed, 0)
    ((version, address),) = values(fields[_DATA_IP], 0).items()
    ip = attribute(_DATA_IP, attribute(version | _BIG_ENDIAN, address), nested=True)
    timeout = attribute(_DATA_TIMEOUT | _BIG_ENDIAN, fields[_DATA_TIMEOUT])
    return attribute(_DATA, ip, timeout, nested=True)
