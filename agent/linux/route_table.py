"""List this node's routes.

Routes are read from /proc, because there can be one per node in the cluster, and pyroute2 takes
seconds to decode thousands of them. The file formats are defined by the kernel's
``fib_route_seq_show`` and ``ipv6_route_seq_show``.
"""

import ipaddress
import socket
from pathlib import Path

from agent.addresses import Family, Route, canonical_addresses

_ROUTES = {Family.V4: "net/route", Family.V6: "net/ipv6_route"}
#: Flags of IPv6 routes that forward nothing: RTF_LOCAL, RTF_ANYCAST and RTF_REJECT.
_NOT_FORWARDING = 0x80000000 | 0x100000 | 0x200


def list_routes(family: Family) -> list[Route]:
    """Return the node's routes, or an empty list if the kernel doesn't support the IP family.

    IPv4 covers only the main routing table. IPv6 covers all tables, but leaves out local, anycast
    and reject routes.
    """
    try:
        return read_routes(Path("/proc/thread-self"), family)
    except FileNotFoundError:
        return []


def read_routes(process: Path, family: Family) -> list[Route]:
    """Return the routes in a process's network namespace, given a path such as ``/proc/1``.

    Raises:
        OSError: The process's route file is missing or unreadable.
    """
    lines = (process / _ROUTES[family]).read_bytes().splitlines()
    rows = [[field.decode(errors="backslashreplace") for field in line.split()] for line in lines]
    if family is Family.V4:
        return [_ipv4_route(row) for row in rows[1:]]
    return [_ipv6_route(row) for row in rows if not int(row[8], 16) & _NOT_FORWARDING]


def _ipv4_route(row: list[str]) -> Route:
    destination, gateway, mask = (socket.ntohl(int(row[column], 16)) for column in (1, 2, 7))
    return Route(
        network=ipaddress.IPv4Network((destination, mask.bit_count())),
        interface=row[0],
        gateway=str(ipaddress.IPv4Address(gateway)) if gateway else "",
    )


def _ipv6_route(row: list[str]) -> Route:
    destination, length, gateway = (int(row[column], 16) for column in (0, 1, 4))
    return Route(
        network=ipaddress.IPv6Network((destination, length)),
        interface="".join(row[9:]),
        gateway=canonical_addresses(str(ipaddress.IPv6Address(gateway))) if gateway else "",
    )
