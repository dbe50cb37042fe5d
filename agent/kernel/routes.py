"""Ask the kernel where it sends packets, and if it accepts them."""

from __future__ import annotations

import errno
import socket
from typing import TYPE_CHECKING, Any

from pyroute2 import IPRoute
from pyroute2 import NetlinkError as PyrouteError

from agent.errors import KernelError, NetlinkError
from agent.kernel.pyroute2_query import query
from agent.state.addresses import canonical_addresses

if TYPE_CHECKING:
    from collections.abc import Iterable

#: The kernel's answers for a source address that arrives on the wrong interface, before and since
#: Linux 6.14.
_WRONG_INTERFACE = {errno.EXDEV, errno.EINVAL}


def interfaces_towards(addresses: Iterable[str]) -> dict[str, str | None]:
    """Return the interface that sends packets to each address; None if there is no route."""
    names = dict(socket.if_nameindex())

    def read(sock: IPRoute) -> dict[str, str | None]:
        return {ip: names.get(_route_attribute(sock, ip, "RTA_OIF")) for ip in addresses}

    return query("looking up routes", IPRoute, read)


def source_towards(address: str) -> str | None:
    """Return the node's source address for packets to an address; None if there is no route."""

    def read(sock: IPRoute) -> str | None:
        source: str | None = _route_attribute(sock, address, "RTA_PREFSRC")
        return source and canonical_addresses(source)

    return query(f"route to {address}", IPRoute, read)


def is_source_accepted(source: str, interface: str, destination: str) -> bool:
    """Return whether reverse path filtering accepts packets that arrive on an interface."""
    try:
        packet = {"src": source, "dst": destination, "iif": socket.if_nametoindex(interface)}
        query(f"route to {destination}", IPRoute, lambda sock: sock.route("get", **packet))
    except NetlinkError as error:
        return error.number not in _WRONG_INTERFACE
    except (KernelError, OSError):
        return True
    return True


def _route_attribute(sock: IPRoute, destination: str, name: str) -> Any:
    """Return an attribute of the route to an address; None if there is no route."""
    try:
        (route,) = sock.route("get", dst=destination)
    except PyrouteError:
        return None
    return route.get_attr(name)
