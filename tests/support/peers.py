"""A harness for ``NodePeers``, which tracks the other nodes and the endpoints on them.

Used in tests of ejection, where the agent stops sending traffic to an unreachable node.
"""

from __future__ import annotations

from typing import Any

from agent.state.model import Family
from agent.state.node_peers import NodePeers
from tests.support import decoded
from tests.support.clock import Clock
from tests.support.destinations import IndexedStore

CONTROL_PLANE = "<control plane>"


class FakeDirectory:
    """Stands in for the agent's cache of node IPs, and records lookups without performing them.

    ``addresses`` maps node names to IPs. To simulate a Node change, replace it with a new dict.
    """

    def __init__(self, addresses: dict[str, tuple[str, ...]]) -> None:
        self.addresses = addresses
        self.is_failing = False
        self.lookups: list[str] = []

    def look_up(self, name: str) -> None:
        self.lookups.append(name)

    def look_up_control_plane(self) -> None:
        self.lookups.append(CONTROL_PLANE)


class PeersHarness:
    """Sets up ``NodePeers`` with a manual clock. Keyword arguments map node names to IPs."""

    def __init__(self, **nodes: str) -> None:
        self.clock = Clock()
        self.directory = FakeDirectory({name: (ip,) for name, ip in nodes.items()})
        self.local_ips = frozenset[str]()
        self.peers = NodePeers(decoded.NODE, self.directory, self.clock, lambda: self.local_ips)
        self._services = IndexedStore()

    def put(self, *endpoints: str | dict[str, Any], **service: Any) -> None:
        """Create or replace a Service with the given endpoints, and notify ``peers``."""
        self.peers.endpoints.update(Family.V4, self._services.put(*endpoints, **service).changes)
