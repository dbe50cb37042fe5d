"""Detect missing routes to pods, where packets fall through to the default route instead.

Many clusters reach remote pods via the default route by design, as with the AWS VPC CNI or native
routing on GKE. We therefore only suspect a missing route if the CNI plugin seems to install one
route per node, that is, if some route to pod IPs uses a gateway other than the default one.
"""

import functools
import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence

from agent.addresses import Family, Route
from agent.linux.route_table import list_routes
from agent.linux.routes import egress_interface
from agent.report.checks.findings import Finding, missing_route


def check_pod_routes(
    family: Family, endpoints: Mapping[str, str | None], pod_ranges: Iterable[str]
) -> Iterator[Finding]:
    """Report endpoint IPs that match only the default route but should have a more specific one.

    ``endpoints`` maps each IP to its outgoing interface. ``pod_ranges`` are the cluster's pod
    CIDRs, of either family. Only a connection can confirm that the route is missing.
    """
    routes = list_routes(family)
    default_routed = _default_routed_ips(routes, endpoints)
    ranges = [ipaddress.ip_network(cidr, strict=False) for cidr in pod_ranges]
    pods = [ip for ip in default_routed if any(ipaddress.ip_address(ip) in cidr for cidr in ranges)]
    interface_to = functools.cache(egress_interface)  # all routes can have the same gateway
    routes_to_pods = (
        route
        for route in routes_via_other_nodes(routes)
        if any(route.network.network_address in cidr for cidr in ranges)
        and interface_to(route.gateway) != "lo"
    )

    if pods and (example := next(routes_to_pods, None)):
        yield missing_route(family, pods, f"{example.network} via {example.gateway}")


def _default_routed_ips(routes: Sequence[Route], endpoints: Mapping[str, str | None]) -> list[str]:
    """Return the IPs that go out a default route's interface and match no more specific route."""
    uplinks = {route.interface for route in routes if not route.network.prefixlen}
    networks = {route.network for route in routes if route.network.prefixlen}
    lengths = {network.prefixlen for network in networks}
    return [
        ip
        for ip, interface in sorted(endpoints.items())
        if interface in uplinks
        and networks.isdisjoint(ipaddress.ip_network((ip, n), strict=False) for n in lengths)
    ]


def routes_via_other_nodes(routes: Sequence[Route]) -> list[Route]:
    """Return the routes via a gateway that isn't a default gateway, presumably another node."""
    routers = {route.gateway for route in routes if not route.network.prefixlen}
    return [route for route in routes if route.gateway and route.gateway not in routers]
