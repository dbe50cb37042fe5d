"""Tests for the round-robin and source-hash load balancing algorithms, with real packets.

Each ``@scenarios.add`` function is a test case. The scenarios run concurrently in a shared cluster,
and ``test_algorithms`` reports their results. All of them run in nftables mode, and those with
``everywhere=True`` also run on iptables-nft.
"""

import collections
import contextlib
import functools
import re
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from agent.diagnostics.testbed.testbed import CLIENT_IPS
from tests.support.failover.endpoints import PENDING, Endpoint
from tests.support.failover.failover_cluster import V4, V6, FailoverCluster, Scenarios, Service
from tests.support.netns.running import NFTABLES
from tests.support.netns.small_cluster import Marker
from tests.support.objects import NODE
from tests.support.wait import until

ROUND_ROBIN = "round-robin"
SOURCE_HASH = "source-hash"
#: The ways to reach a Service, each as "<client location> <type of Service address>".
PATHS = (
    *("pod cluster-ip", "host cluster-ip", "external node-port"),
    *("external external-ip", "external load-balancer"),
)
#: CIDRs routed to the external client, so that it can simulate 60 clients per IP family.
NETWORKS = ("172.30.0.0/24", "2001:db8:c1::/64")
SOURCES = [[f"{prefix}{n}" for n in range(1, 61)] for prefix in ("172.30.0.", "2001:db8:c1::")]


class LocalMarker(Marker):
    """Waits until the agent has processed all earlier API changes.

    It gives a dummy Service and its endpoint new IPs, and polls until they appear in the kernel.
    The base class polls by listing all rules, which takes seconds in this cluster. For speed, this
    class reads only two nftables sets:

    - ``cluster-ips``, for the Service's IP.
    - ``hairpin``, for the endpoint's IP. This set holds only local endpoints, so the dummy endpoint
      has to be on the agent's node.
    """

    node = NODE

    def rules(self, family: str) -> str:
        table = f"{'ip6' if family == 'IPv6' else 'ip'} onenth"
        listings = (f"list set {table} {name}" for name in ("cluster-ips", "hairpin"))
        text = "".join(self._agent.namespace.run(["nft", each]).stdout for each in listings)
        return re.sub(r"[,\s]+", " . ", text)


class Cluster(FailoverCluster):
    """A cluster whose external client can connect from any IP in ``SOURCES``.

    The agent runs with failover set to ``eject``: failed connection attempts are retried on another
    endpoint, and endpoints on dead nodes are taken out of rotation (ejected).
    """

    def __init__(self, backend: str) -> None:
        super().__init__(backend, "eject")
        self.has_source_hash = backend == NFTABLES

    def _start(self) -> None:
        super()._start()
        if self.has_source_hash:
            self._marker = LocalMarker(self.api, self.agent)
        for network, gateway in zip(NETWORKS, CLIENT_IPS, strict=True):
            self.clients["external"].run(["ip", "route", "add", "local", network, "dev", "lo"])
            self.node.run(["ip", "route", "add", network, "via", gateway])


#: iptables-legacy is left out because every write there resets all round-robin counters, so
#: concurrent scenarios would disturb each other.
scenarios = Scenarios({name: functools.partial(Cluster, name) for name in (NFTABLES, "nft")})


def each(endpoints: Sequence[Endpoint], count: int) -> dict[str, int]:
    """Return the expected counts by endpoint IP if every endpoint gets ``count`` connections."""
    return {endpoint.ip: count for endpoint in endpoints}


def endpoints_by_source(
    cluster: FailoverCluster, service: Service, kind: str = "node-port", **options: Any
) -> dict[str, str]:
    """Connect once from each of the 60 client IPs, and map each to the endpoint IP it reached.

    A connection that doesn't succeed maps to its status instead, such as ``PENDING``.
    """
    with contextlib.ExitStack() as stack:
        path = f"external {kind}"
        clients = {
            source: stack.enter_context(cluster.connect(service, 1, path, source=source, **options))
            for source in SOURCES[service.family]
        }
        return {source: next(iter(client.wait())) for source, client in clients.items()}


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def round_robin_is_even_on_each_path(cluster: FailoverCluster, family: int) -> None:
    endpoints = cluster.endpoints(5, family)
    service = cluster.service(endpoints, algorithm=ROUND_ROBIN, failover="none")
    for path in PATHS:
        assert cluster.outcomes(service, 15, path) == each(endpoints, 3), path
    assert cluster.outcomes(service, 15, udp=True) == each(endpoints, 3)


@scenarios.add(everywhere=True)
def services_called_alternately_each_use_all_endpoints(cluster: FailoverCluster) -> None:
    """If the two Services shared a round-robin counter, each would use only half the endpoints."""
    endpoints = cluster.endpoints(4)
    services = [cluster.service(endpoints, algorithm=ROUND_ROBIN, failover="none") for _ in "ab"]
    answers = [collections.Counter[str]() for _ in services]
    for _ in range(4):
        for service, counter in zip(services, answers, strict=True):
            counter.update(cluster.outcomes(service, 1))
    assert answers == [each(endpoints, 1)] * 2


@scenarios.add(everywhere=True)
def round_robin_respects_local_traffic_policy(cluster: FailoverCluster) -> None:
    local = cluster.endpoints(3, place="local")
    endpoints = [*local, *cluster.endpoints(2)]
    service = cluster.service(
        endpoints, algorithm=ROUND_ROBIN, failover="none", externalTrafficPolicy="Local"
    )
    assert cluster.outcomes(service, 12, "external node-port") == each(local, 4)
    assert cluster.outcomes(service, 10, "pod cluster-ip") == each(endpoints, 2)


@scenarios.add(everywhere=True)
def round_robin_with_session_affinity_applies_only_to_new_clients(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(4)
    service = cluster.service(endpoints, algorithm=ROUND_ROBIN, sessionAffinity="ClientIP")
    first = endpoints_by_source(cluster, service)
    assert collections.Counter(first.values()) == each(endpoints, 15)
    # Advance the round-robin counter by one before the 60 clients reconnect. Since 60 is a multiple
    # of four, each client would otherwise get the same endpoint again even without affinity.
    cluster.outcomes(service, 1)
    assert endpoints_by_source(cluster, service) == first


@scenarios.add(everywhere=True)
def refused_connection_is_retried_on_another_endpoint(cluster: FailoverCluster) -> None:
    refusing, healthy = endpoints = cluster.endpoints(2)
    refusing.refuse()
    service = cluster.service(endpoints, algorithm=ROUND_ROBIN, failover="retry")
    for _ in range(3):
        assert cluster.outcomes(service, 1) == {healthy.ip: 1}


@scenarios.add({"family": V4}, {"family": V6})
def source_hash_selects_the_same_endpoint_for_every_service_address(
    cluster: FailoverCluster, family: int
) -> None:
    endpoints = cluster.endpoints(3, family)
    service = cluster.service(endpoints, algorithm=SOURCE_HASH)
    first = endpoints_by_source(cluster, service)
    assert set(first.values()) == {endpoint.ip for endpoint in endpoints}
    for kind in ("cluster-ip", "external-ip", "load-balancer"):
        assert endpoints_by_source(cluster, service, kind) == first, kind
    assert endpoints_by_source(cluster, service, udp=True) == first


@scenarios.add({"family": V4}, {"family": V6})
def source_hash_depends_only_on_the_set_of_endpoints(cluster: FailoverCluster, family: int) -> None:
    """Different nodes must send a client to the same endpoint.

    The test has only one agent, so it compares three Services instead of three nodes. They end up
    with the same eligible endpoints, but differ in their settings and their history of updates.
    """
    *local, remote = [*cluster.endpoints(3, family, place="local"), *cluster.endpoints(1, family)]
    plain = cluster.service([remote, local[2]], algorithm=SOURCE_HASH)
    cluster.set_endpoints(plain, local[::-1])
    sticky = cluster.service(local, algorithm=SOURCE_HASH, sessionAffinity="ClientIP")
    here = cluster.service([*local, remote], algorithm=SOURCE_HASH, externalTrafficPolicy="Local")
    assert (
        endpoints_by_source(cluster, plain)
        == endpoints_by_source(cluster, sticky)
        == endpoints_by_source(cluster, here)
    )


@scenarios.add()
def session_affinity_survives_adding_endpoints(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(4)
    service = cluster.service(endpoints[:2], algorithm=SOURCE_HASH, sessionAffinity="ClientIP")
    first = endpoints_by_source(cluster, service)
    cluster.set_endpoints(service, endpoints)
    assert endpoints_by_source(cluster, service) == first


@scenarios.add()
def ejection_remaps_clients_like_removing_the_endpoint(cluster: FailoverCluster) -> None:
    dead, living = cluster.other_node(), cluster.endpoints(2)
    service = cluster.service([*dead.pods, *living], algorithm=SOURCE_HASH)
    without_it = cluster.service(living, algorithm=SOURCE_HASH)
    dead.die()
    assert PENDING not in endpoints_by_source(cluster, service).values()
    assert until(lambda: cluster.ejected(service)) == [dead.pods[0].ip]
    assert endpoints_by_source(cluster, service) == endpoints_by_source(cluster, without_it)


@scenarios.add()
def source_hash_retry_avoids_the_unresponsive_endpoint(cluster: FailoverCluster) -> None:
    """The source hash alone would send every retransmitted SYN to the same dead endpoint."""
    endpoints = cluster.endpoints(3)
    service = cluster.service(endpoints, algorithm=SOURCE_HASH, failover="retry")
    (ip,) = cluster.outcomes(service, 1)
    (own,) = [endpoint for endpoint in endpoints if endpoint.ip == ip]
    own.die()
    with cluster.connect(service, 8) as clients:
        assert clients.wait().keys() <= {endpoint.ip for endpoint in endpoints} - {ip}


@scenarios.add(everywhere=True)
def unsupported_algorithm_is_reported_and_falls_back_to_random(cluster: Any) -> None:
    value = "least-connections" if cluster.has_source_hash else SOURCE_HASH
    endpoints = cluster.endpoints(2)
    service = cluster.service(endpoints, algorithm=value)
    assert cluster.outcomes(service, 40).keys() == each(endpoints, 1).keys()
    until(lambda: value in str(cluster.agent.logs()))
    until(lambda: value in str(cluster.api.events))


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    """Return a function that fails the test if the given scenario failed on the given backend.

    The scenarios run when their results are first needed.
    """
    return scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), scenarios.cases)
def test_algorithms(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)
