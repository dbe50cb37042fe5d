"""Fixtures that provide a fake cluster for the kubectl plugin to query."""

from collections.abc import Iterator

import pytest

from tests.support.kubectl_onenth.exec_cluster import ExecCluster
from tests.support.kubectl_onenth.plugin import healthy_nodes, web_objects
from tests.support.kubectl_onenth.shop import Shop


@pytest.fixture(scope="module", name="server")
def _server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ExecCluster]:
    """Run a fake API server that supports pod exec, shared by all the tests in a module."""
    with ExecCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture(name="cluster")
def _cluster(server: ExecCluster, monkeypatch: pytest.MonkeyPatch) -> ExecCluster:
    """Reset the fake cluster to two healthy nodes and the Service shop/web.

    The plugin normally gives agents time to sync before it rechecks a problem. This fixture sets
    that delay to zero.
    """
    monkeypatch.setattr("agent.diagnostics.probe.plan.REPEAT_DELAY_SECONDS", 0)
    server.reset(healthy_nodes(2), *web_objects())
    return server


@pytest.fixture(name="shop")
def _shop(cluster: ExecCluster) -> Shop:
    """Return a two-node cluster with a client pod and DNS, for testing ``explain``."""
    return Shop(cluster)
