"""Discover this node's pods from its routes and neighbors, to use as simulated clients."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.sender import NON_POD_BRIDGES, Pod, example_address
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS, contains
from agent.state.model import DetectLocal

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from agent.diagnostics.checks.service_index import PodDetection, ServiceIndex
    from agent.node.kernel_settings import KernelQueries
    from agent.state.model import Route


class Links(NamedTuple):
    """The names of this node's veths and bridges, and the IPs in its neighbor (ARP/NDP) table."""

    virtual: Collection[str]
    neighbors: Sequence[str]


def local_pods(
    kernel: KernelQueries, links: Links, services: ServiceIndex, endpoints: Iterable[str]
) -> list[Pod]:
    """Return the IP and interface of each pod that can be found on this node.

    Candidate IPs come from ``endpoints``, then from /32 and /128 routes, then from the neighbor
    table. An IP counts as a pod if it is routed directly through a pod's veth or bridge, and the
    proxy's rules would treat its traffic as pod traffic.

    If no real pod is found, fall back to hypothetical pods: apply the same test to one example IP
    from each subnet that is attached to a pod veth or bridge.
    """
    routes = kernel.route_table(services.family)
    interfaces = _pod_interfaces(links, routes) - {
        kernel.route(EXAMPLE_EXTERNAL_IPS[services.family])
    }
    networks = [
        route.network
        for route in routes
        if route.interface in interfaces
        and not route.gateway
        and not (route.network.is_link_local or route.network.is_multicast)
    ]

    hosts = dict.fromkeys(str(network[0]) for network in networks if network.num_addresses == 1)
    subnets = [str(network) for network in networks if network.num_addresses > 1]

    def pods_among(addresses: Iterable[str]) -> list[Pod]:
        unique = dict.fromkeys(addresses)
        on_link = [
            ip for ip in unique if ip in hosts or any(contains(cidr, ip) for cidr in subnets)
        ]
        pods = (Pod(ip, name) for ip, name in kernel.routes(on_link).items() if name in interfaces)
        return [pod for pod in pods if _counts_as_pod(pod, services.pod_detection)]

    existing = pods_among([*endpoints, *hosts, *links.neighbors])
    return existing or pods_among(map(example_address, subnets))


def _pod_interfaces(links: Links, routes: Iterable[Route]) -> set[str]:
    """Return the veths and bridges that may lead to pods.

    Interfaces with a default route are excluded, because the node's uplink can also be a veth. That
    happens when the node is itself a container, as in a kind cluster.
    """
    uplinks = {route.interface for route in routes if route.gateway and not route.network.prefixlen}
    return {name for name in links.virtual if not name.startswith(NON_POD_BRIDGES)} - uplinks


def _counts_as_pod(pod: Pod, detection: PodDetection) -> bool:
    """Return whether the pod passes the proxy's ``detectLocalMode`` test, if there is one."""
    match detection.method:
        case DetectLocal.CIDR:
            return contains(detection.value, pod.ip)
        case DetectLocal.PREFIX:
            return (pod.interface or "").startswith(detection.value)
        case DetectLocal.BRIDGE:
            return pod.interface == detection.value
    return True
