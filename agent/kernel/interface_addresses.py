"""The addresses of this node and of the pods on its bridges."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import sys
from pathlib import Path

from agent.kernel.errors import KernelError
from agent.kernel.netlink import ATTRIBUTES, Channel, attribute, messages, values

_GET_LINK, _GET_ADDRESS, _GET_NAMESPACE = 18, 22, 90
_NAMESPACE_ID, _PROCESS = 1, 2
#: The rest of ``struct ifinfomsg`` and ``struct ifaddrmsg``: any interface.
_ANY_LINK, _ANY_ADDRESS = bytes(12), bytes(4)
_BRIDGE, _NAMESPACE = 10, 37
_ADDRESS, _LOCAL, _TARGET_NAMESPACE = 1, 2, 10


def list_addresses() -> tuple[str, ...]:
    """Return the addresses of all interfaces and both families, like ``192.0.2.7/24``, sorted.

    Raises:
        NetlinkError: the kernel did not list them.
    """
    with Channel(socket.NETLINK_ROUTE) as channel:
        return tuple(sorted(_read_addresses(channel)))


def pod_networks(bridge: str) -> set[str]:
    """Return addresses with prefix lengths of the pods on a bridge; none if they are unknown.

    The kernel lists the addresses in the network namespace at the other end of each veth pair.
    An address appears again with the prefix of a route without a gateway that contains it.
    """
    cidrs: set[str] = set()
    try:
        index = socket.if_nametoindex(bridge).to_bytes(4, sys.byteorder)
        with Channel(socket.NETLINK_ROUTE) as channel:
            data = channel.dump_whole("listing links", 0, _GET_LINK, _ANY_LINK)
            ports = [values(message, ATTRIBUTES + len(_ANY_LINK)) for message in messages(data)]
        with Channel(socket.NETLINK_ROUTE, strict=True) as channel:
            pods = {p[_NAMESPACE] for p in ports if p.get(_BRIDGE) == index and _NAMESPACE in p}
            routes = _direct_routes(channel) if pods else {}
            for pod in pods:
                for cidr in _read_addresses(channel, attribute(_TARGET_NAMESPACE, pod)):
                    ip = ipaddress.ip_interface(cidr).ip
                    direct = (route for route in routes.get(pod, ()) if ip in route)
                    cidrs |= {cidr, *(f"{ip}/{route.prefixlen}" for route in direct)}
    except (KernelError, OSError):
        return set()
    return cidrs


def _direct_routes(channel: Channel) -> dict[bytes, list[ipaddress.IPv4Network]]:
    """Return IPv4 routes without a gateway, by the network namespaces of visible processes."""
    routes: dict[bytes, list[ipaddress.IPv4Network]] = {}
    for process in Path("/proc").glob("[0-9]*"):
        pid = attribute(_PROCESS, int(process.name).to_bytes(4, sys.byteorder))
        with contextlib.suppress(KernelError, OSError):  # the process has exited
            (answer,) = channel.request("looking up a namespace", 0, _GET_NAMESPACE, pid)
            if (namespace := values(answer)[_NAMESPACE_ID]) not in routes:
                rows = map(bytes.split, (process / "net/route").read_bytes().splitlines()[1:])
                routes[namespace] = [
                    ipaddress.IPv4Network((socket.ntohl(int(to, 16)), int(mask, 16).bit_count()))
                    for _, to, gateway, _, _, _, _, mask, *_ in rows
                    if not int(gateway, 16)
                ]
    return routes


def _read_addresses(channel: Channel, namespace: bytes = b"") -> set[str]:
    """Return the addresses of a network namespace; by default, of the channel's own."""
    data = channel.dump_whole("listing addresses", 0, _GET_ADDRESS, _ANY_ADDRESS + namespace)
    cidrs = set()
    for message in messages(data):
        family, length = message[ATTRIBUTES - 4 : ATTRIBUTES - 2]
        attributes = values(message, ATTRIBUTES + len(_ANY_ADDRESS))
        # On a point-to-point link IFA_ADDRESS is the peer's, and IFA_LOCAL this node's.
        address = attributes.get(_LOCAL) or attributes.get(_ADDRESS)
        if address and family in {socket.AF_INET, socket.AF_INET6}:
            cidrs.add(f"{socket.inet_ntop(family, address)}/{length}")
    return cidrs
