"""Set up Services and their endpoints for failover tests.

The agent keeps Services and EndpointSlices in a ``Store``. Its ``Destinations`` index maps each
destination that clients connect to, such as a cluster IP and port, to the Service port and
endpoints behind it. ``NodePeers`` tracks the other nodes and the endpoints on them.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from agent.addresses import Family
from agent.failover.ejection.peers import NodePeers
from agent.proxy.cluster.objects import ANNOTATION_FAILOVER
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.ejection import Ejection
from agent.proxy.state.node import KernelFacts, NodeInfo, NodeSettings, node_config
from agent.proxy.state.store import Store
from agent.proxy.sync.events import DestinationsChanged
from tests.support import decoded
from tests.support.clock import Clock

A, B, C, D = (f"10.1.0.{number}" for number in range(1, 5))
WEB = decoded.key()


def local(ip: str, **fields: Any) -> dict[str, Any]:
    """Build an endpoint on the node that the agent under test runs on."""
    return decoded.endpoint(ip, node=decoded.NODE, **fields)


def on(node: str, ip: str, **fields: Any) -> dict[str, Any]:
    """Build an endpoint whose ``nodeName`` is ``node``."""
    return decoded.endpoint(ip, node=node, **fields)


class IndexedStore:
    """A store of IPv4 Services that keeps its ``Destinations`` index up to date.

    Every method updates the index and returns the resulting ``DestinationsChanged`` event.
    """

    def __init__(self) -> None:
        self.store = Store(decoded.NODE)
        self.destinations = Destinations()
        settings = NodeSettings(name=decoded.NODE)
        self.node = node_config(Family.V4, settings, NodeInfo(), KernelFacts())

    def put(
        self,
        *endpoints: str | dict[str, Any],
        name: str = "web",
        namespace: str = WEB.namespace,
        ip: str = "10.96.0.1",
        failover: str = "",
        protocol: str = "TCP",
        node_port: int = 0,
        target_port: int = 8080,
        **spec: Any,
    ) -> DestinationsChanged:
        """Create or replace a Service with port 80, along with its EndpointSlice.

        ``failover`` is the value of the ``onenth.dev/failover`` annotation, or empty to omit it.
        """
        port = {"name": "http", "port": 80, "protocol": protocol, "nodePort": node_port}
        service = decoded.service(name, ip, namespace=namespace, ports=[port], **spec)
        if failover:
            annotations = {ANNOTATION_FAILOVER: failover}
            metadata = msgspec.structs.replace(service.metadata, annotations=annotations)
            service = msgspec.structs.replace(service, metadata=metadata)
        self.store.put_service(service)
        ports = [{"name": "http", "port": target_port, "protocol": protocol}]
        self.store.put_slice(
            decoded.endpoint_slice(*endpoints, service=name, namespace=namespace, ports=ports)
        )
        return self.sync()

    def delete(self, name: str = "web") -> DestinationsChanged:
        self.store.delete_service(decoded.key(name))
        return self.sync()

    def eject(self, ips: Iterable[str]) -> DestinationsChanged:
        """Eject the endpoints with these IPs, and restore any others that were ejected earlier.

        An ejected endpoint is one that the agent has found to be failing and treats as not ready.
        """
        self.store.eject(Ejection(ips=frozenset(ips)))
        return self.sync()

    def sync(self) -> DestinationsChanged:
        changes = self.destinations.update(self.store, self.node)
        return DestinationsChanged(Family.V4, self.destinations, changes)


CONTROL_PLANE = "<control plane>"


class FakeDirectory:
    """Stands in for the agent's cache of node IPs, and records lookups without performing them.

    ``addresses`` maps node names to IPs. To simulate a Node change, replace it with a new dict.
    """

    def __init__(self, addresses: dict[str, tuple[str, ...]]) -> None:
        self.addresses = addresses
        self.is_failing = False
        self.lookups: list[str] = []

    def start(self) -> None:
        """Do nothing, as the fake has no thread."""

    def stop(self) -> None:
        """Do nothing, as the fake has no thread."""

    def look_up(self, name: str) -> None:
        self.lookups.append(name)

    def recheck(self, name: str) -> None:
        self.look_up(name)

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
