"""Look up this node's IP addresses, and the IPs and bridge ports of pods attached to a bridge.

Addresses are listed with our own netlink client. Failover polls them every second, and pyroute2 is
too slow to decode one for every pod's veth. The message format is defined in ``linux/if_addr.h``.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import socket
import struct
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from pyroute2 import IPRoute, NetlinkError
from pyroute2.netlink import NETLINK_ROUTE
from pyroute2.netlink.nlsocket import NetlinkSocket as Pyroute2Socket
from pyroute2.netlink.rtnl import RTM_GETLINK, RTM_NEWLINK
from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg

from agent.addresses import Family, Route, canonical_addresses
from agent.errors import KernelError, error_from_errno
from agent.linux.netlink import (
    ATTRIBUTES_OFFSET,
    HEADER_SIZE,
    NetlinkSocket,
    attribute,
    messages,
    values,
)
from agent.linux.pyroute2_query import as_text, query
from agent.linux.route_table import list_routes, read_routes

if TYPE_CHECKING:
    from collections.abc import Iterable

#: kube-proxy's ipvs mode adds the addresses of all Services to this interface.
IPVS_INTERFACE = "kube-ipvs0"
#: Cilium creates this interface in every mode.
CILIUM_INTERFACE = "cilium_host"

_RTM_GETADDR = 22
#: ``struct ifaddrmsg``: the family, prefix length, flags and scope (skipped), and interface index.
_IFADDRMSG = struct.Struct("=BBxxI")
#: A request's interface index. ``NetlinkSocket`` fills in the preceding fields.
_ANY_INTERFACE = bytes(4)
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_IFA_TARGET_NETNSID = 10
#: The rest of ``struct ifinfomsg`` in a request for all links (``linux/rtnetlink.h``).
_ANY_LINK = bytes(12)
_IFLA_IFNAME, _IFLA_LINKINFO, _IFLA_INFO_KIND = 3, 18, 1
#: The link types that CNI plugins use to connect pods.
_POD_KINDS = {b"veth\0", b"bridge\0", b"netkit\0", b"openvswitch\0"}


class InterfaceAddress(NamedTuple):
    """An IP in canonical notation, with its prefix length and the index of its interface."""

    ip: str
    prefix_length: int
    interface: int

    @property
    def cidr(self) -> str:
        """The address in the form ``192.0.2.7/24``."""
        return f"{self.ip}/{self.prefix_length}"


def interface_names() -> dict[int, str]:
    """Map the index of each interface to its name. Raises KernelError on failure."""
    try:
        return dict(socket.if_nameindex())
    except OSError as error:
        raise error_from_errno("listing interfaces", error.errno or errno.EIO) from error


def has_interface(name: str) -> bool:
    """Return whether an interface exists. Raises KernelError if the interfaces can't be listed."""
    return name in interface_names().values()


def list_addresses(namespace: int | None = None) -> list[InterfaceAddress]:
    """Return the IPv4 and IPv6 addresses of all interfaces.

    ``namespace`` is the ID of the network namespace to read, by default the calling thread's.

    Raises:
        KernelError: The netlink request failed.
    """
    body = _ANY_INTERFACE
    if namespace is not None:
        body += attribute(_IFA_TARGET_NETNSID, namespace.to_bytes(4, sys.byteorder, signed=True))
    with NetlinkSocket(socket.NETLINK_ROUTE) as channel:
        if namespace is not None:
            channel.enable_dump_filters()
        dump = channel.dump_all("listing addresses", socket.AF_UNSPEC, _RTM_GETADDR, body)

    addresses = []
    for message in messages(dump):
        family, prefix_length, interface = _IFADDRMSG.unpack_from(message, HEADER_SIZE)
        if family in {socket.AF_INET, socket.AF_INET6}:
            attributes = values(message, HEADER_SIZE + _IFADDRMSG.size)
            # On a point-to-point link, IFA_ADDRESS is the peer's address.
            packed = attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS]
            ip = canonical_addresses(socket.inet_ntop(family, packed))
            addresses.append(InterfaceAddress(ip, prefix_length, interface))
    return addresses


def list_node_addresses() -> list[InterfaceAddress]:
    """Like ``list_addresses``, but omit the Service IPs on ``kube-ipvs0``.

    When onenth replaces kube-proxy in ipvs mode, that interface stays until the last IPVS
    connection ends.
    """
    names = interface_names()
    return [item for item in list_addresses() if names.get(item.interface) != IPVS_INTERFACE]


def node_cidrs() -> tuple[str, ...]:
    """Return the result of ``list_node_addresses`` as sorted CIDRs, such as ``192.0.2.7/24``."""
    return tuple(sorted({address.cidr for address in list_node_addresses()}))


def pod_interfaces(family: Family) -> set[str]:
    """Return the names of the veths and bridges that lead to no gateway, and so to local pods.

    Raises:
        KernelError: The netlink request failed.
    """
    with NetlinkSocket(socket.NETLINK_ROUTE) as channel:
        dump = channel.dump_despite_changes("listing links", 0, RTM_GETLINK, _ANY_LINK)
    links = (values(message, ATTRIBUTES_OFFSET + len(_ANY_LINK)) for message in messages(dump))
    names = {
        as_text(link[_IFLA_IFNAME].rstrip(b"\0"))
        for link in links
        if values(link.get(_IFLA_LINKINFO, b""), 0).get(_IFLA_INFO_KIND) in _POD_KINDS
    }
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
        read = partial(_read_pod_networks, bridge=socket.if_nametoindex(bridge))
        return query("listing pod addresses", _open_filtering_socket, read)
    except (KernelError, OSError):
        return set()


def port_without_hairpin(bridge: str, ip: str) -> str | None:
    """Return the name of the bridge port for the pod with this IP, if its hairpin mode is off.

    Returns None if hairpin mode is on, ``bridge`` isn't a Linux bridge, no port leads to the IP,
    or the lookup fails.
    """

    def read(sock: Pyroute2Socket) -> str | None:
        for pod, port in _ports_of(sock, socket.if_nametoindex(bridge)).items():
            is_off = port.get(("linkinfo", "slave_data", "IFLA_BRPORT_MODE")) == 0
            if is_off and any(address.ip == ip for address in list_addresses(pod)):
                return as_text(port.get("ifname"))
        return None

    try:
        return query(f"listing the ports of {bridge}", _open_filtering_socket, read)
    except KernelError:
        return None


def _open_filtering_socket() -> Pyroute2Socket:
    """Open an rtnetlink socket for dumps with kernel-side filters, which ``IPRoute`` can't send."""
    sock = Pyroute2Socket(family=NETLINK_ROUTE, strict_check=True)
    sock.register_policy({RTM_NEWLINK: ifinfmsg})
    return sock


def _read_pod_networks(sock: Pyroute2Socket, bridge: int) -> set[str]:
    cidrs: set[str] = set()
    pods = set(_ports_of(sock, bridge))
    read_on_link = partial(_on_link_routes, pods=pods)
    routes = query("looking up namespaces", IPRoute, read_on_link) if pods else {}
    for pod in pods:
        for address in list_addresses(pod):
            ip = ipaddress.ip_address(address.ip)
            on_link = (route.network for route in routes.get(pod, ()) if ip in route.network)
            cidrs |= {address.cidr, *(f"{ip}/{network.prefixlen}" for network in on_link)}
    return cidrs


def _ports_of(sock: Pyroute2Socket, bridge: int) -> dict[int, Any]:
    """Return a bridge's ports as netlink link messages, keyed by the veth peer's namespace ID."""
    request = ifinfmsg()
    request["attrs"] = [("IFLA_MASTER", bridge)]
    links = sock.nlm_request(request, RTM_GETLINK)
    ports = {link.get_attr("IFLA_LINK_NETNSID"): link for link in links}
    ports.pop(None, None)
    return ports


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
