"""Look up individual routes in the kernel, like ``ip route get``.

Lookups by destination IP use our own netlink client. Thousands of them would take seconds with
pyroute2. The message format is defined in ``linux/rtnetlink.h``.
"""

import errno
import socket
import sys
from collections.abc import Iterable

from pyroute2 import IPRoute

from agent.addresses import Family, canonical_addresses
from agent.errors import KernelError, NetlinkError
from agent.linux.interface_addresses import interface_names
from agent.linux.netlink import ATTRIBUTES_OFFSET, FAMILIES, NetlinkSocket, attribute, values
from agent.linux.pyroute2_query import query

#: How the kernel reports that reverse path filtering would drop a packet: EXDEV before Linux 6.14,
#: and EINVAL from then on.
_RP_FILTER_ERRNOS = {errno.EXDEV, errno.EINVAL}
_RTM_GETROUTE = 26
#: The last 8 bytes of ``struct rtmsg``, zeroed to match any routing table and route type.
#: ``NetlinkSocket`` fills in the first 4.
_ANY_ROUTE = bytes(8)
_RTA_DST = 1
_RTA_OIF = 4
_RTA_PREFSRC = 7


def egress_interfaces(addresses: Iterable[str]) -> dict[str, str | None]:
    """Map each destination IP to its outgoing interface's name, or to None if there is no route."""
    names = interface_names()
    with NetlinkSocket(socket.NETLINK_ROUTE) as channel:
        indexes = {ip: _route_to(channel, ip).get(_RTA_OIF, b"") for ip in addresses}
    return {ip: names.get(int.from_bytes(index, sys.byteorder)) for ip, index in indexes.items()}


def egress_interface(address: str) -> str | None:
    """Return the outgoing interface for an IP, or None if there is no route."""
    return egress_interfaces([address])[address]


def source_ip_for(address: str) -> str | None:
    """Return the source IP that the node would use to reach an IP, or None if there is no route."""
    with NetlinkSocket(socket.NETLINK_ROUTE) as channel:
        source = _route_to(channel, address).get(_RTA_PREFSRC)
    if source is None:
        return None
    return canonical_addresses(socket.inet_ntop(FAMILIES[Family.of(address)], source))


def is_source_accepted(source: str, interface: str, destination: str) -> bool:
    """Return whether a packet with these IPs would pass reverse path filtering on ``interface``.

    Also returns True if the lookup fails for an unrelated reason, such as a missing interface.
    """
    try:
        packet = {"src": source, "dst": destination, "iif": socket.if_nametoindex(interface)}
        query(f"route to {destination}", IPRoute, lambda sock: sock.route("get", **packet))
    except NetlinkError as error:
        return error.number not in _RP_FILTER_ERRNOS
    except KernelError, OSError:
        return True
    return True


def _route_to(channel: NetlinkSocket, address: str) -> dict[int, bytes]:
    """Return the netlink attributes of the route to an IP, or an empty dict if the lookup fails."""
    family = FAMILIES[Family.of(address)]
    body = _ANY_ROUTE + attribute(_RTA_DST, socket.inet_pton(family, address))
    try:
        (reply,) = channel.request(f"route to {address}", family, _RTM_GETROUTE, body)
    except KernelError:
        return {}
    return values(reply, ATTRIBUTES_OFFSET + len(_ANY_ROUTE))
