"""Test ``onenth explain`` on a node that reaches only some pods through its default route."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.support.commands import onenth
from tests.support.netns.overlay_cluster import OverlayCluster
from tests.support.scene import Scene, node_ip

if TYPE_CHECKING:
    from pathlib import Path


def test_a_connection_disproves_a_missing_pod_route(tmp_path: Path) -> None:
    """n1 has a route to the pods on n2, but its default gateway leads to those on n3."""
    routes = f"route delete 10.244.3.0/24\nroute replace default via {node_ip(3)}"
    with OverlayCluster(tmp_path) as cluster:
        cluster.build()
        node = cluster.host(1)
        node.run(["ip", "-batch", "-"], stdin=routes)
        with cluster.running(Scene()):
            result = node.call(onenth, "explain", "shop/web", "--connect", "--no-wait")

    assert result.exit_code == 0, result.output
