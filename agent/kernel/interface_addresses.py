"""The addresses of this node, and the addresses and ports of the pods on its bridges."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pyroute2 import IPRoute, NetlinkError
from pyroute2.netlink import NETLINK_ROUTE, nlmsg
from pyroute2.netlink.nlsocket import NetlinkSocket
from pyroute2.netlink.rtnl import RTM_GETADDR, RTM_GETLINK, RTM_NEWADDR, RTM_NEWLINK
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import ifinfmsg

from agent.errors import KernelError
from agent.kernel.pyroute2_query import as_text, query
from agent.kernel.route_table import read_routes
from agent.state.addresses import canonical_addresses
from agent.state.model import Family, Route

if TYPE_CHECKING:
    from collections.abc import Iterable

#: kube-proxy's ipvs mode adds the addresses of all Services to this interface.
IPVS_INTERFACE = "kube-ipvs0"


class _NamespaceAddresses(nlmsg):
    """A request for the addresses of another namespace. pyroute2 declares its ID as a string."""

    fields = ifaddrmsg.fields
    nla_map = ((10, "IFA_TARGET_NETNSID", "int32"),)


def list_addresses() -> tuple[str, ...]:
    """Return the addresses of all interfaces and both families, like ``192.0.2.7/24``, sorted.

    Raises:
        NetlinkError: the kernel did not list them.
    """
    cidrs = query("listing addresses", IPRoute, lambda sock: _cidrs(sock.get_addr()))
    return tuple(sorted(cidrs))


def list_node_addresses() -> tuple[str, ...]:
    """Return the result of ``list_addresses`` without the Service addresses of ipvs mode.

    Their interface stays after a takeover, until the last connection of ipvs mode ends.
    """

    def read(sock: IPRoute) -> set[str]:
        indexes = {index for index, name in socket.if_nameindex() if name == IPVS_INTERFACE}
        return _cidrs(message for message in sock.get_addr() if message["index"] not in indexes)

    return tuple(sorted(query("listing addresses", IPRoute, read)))


def pod_networks(bridge: str) -> set[str]:
    """Return addresses with prefix lengths of the pods on a bridge; none if they are unknown.

    The kernel lists the addresses in the network namespace at the other end of each veth pair.
    An address appears again with the prefix of a route without a gateway that contains it.
    """
    try:
        read = partial(_read_pod_networks, bridge=socket.if_nametoindex(bridge))
        return query("listing addresses of pods", _open_filtering_socket, read)
    except (KernelError, OSError):
        return set()


def port_without_hairpin(bridge: str, ip: str) -> str:
    """Return the name of a pod's port on a bridge if its hairpin mode is off.

    The result is empty in hairpin mode, for another kind of interface, and for an unknown port.
    """

    def read(sock: NetlinkSocket) -> str:
        for pod, port in _ports_of(sock, socket.if_nametoindex(bridge)).items():
            is_off = port.get(("linkinfo", "slave_data", "IFLA_BRPORT_MODE")) == 0
            if is_off and any(cidr.startswith(f"{ip}/") for cidr in _addresses_in(sock, pod)):
                return as_text(port.get("ifname"))
        return ""

    try:
        return query(f"listing the ports of {bridge}", _open_filtering_socket, read)
    except KernelError:
        return ""


def _open_filtering_socket() -> NetlinkSocket:
    """Open a socket for requests with filters for the kernel, which ``IPRoute`` does not send."""
    sock = NetlinkSocket(family=NETLINK_ROUTE, strict_check=True)
    sock.register_policy({RTM_NEWLINK: ifinfmsg, RTM_NEWADDR: ifaddrmsg})
    return sock


def _read_pod_networks(sock: NetlinkSocket, bridge: int) -> set[str]:
    cidrs: set[str] = set()
    pods = set(_ports_of(sock, bridge))
    read_direct = partial(_direct_routes, pods=pods)
    routes = query("looking up namespaces", IPRoute, read_direct) if pods else {}
    for pod in pods:
        for cidr in _addresses_in(sock, pod):
            ip = ipaddress.ip_interface(cidr).ip
            direct = (route.network for route in routes.get(pod, ()) if ip in route.network)
            cidrs |= {cidr, *(f"{ip}/{network.prefixlen}" for network in direct)}
    return cidrs


def _addresses_in(sock: NetlinkSocket, namespace: int) -> set[str]:
    request = _NamespaceAddresses()
    request["attrs"] = [("IFA_TARGET_NETNSID", namespace)]
    return _cidrs(sock.nlm_request(request, RTM_GETADDR))


def _ports_of(sock: NetlinkSocket, bridge: int) -> dict[int, Any]:
    """Return the ports of a bridge by the ID of the network namespace at their other end."""
    request = ifinfmsg()
    request["attrs"] = [("IFLA_MASTER", bridge)]
    links = sock.nlm_request(request, RTM_GETLINK)
    ports = {link.get_attr("IFLA_LINK_NETNSID"): link for link in links}
    ports.pop(None, None)
    return ports


def _direct_routes(sock: IPRoute, pods: set[int]) -> dict[int, list[Route]]:
    """Return IPv4 routes without a gateway, for those of these namespaces that have a process."""
    routes: dict[int, list[Route]] = {}
    for process in _one_process_per_namespace():
        with contextlib.suppress(NetlinkError, OSError):  # the process has exited
            namespace = sock.get_netnsid(pid=int(process.name))["nsid"]
            if namespace not in pods:
                continue  # any user can create a namespace with millions of routes
            of_pod = read_routes(process, Family.V4)
            routes[namespace] = [route for route in of_pod if not route.gateway]
    return routes


def _one_process_per_namespace() -> Iterable[Path]:
    """Return folders in /proc. Unlike ``ns/net``, ``net/route`` needs no right to trace them."""
    processes: dict[int, Path] = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has exited
            processes.setdefault((process / "net/route").stat().st_ino, process)
    return processes.values()


def _cidrs(messages: Iterable[Any]) -> set[str]:
    cidrs = set()
    for message in messages:
        if message["family"] in {socket.AF_INET, socket.AF_INET6}:
            # On a point-to-point link IFA_ADDRESS is the peer's, and IFA_LOCAL this node's.
            address = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
            cidrs.add(f"{canonical_addresses(address)}/{message['prefixlen']}")
    return cidrs
