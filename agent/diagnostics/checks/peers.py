"""Find the source IPs of the connections that other nodes send to this node's endpoints."""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING, NamedTuple

from agent.diagnostics.checks.sender import example_address
from agent.node.pod_routes import routes_via_other_nodes
from agent.state.addresses import contains

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from agent.node.kernel_settings import KernelQueries
    from agent.state.model import Family

_MAX_PEERS = 3
_MAX_CANDIDATES = 50


class Peers(NamedTuple):
    """A sample of clients elsewhere in the cluster. Both lists are empty on a single node.

    Attributes:
        pods: IPs of pods on other nodes.
        nodes: IPs that other nodes masquerade to, which on an overlay are their tunnels' IPs.
    """

    pods: Sequence[str] = ()
    nodes: Sequence[str] = ()


def find_peers(
    kernel: KernelQueries,
    family: Family,
    pod_ranges: Sequence[str],
    *,
    local: Collection[str],
    remote: Collection[str],
) -> Peers:
    """Infer the peers from the routes to other nodes' pods.

    Args:
        kernel: Provides the routes.
        family: The IP family.
        pod_ranges: The cluster's pod CIDRs, or empty if unknown.
        local: The IPs of this node and its pods.
        remote: The IPs of endpoints that are known to be on other nodes.
    """

    def is_pod(ip: str) -> bool:
        return any(contains(cidr, ip) for cidr in pod_ranges)

    candidates = sorted(remote)[:: len(remote) // _MAX_CANDIDATES + 1]
    pods = list(filter(is_pod, candidates))
    nodes = []
    for route in routes_via_other_nodes(kernel.route_table(family))[:_MAX_CANDIDATES]:
        cidr = str(route.network)
        example = example_address(cidr)
        leads_to_pods = is_pod(example) or any(contains(cidr, ip) for ip in candidates)
        if not leads_to_pods or any(contains(cidr, ip) for ip in local):
            continue
        pods.append(example)

        # With an IPIP tunnel or a link-local gateway, the node masquerades to some other IP.
        is_on_link = kernel.route(route.gateway) == route.interface
        if is_on_link and not ipaddress.ip_address(route.gateway).is_link_local:
            nodes.append(route.gateway)
    return Peers(pods[:_MAX_PEERS], nodes[:_MAX_PEERS])
