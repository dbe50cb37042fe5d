"""Look up this node's IP addresses, and the IPs and bridge ports of pods attached to a bridge."""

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
    """An RTM_GETADDR request for the addresses in another network namespace.

    pyroute2's own message class declares the namespace ID as a string, but it must be an integer.
    """

    fields = ifaddrmsg.fields
    nla_map = ((10, "IFA_TARGET_NETNSID", "int32"),)


def list_addresses() -> tuple[str, ...]:
    """Return the sorted IPv4 and IPv6 addresses of all interfaces, in the form ``192.0.2.7/24``.

    Raises:
        NetlinkError: The netlink request failed.
    """
    cidrs = query("listing addresses", IPRoute, lambda sock: _cidrs(sock.get_addr()))
    return tuple(sorted(cidrs))


def list_node_addresses() -> tuple[str, ...]:
    """Like ``list_addresses``, but omit the Service IPs on ``kube-ipvs0``.

    When onenth replaces kube-proxy in ipvs mode, that interface stays until the last IPVS
    connection ends.
    """

    def read(sock: IPRoute) -> set[str]:
        indexes = {index for index, name in socket.if_nameindex() if name == IPVS_INTERFACE}
        return _cidrs(message for message in sock.get_addr() if message["index"] not in indexes)

    return tuple(sorted(query("listing addresses", IPRoute, read)))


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


def port_without_hairpin(bridge: str, ip: str) -> str:
    """Return the name of the bridge port for the pod with this IP, if its hairpin mode is off.

    Returns "" if hairpin mode is on, ``bridge`` isn't a Linux bridge, no port leads to the IP, or
    the lookup fails.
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
    """Open an rtnetlink socket for dumps with kernel-side filters, which ``IPRoute`` can't send."""
    sock = NetlinkSocket(family=NETLINK_ROUTE, strict_check=True)
    sock.register_policy({RTM_NEWLINK: ifinfmsg, RTM_NEWADDR: ifaddrmsg})
    return sock


def _read_pod_networks(sock: NetlinkSocket, bridge: int) -> set[str]:
    cidrs: set[str] = set()
    pods = set(_ports_of(sock, bridge))
    read_on_link = partial(_on_link_routes, pods=pods)
    routes = query("looking up namespaces", IPRoute, read_on_link) if pods else {}
    for pod in pods:
        for cidr in _addresses_in(sock, pod):
            ip = ipaddress.ip_interface(cidr).ip
            on_link = (route.network for route in routes.get(pod, ()) if ip in route.network)
            cidrs |= {cidr, *(f"{ip}/{network.prefixlen}" for network in on_link)}
    return cidrs


def _addresses_in(sock: NetlinkSocket, namespace: int) -> set[str]:
    request = _NamespaceAddresses()
    request["attrs"] = [("IFA_TARGET_NETNSID", namespace)]
    return _cidrs(sock.nlm_request(request, RTM_GETADDR))


def _ports_of(sock: NetlinkSocket, bridge: int) -> dict[int, Any]:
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


def _cidrs(messages: Iterable[Any]) -> set[str]:
    cidrs = set()
    for message in messages:
        if message["family"] in {socket.AF_INET, socket.AF_INET6}:
            # On a point-to-point link IFA_ADDRESS is the peer's, and IFA_LOCAL this node's.
            address = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
            cidrs.add(f"{canonical_addresses(address)}/{message['prefixlen']}")
    return cidrs
