"""Choose the endpoints that this node sends a Service port's traffic to.

The choice depends on endpoint conditions and traffic policies (KEP-1669, KEP-1672 and KEP-2086),
and on the EndpointSlices' topology hints for zones (KEP-2433) and nodes (KEP-3015).
"""

import enum
from collections.abc import Sequence

import msgspec

from agent.proxy.state.model import Endpoint, ServicePort


class Selection(msgspec.Struct, frozen=True, gc=False):
    """The endpoints of a Service port that this node uses.

    If the port has no usable endpoint on any node, its traffic is rejected. If the traffic policy
    is Local and all usable endpoints are on other nodes, the traffic is dropped instead.
    """

    cluster: tuple[Endpoint, ...] = ()  # used when the traffic policy is Cluster
    local: tuple[Endpoint, ...] = ()  # used when the traffic policy is Local
    reachable: tuple[Endpoint, ...] = ()  # the union of cluster and local
    #: Whether any endpoint on any node is ready, or is terminating but still serving.
    usable: bool = False


class Topology(enum.Enum):
    """Which endpoints this node uses according to topology hints. ANY if no hints apply."""

    ANY = "any"
    SAME_NODE = "same node"
    SAME_ZONE = "same zone"


def select(
    port: ServicePort, endpoints: Sequence[Endpoint], node_name: str, zone: str
) -> Selection:
    """Apply the traffic policies and topology hints to a port's endpoints, preserving their order.

    ``node_name`` and ``zone`` identify this node.
    """
    cluster: tuple[Endpoint, ...] = ()
    if port.uses_cluster_endpoints:
        cluster = _cluster_endpoints(endpoints, node_name, zone)
    if not port.uses_local_endpoints:
        return Selection(cluster=cluster, local=(), reachable=cluster, usable=bool(cluster))

    local = ready_or_draining([endpoint for endpoint in endpoints if endpoint.local])
    chosen = {*map(id, cluster), *map(id, local)}
    reachable = tuple(endpoint for endpoint in endpoints if id(endpoint) in chosen)
    return Selection(
        cluster=cluster,
        local=local,
        reachable=reachable,
        usable=bool(ready_or_draining(endpoints)),
    )


def ready_or_draining(endpoints: Sequence[Endpoint]) -> tuple[Endpoint, ...]:
    """Return the ready endpoints or, if there are none, the terminating ones that still serve."""
    ready = tuple([endpoint for endpoint in endpoints if endpoint.ready])
    return ready or tuple(
        endpoint for endpoint in endpoints if endpoint.serving and endpoint.terminating
    )


def _cluster_endpoints(
    endpoints: Sequence[Endpoint], node_name: str, zone: str
) -> tuple[Endpoint, ...]:
    candidates = ready_or_draining(endpoints)
    match topology(endpoints, node_name, zone):
        case Topology.SAME_NODE:
            return tuple(endpoint for endpoint in candidates if node_name in endpoint.nodes)
        case Topology.SAME_ZONE:
            return tuple(endpoint for endpoint in candidates if zone in endpoint.zones)
        case Topology.ANY:
            return candidates


def topology(endpoints: Sequence[Endpoint], node_name: str, zone: str) -> Topology:
    """Return which kind of topology hints applies on this node, preferring node over zone hints.

    Hints apply only if every ready endpoint has them and at least one names this node or its zone.
    """
    nodes = [endpoint.nodes for endpoint in endpoints if endpoint.ready]
    if all(nodes) and any(node_name in names for names in nodes):
        return Topology.SAME_NODE
    zones = [endpoint.zones for endpoint in endpoints if endpoint.ready]
    if all(zones) and any(zone in names for names in zones):
        return Topology.SAME_ZONE
    return Topology.ANY
