"""Test retries, ejections and resets, with default settings."""

from collections.abc import Iterator

import pytest

from agent.diagnostics.testbed.namespaces import is_in_user_namespace
from tests.support.failover.endpoints import REFUSED, RESET
from tests.support.failover.failover_cluster import FailoverCluster
from tests.support.netns.running import NFTABLES

pytestmark = pytest.mark.skipif(
    is_in_user_namespace(), reason="needs failover, which takes real root: run `sudo make test`"
)

#: With this many connections, the chance that one of two endpoints gets none is below 1e-9.
COUNT = 32


@pytest.fixture(name="cluster", scope="module", params=["nft", NFTABLES])
def _cluster(request: pytest.FixtureRequest) -> Iterator[FailoverCluster]:
    with FailoverCluster(request.param, "eject") as cluster:
        yield cluster


def test_a_refused_connection_is_retried_on_another_endpoint(cluster: FailoverCluster) -> None:
    refusing, healthy = cluster.endpoints(2)
    refusing.refuse()
    service = cluster.service([refusing, healthy])

    assert cluster.outcomes(service, COUNT) == {healthy.ip: COUNT}


def test_a_sticky_client_reaches_its_own_pod_or_none(cluster: FailoverCluster) -> None:
    endpoints = {endpoint.ip: endpoint for endpoint in cluster.endpoints(2)}
    service = cluster.service(list(endpoints.values()), sessionAffinity="ClientIP")
    (own,) = cluster.outcomes(service, 1)
    endpoints[own].refuse()

    assert cluster.outcomes(service, COUNT) == {REFUSED: COUNT}


def test_a_dead_node_gets_no_connections_until_it_recovers(cluster: FailoverCluster) -> None:
    node = cluster.other_node()
    (remote,), (local,) = node.pods, cluster.endpoints(1, place="local")
    service = cluster.service([remote, local])

    node.die()
    # The client that meets the dead node skips its pod for some seconds more, so use another.
    cluster.wait_ejected(service, path="host cluster-ip")
    assert cluster.outcomes(service, COUNT) == {local.ip: COUNT}

    node.recover()
    cluster.wait_restored(service)
    assert cluster.outcomes(service, COUNT).keys() == {local.ip, remote.ip}


def test_only_a_stalled_connection_to_a_removed_endpoint_is_reset(cluster: FailoverCluster) -> None:
    dead, draining, successor = cluster.endpoints(3)
    service = cluster.service([dead, draining], algorithm="round-robin")
    with cluster.connect(service, 4) as clients:
        clients.wait()
        stalled, _idle = clients.to(dead)
        dead.die()
        cluster.set_endpoints(service, [successor])

        clients.expect([stalled, *clients.to(draining)], ask=True)
        clients.wait()
        dead.filter()
        clients.expect([*clients.to(dead), *clients.to(draining)], ask=True)
        assert clients.wait() == {RESET: 1, dead.ip: 1, draining.ip: 2}
