"""Test that the failures which the agent reports are those that real clients have met.

Each function registered with ``scenarios`` is a test case, and those that share a cluster run
concurrently. Each Service has a namespace of its own, so that none reaches a limit on series.
"""

import functools
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from agent.diagnostics.testbed.testbed import NODE_IPS
from agent.failover.packets import ACK, SYN, tcp_segment
from agent.failover.table.sets import MAX_CLIENTS
from tests.support import objects
from tests.support.failover.endpoints import (
    PENDING,
    REFUSED,
    RESET,
    TARGET,
    Endpoint,
    failures,
    send_packets,
)
from tests.support.failover.failover_cluster import (
    TABLE,
    V4,
    V6,
    FailoverCluster,
    Scenarios,
    Service,
)
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import NFTABLES
from tests.support.wait import DEADLINE, until

METRIC = "onenth_service_failures_total"
COUNT = 20
#: A DNS query for the root's address.
QUERY = bytes.fromhex("0001 0100 0001 0000 0000 0000 00 0001 0001")
FAMILIES = ({"family": V4}, {"family": V6})


class CountingCluster(FailoverCluster):
    """A cluster that can tell when the agent has reported everything that has happened so far."""

    def _start(self) -> None:
        super()._start()
        self._namespace_numbers = itertools.count()
        # The scenarios share one scrape per second.
        self._scrape = functools.lru_cache(1)(lambda _second: self.agent.metrics())
        self._silent = [self.endpoints(1, family) for family in (V4, V6)]
        for (endpoint,) in self._silent:
            endpoint.die()

    def service(self, endpoints: Sequence[Endpoint], **options: Any) -> Service:
        namespace = f"tenant-{next(self._namespace_numbers)}"
        return super().service(endpoints, namespace=namespace, **options)

    def without_endpoints(self, family: int = V4, **options: Any) -> Service:
        service = self.service(self._silent[family], **options)
        self.set_endpoints(service, [])
        return service

    def silent(self, count: int, family: int = V4) -> list[Endpoint]:
        endpoints = self.endpoints(count, family)
        for endpoint in endpoints:
            endpoint.die()
        return endpoints

    def off_link(self, family: int) -> Endpoint:
        """Return an endpoint that the node looks for on a link where nothing has its IP."""
        (endpoint,) = self.endpoints(1, family)
        route = self.node.run(["ip", "route", "get", endpoint.ip]).stdout.split()
        link = route[route.index("dev") + 1]
        unused = f"{('10.64.9.', 'fd00:10:64:9::')[family]}{next(self._namespace_numbers) + 1}"
        self.node.ip(f"route add {unused} dev {link}")
        return Endpoint(unused, endpoint.namespace, endpoint.node)

    def counts(self, service: Service) -> dict[str, float]:
        """Return a Service's series by reason, with a prefix for UDP, as in ``UDP refused``."""
        counts = {}
        prefixes = {f"{service.port}/TCP": "", f"{service.port}/UDP": "UDP "}
        for (name, pairs), value in self._scrape(int(time.monotonic())).items():
            labels = dict(pairs)
            if name == METRIC and labels["service_name"] == service.name:
                counts[prefixes[labels["service_port"]] + labels["reason"]] = value
        return counts

    def reported(self, service: Service) -> dict[str, float]:
        """Like ``counts``, but first wait for two readings, which any failure needs at most.

        That is how long a connection to another, silent Service takes to be reported. A reading
        can miss an element while other scenarios change the set, so an empty result is read again.
        """
        self._wait_for_silence(service.family)
        if not self.counts(service):
            self._wait_for_silence(service.family)
        return self.counts(service)

    def _wait_for_silence(self, family: int) -> None:
        sentinel = self.service(self._silent[family])
        with self.connect(sentinel, 1):
            until(lambda: self.counts(sentinel), what=self.agent.recent_log, min_pause=1)

    def query(
        self, service: Service, client: str = "pod", payload: bytes = QUERY, **options: Any
    ) -> None:
        """Send ``COUNT`` datagrams from different ports, without waiting for replies."""
        with self.connect(service, COUNT, f"{client} cluster-ip", udp=True, **options) as clients:
            for sock in clients.sockets:
                sock.send(payload)

    def reported_for_dns(self, service: Service) -> dict[str, float]:
        """Like ``reported``, but wait for the three readings that a DNS query needs at most."""
        self._wait_for_silence(service.family)
        return self.reported(service)

    def call(self, service: Service, seconds: float, timeout: float = 0.3) -> Counter[str]:
        """Make one connection after another for a while, and count their outcomes."""
        outcomes: Counter[str] = Counter()
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            outcomes += self.outcomes(service, 1, seconds=timeout)
            time.sleep(0.1)
        return outcomes


scenarios = Scenarios(
    {backend: functools.partial(CountingCluster, backend, "eject") for backend in ("nft", NFTABLES)}
)
scenario = functools.partial(scenarios.add, everywhere=True)


# Failures ----------------------------------------------------------------------------------------


@scenario(*FAMILIES)
def no_endpoints_is_counted_on_every_path(cluster: CountingCluster, family: int) -> None:
    service = cluster.without_endpoints(family)
    paths = ("pod cluster-ip", "host cluster-ip", "external node-port", "external load-balancer")
    for path, udp in itertools.product(paths, (False, True)):
        outcomes = cluster.outcomes(service, COUNT, path, udp=udp, seconds=1.5)
        assert failures(outcomes.elements()) == COUNT

    total = COUNT * len(paths)
    assert cluster.reported(service) == {"no_endpoints": total, "UDP no_endpoints": total}


@scenario(*FAMILIES)
def no_local_endpoints_is_counted_once_despite_retransmissions(
    cluster: CountingCluster, family: int
) -> None:
    local = {"internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"}
    service = cluster.service(cluster.endpoints(1, family), **local)
    for path, udp in itertools.product(("pod cluster-ip", "external node-port"), (False, True)):
        assert cluster.outcomes(service, COUNT, path, udp=udp, seconds=1.5) == {PENDING: COUNT}

    reasons = "no_local_endpoints", "UDP no_local_endpoints", "wrong_node", "UDP wrong_node"
    expected = dict.fromkeys(reasons, COUNT)
    assert cluster.reported(service) == expected


@scenario()
def local_service_without_any_endpoint_has_no_endpoints_even_if_it_is_back_by_the_reading(
    cluster: CountingCluster,
) -> None:
    endpoints = cluster.endpoints(1)
    service = cluster.service(endpoints, internalTrafficPolicy="Local")
    cluster.set_endpoints(service, [])
    assert failures(cluster.outcomes(service, COUNT).elements()) == COUNT
    cluster.set_endpoints(service, endpoints)

    assert cluster.reported(service) == {"no_endpoints": COUNT}


@scenario(*({"family": family, "size": size} for family in (V4, V6) for size in (1, 2)))
def refusals_by_all_endpoints_are_counted(cluster: CountingCluster, family: int, size: int) -> None:
    endpoints = cluster.endpoints(size, family)
    for endpoint in endpoints:
        endpoint.refuse()
        endpoint.filter("meta l4proto udp reject")
    service = cluster.service(endpoints)
    for path, udp in itertools.product(("pod cluster-ip", "external node-port"), (False, True)):
        assert cluster.outcomes(service, COUNT, path, udp=udp) == {REFUSED: COUNT}

    assert cluster.reported(service) == {"refused": 2 * COUNT, "UDP refused": 2 * COUNT}


@scenario(*FAMILIES)
def refusals_by_the_node_to_itself_are_counted_once(cluster: CountingCluster, family: int) -> None:
    (endpoint,) = cluster.endpoints(1, family, place="host")
    endpoint.refuse()
    endpoint.filter("meta l4proto udp reject")
    service = cluster.service([endpoint])
    for udp in (False, True):
        assert cluster.outcomes(service, COUNT, "host cluster-ip", udp=udp) == {REFUSED: COUNT}

    assert cluster.reported(service) == {"refused": COUNT, "UDP refused": COUNT}


@scenario(*FAMILIES)
def refusals_on_udp_flows_that_have_had_a_reply_are_counted(
    cluster: CountingCluster, family: int
) -> None:
    (endpoint,) = cluster.endpoints(1, family)
    service = cluster.service([endpoint])
    with cluster.connect(service, COUNT, udp=True) as clients:
        assert clients.wait() == {endpoint.ip: COUNT}
        endpoint.filter("meta l4proto udp reject")
        for sock in clients.sockets:
            sock.settimeout(DEADLINE)
            sock.send(b"?")
            with pytest.raises(ConnectionRefusedError):
                sock.recv(100)

    assert cluster.reported(service) == {"UDP refused": COUNT}


@scenario(*({"family": family, "timeout": seconds} for family in (V4, V6) for seconds in (0.3, 3)))
def silence_of_all_endpoints_is_counted(
    cluster: CountingCluster, family: int, timeout: float
) -> None:
    service = cluster.service(cluster.silent(2, family))
    assert cluster.outcomes(service, COUNT, seconds=timeout) == {PENDING: COUNT}

    assert cluster.reported(service) == {"unanswered": COUNT}


@scenario(
    *({"family": family, "fault": fault} for family in (V4, V6) for fault in ("refuse", "die"))
)
def retries_around_one_bad_endpoint_are_recovered(
    cluster: CountingCluster, family: int, fault: str
) -> None:
    bad, good = cluster.endpoints(2, family)
    getattr(bad, fault)()
    service = cluster.service([bad, good], algorithm="round-robin")
    assert cluster.outcomes(service, COUNT) == {good.ip: COUNT}

    assert cluster.reported(service) == {"recovered": len(bad.connects)}


@scenario(*FAMILIES)
def silence_of_one_endpoint_is_counted_if_no_retry_helps(
    cluster: CountingCluster, family: int
) -> None:
    (silent,), (good,) = cluster.silent(1, family), cluster.endpoints(1, family)
    service = cluster.service([silent, good], algorithm="round-robin", failover="none")
    with cluster.connect(service, COUNT) as clients:
        until(lambda: clients.wait(0.3)[good.ip] == COUNT / 2)

    assert cluster.reported(service) == {"unanswered": COUNT / 2}


@scenario(*FAMILIES)
def skips_are_recovered_and_hide_no_failure(cluster: CountingCluster, family: int) -> None:
    """The client gives up before it would retransmit, so only a skip can save a connection."""
    (silent,), (good,) = cluster.silent(1, family), cluster.endpoints(1, family)
    service = cluster.service([silent, good], algorithm="round-robin")
    for _ in range(COUNT):
        cluster.outcomes(service, 1, seconds=0.6)

    counts = cluster.reported(service)
    assert counts.keys() == {"recovered", "unanswered"}
    assert 0 < counts["unanswered"] <= len(silent.connects) < COUNT / 2
    assert counts["recovered"] >= COUNT / 2 - len(silent.connects)


@scenario(*FAMILIES)
def late_errors_about_a_dead_neighbor_are_no_refusals(
    cluster: CountingCluster, family: int
) -> None:
    dead, good = cluster.off_link(family), *cluster.endpoints(1, family)
    service = cluster.service([dead, good], algorithm="round-robin")
    assert cluster.outcomes(service, 2) == {good.ip: 2}

    assert cluster.reported(service) == {"recovered": 1}


@scenario(*({"family": f, "client": client} for f in (V4, V6) for client in ("pod", "host")))
def silence_of_a_dns_endpoint_is_counted(
    cluster: CountingCluster, family: int, client: str
) -> None:
    service = cluster.service(cluster.silent(1, family), port=53)
    cluster.query(service, client)

    assert cluster.reported_for_dns(service) == {"UDP unanswered": COUNT}


@scenarios.add(*FAMILIES)
def dns_endpoint_on_a_dead_neighbor_is_silent_rather_than_refusing(
    cluster: CountingCluster, family: int
) -> None:
    service = cluster.service([cluster.off_link(family)], port=53)
    cluster.query(service)

    assert cluster.reported_for_dns(service) == {"UDP unanswered": COUNT}


@scenarios.add()
def refused_dns_queries_are_not_unanswered_too(cluster: CountingCluster) -> None:
    (endpoint,) = cluster.endpoints(1)
    endpoint.filter("meta l4proto udp reject")
    service = cluster.service([endpoint], port=53)
    cluster.query(service)

    assert cluster.reported_for_dns(service) == {"UDP refused": COUNT}


@scenario(*FAMILIES)
def client_outside_the_source_ranges_is_not_blamed_on_missing_endpoints(
    cluster: CountingCluster, family: int
) -> None:
    allowed = cluster.testbed.pods[1].ips[family]
    ranges = [f"{allowed}/{128 if family == V6 else 32}"]
    service = cluster.without_endpoints(family, loadBalancerSourceRanges=ranges)
    for client, count in (("external", COUNT), ("pod", 3)):
        outcomes = cluster.outcomes(service, count, f"{client} load-balancer", seconds=1.5)
        assert failures(outcomes.elements()) == count

    assert cluster.reported(service) == {"no_endpoints": 3}


@scenario(*FAMILIES)
def missing_route_is_counted_at_most_once_per_connection(
    cluster: CountingCluster, family: int
) -> None:
    """The kernel limits the rate of IPv4's routing errors, so some connections get none."""
    (endpoint,) = cluster.endpoints(1, family)
    cluster.node.run(["ip", "route", "add", "unreachable", endpoint.ip])
    service = cluster.service([endpoint])
    assert failures(cluster.outcomes(service, COUNT, seconds=3).elements()) == COUNT

    counts = cluster.reported(service)
    if family == V6:
        assert counts == {"refused": COUNT}
    else:
        assert 0 < sum(counts.values()) <= COUNT
        assert counts.keys() <= {"refused", "unanswered"}


@scenario()
def scaling_to_zero_and_back_counts_the_failures_in_between(cluster: CountingCluster) -> None:
    endpoints = cluster.endpoints(1)
    service = cluster.service(endpoints)
    outcomes = cluster.outcomes(service, COUNT)
    cluster.set_endpoints(service, [])
    outcomes += cluster.call(service, 10)
    cluster.set_endpoints(service, endpoints)
    outcomes += cluster.outcomes(service, COUNT)

    assert cluster.reported(service) == {"no_endpoints": failures(outcomes.elements())}


@scenario()
def long_silence_is_counted_but_for_its_last_seconds(cluster: CountingCluster) -> None:
    (endpoint,) = cluster.silent(1)
    service = cluster.service([endpoint])
    early = cluster.call(service, 2).total()
    late = Counter[str]()

    def is_reported() -> bool:
        late.update(cluster.call(service, 1))
        return cluster.counts(service).get("unanswered", 0) >= early

    until(is_reported)
    endpoint.filter()
    assert cluster.outcomes(service, 1) == {endpoint.ip: 1}

    assert early <= cluster.reported(service)["unanswered"] <= early + late[PENDING]


@scenario()
def brief_silence_is_not_reported(cluster: CountingCluster) -> None:
    """A busy machine can be slow to end the silence, which is then no longer brief."""
    duration = math.inf
    while duration >= 5:  # the time between two readings
        (endpoint,) = cluster.silent(1)
        service = cluster.service([endpoint])
        started = time.monotonic()
        assert cluster.outcomes(service, COUNT, seconds=3) == {PENDING: COUNT}
        endpoint.filter()
        assert cluster.outcomes(service, 1) == {endpoint.ip: 1}
        duration = time.monotonic() - started

    assert cluster.reported(service) == {}


# Possible false alarms ---------------------------------------------------------------------------


@scenario()
def rollout_with_a_grace_period_is_not_reported(cluster: CountingCluster) -> None:
    pods = cluster.endpoints(6)
    service = cluster.service(pods)
    for old, new in zip(pods[:], cluster.endpoints(6), strict=True):
        old.is_terminating = True
        pods.append(new)
        cluster.set_endpoints(service, pods)
        assert failures(cluster.outcomes(service, COUNT).elements()) == 0
        old.refuse()
        pods.remove(old)

    assert cluster.reported(service) == {}


@scenario()
def service_that_nobody_calls_is_not_failing(cluster: CountingCluster) -> None:
    assert cluster.reported(cluster.without_endpoints()) == {}


@scenario(*FAMILIES)
def pod_that_is_exempt_from_the_local_policy_is_not_reported(
    cluster: CountingCluster, family: int
) -> None:
    (remote,) = cluster.endpoints(1, family)
    service = cluster.service([remote], externalTrafficPolicy="Local")
    assert cluster.outcomes(service, COUNT, "pod node-port") == {remote.ip: COUNT}

    assert cluster.reported(service) == {}


@scenario(
    *(
        {"family": family, "kind": kind}
        for family in (V4, V6)
        for kind in ("load-balancer", "external-ip")
    )
)
def host_is_reported_only_if_the_rules_keep_it_from_an_ip_on_another_machine(
    cluster: CountingCluster, family: int, kind: str
) -> None:
    """iptables mode lets the host's packets go there, and nftables mode rejects them."""
    service = cluster.without_endpoints(family, port=TARGET)
    ip, _ = service.address(kind)
    machine = cluster.testbed.pods[0]
    machine.namespace.ip(f"route add local {ip} dev lo")
    cluster.node.ip(f"route add {ip} via {machine.ips[family]}")
    cluster.servers.serve(Endpoint(ip, machine.namespace, ""))

    failed = Counter[str]()
    for udp, reason in ((False, "no_endpoints"), (True, "UDP no_endpoints")):
        outcomes = cluster.outcomes(service, COUNT, f"host {kind}", udp=udp, seconds=3)
        failed[reason] = failures(outcomes.elements())

    assert cluster.reported(service) == +failed


@scenario(*({"kind": kind} for kind in ("external-ip", "node-port")))
def service_is_not_blamed_for_the_previous_owner_of_its_address(
    cluster: CountingCluster, kind: str
) -> None:
    (endpoint,) = cluster.endpoints(1)
    old, new = cluster.service(cluster.silent(1)), cluster.service([endpoint])
    ip, port = old.address(kind)
    taken_over = {
        "external-ip": {"externalIPs": [ip]},
        "node-port": {"ports": [objects.port(name="tcp", node_port=port)]},
    }
    assert cluster.outcomes(old, COUNT, f"external {kind}", seconds=0.3) == {PENDING: COUNT}
    cluster.api.delete("Service", old.name, old.namespace)
    cluster.change_service(new, **taken_over[kind])

    assert cluster.reported(new) == {}


@scenario()
def server_that_hangs_and_resets_after_the_handshake_is_not_reported(
    cluster: CountingCluster,
) -> None:
    (endpoint,) = cluster.endpoints(1, accepts=False)
    service = cluster.service([endpoint])
    with cluster.connect(service, 1) as clients:
        assert clients.wait(4) == {PENDING: 1}
        endpoint.refuse()
        assert clients.wait() == {RESET: 1}

    assert cluster.reported(service) == {}


@scenario()
def slow_handshakes_are_no_failure(cluster: CountingCluster) -> None:
    endpoints = cluster.endpoints(2)
    for endpoint in endpoints:
        endpoint.slow_down(1.5)
    service = cluster.service(endpoints)
    assert failures(cluster.outcomes(service, COUNT).elements()) == 0

    assert cluster.reported(service).keys() <= {"recovered"}


@scenario()
def client_that_resets_right_after_its_syn_is_not_reported(cluster: CountingCluster) -> None:
    service = cluster.service(cluster.endpoints(2))
    cluster.outcomes(service, COUNT, seconds=0)

    assert cluster.reported(service) == {}


@scenario(*({"fault": fault} for fault in ("empty", "remote", "refuse", "die")))
def probes_of_explain_are_not_reported(cluster: CountingCluster, fault: str) -> None:
    (endpoint,) = cluster.endpoints(1)
    endpoint.filter({"die": "drop"}.get(fault, "meta l4proto udp reject"))
    endpoint.refuse()
    policy = "Local" if fault == "remote" else "Cluster"
    service = cluster.service([endpoint], internalTrafficPolicy=policy)
    if fault == "empty":
        cluster.set_endpoints(service, [])

    done = run_onenth(cluster.node, "explain", f"{service.namespace}/{service.name}", "--connect")
    assert "Probes to " in done.stdout, done.stdout + done.stderr
    assert cluster.reported(service) == {}


@scenario(
    {"verdict": "drop", "other_client": True, "expected": ""},
    {"verdict": "drop", "other_client": False, "expected": "unanswered"},
    {"verdict": "reject with tcp reset", "other_client": True, "expected": "refused"},
)
def policy_is_reported_unless_it_drops_only_some_clients(
    cluster: CountingCluster, verdict: str, *, other_client: bool, expected: str
) -> None:
    """The node's firewall stands in for a NetworkPolicy that denies the pod, but not the host."""
    (endpoint,) = cluster.endpoints(1)
    rule = f"ip daddr {endpoint.ip} meta l4proto tcp {verdict}"
    chain = f"chain forward {{ type filter hook forward priority 0; {rule}; }}"
    cluster.nft(f"table ip policy-{endpoint.ip} {{ {chain}; }}")
    service = cluster.service([endpoint])

    assert failures(cluster.outcomes(service, COUNT, seconds=0.3).elements()) == COUNT
    if other_client:
        assert cluster.outcomes(service, 1, "host cluster-ip") == {endpoint.ip: 1}

    assert cluster.reported(service) == ({expected: COUNT} if expected else {})


@scenarios.add(*({"kind": kind} for kind in ("no question", "response", "low TTL", "other port")))
def ignored_datagrams_that_are_no_real_dns_queries_are_not_reported(
    cluster: CountingCluster, kind: str
) -> None:
    service = cluster.service(cluster.silent(1), port=8125 if kind == "other port" else 53)
    payloads = {"no question": bytes(len(QUERY)), "response": b"\0\1\x81" + QUERY[3:]}
    cluster.query(service, payload=payloads.get(kind, QUERY), ttl=8 if kind == "low TTL" else 0)

    assert cluster.reported_for_dns(service) == {}


@scenarios.add(*FAMILIES)
def dns_client_that_is_denied_among_others_is_not_reported(
    cluster: CountingCluster, family: int
) -> None:
    """The other client is quiet, so that the endpoint's latest queries are all unanswered."""
    (endpoint,) = cluster.endpoints(1, family)
    denied = cluster.testbed.pods[1].ips[family]
    endpoint.filter(f"{'ip6' if family == V6 else 'ip'} saddr {denied} drop")
    service = cluster.service([endpoint], port=53)

    cluster.query(service)
    assert cluster.outcomes(service, 1, "host cluster-ip", udp=True) == {endpoint.ip: 1}
    time.sleep(0.3)  # no query is counted for 0.2 s after a reply
    cluster.query(service)

    assert cluster.reported_for_dns(service) == {}


@scenario()
def scan_of_other_addresses_takes_no_room_in_the_tallies(cluster: CountingCluster) -> None:
    service = cluster.without_endpoints()
    source, ip = cluster.testbed.pods[1].ips[V4], service.address()[0]
    syns = [
        tcp_segment((source, 9), (ip, port), flags=SYN, sequence=port) for port in range(1, 500)
    ]
    send_packets(cluster.clients["pod"], syns)

    assert cluster.reported(service) == {"no_endpoints": 1}
    assert cluster.nft(f"list set {TABLE} tally-no-endpoints").count(f" {ip} . ") == 1


# Where failures show up --------------------------------------------------------------------------


@scenario()
def status_and_top_name_a_failing_service_on_a_healthy_node(cluster: CountingCluster) -> None:
    service = cluster.without_endpoints()
    cluster.outcomes(service, 50 * COUNT)  # enough to be listed first
    until(lambda: cluster.counts(service) == {"no_endpoints": 50 * COUNT}, min_pause=1)

    text = f"{service.namespace}/{service.name} 80/TCP: no_endpoints, 1,000 since "
    status = run_onenth(cluster.node, "status", check=True).stdout
    assert text in status
    assert cluster.agent.get("/healthz").status == 200
    top = ("top", "--once", "--interval=0", f"--filter={service.namespace}/{service.name}:tcp")
    assert run_onenth(cluster.node, *top, check=True).stdout.startswith(text)


@scenario()
def status_lists_the_flow_that_sends_invalid_packets(cluster: CountingCluster) -> None:
    source = cluster.testbed.pods[1].ips[V4]
    (endpoint,) = cluster.endpoints(1)
    stray = tcp_segment((source, 9), (endpoint.ip, objects.TARGET), flags=SYN | ACK, sequence=1)
    to_node = tcp_segment((source, 9), (NODE_IPS[V4], 9), flags=SYN | ACK, sequence=1)
    expected = {"source": f"{source}:9", "destination": f"{endpoint.ip}:{objects.TARGET}"}

    def is_listed() -> bool:
        send_packets(cluster.clients["pod"], [stray, to_node])
        flows = cluster.status()["invalidFlows"]
        assert len(flows) <= 5
        assert all(flow["destination"] != f"{NODE_IPS[V4]}:9" for flow in flows)  # not dropped
        return any(expected.items() <= flow.items() for flow in flows)

    until(is_listed, min_pause=0.5)


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), scenarios.cases)
def test_counting(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)


def test_public_metrics_name_no_service_and_survive_a_rewrite_of_the_table() -> None:
    public = ("--metrics-bind-address", "0.0.0.0:10249")
    with CountingCluster(NFTABLES, "retry", *public) as cluster:
        service = cluster.without_endpoints()
        labels = dict.fromkeys(("service_namespace", "service_name", "service_port"), "")
        total = functools.partial(cluster.agent.metric, METRIC, **labels, reason="no_endpoints")
        cluster.outcomes(service, COUNT)
        until(lambda: total() == COUNT, min_pause=0.5)

        cluster.nft(f"delete table {TABLE}")
        cluster.agent.wait_logged("failover table was modified, restoring it")
        cluster.outcomes(service, COUNT)

        until(lambda: total() == 2 * COUNT, min_pause=0.5)
        assert service.name not in cluster.agent.get("/metrics", 10249).body


def test_outage_behind_source_ranges_is_counted_while_another_fills_the_set_of_clients() -> None:
    with CountingCluster(NFTABLES, "retry") as cluster:
        allowed = f"{cluster.testbed.pods[1].ips[V4]}/32"
        service = cluster.without_endpoints(loadBalancerSourceRanges=[allowed])
        others = ", ".join(f"10.96.9.1 . {n + 1} . tcp . 10.1.0.1" for n in range(MAX_CLIENTS))
        cluster.nft(f"add element {TABLE} clients-no-endpoints {{ {others} }}")
        cluster.outcomes(service, COUNT, "pod load-balancer", seconds=0.3)

        until(lambda: cluster.counts(service) == {"no_endpoints": COUNT}, min_pause=0.5)
