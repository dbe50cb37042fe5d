"""Test Services with different failover levels on one node at ``eject``, with real packets.

A *raised* Service has the annotation ``onenth.dev/failover: full``. A *sticky* one has session
affinity. The Services in a scenario share their endpoints, so that each could affect the others.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from tests.support.failover.endpoints import PENDING, REFUSED, RESET, Endpoint
from tests.support.failover.failover_cluster import V4, V6, FailoverCluster, Scenarios, Service
from tests.support.netns.running import NFTABLES
from tests.support.wait import until

scenarios = Scenarios(
    {name: functools.partial(FailoverCluster, name, "eject") for name in (NFTABLES, "nft")}
)

#: With this many connections, the chance that one of two endpoints gets none is below 1e-9.
COUNT = 32
PATHS = ("pod cluster-ip", "host cluster-ip", "external node-port", "external load-balancer")
STICKY: dict[str, Any] = {"sessionAffinity": "ClientIP"}


def own_first(
    cluster: FailoverCluster, service: Service, endpoints: Sequence[Endpoint], path: str = PATHS[0]
) -> list[Endpoint]:
    """Begin a session with a sticky Service, and sort the session's endpoint to the front."""
    (own,) = cluster.outcomes(service, 1, path)
    return sorted(endpoints, key=lambda endpoint: endpoint.ip != own)


@scenarios.add(*({"path": path} for path in PATHS), everywhere=True)
def sticky_client_is_refused_while_another_service_retries(
    cluster: FailoverCluster, path: str
) -> None:
    endpoints = cluster.endpoints(2)
    sticky, plain = cluster.service(endpoints, **STICKY), cluster.service(endpoints)
    own, other = own_first(cluster, sticky, endpoints, path)
    own.refuse()
    assert cluster.outcomes(plain, COUNT, path) == {other.ip: COUNT}
    assert cluster.outcomes(sticky, COUNT, path) == {REFUSED: COUNT}


@scenarios.add({}, {"algorithm": "round-robin"}, everywhere=True)
def only_a_raised_sticky_client_leaves_an_ejected_node(
    cluster: FailoverCluster, **options: Any
) -> None:
    node = cluster.other_node()
    (remote,), (local,) = node.pods, cluster.endpoints(1, place="local")
    sticky = cluster.service([remote], **STICKY, **options)
    raised = cluster.service([remote], failover="full", **STICKY, **options)
    for service in (sticky, raised):
        cluster.outcomes(service, 1)
        cluster.set_endpoints(service, [remote, local])

    node.die()
    with cluster.connect(sticky, 4) as waiting:
        cluster.wait_ejected(raised)
        assert cluster.outcomes(raised, COUNT) == {local.ip: COUNT}
        node.recover()
        assert waiting.wait() == {remote.ip: 4}


@scenarios.add(everywhere=True)
def raised_sticky_client_always_gets_the_same_alternate(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(8)
    raised = cluster.service(endpoints, failover="full", **STICKY)
    own, *others = own_first(cluster, raised, endpoints)
    own.refuse()
    (outcome,) = cluster.outcomes(raised, COUNT)
    assert outcome in {endpoint.ip for endpoint in others}


@scenarios.add(everywhere=True)
def sticky_client_gets_retries_only_while_the_annotation_is_there(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(2)
    service = cluster.service(endpoints, **STICKY)
    own, other = own_first(cluster, service, endpoints)
    own.refuse()
    cluster.set_failover(service, "full")
    assert cluster.outcomes(service, 1) == {other.ip: 1}
    cluster.set_failover(service, "")
    assert cluster.outcomes(service, 1) == {REFUSED: 1}


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def only_a_raised_service_loses_its_connections_to_a_dead_node(
    cluster: FailoverCluster, family: int
) -> None:
    node = cluster.other_node(1, family)
    raised, plain = cluster.service(node.pods, failover="full"), cluster.service(node.pods)
    with cluster.connect(raised, 1) as doomed, cluster.connect(plain, 1) as kept:
        doomed.wait(), kept.wait()
        node.die()
        kept.expect(kept.sockets, ask=True)
        doomed.expect(doomed.sockets, ask=False)
        assert doomed.wait() == {RESET: 1}
        node.recover()
        assert kept.wait() == {node.pods[0].ip: 1}


@scenarios.add()
def annotation_takes_effect_after_the_node_was_confirmed_dead(cluster: FailoverCluster) -> None:
    node = cluster.other_node()
    raised, late = cluster.service(node.pods, failover="full"), cluster.service(node.pods)
    with cluster.connect(raised, 1) as first, cluster.connect(late, 1) as second:
        first.wait(), second.wait()
        node.die()
        first.expect(first.sockets, ask=True)
        second.expect(second.sockets, ask=False)
        assert (first.wait(), second.wait(1)) == ({RESET: 1}, {PENDING: 1})
        cluster.set_failover(late, "full")
        assert second.wait() == {RESET: 1}


@scenarios.add()
def unready_endpoint_reveals_the_dead_node_of_a_raised_idle_client(
    cluster: FailoverCluster,
) -> None:
    node = cluster.other_node()
    raised = cluster.service(node.pods, failover="full")
    with cluster.connect(raised, 1) as idle:
        idle.wait()
        node.die()
        idle.expect(idle.sockets, ask=False)
        node.pods[0].is_unready = True
        cluster.set_endpoints(raised, node.pods)
        assert idle.wait() == {RESET: 1}


@scenarios.add(everywhere=True)
def only_a_raised_service_moves_its_udp_flows(cluster: FailoverCluster) -> None:
    node = cluster.other_node()
    (local,) = cluster.endpoints(1, place="local")
    raised = cluster.service([*node.pods, local], failover="full")
    plain = cluster.service([*node.pods, local])
    with (
        cluster.connect(raised, COUNT, udp=True) as moved,
        cluster.connect(plain, COUNT, udp=True) as kept,
    ):
        moved.wait(), kept.wait()
        before = kept.peers()
        node.die()
        until(lambda: set(moved.peers(seconds=0.5)) == {local.ip})
        node.recover()
        assert kept.peers() == before


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), scenarios.cases)
def test_levels(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)
