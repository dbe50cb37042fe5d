"""Do what takes a request or a message per IP set or member, of which there can be thousands.

pyroute2 needs 0.1 to 0.3 ms for each, and so only swaps and empties sets. The format is defined
in ``linux/netfilter/ipset/ip_set.h``. Requests go to this thread's network namespace.

All functions raise KernelError if a request fails.
"""

import errno
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_IPSET, ipset

from agent.addresses import Family
from agent.errors import KernelError, NetlinkError, as_kernel_error
from agent.linux.netlink import (
    FAMILIES,
    NetlinkSocket,
    attribute,
    decode_string,
    messages,
    nested_values,
    string,
    value,
    values,
)

#: The errors for a set that a rule uses, or that another program is listing.
BUSY_ERRORS = (ipset.IPSET_ERR_BUSY, errno.EBUSY)

#: Exists if the ``ip_set`` module is loaded or built in. Any request would load it.
_MODULE = Path("/sys/module/ip_set")
#: Set once this process has created a set, as a container may not show the module.
_HAS_CREATED = threading.Event()
_CREATE = NFNL_SUBSYS_IPSET << 8 | ipset.IPSET_CMD_CREATE
_DESTROY = NFNL_SUBSYS_IPSET << 8 | ipset.IPSET_CMD_DESTROY
_LIST = NFNL_SUBSYS_IPSET << 8 | ipset.IPSET_CMD_LIST
_HEADER = NFNL_SUBSYS_IPSET << 8 | ipset.IPSET_CMD_HEADER
_ADD = NFNL_SUBSYS_IPSET << 8 | ipset.IPSET_CMD_ADD
_PROTOCOL = attribute(1, b"\6")  # the oldest version that every kernel speaks
_BIG_ENDIAN = 0x4000  # a flag in an attribute's type
#: Revision 0 of a set's type. An older ipset binary, such as Calico's, fails to list all sets if
#: one has a newer revision than it knows (projectcalico/calico#8372).
_OLDEST = attribute(4, b"\0")
#: The buckets are the only limit. At this one, every packet would scan the set, and be logged.
_MAX_MEMBERS = 1 << 24

_NAME = 2
_TYPE = 3
_FAMILY = 5
_FLAGS = 6
_DATA = 7
_MEMBERS = 8
_LINE_NUMBER = 9
_DATA_IP = 1
_DATA_TIMEOUT = 6
_DATA_BUCKETS = 18
_DATA_MAX_MEMBERS = 19
_DATA_MEMBERS = 24
_DATA_REFERENCES = 25


class SetUsage(NamedTuple):
    """The size of a set's hash table, its number of members, and how many rules name it."""

    buckets: int
    members: int
    references: int


def names() -> list[str]:
    """Return the names of all sets."""
    if not _may_have_sets():
        return []
    body = _PROTOCOL + _number(_FLAGS, ipset.IPSET_FLAG_LIST_SETNAME)
    with NetlinkSocket() as channel:
        dump = channel.dump_all("listing IP sets", 0, _LIST, body)
    return [decode_string(value(message, _NAME)) for message in messages(dump)]


def existing(candidates: Sequence[str]) -> list[str]:
    """Return those of a few names that sets have. Unlike ``names``, this reads no other set."""
    if not _may_have_sets():
        return []
    with NetlinkSocket() as channel:
        bodies = [_PROTOCOL + string(_NAME, name) for name in candidates]
        replies = channel.look_up("looking up IP sets", 0, _HEADER, bodies)
    return [decode_string(value(reply, _NAME)) for reply in replies]


def _may_have_sets() -> bool:
    with as_kernel_error("checking for the ip_set module"):
        return _HAS_CREATED.is_set() or _MODULE.exists()


def usages(is_wanted: Callable[[str], object]) -> dict[str, SetUsage]:
    """Describe each set whose name ``is_wanted`` accepts.

    The kernel refuses to swap or destroy a set while it counts the members. One dump of all sets is
    five times faster than a request for each, but would make other programs fail now and then.
    """
    listed = names()
    selectors = [string(_NAME, name) for name in listed if is_wanted(name)]
    if not selectors:
        return {}
    request = _PROTOCOL + _number(_FLAGS, ipset.IPSET_FLAG_LIST_HEADER)
    dumps = []
    with NetlinkSocket() as channel:
        for selector in [b""] if len(selectors) == len(listed) else selectors:
            try:
                dumps.append(channel.dump_all("listing IP sets", 0, _LIST, request + selector))
            except NetlinkError as error:
                if error.number != errno.ENOENT:
                    raise

    found = {}
    for item in map(values, messages(b"".join(dumps))):
        if is_wanted(name := decode_string(item[_NAME])):
            header = values(item[_DATA], 0)
            kinds = _DATA_BUCKETS, _DATA_MEMBERS, _DATA_REFERENCES
            found[name] = SetUsage(*(int.from_bytes(header.get(kind, b"")) for kind in kinds))
    return found


def create(family: Family, buckets: Mapping[str, int], *, timeout: int) -> dict[str, KernelError]:
    """Create ``hash:ip`` sets of these sizes, and return the error for each that failed.

    A set that exists stays as it is, if it is of the same kind. ``timeout`` is the default for its
    members, in seconds.
    """
    kind = string(_TYPE, "hash:ip") + attribute(_FAMILY, bytes([FAMILIES[family]])) + _OLDEST
    limits = _number(_DATA_MAX_MEMBERS, _MAX_MEMBERS) + _number(_DATA_TIMEOUT, timeout)
    errors = {}
    with NetlinkSocket() as channel:
        for name, size in buckets.items():
            data = attribute(_DATA, _number(_DATA_BUCKETS, size), limits, nested=True)
            body = _PROTOCOL + string(_NAME, name) + kind + data
            try:
                channel.request(f"creating IP set {name}", 0, _CREATE, body)
            except KernelError as error:
                errors[name] = error
            else:
                _HAS_CREATED.set()
    return errors


def destroy(unwanted: Iterable[str]) -> None:
    """Destroy sets, and skip those that are busy or already gone."""
    with NetlinkSocket() as channel:
        for name in unwanted:
            body = _PROTOCOL + string(_NAME, name)
            try:
                channel.request(f"destroying IP set {name}", 0, _DESTROY, body)
            except NetlinkError as error:
                if error.number not in {errno.ENOENT, *BUSY_ERRORS}:
                    raise


def _number(kind: int, number: int) -> bytes:
    return attribute(kind | _BIG_ENDIAN, number.to_bytes(4, "big"))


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
    seconds = fields.get(_DATA_TIMEOUT)  # missing if the set has no timeouts
    timeout = attribute(_DATA_TIMEOUT | _BIG_ENDIAN, seconds) if seconds else b""
    return attribute(_DATA, ip, timeout, nested=True)
