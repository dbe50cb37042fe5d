"""Find the veths and bridges that lead to pods, and the addresses at their other ends.

Links are listed with our own netlink client, because pyroute2 is too slow to decode one for every
pod. The message format is defined in ``linux/if_link.h``.
"""

import contextlib
import ipaddress
import socket
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from pyroute2 import IPRoute, NetlinkError

from agent.addresses import Family, Route
from agent.errors import KernelError
from agent.linux.interface_addresses import list_addresses
from agent.linux.netlink import (
    ATTRIBUTES_OFFSET,
    NetlinkSocket,
    attribute,
    decode_string,
    messages,
    values,
)
from agent.linux.pyroute2_query import query
from agent.linux.route_table import list_routes, read_routes

_RTM_GETLINK = 18
#: The rest of ``struct ifinfomsg`` in a request for all links (``linux/rtnetlink.h``).
_ANY_LINK = bytes(12)
_IFLA_IFNAME = 3
_IFLA_MASTER = 10
_IFLA_LINKINFO = 18
_IFLA_LINK_NETNSID = 37
_IFLA_INFO_KIND = 1
_IFLA_INFO_SLAVE_KIND = 4
_IFLA_INFO_SLAVE_DATA = 5
_IFLA_BRPORT_MODE = 4
#: The link types that CNI plugins use to connect pods.
_POD_KINDS = {"veth", "bridge", "netkit", "openvswitch"}


class _Link(NamedTuple):
    name: str
    kind: str  # such as ``veth``; empty for a physical interface
    peer_namespace: int | None  # the ID of the other end's namespace, if that is another one
    lacks_hairpin: bool  # whether this is a port of a Linux bridge, with hairpin mode off


def pod_interfaces(family: Family) -> set[str]:
    """Return the names of the veths and bridges that lead to no gateway, and so to local pods.

    Raises:
        KernelError: The netlink request failed.
    """
    names = {link.name for link in _list_links() if link.kind in _POD_KINDS}
    return names - {route.interface for route in list_routes(family) if route.gateway}


def pod_networks(bridge: str) -> set[str]:
    """Return the addresses of the pods attached to a bridge, in the form ``10.244.1.5/24``.

    They are read from the network namespace at the other end of each veth pair. If a pod has an
    on-link IPv4 route (one with no gateway) that covers its IP, the IP is also listed with that
    route's prefix length, to show which neighbors the pod reaches directly. For example,
    ``10.244.1.5/32`` with a route to ``10.244.1.0/24`` also yields ``10.244.1.5/24``. Returns an
    empty set if the lookup fails.
    """
    try:
        return _read_pod_networks(set(_ports_of(bridge)))
    except KernelError, OSError:
        return set()


def port_without_hairpin(bridge: str, ip: str) -> str | None:
    """Return the name of the bridge port for the pod with this IP, if its hairpin mode is off.

    Returns None if hairpin mode is on, ``bridge`` isn't a Linux bridge, no port leads to the IP,
    or the lookup fails.
    """
    with contextlib.suppress(KernelError, OSError):
        for pod, port in _ports_of(bridge).items():
            if port.lacks_hairpin and any(address.ip == ip for address in list_addresses(pod)):
                return port.name
    return None


def _read_pod_networks(pods: set[int]) -> set[str]:
    cidrs: set[str] = set()
    read_on_link = partial(_on_link_routes, pods=pods)
    routes = query("looking up namespaces", IPRoute, read_on_link) if pods else {}
    for pod in pods:
        for address in list_addresses(pod):
            ip = ipaddress.ip_address(address.ip)
            on_link = (route.network for route in routes.get(pod, ()) if ip in route.network)
            cidrs |= {address.cidr, *(f"{ip}/{network.prefixlen}" for network in on_link)}
    return cidrs


def _ports_of(bridge: str) -> dict[int, _Link]:
    """Return the ports of a bridge that lead to another network namespace, keyed by its ID."""
    links = _list_links(master=socket.if_nametoindex(bridge))
    return {link.peer_namespace: link for link in links if link.peer_namespace is not None}


def _list_links(master: int = 0) -> list[_Link]:
    """Return all links, or those enslaved to the one with this index. A link can appear twice."""
    body = _ANY_LINK
    if master:
        body += attribute(_IFLA_MASTER, master.to_bytes(4, sys.byteorder))
    with NetlinkSocket(socket.NETLINK_ROUTE) as channel:
        dump = channel.dump_despite_changes("listing links", socket.AF_UNSPEC, _RTM_GETLINK, body)
    return [_parse_link(message) for message in messages(dump)]


def _parse_link(message: bytes) -> _Link:
    link = values(message, ATTRIBUTES_OFFSET + len(_ANY_LINK))
    info = values(link.get(_IFLA_LINKINFO, b""), 0)
    is_bridge_port = info.get(_IFLA_INFO_SLAVE_KIND) == b"bridge\0"
    port = values(info.get(_IFLA_INFO_SLAVE_DATA, b""), 0) if is_bridge_port else {}
    namespace = link.get(_IFLA_LINK_NETNSID)
    return _Link(
        name=decode_string(link[_IFLA_IFNAME]),
        kind=decode_string(info.get(_IFLA_INFO_KIND, b"")),
        peer_namespace=int.from_bytes(namespace, sys.byteorder, signed=True) if namespace else None,
        lacks_hairpin=port.get(_IFLA_BRPORT_MODE) == b"\0",
    )


def _on_link_routes(sock: IPRoute, pods: set[int]) -> dict[int, list[Route]]:
    """Map each network namespace ID in ``pods`` to its IPv4 routes that have no gateway.

    Routes are read from ``/proc/PID``, so namespaces without a visible process are omitted.
    """
    routes: dict[int, list[Route]] = {}
    for process in _one_process_per_namespace():
        with contextlib.suppress(NetlinkError, OSError):  # the process has exited
            namespace = sock.get_netnsid(pid=int(process.name))["nsid"]
            if namespace not in pods:
                # Read only the pods' routes. Otherwise, any user could stall us by creating a
                # namespace with millions of routes.
                continue
            pod_routes = read_routes(process, Family.V4)
            routes[namespace] = [route for route in pod_routes if not route.gateway]
    return routes


def _one_process_per_namespace() -> Iterable[Path]:
    """Return one ``/proc/PID`` directory for each network namespace.

    Namespaces are told apart by the inode of ``net/route``, because ``ns/net`` would require ptrace
    access to the process.
    """
    processes: dict[int, Path] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited
            processes.setdefault((process / "net/route").stat().st_ino, process)
    return processes.values()
