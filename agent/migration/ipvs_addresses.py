"""Find and reduce the node's dependencies on the Service IPs assigned to ``kube-ipvs0``.

kube-proxy's ipvs mode assigns Service IPs to this dummy interface, which makes them local
addresses. That has side effects, which are lost when onenth deletes the interface: the node has a
route to these IPs, replies to ARP requests for them, uses them as the source IP when it connects to
them, and lets processes bind to them.

IPv6 neighbor discovery is unaffected, because unlike ARP it only replies for addresses of the
interface on which the request arrived.
"""

import errno
import ipaddress
import socket
from collections.abc import Collection, Iterable
from typing import Any

from pyroute2 import IPRoute, NetlinkError

from agent.addresses import EXAMPLE_EXTERNAL_IPS, Family, Route
from agent.linux.interface_addresses import InterfaceAddress, list_addresses
from agent.linux.listeners import list_listeners
from agent.linux.netlink import FAMILIES
from agent.linux.pyroute2_query import query
from agent.linux.route_table import list_routes
from agent.linux.routes import source_ip_for
from agent.linux.sysctl import read_int
from agent.proxy.node_addresses import IPVS_INTERFACE, list_node_addresses
from agent.text import abbreviate_list

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address

#: The ``arp_ignore`` values that stop an interface from replying for other interfaces' IPs
#: (Documentation/networking/ip-sysctl.rst). kube-proxy's ``strictARP`` sets it to 1.
_STRICT_ARP = {1, 2, 8}
#: The interface name that /proc/net/route shows for unreachable and blackhole routes.
_NO_INTERFACE = "*"
#: RT_TABLE_LOCAL and RT_SCOPE_HOST (linux/rtnetlink.h).
_LOCAL_ROUTE = {"table": 255, "scope": 254, "type": "local"}


def reasons_to_keep() -> list[str]:
    """Describe what deleting ``kube-ipvs0`` would break, as ``problem: suggested fix`` messages.

    An empty list means that no dependency was found.

    Raises:
        NetlinkError: The interface addresses can't be listed.
    """
    node_ips, addresses = _node_and_service_addresses()
    routes = [
        route
        for family in Family
        for route in list_routes(family)
        if route.interface not in {IPVS_INTERFACE, _NO_INTERFACE}
    ]

    reasons = []
    routed = set(_covered_by_routes(addresses, routes))
    if unrouted := [ip for ip in addresses if ip not in routed]:
        reasons.append(
            f"this node has no other route to {abbreviate_list(unrouted)}: add a default route, or"
            " routes for the Service IP ranges"
        )
    arp_routes = [route for route in routes if _answers_arp(route, node_ips)]
    if announced := _covered_by_routes(addresses, arp_routes):
        reasons.append(
            f"it makes this node answer ARP requests for {abbreviate_list(announced)}: let a load"
            " balancer such as MetalLB announce external addresses, or route them to the nodes"
        )
    if bound := _bound_sockets(addresses):
        reasons.append(
            f"a process is listening on {abbreviate_list(bound)}: bind it to a node IP instead"
        )
    return reasons


def prefer_node_address() -> None:
    """Make the node use a node IP as the source of new connections to the IPs on ``kube-ipvs0``.

    By default, the source is the Service IP itself. Such a connection breaks when the interface is
    deleted, and pods on other nodes can't reply to it unless it is masqueraded.

    This sets the preferred source of each Service IP's local route, so the change disappears with
    the interface. An IP family is skipped if no suitable node IP is found.

    Raises:
        NetlinkError: The kernel rejected a request.
    """
    node_ips, addresses = _node_and_service_addresses()
    sources = {family: _default_source_ip(family, node_ips) for family in Family}

    def replace_routes(sock: IPRoute) -> None:
        index = socket.if_nametoindex(IPVS_INTERFACE)
        if any(ip.version == 6 for ip in addresses):
            sock.link("set", index=index, state="up")  # required for adding IPv6 routes
        for ip in map(str, addresses):
            family = Family.of(ip)
            if source := sources[family]:
                route = {"family": FAMILIES[family], "dst": ip, "oif": index, **_LOCAL_ROUTE}
                sock.route("replace", dst_len=family.host_bits, prefsrc=source, **route)
                if family is Family.V6:
                    _delete_kernel_route(sock, route)

    query(f"changing the routes of {IPVS_INTERFACE}", IPRoute, replace_routes)


def _delete_kernel_route(sock: IPRoute, route: dict[str, Any]) -> None:
    """Delete the local route that the kernel created automatically for an IPv6 address.

    The kernel's route has metric 0, the highest priority, which userspace can't give to an IPv6
    route. If left in place, it would override the route that ``prefer_node_address`` adds.
    """
    try:
        sock.route("del", dst_len=Family.V6.host_bits, proto="kernel", **route)
    except NetlinkError as error:
        if error.code != errno.ESRCH:  # ESRCH: already deleted by a previous run
            raise


def _node_and_service_addresses() -> tuple[set[_Address], list[_Address]]:
    """Return the node's own IPs, and the Service IPs: those found only on ``kube-ipvs0``."""
    node_ips = _non_link_local_ips(list_node_addresses())
    return node_ips, sorted(_non_link_local_ips(list_addresses()) - node_ips, key=int)


def _non_link_local_ips(addresses: Iterable[InterfaceAddress]) -> set[_Address]:
    ips = (ipaddress.ip_address(address.ip) for address in addresses)
    return {ip for ip in ips if not ip.is_link_local}


def _covered_by_routes(addresses: Iterable[_Address], routes: Iterable[Route]) -> list[_Address]:
    """Return the addresses that are covered by at least one of the routes."""
    # Shortest prefix first, so that a default route ends the search immediately.
    networks = sorted((route.network for route in routes), key=lambda network: network.prefixlen)
    return [ip for ip in addresses if any(ip in network for network in networks)]


def _default_source_ip(family: Family, node_ips: Iterable[_Address]) -> str | None:
    """Return the node IP used as the source of outgoing traffic, or None if there isn't one.

    Tries the default route first, then the other routes that have a gateway.
    """
    remote = (str(route.network[-1]) for route in list_routes(family) if route.gateway)
    sources = map(source_ip_for, (EXAMPLE_EXTERNAL_IPS[family], *remote))
    usable = set(map(str, node_ips))
    return next((source for source in sources if source in usable), None)


def _answers_arp(route: Route, node_ips: Collection[_Address]) -> bool:
    """Return whether the node would reply to ARP requests for Service IPs on the route's subnet.

    It would if this is a directly connected IPv4 subnet with a node IP, and strict ARP is off.
    """
    network = route.network
    is_on_link = network.version == 4 and network.prefixlen and not route.gateway
    if not is_on_link or not any(ip in network for ip in node_ips):
        return False
    names = (f"net/ipv4/conf/{interface}/arp_ignore" for interface in ("all", route.interface))
    return max(read_int(name) or 0 for name in names) not in _STRICT_ARP


def _bound_sockets(addresses: Collection[_Address]) -> list[str]:
    """Describe the sockets that listen on the given IPs, such as ``10.96.0.10 port 53/udp``.

    A port that is also bound on some other IP is left out: daemons such as ntpd bind to every local
    IP without depending on any one of them.
    """
    wanted = set(addresses)
    servers = {(sock.ip, f"{sock.port}/{sock.protocol}") for sock in list_listeners("tcp", "udp")}
    elsewhere = {port for ip, port in servers if ip not in wanted}
    return sorted(f"{ip} port {port}" for ip, port in servers if port not in elsewhere)
