"""Test ``explain`` on a node that reaches only some pods through its default route."""

from pathlib import Path

import pytest

from tests.support.commands import onenth
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import Scene, node_ip


def test_a_connection_disproves_a_missing_pod_route(tmp_path: Path) -> None:
    """n1 has a route to the pods on n2, but its default gateway leads to those on n3."""
    routes = f"route delete 10.244.3.0/24\nroute replace default via {node_ip(3)}"
    with OverlayCluster(tmp_path) as cluster:
        cluster.build()
        node = cluster.host(1)
        node.ip(routes)
        with cluster.running(Scene()):
            result = node.call(onenth, "explain", "shop/web", "--connect")

    assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("gateway", "flags", "status", "verdict"),
    [
        (node_ip(3), [], 0, "connections may fail on n1: no route to"),
        (node_ip(3), ["--connect"], 0, "connections pass on all 3 nodes"),
        (node_ip(9), ["--connect"], 1, "connections fail on n1: no route to"),
    ],
    ids=["untested", "working", "broken"],
)
def test_the_plugin_needs_a_failed_connection_to_blame_the_default_route(
    tmp_path: Path, gateway: str, flags: list[str], status: int, verdict: str
) -> None:
    routes = f"route delete 10.244.3.0/24\nroute replace default via {gateway}"
    with OverlayCluster(tmp_path) as cluster:
        cluster.build()
        cluster.host(1).ip(routes)
        with cluster.running(Scene()):
            result = kubectl_onenth(cluster.api, "explain", "svc/web", *flags)

    assert verdict in result.stdout.splitlines()[0]
    assert result.exit_code == status
