"""The level ``retry``, with real packets. The scenarios of each proxy mode run at the same time."""

from __future__ import annotations

import contextlib
import functools
import socket
import time
from typing import TYPE_CHECKING

import pytest

from agent.failover.kernel.prober import CLOSED_PORT
from agent.failover.packets import ACK, SYN, tcp_segment
from agent.testbed.testbed import CLIENT_IPS, NODE_IPS
from tests.support.netns.endpoints import (
    PENDING,
    REFUSED,
    Clients,
    Endpoint,
    failures,
    retransmissions,
)
from tests.support.netns.failover_cluster import V4, V6, FailoverCluster, Scenarios, Service
from tests.support.netns.running import BACKENDS, NFTABLES, flows
from tests.support.objects import TARGET
from tests.support.wait import until

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

scenarios = Scenarios(
    {name: functools.partial(FailoverCluster, name, "retry") for name in (NFTABLES, *BACKENDS)}
)

#: With one faulty endpoint of two, more than SPARE of COUNT connects fail with a probability below
#: 1e-9. Without retries, they do with a probability of 0.997.
COUNT = 48
SPARE = 14
PATHS = ("pod cluster-ip", "host cluster-ip", "external node-port")
OTHER_PATHS = (
    *("pod node-port", "pod load-balancer", "host node-port", "host external-ip"),
    *("external cluster-ip", "external external-ip", "external load-balancer"),
)


def break_endpoint(cluster: FailoverCluster, endpoint: Endpoint, fault: str) -> None:
    if fault == "silent":
        endpoint.die()
    elif fault == "unreachable":
        kind = "icmpv6 type addr" if ":" in endpoint.ip else "icmp type host"
        endpoint.filter(f"reject with {kind}-unreachable")
    else:
        cluster.node.run(["ip", "route", "add", "unreachable", endpoint.ip])


def assert_retried(cluster: FailoverCluster, service: Service, paths: Sequence[str]) -> None:
    with contextlib.ExitStack() as stack:
        clients = {
            path: stack.enter_context(cluster.connect(service, COUNT, path)) for path in paths
        }
        for path in paths:
            outcomes = clients[path].wait(40, spare=SPARE)
            assert failures(outcomes.elements()) <= SPARE, (path, outcomes)


@scenarios.add(
    {"fault": "silent", "family": V4},
    {"fault": "unreachable", "family": V4},
    {"fault": "silent", "family": V6, "place": "host"},
    everywhere=True,
)
@scenarios.add(
    {"fault": "silent", "family": V6},
    {"fault": "unreachable", "family": V6},
    {"fault": "no-route", "family": V4},
    {"fault": "no-route", "family": V6},
    {"fault": "silent", "family": V4, "place": "host"},
)
def connect_selects_another_endpoint(
    cluster: FailoverCluster, fault: str, family: int, place: str = "remote"
) -> None:
    endpoints = cluster.endpoints(2, family, place=place)
    service = cluster.service(endpoints)
    for path in PATHS:  # ICMP errors are retried only for an address that has worked
        cluster.outcomes(service, 1, path)
    break_endpoint(cluster, endpoints[0], fault)
    assert_retried(cluster, service, PATHS)


@scenarios.add({"family": V6})
def all_clients_and_addresses_are_retried(cluster: FailoverCluster, family: int) -> None:
    endpoints = cluster.endpoints(2, family)
    endpoints[0].die()
    assert_retried(cluster, cluster.service(endpoints), OTHER_PATHS)
    assert cluster.agent.metric("onenth_failover_retries_total", ip_family=f"IPv{4 + 2 * family}")


@scenarios.add({"family": V4}, {"family": V6})
def icmp_errors_are_dropped_twice_once_the_address_has_worked(
    cluster: FailoverCluster, family: int
) -> None:
    endpoints = cluster.endpoints(2, family)
    worked, never_worked = cluster.service(endpoints), cluster.service(endpoints)
    assert failures(cluster.outcomes(worked, 1).elements()) == 0
    for endpoint in endpoints:
        break_endpoint(cluster, endpoint, "unreachable")
    time.sleep(1.5)  # until the address no longer counts as accepting
    assert cluster.passes_first_icmp_error(never_worked, endpoints)
    with cluster.connect(worked, 2) as clients:
        assert clients.wait() == {"EHOSTUNREACH": 2}
        assert {retransmissions(sock) for sock in clients.sockets} == {2}


@scenarios.add({"algorithm": "round-robin"}, everywhere=True)
@scenarios.add({"algorithm": "source-hash"})
def connect_tries_each_endpoint_with_other_algorithms(
    cluster: FailoverCluster, algorithm: str
) -> None:
    """Random selection would leave 13 % of the connects without an answer after five attempts."""
    *silent, healthy = endpoints = cluster.endpoints(3)
    for endpoint in silent:
        endpoint.die()
    service = cluster.service(endpoints, algorithm=algorithm)
    with contextlib.ExitStack() as stack:
        for clients in [stack.enter_context(cluster.connect(service, 15, path)) for path in PATHS]:
            assert clients.wait() == {healthy.ip: 15}


@scenarios.add({"count": 1}, {"count": 2, "failover": "none"})
def refusal_passes_with_one_endpoint_or_the_annotation_none(
    cluster: FailoverCluster, count: int, failover: str = ""
) -> None:
    endpoints = cluster.endpoints(count)
    for endpoint in endpoints:
        endpoint.refuse()
    with cluster.connect(cluster.service(endpoints, failover=failover), 5) as clients:
        assert clients.wait() == {REFUSED: 5}
        assert not any(map(retransmissions, clients.sockets))


@scenarios.add()
def annotation_cannot_raise_the_level(cluster: FailoverCluster) -> None:
    dead, _ = endpoints = cluster.endpoints(2)
    dead.die()
    service = cluster.service(endpoints, failover="eject")
    assert_retried(cluster, service, PATHS[:1])
    assert [endpoint.syns[CLOSED_PORT] for endpoint in endpoints] == [0, 0]
    assert "eject-tcp" not in cluster.nft("list table ip onenth-failover")


@scenarios.add({"count": 2}, {"count": 16})
def slow_endpoints_stay_reachable(cluster: FailoverCluster, count: int) -> None:
    """Their SYN-ACKs come after the entry has expired, and with it the masquerading."""
    endpoints = cluster.endpoints(count)
    for endpoint in endpoints:
        endpoint.slow_down(1.3)
    service = cluster.service(endpoints)
    with cluster.connect(service, 1, "external node-port") as masqueraded:
        assert failures(cluster.outcomes(service, 1).elements()) == 0
        assert failures(masqueraded.wait().elements()) == 0
    remembered = cluster.nft("list set ip onenth-failover slow")
    assert any(f"{endpoint.ip} . {TARGET}" in remembered for endpoint in endpoints)


@scenarios.add({"family": V4}, {"family": V6})
def lost_syn_ack_does_not_end_retries(cluster: FailoverCluster, family: int) -> None:
    """Its retransmission comes after the entry has expired, like the answer of a slow endpoint."""
    lossy, _ = endpoints = cluster.endpoints(2, family)
    service = cluster.service(endpoints)
    ip = "ip6" if family == V6 else "ip"

    def is_slow() -> bool:
        return f"{lossy.ip} . {TARGET}" in cluster.nft(f"list set {ip} onenth-failover slow")

    rule = f"type filter hook prerouting priority -400; {ip} saddr {lossy.ip} drop;"
    cluster.nft(f"table {ip} loss {{ chain loss {{ {rule} }}; }}")
    with cluster.connect(service, 30):
        until(lambda: lossy.syns[TARGET])
    time.sleep(1)  # until the entries have expired
    cluster.nft(f"delete table {ip} loss")
    until(is_slow, min_pause=0.5)
    cluster.use_until(service, lambda: not is_slow())


@scenarios.add()
def forged_syn_acks_add_only_endpoints_to_the_set_slow(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(2)
    selected = next(iter(cluster.outcomes(cluster.service(endpoints), 1)))
    sources = [(f"172.31.0.{n}", TARGET) for n in range(1, 200)]
    sources += [(selected, port) for port in (*range(7000, 7100), TARGET)]

    def forge() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            for source in sources:
                packet = tcp_segment(source, (NODE_IPS[V4], 9), flags=SYN | ACK, sequence=1)
                raw.sendto(packet, (NODE_IPS[V4], 0))

    def listing() -> str:
        cluster.clients["external"].call(forge)
        text = cluster.nft("list set ip onenth-failover slow")
        return text if f"{selected} . {TARGET}" in text else ""

    slow = until(listing)
    assert "172.31." not in slow
    assert slow.count(f"{selected} . ") == 1


@scenarios.add({"family": V4}, {"family": V6})
def syn_with_data_stays_with_its_endpoint(cluster: FailoverCluster, family: int) -> None:
    """An endpoint may have processed the data of TCP Fast Open, although no answer arrives."""
    cluster.clients["pod"].write_sysctl("net/ipv4/tcp_fastopen", 5)  # a client without cookies
    mute, healthy = endpoints = cluster.endpoints(2, family)
    mute.filter(replies="drop")
    with cluster.connect(cluster.service(endpoints), 32, fast_open=True) as clients:
        until(lambda: mute.syns_with_data + healthy.syns_with_data == 32)
        until(lambda: mute.syns[TARGET] >= 3 * mute.syns_with_data > 0)
        outcomes = clients.wait(spare=mute.syns_with_data)
    assert outcomes == {PENDING: mute.syns_with_data, healthy.ip: healthy.syns_with_data}
    assert healthy.syns[TARGET] == healthy.syns_with_data


@scenarios.add({"family": V4}, {"family": V6})
def syn_with_data_stays_with_a_removed_endpoint(cluster: FailoverCluster, family: int) -> None:
    """The other connects move, which shows that their entries have been deleted."""
    cluster.clients["pod"].write_sysctl("net/ipv4/tcp_fastopen", 5)
    *mute, successor = cluster.endpoints(3, family)
    for endpoint in mute:
        endpoint.filter(replies="drop")
    service = cluster.service(mute)
    with cluster.connect(service, 4, fast_open=True) as with_data:
        until(lambda: sum(endpoint.syns_with_data for endpoint in mute) == 4)
        with cluster.connect(service, 4) as others:
            until(lambda: min(map(retransmissions, others.sockets)) >= 5, min_pause=0.5)
            cluster.set_endpoints(service, [successor])
            assert others.wait() == {successor.ip: 4}
        name = "ipv6" if family == V6 else "ipv4"
        entries = flows(cluster.node, "--orig-dst", service.address()[0], family=name)
        assert sum("UNREPLIED" in entry for entry in entries) == 4
        assert with_data.wait(0.1) == {PENDING: 4}


@scenarios.add(everywhere=True)
def local_policies_hold_for_each_attempt(cluster: FailoverCluster) -> None:
    local = cluster.endpoints(2, place="local")
    (remote,) = cluster.endpoints(1)
    local[0].die()
    service = cluster.service(
        [*local, remote], internalTrafficPolicy="Local", externalTrafficPolicy="Local"
    )
    assert_retried(cluster, service, ["pod cluster-ip", "external node-port"])
    assert not remote.syns


@scenarios.add(everywhere=True)
def source_ranges_hold_for_each_attempt(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(2)
    endpoints[0].die()
    service = cluster.service(endpoints, loadBalancerSourceRanges=[f"{CLIENT_IPS[V4]}/32"])
    with cluster.connect(service, 5, "pod load-balancer") as denied:
        assert_retried(cluster, service, ["external load-balancer"])
        until(lambda: min(map(retransmissions, denied.sockets)) >= 2, min_pause=0.2)
        assert denied.wait(0.1) == {PENDING: 5}


@scenarios.add()
def client_with_exponential_backoff_is_retried(cluster: FailoverCluster) -> None:
    """All clients before Linux 6.5 retransmit after 1, 3 and 7 s. They lack this sysctl."""
    client = cluster.testbed.pods[0].namespace
    with contextlib.suppress(FileNotFoundError):
        client.write_sysctl("net/ipv4/tcp_syn_linear_timeouts", 0)
    endpoints = cluster.endpoints(2, place="host")
    endpoints[0].die()
    with Clients(client, cluster.service(endpoints).address(), COUNT) as clients:
        assert failures(clients.wait(40, spare=SPARE).elements()) <= SPARE


@scenarios.add()
def sixth_attempt_is_the_last(cluster: FailoverCluster) -> None:
    """Its entry has the usual timeout, so any endpoint has the time to answer."""
    endpoints = cluster.endpoints(2)
    for endpoint in endpoints:
        endpoint.die()
    service = cluster.service(endpoints)

    def has_lasting_entry() -> bool:
        entries = flows(cluster.node, "--orig-dst", service.address()[0])
        return any(int(entry.split()[2]) > 1 for entry in entries)

    with cluster.connect(service, 1) as clients:
        time.sleep(4)
        until(has_lasting_entry, min_pause=0.5)
        assert retransmissions(clients.sockets[0]) >= 5


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), scenarios.cases)
def test_retry(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)
