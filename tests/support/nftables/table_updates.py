"""Compute the nft(8) commands that nftables mode issues when Services or EndpointSlices change."""

from typing import Any

from agent.addresses import Family
from agent.nftables.rules.table_content import DesiredTable
from agent.proxy.cluster.objects import EndpointSlice, Kind, Service
from agent.proxy.state.cursor import Cursor
from agent.proxy.state.model import DetectLocal, NodeConfig
from agent.proxy.state.store import Store
from tests.support.objects import convert

NODE = NodeConfig(
    Family.V4,
    "node-1",
    ip="192.0.2.10",
    detect_local=DetectLocal.CIDR,
    detect_value="10.64.0.0/16",
    node_port_ips=("192.0.2.10",),
)


class TableUpdates:
    """Tracks Services and EndpointSlices, and generates their nftables table without a kernel.

    Every update is treated as successfully applied, so the next one contains only what changed.
    """

    def __init__(self) -> None:
        self.store = Store("node-1")
        self.rules = DesiredTable(NODE)
        self._cursor = Cursor()

    def put(self, *objects: dict[str, Any]) -> list[str]:
        """Add or update Services and EndpointSlices, and return the resulting nft commands."""
        for obj in objects:
            kind = Kind.SERVICE if obj["kind"] == "Service" else Kind.SLICE
            decoded = convert(kind, obj)
            if isinstance(decoded, Service):
                self.store.put_service(decoded)
            elif isinstance(decoded, EndpointSlice):
                self.store.put_slice(decoded)
        self.rules.update(self._cursor.take_changed(self.store))
        commands = self.rules.changes().splitlines()
        self.rules.accept()
        return commands
