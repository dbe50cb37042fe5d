"""Test for membership in an IP set (see ipset(8)), to evaluate ``-m set`` rules.

The kernel does the lookup just as it would for a packet, honoring CIDRs and ``nomatch`` entries.
The set is never listed, so its size doesn't matter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyroute2 import IPSet
from pyroute2.ipset import PortEntry

from agent.errors import KernelError
from agent.kernel.netlink import FAMILIES
from agent.kernel.pyroute2_query import as_text, query
from agent.state.model import PROTOCOL_NUMBERS, Family

if TYPE_CHECKING:
    from agent.diagnostics.trace.packet import SetEntry

_IP_SET_TYPES = {"hash:ip", "hash:net"}
_IP_PORT_SET_TYPES = {"hash:ip,port", "hash:net,port"}


def is_in_ip_set(name: str, entry: SetEntry) -> bool | None:
    """Return whether the named IP set contains an entry.

    Returns None if we can't tell: the set is unreadable, its type is unsupported, or it needs a
    port and protocol that the entry doesn't supply.
    """
    try:
        return query(
            f"reading IP set {name}", IPSet, lambda sock: _test_membership(sock, name, entry)
        )
    except KernelError:
        return None


def _test_membership(sock: IPSet, name: str, entry: SetEntry) -> bool | None:
    (header,) = sock.headers(name)
    kind = as_text(header.get_attr("IPSET_ATTR_TYPENAME"))
    family = FAMILIES[Family.of(entry.address)]
    if kind in _IP_SET_TYPES:
        return bool(sock.test(name, entry.address, family))
    if kind in _IP_PORT_SET_TYPES and entry.port and entry.protocol in PROTOCOL_NUMBERS:
        port = PortEntry(entry.port, PROTOCOL_NUMBERS[entry.protocol])
        return bool(sock.test(name, (entry.address, port), family, etype="ip,port"))
    return None
