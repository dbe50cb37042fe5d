"""A two-way index between other nodes and the IPs of the endpoints that run on them.

The main thread updates the index. Other threads can read the index without a lock, because each
query reads a dictionary atomically and returns an immutable value or a copy.
"""

import functools
from collections.abc import Iterable

from agent.addresses import Family
from agent.proxy.state.destinations import DestinationChange, PortEndpoints

#: The placeholder node name for endpoints that have no ``nodeName``.
UNNAMED = ""


class NodeEndpoints:
    """The ready or serving endpoints of all Services and IP families, except those on this node.

    Attributes:
        version: Incremented whenever ``names()`` or ``ips_on(UNNAMED)`` may have changed.
        families: The IP families in which a remote endpoint has ever been seen.
    """

    def __init__(self) -> None:
        self.version = 0
        self.families: frozenset[Family] = frozenset()
        #: Node name -> endpoint IP -> number of Services that use the endpoint (a reference count).
        self._ips: dict[str, dict[str, int]] = {}
        #: Endpoint IP -> node names. There can be several, because any EndpointSlice can list any
        #: IP with any ``nodeName``.
        self._nodes: dict[str, tuple[str, ...]] = {}

    def names(self) -> set[str]:
        """Return the names of the nodes that have endpoints."""
        return set(self._ips) - {UNNAMED}

    def ips_on(self, node: str) -> set[str]:
        """Return the IPs of the endpoints on a node, or an empty set if the node is unknown."""
        return set(self._ips.get(node, ()))

    def nodes_of(self, ip: str) -> tuple[str, ...]:
        """Return every ``nodeName`` that EndpointSlices give for an IP, possibly ``UNNAMED``."""
        return self._nodes.get(ip, ())

    def update(self, family: Family, changes: Iterable[DestinationChange]) -> None:
        """Apply the endpoint changes from one IP family's sync. For the main thread only."""
        removed: list[tuple[str, str]] = []
        for change in changes:
            before = _remote_endpoints(change.before)
            after = _remote_endpoints(change.after)
            if after and family not in self.families:
                self.families |= {family}
            removed += before - after
            for node, ip in after - before:
                self.add(node, ip)

        # Remove last, so that a node whose endpoints are being replaced never appears to have none.
        for node, ip in removed:
            self.remove(node, ip)

    def add(self, node: str, ip: str) -> None:
        """Count one more use of an endpoint. For the main thread only."""
        ips = self._ips.setdefault(node, {})
        if ip in ips:
            ips[ip] += 1
            return
        ips[ip] = 1
        self._nodes[ip] = self.nodes_of(ip) + _as_tuple(node)
        if len(ips) == 1 or node == UNNAMED:
            self.version += 1

    def remove(self, node: str, ip: str) -> None:
        """Undo one call to ``add``. For the main thread only."""
        ips = self._ips[node]
        if ips[ip] > 1:
            ips[ip] -= 1
            return
        del ips[ip]
        self._nodes[ip] = tuple(other for other in self._nodes[ip] if other != node)
        if not self._nodes[ip]:
            del self._nodes[ip]
        if not ips:
            del self._ips[node]
        if not ips or node == UNNAMED:
            self.version += 1


@functools.lru_cache(maxsize=8192)
def _as_tuple(node: str) -> tuple[str]:
    """Return ``(node,)``, cached so that all IPs on a node share one tuple in memory."""
    return (node,)


def _remote_endpoints(destinations: Iterable[PortEndpoints]) -> set[tuple[str, str]]:
    """Return ``(node name, IP)`` for each ready or serving endpoint that isn't on this node."""
    return {
        (endpoint.node, endpoint.ip)
        for destination in destinations
        for endpoint in destination.serving
        if not endpoint.local
    }
