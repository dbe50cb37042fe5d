"""Test that the status names ordinary incidents, and raises no alarm in a healthy cluster.

Real clients decide whether a Service works. The scenarios share one cluster per proxy mode, and run
concurrently. ``test_counting.py`` tests the exact numbers.
"""

import functools
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from tests.support import objects
from tests.support.failover.endpoints import PENDING, Clients, failures
from tests.support.failover.failover_cluster import V4, V6, FailoverCluster, Scenarios, Service
from tests.support.netns.running import NFTABLES
from tests.support.objects import TARGET
from tests.support.wait import until

FAMILIES = ({"family": V4}, {"family": V6})
SERVICE_CIDRS = "10.96.0.0/16", "fd00:96::/32"
UNALLOCATED = "10.96.99.1", "fd00:96:99::1"


class Cluster(FailoverCluster):
    """A cluster whose status the scenarios can poll cheaply."""

    def _start(self) -> None:
        super()._start()
        self._cached_status = functools.lru_cache(1)(lambda _second: self.status())
        # Of concurrent calls, the cache could keep an older status than a scenario has seen.
        self._polling = threading.Lock()
        # This comes after the agent's start, so that the table has to follow a change.
        self.api.put(objects.service_cidr("kubernetes", *SERVICE_CIDRS))
        if self._backend == NFTABLES:
            for family, cidr in zip(("ip", "ip6"), SERVICE_CIDRS, strict=True):
                until(functools.partial(self._table_has, family, cidr))
            self.agent.wait_ready()

    def _table_has(self, family: str, text: str) -> bool:
        return text in self.node.run(["nft", f"list table {family} onenth-failover"]).stdout

    def listed(self, service: Service | str) -> dict[str, Any]:
        """Return the entries for a Service or an unallocated IP, by reason."""
        name = service if isinstance(service, str) else f"{service.namespace}/{service.name}"
        with self._polling:
            rows = self._cached_status(int(time.monotonic()))["failingServices"]
        return {row["reason"]: row for row in rows if row["service"] == name}

    def fail_until_listed(
        self, service: Service | str, reason: str, call: Callable[[], Counter[str]] | None = None
    ) -> Any:
        """Keep calling until the status has this reason, and return its entry."""
        outcomes = Counter[str]()

        def entry() -> Any:
            if call:
                outcomes.update(call())
            elif not isinstance(service, str):
                outcomes.update(self.outcomes(service, 6, seconds=0.5))
            return self.listed(service).get(reason)

        row = until(entry, what=lambda: f"{self.listed(service)}, {outcomes}", min_pause=0.5)
        assert failures(outcomes.elements())
        return row

    def call_at(self, address: tuple[str, int]) -> Counter[str]:
        with Clients(self.clients["pod"], address, 2) as clients:
            return clients.wait(0.5)

    def keep_up(self, family: int, traffic: Callable[[], object] = lambda: None) -> None:
        """Repeat ``traffic`` until anything that failed at first would have been reported."""
        (silent,) = self.endpoints(1, family)
        silent.die()
        sentinel = self.service([silent], namespace="sentinels")
        with self.connect(sentinel, 1):
            until(lambda: (traffic(), self.listed(sentinel))[1], min_pause=0.2)

    def pod_ip(self, family: int) -> str:
        return self.testbed.pods[1].ips[family]


scenarios = Scenarios(
    {backend: functools.partial(Cluster, backend, "eject") for backend in ("nft", NFTABLES)}
)
scenario = functools.partial(scenarios.add, everywhere=True)


# Incidents ---------------------------------------------------------------------------------------


@scenario(*FAMILIES)
def crash_loop_is_named_with_its_client(cluster: Cluster, family: int) -> None:
    (pod,) = cluster.endpoints(1, family)
    pod.is_unready = True
    service = cluster.service([pod])

    assert cluster.fail_until_listed(service, "no_endpoints")["clients"] == [cluster.pod_ip(family)]


@scenario()
def selector_that_matches_nothing_is_named(cluster: Cluster) -> None:
    service = cluster.service(cluster.endpoints(1))
    cluster.set_endpoints(service, [])

    assert cluster.fail_until_listed(service, "no_endpoints")["port"] == "80/TCP"


@scenario()
def one_pod_that_is_bound_to_localhost_is_named(cluster: Cluster) -> None:
    pods = cluster.endpoints(3)
    pods[0].refuse()
    service = cluster.service(pods)

    def call() -> object:
        assert failures(cluster.outcomes(service, 6).elements()) == 0
        return cluster.listed(service)

    assert until(call, min_pause=0.5)["recovered"]["clients"] == [cluster.pod_ip(V4)]


@scenario()
def lost_pod_route_is_named(cluster: Cluster) -> None:
    (pod,) = cluster.endpoints(1, V6)  # IPv4 limits the rate of routing errors
    cluster.node.ip(f"route add unreachable {pod.ip}")
    service = cluster.service([pod])

    assert cluster.fail_until_listed(service, "refused")["clients"] == [cluster.pod_ip(V6)]


@scenario(*FAMILIES)
def calls_to_the_target_port_are_named(cluster: Cluster, family: int) -> None:
    service = cluster.service(cluster.endpoints(1, family))
    call = functools.partial(cluster.call_at, (service.address()[0], TARGET))

    row = cluster.fail_until_listed(service, "wrong_port", call)

    assert (row["port"], row["clients"]) == (f"{TARGET}/TCP", [cluster.pod_ip(family)])


@scenarios.add(*FAMILIES, only=NFTABLES)
def calls_to_an_old_cluster_ip_are_named(cluster: Cluster, family: int) -> None:
    call = functools.partial(cluster.call_at, (UNALLOCATED[family], 80))

    row = cluster.fail_until_listed(UNALLOCATED[family], "unallocated_ip", call)

    assert (row["port"], row["clients"]) == ("80/TCP", [cluster.pod_ip(family)])


@scenario(*FAMILIES)
def one_silent_pod_of_three_is_named(cluster: Cluster, family: int) -> None:
    pods = cluster.endpoints(3, family)
    service = cluster.service(pods)
    assert failures(cluster.outcomes(service, 30).elements()) == 0
    pods[0].die()

    row = cluster.fail_until_listed(service, "unanswered")

    assert (row["endpoints"], row["clients"]) == ([pods[0].ip], [cluster.pod_ip(family)])


@scenario()
def dead_node_behind_a_sticky_service_is_named(cluster: Cluster) -> None:
    node, (survivor,) = cluster.other_node(), cluster.endpoints(1, place="local")
    service = cluster.service(node.pods, sessionAffinity="ClientIP", externalTrafficPolicy="Local")
    assert cluster.outcomes(service, 1) == {node.pods[0].ip: 1}
    cluster.set_endpoints(service, [survivor, *node.pods])
    node.pods[0].die()
    node.host.die()

    def call() -> Counter[str]:
        assert cluster.outcomes(service, 1, "external node-port") == {survivor.ip: 1}
        return cluster.outcomes(service, 2, seconds=0.5)

    assert cluster.fail_until_listed(service, "unanswered", call)["endpoints"] == [node.pods[0].ip]


@scenario({"kind": "load-balancer"}, {"kind": "external-ip"})
def only_ip_of_a_local_service_that_leads_to_the_wrong_node_is_an_outage(
    cluster: Cluster, kind: str
) -> None:
    service = cluster.service(cluster.endpoints(1), externalTrafficPolicy="Local")
    call = functools.partial(cluster.outcomes, service, 1, f"external {kind}", seconds=0.5)

    assert cluster.fail_until_listed(service, "no_local_endpoints", call)["port"] == "80/TCP"


@scenario()
def frozen_server_is_named_once_its_accept_queue_is_full(cluster: Cluster) -> None:
    (pod,) = cluster.endpoints(1, accepts=False)
    service = cluster.service([pod])

    assert cluster.fail_until_listed(service, "unanswered")["endpoints"] == [pod.ip]


# Healthy life ------------------------------------------------------------------------------------


@scenario()
def twenty_rollouts_with_a_prestop_hook_list_nothing(cluster: Cluster) -> None:
    pods = cluster.endpoints(2)
    service = cluster.service(pods)
    for _ in range(20):
        old, pods = pods, cluster.endpoints(2)
        for pod in old:
            pod.is_terminating = True
        with cluster.connect(service, 6) as early:
            cluster.set_endpoints(service, [*old, *pods])
            assert failures((early.wait() + cluster.outcomes(service, 6)).elements()) == 0
        for pod in old:
            pod.refuse()

    cluster.keep_up(V4)
    assert cluster.listed(service) == {}


@scenario()
def node_that_is_drained_and_deleted_lists_nothing(cluster: Cluster) -> None:
    node, others = cluster.other_node(2), cluster.endpoints(1)
    service = cluster.service([*node.pods, *others])
    outcomes = cluster.outcomes(service, 20)
    cluster.set_endpoints(service, others)
    node.die()
    cluster.api.delete("Node", node.name, "")

    cluster.keep_up(V4, lambda: outcomes.update(cluster.outcomes(service, 2)))

    assert (failures(outcomes.elements()), cluster.listed(service)) == (0, {})


@scenario()
def load_balancers_checks_of_a_local_node_port_are_no_outage(cluster: Cluster) -> None:
    service = cluster.service(cluster.endpoints(1), externalTrafficPolicy="Local")
    check = functools.partial(cluster.outcomes, service, 1, "external node-port", seconds=0.5)

    cluster.fail_until_listed(service, "wrong_node", check)

    assert cluster.listed(service).keys() == {"wrong_node"}


@scenario()
def client_outside_the_source_ranges_lists_nothing(cluster: Cluster) -> None:
    service = cluster.service(
        cluster.endpoints(1),
        externalTrafficPolicy="Local",
        loadBalancerSourceRanges=["192.0.2.222/32"],
    )
    assert cluster.outcomes(service, 6, "external load-balancer", seconds=0.5) == {PENDING: 6}

    cluster.keep_up(V4)
    assert cluster.listed(service) == {}


@scenario(*FAMILIES)
def policy_that_drops_one_client_lists_nothing_while_another_connects(
    cluster: Cluster, family: int
) -> None:
    """The other client is so rare that most endpoints only ever hear from the denied one."""
    pods = cluster.endpoints(8, family)
    for pod in pods:
        pod.filter(f"{'ip6' if family == V6 else 'ip'} saddr {cluster.pod_ip(family)} drop")
    service = cluster.service(pods, algorithm="round-robin")

    def denied() -> None:
        assert cluster.outcomes(service, 8, seconds=0.2) == {PENDING: 8}

    denied()
    assert failures(cluster.outcomes(service, 1, "host cluster-ip").elements()) == 0
    cluster.keep_up(family, denied)

    assert cluster.listed(service) == {}


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), scenarios.cases)
def test_incident(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)


def test_restart_of_the_agent_lists_nothing() -> None:
    with Cluster("nft", "eject") as cluster:
        service = cluster.service(cluster.endpoints(3))
        outcomes = cluster.outcomes(service, 20)
        cluster.agent.stop()
        outcomes += cluster.outcomes(service, 20)
        cluster.agent.start()

        cluster.keep_up(V4, lambda: outcomes.update(cluster.outcomes(service, 2)))

        assert (failures(outcomes.elements()), cluster.listed(service)) == (0, {})
