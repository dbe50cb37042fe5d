from collections.abc import Iterator

import pytest

from agent.diagnostics.testbed.testbed import Testbed
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.netns.node_with_rules import Node


@pytest.fixture(params=["nft", "legacy"], scope="module")
def node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Node]:
    """A node with iptables rules for the Service ``web``, backed by three pods. No agent runs."""
    with Testbed(pods=3) as testbed:
        testbed.serve()
        yield Node(testbed, request.param, tmp_path_factory.mktemp("node"))


@pytest.fixture(name="cluster", scope="module")
def _cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OverlayCluster]:
    with OverlayCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.build()
        yield cluster
