"""Test that a client's TCP connections and DNS queries skip an endpoint that has ignored it.

The scenarios run concurrently. One cluster is in iptables mode at the level ``full``. The other is
in nftables mode at the default level, and its pods are behind a bridge with br_netfilter.
"""

import functools
import itertools
import re
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.testbed import CLIENT_IPS
from agent.failover.table.reader import FailoverTable
from tests.support.failover.endpoints import PENDING, Endpoint, failures
from tests.support.failover.failover_cluster import (
    TABLE,
    V4,
    V6,
    ZONE,
    FailoverCluster,
    Scenarios,
)
from tests.support.netns.running import NFTABLES
from tests.support.wait import DEADLINE, until

#: The number of calls in a burst. Without skipping, one of two endpoints gets about half.
BURST = 60
#: A skipped endpoint gets no more of a burst than this, and any other gets more.
TRIALS = 6
#: Longer than an endpoint has to reply.
OVERDUE_SECONDS = 0.7
EACH_PROTOCOL = ({"udp": False}, {"udp": True})
#: Two more IPs of the external client.
FIRST, SECOND = "172.20.0.1", "172.20.0.2"


class Cluster(FailoverCluster):
    def _start(self) -> None:
        super()._start()
        self.clients["external"].ip("route add local 172.20.0.0/16 dev lo")


class BridgedCluster(Cluster):
    def _start(self) -> None:
        super()._start()
        for tables in ("iptables", "ip6tables"):
            self.node.write_sysctl(f"net/bridge/bridge-nf-call-{tables}", 1)


scenarios = Scenarios(
    {"bridged": lambda: BridgedCluster(NFTABLES, "eject"), "full": lambda: Cluster("nft", "full")}
)


class Caller:
    """A client of a new Service on port 53, which makes TCP connections or UDP queries.

    ``spec`` is passed to ``FailoverCluster.service``, and each method's ``options`` to
    ``FailoverCluster.connect``.
    """

    #: One thread serves all endpoints. Concurrent bursts would make its answers overdue.
    _bursting = threading.Lock()

    def __init__(
        self,
        cluster: FailoverCluster,
        endpoints: list[Endpoint],
        *,
        udp: bool,
        path: str = "pod cluster-ip",
        **spec: Any,
    ) -> None:
        self.service = cluster.service(endpoints, **{"port": 53} | spec)
        self.endpoints = endpoints
        self._udp = udp
        self._connect = functools.partial(cluster.connect, self.service, path=path, udp=udp)

    def call(self, count: int = BURST, **options: Any) -> Counter[Endpoint]:
        """Make calls all at once, and count how many of them arrive at each endpoint."""
        with self._bursting:
            before = self._arrivals()
            with self._connect(count, **options) as clients:
                until(lambda: clients.wait(0.01) and (self._arrivals() - before).total() >= count)
            return self._arrivals() - before

    def meet(self, **options: Any) -> None:
        """Call every endpoint, and wait until the missing replies are overdue."""
        self.call(**options)
        time.sleep(OVERDUE_SECONDS)

    def skips(self, **options: Any) -> bool:
        """Return whether the first endpoint only gets the trials of a burst."""
        return self.call(**options)[self.endpoints[0]] <= TRIALS

    def outcomes(self, seconds: float = DEADLINE, trials: int = 0, **options: Any) -> Counter[str]:
        """Make calls all at once, and wait until all but ``trials`` of them have a response."""
        with self._bursting:
            clients = self._connect(BURST, **options)
            clients.wait(0.2, max_unanswered=trials)
        with clients:
            return clients.wait(seconds, max_unanswered=trials)

    def _arrivals(self) -> Counter[Endpoint]:
        return Counter(
            {each: each.datagrams if self._udp else len(each.connects) for each in self.endpoints}
        )


def one_silent(cluster: FailoverCluster, count: int = 2, family: int = V4) -> list[Endpoint]:
    """Return new endpoints, of which the first drops all packets."""
    endpoints = cluster.endpoints(count, family)
    endpoints[0].die()
    return endpoints


@scenarios.add(
    *(
        {"udp": udp, "family": family, "path": f"{client} cluster-ip"}
        for udp, family, client in itertools.product(
            (False, True), (V4, V6), ("pod", "host", "external")
        )
    ),
    *(
        {"udp": False, "family": family, "path": f"external {kind}"}
        for family, kind in itertools.product((V4, V6), ("node-port", "load-balancer"))
    ),
    everywhere=True,
)
def client_skips_a_silent_endpoint(
    cluster: FailoverCluster, *, udp: bool, family: int, path: str
) -> None:
    caller = Caller(cluster, one_silent(cluster, family=family), udp=udp, path=path)
    caller.meet()
    assert caller.skips()
    outcomes = caller.outcomes(trials=TRIALS)
    assert failures(outcomes.elements()) == outcomes[PENDING] <= TRIALS


@scenarios.add(*EACH_PROTOCOL)
def client_skips_silent_endpoints_that_are_not_alternates(
    cluster: FailoverCluster, *, udp: bool
) -> None:
    """The Service has five alternates before the silent endpoints join it."""
    healthy, silent = cluster.endpoints(5), cluster.endpoints(3)
    caller = Caller(cluster, healthy, udp=udp)
    for endpoint in silent:
        endpoint.die()
    caller.endpoints = [*healthy, *silent]
    cluster.set_endpoints(caller.service, caller.endpoints)
    caller.meet()
    caller.meet()  # a burst can miss one of eight endpoints
    arrivals = caller.call(2 * BURST)
    assert max(arrivals[endpoint] for endpoint in silent) <= TRIALS


@scenarios.add(*EACH_PROTOCOL)
def skip_never_leads_to_another_silent_endpoint(cluster: FailoverCluster, *, udp: bool) -> None:
    endpoints = cluster.endpoints(4)
    for endpoint in endpoints[1:]:
        endpoint.die()
    caller = Caller(cluster, endpoints, udp=udp)
    caller.meet()
    assert caller.call()[endpoints[0]] >= BURST - 2 * TRIALS


@scenarios.add({"family": V4}, {"family": V6})
def queries_skip_an_endpoint_that_refuses_them(cluster: FailoverCluster, family: int) -> None:
    endpoints = cluster.endpoints(2, family)
    endpoints[0].filter("meta l4proto udp reject")
    caller = Caller(cluster, endpoints, udp=True)
    caller.meet()
    assert caller.skips()


@scenarios.add()
def node_skips_to_a_dns_server_on_its_own_network(cluster: FailoverCluster) -> None:
    endpoints = [*one_silent(cluster, 1), *cluster.endpoints(1, place="host")]
    caller = Caller(cluster, endpoints, udp=True, path="host cluster-ip")
    source = endpoints[1].ip
    caller.outcomes(OVERDUE_SECONDS, source=source)
    assert caller.outcomes(trials=TRIALS, source=source)[source] >= BURST - TRIALS


@scenarios.add(*EACH_PROTOCOL)
def recovered_endpoint_is_used_again(cluster: FailoverCluster, *, udp: bool) -> None:
    """The evidence lasts two minutes, so only a trial can end the wait."""
    endpoints = one_silent(cluster)
    caller = Caller(cluster, endpoints, udp=udp)
    caller.meet()
    assert caller.skips()
    endpoints[0].filter()
    until(lambda: caller.call(1)[endpoints[0]], min_pause=0.1)
    assert caller.call()[endpoints[0]] > TRIALS


@scenarios.add(*EACH_PROTOCOL)
def ignored_client_makes_no_other_client_skip(cluster: FailoverCluster, *, udp: bool) -> None:
    endpoints = cluster.endpoints(2)
    caller = Caller(cluster, endpoints, udp=udp, path="external cluster-ip")
    endpoints[0].die()
    caller.meet(source=FIRST)
    assert caller.skips(source=FIRST)
    assert not caller.skips(source=SECOND)


@scenarios.add(*EACH_PROTOCOL)
def skipped_endpoint_is_reachable_once_the_others_fall_silent(
    cluster: FailoverCluster, *, udp: bool
) -> None:
    skipped, other = endpoints = one_silent(cluster)
    caller = Caller(cluster, endpoints, udp=udp)
    caller.meet()
    other.die()
    time.sleep(1.5)  # until the endpoint no longer counts as having just answered
    caller.meet()
    skipped.filter()
    assert caller.call()[skipped] > TRIALS


@scenarios.add(everywhere=True)
def alternate_that_refuses_leads_back_to_the_skipped_endpoint(cluster: FailoverCluster) -> None:
    skipped, other = endpoints = one_silent(cluster)
    caller = Caller(cluster, endpoints, udp=False)
    caller.meet()
    skipped.filter()
    other.refuse()
    assert caller.outcomes() == {skipped.ip: BURST}


@scenarios.add(*EACH_PROTOCOL)
def skip_never_leads_to_an_endpoint_whose_firewall_rejects_the_client(
    cluster: FailoverCluster, *, udp: bool
) -> None:
    _, rejecting = endpoints = one_silent(cluster)
    rejecting.filter("reject with icmp admin-prohibited")
    caller = Caller(cluster, endpoints, udp=udp)
    caller.meet()
    assert not caller.skips()


@scenarios.add({"path": "pod cluster-ip"}, {"path": "host cluster-ip"}, everywhere=True)
def client_is_not_refused_if_all_endpoints_are_silent(cluster: FailoverCluster, path: str) -> None:
    _, other = endpoints = one_silent(cluster)
    caller = Caller(cluster, endpoints, udp=False, path=path)
    caller.meet()
    other.die()
    assert caller.outcomes(3) == {PENDING: BURST}


@scenarios.add(*EACH_PROTOCOL, everywhere=True)
def skip_is_masqueraded_like_other_calls(cluster: FailoverCluster, *, udp: bool) -> None:
    _, healthy = endpoints = one_silent(cluster)
    caller = Caller(cluster, endpoints, udp=udp, path="external cluster-ip")
    caller.meet()
    assert caller.skips()
    assert CLIENT_IPS[V4] not in healthy.sources


@scenarios.add(*EACH_PROTOCOL, everywhere=True)
def skip_keeps_the_source_ip_that_network_policies_match(
    cluster: FailoverCluster, *, udp: bool
) -> None:
    _, healthy = endpoints = one_silent(cluster)
    caller = Caller(cluster, endpoints, udp=udp)
    caller.meet()
    assert caller.skips()
    assert healthy.sources == {cluster.testbed.pods[1].ips[V4]}


@scenarios.add(*EACH_PROTOCOL)
def skip_respects_the_internal_traffic_policy(cluster: FailoverCluster, *, udp: bool) -> None:
    silent, local = cluster.endpoints(2, place="local")
    silent.die()
    endpoints = [silent, local, *cluster.endpoints(2)]
    caller = Caller(cluster, endpoints, udp=udp, internalTrafficPolicy="Local")
    caller.meet()
    assert caller.call()[local] >= BURST - TRIALS


@scenarios.add()
def skip_respects_the_external_traffic_policy(cluster: FailoverCluster) -> None:
    silent, local = cluster.endpoints(2, place="local")
    silent.die()
    endpoints = [silent, local, *cluster.endpoints(2)]
    caller = Caller(
        cluster, endpoints, udp=False, path="external node-port", externalTrafficPolicy="Local"
    )
    caller.meet()
    assert caller.call()[local] >= BURST - TRIALS


@scenarios.add(*EACH_PROTOCOL)
def skip_respects_topology_hints(cluster: FailoverCluster, *, udp: bool) -> None:
    endpoints = one_silent(cluster, 4)
    for endpoint, zone in zip(endpoints, (ZONE, ZONE, "far", "far"), strict=True):
        endpoint.zone = zone
    caller = Caller(cluster, endpoints, udp=udp, trafficDistribution="PreferSameZone")
    caller.meet()
    assert caller.call()[endpoints[1]] >= BURST - TRIALS


@scenarios.add(everywhere=True)
def skipping_client_is_blocked_by_new_source_ranges(cluster: FailoverCluster) -> None:
    caller = Caller(cluster, one_silent(cluster), udp=False, path="external load-balancer")
    caller.meet(source=FIRST)
    assert caller.skips(source=FIRST)
    cluster.change_service(caller.service, loadBalancerSourceRanges=[f"{SECOND}/32"])
    assert caller.outcomes(2, source=FIRST) == {PENDING: BURST}


@scenarios.add(
    {"udp": False, "path": "pod cluster-ip"},
    {"udp": False, "path": "external node-port"},
    {"udp": True, "path": "pod cluster-ip"},
    everywhere=True,
)
def client_with_session_affinity_never_skips(
    cluster: FailoverCluster, *, udp: bool, path: str
) -> None:
    endpoints = cluster.endpoints(2)
    caller = Caller(cluster, endpoints, udp=udp, path=path, sessionAffinity="ClientIP")
    (own,) = caller.call(1)
    own.die()
    time.sleep(1.5)  # until the endpoint no longer counts as having just answered
    caller.meet()
    assert caller.call() == {own: BURST}


@scenarios.add(*EACH_PROTOCOL)
def service_at_the_level_retry_is_not_skipped(cluster: FailoverCluster, *, udp: bool) -> None:
    caller = Caller(cluster, one_silent(cluster), udp=udp, failover="retry")
    caller.meet()
    assert not caller.skips()


@scenarios.add(*EACH_PROTOCOL)
def probes_still_reach_a_skipped_endpoint(cluster: FailoverCluster, *, udp: bool) -> None:
    """The probes of ``explain --connect`` have a TTL of 15."""
    caller = Caller(cluster, one_silent(cluster), udp=udp)
    caller.meet()
    assert not caller.skips(ttl=15)


@scenarios.add()
def udp_on_other_ports_is_not_skipped(cluster: FailoverCluster) -> None:
    caller = Caller(cluster, one_silent(cluster), udp=True, port=514)
    caller.meet()
    assert not caller.skips()


@scenarios.add()
def queries_never_go_to_an_endpoint_that_only_tcp_has(cluster: FailoverCluster) -> None:
    *both, tcp_only = endpoints = one_silent(cluster, 3)
    caller = Caller(cluster, endpoints, udp=True)
    caller.meet()
    cluster.set_endpoints(caller.service, [tcp_only], protocols=["TCP"], suffix="2")
    cluster.set_endpoints(caller.service, both)
    assert tcp_only not in caller.call()


@scenarios.add()
def removed_endpoint_gets_no_queries_and_diverts_none(cluster: FailoverCluster) -> None:
    """Only the Service rules can reach all six endpoints that remain."""
    _, *remaining = endpoints = one_silent(cluster, 7)
    caller = Caller(cluster, endpoints, udp=True)
    caller.meet()
    cluster.set_endpoints(caller.service, remaining)
    assert caller.call(2 * BURST).keys() == set(remaining)


@scenarios.add()
def skipped_syn_does_not_make_a_node_suspect(cluster: FailoverCluster) -> None:
    """Otherwise, a node on probation would be ejected again for packets that it never got."""
    silent, _ = endpoints = one_silent(cluster)
    caller = Caller(cluster, endpoints, udp=False)
    key = (*caller.service.address(), cluster.testbed.pods[1].ips[V4], silent.ip)
    cluster.add_element("ignoring", *key)
    cluster.add_element("trial-pause", *key)
    assert silent not in caller.call()
    assert not re.search(rf"{silent.ip}\b", cluster.nft(f"list set {TABLE} unresponsive"))


@scenarios.add()
def query_does_not_replace_a_suspect_that_was_just_replaced(cluster: FailoverCluster) -> None:
    """Otherwise, a busy client's deleted elements would keep the kernel rehashing the map."""
    endpoints = one_silent(cluster)
    endpoints[1].die()
    caller = Caller(cluster, endpoints, udp=True)
    cluster.add_element(
        "just-suspected", *caller.service.address(), cluster.testbed.pods[1].ips[V4]
    )

    def suspects() -> set[Endpoint]:
        listing = cluster.nft(f"list map {TABLE} dns-suspects")
        return {each for each in endpoints if re.search(rf"{each.ip}\b", listing)}

    caller.meet()
    (other,) = set(endpoints) - suspects()
    until(lambda: caller.call(1)[other])
    assert suspects() == set(endpoints) - {other}


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), scenarios.cases)
def test_skipping(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)


#: The sets that skipping needs, by whether it is for UDP. The client must be masqueraded.
NEEDED_SETS = {
    False: "ignoring syn-ack-pending newly-ignoring trial-pause skips clients steer-masqueraded",
    True: "dns-ignoring dns-pending dns-suspects dns-masqueraded dns-skips clients",
}


def test_service_rules_decide_while_a_set_is_full() -> None:
    with FailoverCluster(NFTABLES, "eject") as cluster:
        endpoints = one_silent(cluster)
        callers = {
            udp: Caller(cluster, endpoints, udp=udp, path="external cluster-ip")
            for udp in NEEDED_SETS
        }
        present = cluster.node.call(FailoverTable(Family.V4).elements)
        cluster.agent.stop()
        for udp, names in NEEDED_SETS.items():
            for name in names.split():
                cluster.fill_sets(present, [name])
                callers[udp].meet()
                assert not callers[udp].skips(), name
