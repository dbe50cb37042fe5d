"""Ask the kernel where it sends packets, and if it accepts them."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import socket
import sys
from typing import TYPE_CHECKING

from agent.kernel.errors import KernelError, NetlinkError
from agent.kernel.netlink import ATTRIBUTES, Channel, attribute, values

if TYPE_CHECKING:
    from collections.abc import Iterable

_GET_ROUTE = 26
#: The rest of ``struct rtmsg`` behind family and prefix lengths: any table and type.
_ANY_ROUTE = bytes(8)
_DESTINATION, _SOURCE, _INPUT, _OUTPUT, _PREFERRED_SOURCE = 1, 2, 3, 4, 7
#: The kernel's answers for a source address that arrives on the wrong interface, before and since
#: Linux 6.14.
_WRONG_INTERFACE = {errno.EXDEV, errno.EINVAL}


def interfaces_towards(addresses: Iterable[str]) -> dict[str, str | None]:
    """Return the interface that sends packets to each address; None if there is no route."""
    names = dict(socket.if_nameindex())
    interfaces: dict[str, str | None] = {}
    with Channel(socket.NETLINK_ROUTE) as channel:
        for address in addresses:
            interfaces[address] = None
            with contextlib.suppress(KernelError):
                route = _route(channel, attribute(_DESTINATION, _packed(address)), address)
                index = int.from_bytes(route.get(_OUTPUT, b""), sys.byteorder)
                interfaces[address] = names.get(index)
    return interfaces


def interface_towards(address: str) -> str | None:
    """Return the interface that sends packets to an address; None if there is no route."""
    return interfaces_towards([address])[address]


def source_towards(address: str) -> str | None:
    """Return the node's source address for packets to an address; None if there is no route."""
    try:
        with Channel(socket.NETLINK_ROUTE) as channel:
            route = _route(channel, attribute(_DESTINATION, _packed(address)), address)
    except KernelError:
        return None
    source = route.get(_PREFERRED_SOURCE)
    return str(ipaddress.ip_address(source)) if source else None


def is_source_accepted(source: str, interface: str, destination: str) -> bool:
    """Return whether reverse path filtering accepts packets that arrive on an interface."""
    try:
        index = socket.if_nametoindex(interface).to_bytes(4, sys.byteorder)
        addresses = attribute(_DESTINATION, _packed(destination)) + attribute(
            _SOURCE, _packed(source)
        )
        with Channel(socket.NETLINK_ROUTE) as channel:
            _route(channel, addresses + attribute(_INPUT, index), destination)
    except NetlinkError as error:
        return error.number not in _WRONG_INTERFACE
    except (KernelError, OSError):
        return True
    return True


def _packed(address: str) -> bytes:
    return socket.inet_pton(_family(address), address)


def _family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _route(channel: Channel, request: bytes, destination: str) -> dict[int, bytes]:
    """Return the attributes of a route."""
    action = f"route to {destination}"
    (answer,) = channel.request(action, _family(destination), _GET_ROUTE, _ANY_ROUTE + request)
    return values(answer, ATTRIBUTES + len(_ANY_ROUTE))
