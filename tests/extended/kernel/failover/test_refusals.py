"""Test how failover retries refused TCP connections, with real packets.

A *refusal* is an RST in reply to a SYN. The failover rules rewrite a handshake's first refusal into
a *nudge*: an ACK with a wrong acknowledgment number. A Linux client responds with an RST, then
retransmits its SYN after about 10 ms instead of a second. This only works once per handshake.

The rules *steer* the retransmitted SYN (DNAT it directly, bypassing the Service's rules) to an
*alternate*, one of up to five of the Service's endpoints. If the alternate refuses too, the rules
may drop its RST, so that the client times out and sends a third SYN.

Each function registered with a ``Scenarios`` object is a test case, and those that share a cluster
run concurrently. The scenarios count SYNs, and leave latency measurements to ``make bench``.
"""

import functools
import time
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.testbed import CLIENT_IPS
from agent.diagnostics.top.failover import refusing_endpoints
from tests.support.failover.endpoints import (
    PENDING,
    REFUSED,
    RESET,
    Endpoint,
    failures,
    retransmissions,
)
from tests.support.failover.failover_cluster import (
    V4,
    V6,
    FailoverCluster,
    Scenarios,
    Service,
    add_ece_flag,
    count_packets,
)
from tests.support.netns.running import BACKENDS, NFTABLES, flows
from tests.support.objects import NODE, TARGET
from tests.support.wait import stays, until

#: The wrong acknowledgment number in a nudge, as defined in ``names.nft``.
NUDGE_ACK_NUMBER = 0x6E756467

scenarios = Scenarios(
    {
        name: functools.partial(FailoverCluster, name, "retry", "--iptables-masquerade-bit", "9")
        for name in (NFTABLES, *BACKENDS)
    }
)

PATHS = tuple(
    f"{client} {kind}"
    for client in ("pod", "host", "external")
    for kind in ("cluster-ip", "node-port", "load-balancer")
)
COUNT = 16


def refuse(endpoints: Iterable[Endpoint]) -> None:
    for endpoint in endpoints:
        endpoint.refuse()


def connect_once(
    cluster: FailoverCluster, service: Service, path: str = PATHS[0], **options: Any
) -> tuple[str, int]:
    """Open one connection, and return its outcome (endpoint IP or errno name) and SYN count."""
    with cluster.connect(service, 1, path, **options) as clients:
        (outcome,) = clients.wait()
        return outcome, 1 + retransmissions(clients.sockets[0])


def source_ips(cluster: FailoverCluster, service: Service, path: str) -> set[str]:
    """Open COUNT connections, and return the source IPs that the endpoints see after any SNAT."""
    ip, port = service.address(path.split()[1])
    with cluster.connect(service, COUNT, path) as clients:
        assert failures(clients.wait().elements()) == 0
        ports = {f"sport={sock.getsockname()[1]}" for sock in clients.sockets}
        entries = flows(cluster.node, "-p", "tcp", "--orig-dst", ip, "--orig-port-dst", str(port))
    fields = [entry.split() for entry in entries if "ESTABLISHED" in entry]
    return {
        [field for field in entry if field.startswith("dst=")][1].removeprefix("dst=")
        for entry in fields
        if ports.intersection(entry)
    }


def ignore_nudges(cluster: FailoverCluster, service: Service) -> None:
    """Make the external client ignore nudges from an IPv4 cluster IP, as macOS would."""
    rule = f"ip saddr {service.address()[0]} tcp ackseq {NUDGE_ACK_NUMBER} drop"
    chain = f"chain {service.name} {{ type filter hook input priority 0; {rule}; }}"
    cluster.clients["external"].run(["nft", f"table ip deaf {{ {chain}; }}"])


@scenarios.add({"family": V4}, {"family": V6}, {"family": V4, "place": "host"}, everywhere=True)
def second_syn_of_each_client_succeeds(
    cluster: FailoverCluster, family: int, place: str = "remote"
) -> None:
    refusing, *healthy = endpoints = cluster.endpoints(3, family, place=place)
    refusing.refuse()
    service = cluster.service(endpoints)
    for path in PATHS:
        with cluster.connect(service, COUNT, path) as clients:
            assert clients.wait().keys() <= {endpoint.ip for endpoint in healthy}, path
            assert max(map(retransmissions, clients.sockets)) <= 1, path


@scenarios.add({"family": V4}, {"family": V6})
def nudge_makes_linux_retransmit_its_syn_early(cluster: FailoverCluster, family: int) -> None:
    """Without a nudge, a handshake that needs two SYNs would take at least a second."""
    endpoints = cluster.endpoints(2, family)
    endpoints[0].refuse()
    service = cluster.service(endpoints)

    def retransmits_early() -> bool:
        started = time.monotonic()
        return connect_once(cluster, service)[1] == 2 and time.monotonic() - started < 0.9

    until(retransmits_early)


@scenarios.add()
def hashed_client_always_gets_the_same_alternate(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(8)
    service = cluster.service(endpoints, algorithm="source-hash")
    own, _ = connect_once(cluster, service)
    refuse(endpoint for endpoint in endpoints if endpoint.ip == own)
    (other,) = cluster.outcomes(service, COUNT)
    assert other in {endpoint.ip for endpoint in endpoints}


@scenarios.add()
def third_syn_follows_a_second_refusal_if_the_address_has_worked(cluster: FailoverCluster) -> None:
    """The rules drop a second refusal only if the Service has accepted a connection before.

    Here, one connection succeeds, and then all five endpoints start refusing. The next connection
    tries three endpoints: its first refusal becomes a nudge, its second is dropped, and its third
    reaches the client. Another connection tries the remaining two endpoints. The rules then know
    that all five refuse, and stop dropping refusals.
    """
    endpoints = cluster.endpoints(5)
    service = cluster.service(endpoints)
    connect_once(cluster, service)
    refuse(endpoints)
    assert connect_once(cluster, service) == (REFUSED, 3)
    connect_once(cluster, service)
    assert connect_once(cluster, service) in {(REFUSED, 2), (REFUSED, 1)}


@scenarios.add()
def first_refusal_reaches_the_client_once_all_endpoints_have_refused(
    cluster: FailoverCluster,
) -> None:
    """An immediate refusal lets a client try its fallback server as quickly as with kube-proxy."""
    endpoints = cluster.endpoints(3)
    service = cluster.service(endpoints)
    connect_once(cluster, service)
    refuse(endpoints)
    until(lambda: connect_once(cluster, service) == (REFUSED, 1))


@scenarios.add({"family": V4}, {"family": V6})
def refusal_reaches_the_client_after_a_time_wait_retransmission(
    cluster: FailoverCluster, family: int
) -> None:
    """An old server socket in TIME_WAIT replies to the first SYN with an ACK that acts as a nudge.

    Linux retransmits early only once per handshake. If the second SYN is refused, a nudge would
    therefore delay the client by a full second, so the rules must let the refusal through.
    """
    endpoints = cluster.endpoints(2, family)
    service = cluster.service(endpoints, algorithm="source-hash")
    port = 20_000 + family
    cluster.leave_in_time_wait(service, source_port=port)
    refuse(endpoints)
    connect_once(cluster, service)  # makes the rules record both endpoints as refusing
    assert connect_once(cluster, service, source_port=port) == (REFUSED, 2)


@scenarios.add({"family": V4}, {"family": V6})
def no_refusal_is_dropped_for_an_address_that_has_never_worked(
    cluster: FailoverCluster, family: int
) -> None:
    """The client is nudged once, then refused. Nudges stop after all endpoints have refused."""
    endpoints = cluster.endpoints(3, family)
    refuse(endpoints)
    service = cluster.service(endpoints)
    assert connect_once(cluster, service) == (REFUSED, 2)
    until(lambda: connect_once(cluster, service) == (REFUSED, 1))


@scenarios.add()
def new_client_gets_no_nudge_if_all_alternates_refuse_others(cluster: FailoverCluster) -> None:
    """Once every alternate has refused some client, even a new client is refused immediately.

    This matters behind a load balancer, which can send each SYN of a handshake to a different node.
    Each node would see a new client and nudge it. Only the first nudge triggers an early
    retransmission, so every further nudge would delay the client by a retransmission timeout.
    """
    endpoints = cluster.endpoints(3)
    refuse(endpoints)
    service = cluster.service(endpoints)
    until(lambda: connect_once(cluster, service, "host cluster-ip") == (REFUSED, 1))
    assert connect_once(cluster, service) == (REFUSED, 1)


@scenarios.add()
def reset_after_a_lost_conntrack_entry_is_not_a_refusal(cluster: FailoverCluster) -> None:
    """With its conntrack entry deleted, the client's next data segment goes to a new endpoint.

    That endpoint sends an RST because it doesn't know the connection, not because it is broken.
    """
    old, new = cluster.endpoints(2)
    service = cluster.service([old])
    with cluster.connect(service, 1) as clients:
        clients.wait()
        cluster.set_endpoints(service, [new])
        cluster.node.run(["conntrack", "--delete", "--orig-dst", service.address()[0]])
        clients.expect(clients.sockets, ask=True)
        assert clients.wait() == {RESET: 1}
    assert cluster.elements("refusing", service) == []


@scenarios.add({"path": "pod cluster-ip"}, {"path": "host cluster-ip"})
def reply_to_a_nudge_does_not_leave_the_node(cluster: FailoverCluster, path: str) -> None:
    """The client replies to a nudge with an RST, which the rules must drop.

    That RST has no conntrack entry, so it would otherwise follow the default route without DNAT, or
    be counted as an invalid packet.
    """
    refusing, *endpoints = cluster.endpoints(3)
    refusing.refuse()
    service = cluster.service(endpoints)
    cluster.select(service, refusing)
    match = f"ip daddr {service.address()[0]} tcp sequence {NUDGE_ACK_NUMBER}"
    resets = count_packets(cluster.node, "output" if "host" in path else "prerouting", match)
    assert connect_once(cluster, service, path)[1] == 2
    assert resets() == 0


@scenarios.add()
def nudge_works_if_both_resets_have_extra_flags(cluster: FailoverCluster) -> None:
    refusing, *endpoints = cluster.endpoints(3)
    refusing.refuse()
    service = cluster.service(endpoints)
    cluster.select(service, refusing)
    to_service = f"ip daddr {service.address()[0]} tcp flags & rst == rst"
    add_ece_flag(refusing.namespace, f"ip saddr {refusing.ip} tcp flags & rst == rst")
    add_ece_flag(cluster.clients["pod"], to_service)
    sent = count_packets(cluster.clients["pod"], "postrouting", to_service)
    leaked = count_packets(cluster.node, "prerouting", to_service)
    with cluster.connect(service, 1) as clients:
        assert failures(clients.wait().elements()) == 0
        assert (sent(), leaked()) == (1, 0)


@scenarios.add()
def steering_avoids_endpoints_that_have_refused(cluster: FailoverCluster) -> None:
    *refusing, healthy = endpoints = cluster.endpoints(4)
    refuse(refusing)
    service = cluster.service(endpoints)
    cluster.use_until(service, lambda: all(endpoint.syns[TARGET] for endpoint in endpoints))
    with cluster.connect(service, COUNT) as clients:
        assert clients.wait() == {healthy.ip: COUNT}
        assert max(map(retransmissions, clients.sockets)) <= 1


@scenarios.add()
def unresponsive_alternate_is_tried_only_once(cluster: FailoverCluster) -> None:
    """With one refusing, one dead and one healthy endpoint, the client's fourth SYN succeeds.

    Load balancing sends the first and third SYNs to the refusing endpoint. The second is steered to
    the dead one, so the fourth must be steered to the healthy one.
    """
    endpoints = cluster.endpoints(3)
    service = cluster.service(endpoints)
    cluster.select(service, endpoints[0])
    by_ip = {endpoint.ip: endpoint for endpoint in endpoints}
    by_ip.pop(connect_once(cluster, service)[0]).refuse()
    by_ip.pop(connect_once(cluster, service)[0]).die()
    assert connect_once(cluster, service) == (*by_ip, 4)


@scenarios.add()
def rejected_client_does_not_break_steering_for_other_clients(cluster: FailoverCluster) -> None:
    """One endpoint refuses everyone, and the healthy one's firewall refuses the external client.

    The rules record both endpoints as refusing, which normally stops retries. Retries continue,
    however, if the Service address has just accepted a connection, so the pod client must still
    reach the healthy endpoint. The test fakes a recent connection by adding the address to the
    nftables set ``accepting``.
    """
    refusing, healthy = endpoints = cluster.endpoints(2, place="local")
    refusing.refuse()
    healthy.filter(f"ip saddr {CLIENT_IPS[V4]} meta l4proto tcp reject with tcp reset")
    service = cluster.service(endpoints, externalTrafficPolicy="Local")
    cluster.add_element("accepting", *service.address("load-balancer"))
    for _ in range(COUNT):
        assert connect_once(cluster, service, "external load-balancer")[0] == REFUSED
        assert connect_once(cluster, service, "pod load-balancer")[0] == healthy.ip


@scenarios.add({"family": V4}, {"family": V6})
def icmp_rejection_reaches_the_client_and_blames_no_endpoint(
    cluster: FailoverCluster, family: int
) -> None:
    endpoints = cluster.endpoints(2, family)
    service = cluster.service(endpoints)
    connect_once(cluster, service)
    for endpoint in endpoints:
        endpoint.filter("reject")
    assert cluster.passes_first_icmp_error(service, endpoints)
    refusals = cluster.node.call(lambda: refusing_endpoints(list(Family)[family], 60))
    assert service.address() not in {key[:2] for key in refusals}


@scenarios.add({"family": V4, "count": 1}, {"family": V6, "count": 2})
def only_endpoints_that_refuse_are_recorded(
    cluster: FailoverCluster, family: int, count: int
) -> None:
    *refusing, healthy = endpoints = cluster.endpoints(count + 1, family)
    refuse(refusing)
    mixed = cluster.service(endpoints)
    cluster.use_until(mixed, lambda: all(endpoint.syns[TARGET] > COUNT for endpoint in endpoints))
    refusals = cluster.node.call(lambda: refusing_endpoints(list(Family)[family], 60))
    assert (*mixed.address(), refusing[0].ip) in refusals
    assert (*mixed.address(), healthy.ip) not in refusals


@scenarios.add(everywhere=True)
def steered_retry_has_the_same_source_ip_as_a_first_attempt(cluster: FailoverCluster) -> None:
    refusing, healthy = endpoints = cluster.endpoints(2, place="local")
    refusing.refuse()
    for policy in ("Cluster", "Local"):
        with_steering = cluster.service(endpoints, externalTrafficPolicy=policy)
        without = cluster.service([healthy], externalTrafficPolicy=policy)
        for path in ("pod cluster-ip", "pod load-balancer", "external load-balancer"):
            (expected,) = source_ips(cluster, without, path)
            assert source_ips(cluster, with_steering, path) == {expected}, (policy, path)


@scenarios.add(everywhere=True)
def retry_stays_masqueraded_when_a_handshake_with_the_same_key_ends(
    cluster: FailoverCluster,
) -> None:
    """Completing one handshake must not stop another handshake's retry from being masqueraded.

    Some of failover's nftables sets are keyed by the upper 16 bits of the sequence number, which
    the two handshakes here have in common. The endpoints drop packets from the client's real IP, so
    only a masqueraded retry can succeed.
    """
    endpoints = cluster.endpoints(5)
    service = cluster.service(endpoints, algorithm="round-robin")
    waiting, other = 0xFFFF_0010, 0xFFFF_0020
    for endpoint in endpoints:
        endpoint.filter(f"tcp sequence {waiting} drop")
    path = "external node-port"
    with cluster.connect(service, 1, path, sequence=waiting) as clients:
        assert failures(cluster.outcomes(service, 1, path, sequence=other).elements()) == 0
        for endpoint in endpoints:
            endpoint.filter(f"ip saddr {CLIENT_IPS[V4]} drop")
        assert failures(clients.wait().elements()) == 0


@scenarios.add()
def masquerade_record_is_deleted_for_a_host_network_endpoint(cluster: FailoverCluster) -> None:
    """Connections to a local host-network endpoint are marked for masquerading but never SNATed.

    The rules record marked handshakes in the nftables set ``masqueraded``. They must delete the
    record afterward even without SNAT, or the set would fill up.
    """
    service = cluster.service(cluster.endpoints(2, place="host"))
    cluster.outcomes(service, COUNT, "external load-balancer")
    listing = cluster.nft("list set ip onenth-failover masqueraded")
    assert f" {service.address('load-balancer')[0]} " not in listing


@scenarios.add(everywhere=True)
def pod_can_be_steered_to_itself(cluster: FailoverCluster) -> None:
    pod = cluster.testbed.pods[1]
    itself = Endpoint(pod.ips[V4], pod.namespace, NODE)
    cluster.servers.serve(itself)
    (refusing,) = cluster.endpoints(1)
    refusing.refuse()
    assert cluster.outcomes(cluster.service([refusing, itself]), COUNT) == {itself.ip: COUNT}


@scenarios.add(
    *(
        {"fault": fault, "algorithm": algorithm, "kind": kind}
        for fault, algorithm in (("reject", "random"), ("drop", "random"), ("drop", "round-robin"))
        for kind in ("cluster-ip", "node-port")
    ),
    everywhere=True,
)
def retry_after_a_hairpin_has_the_usual_source(
    cluster: FailoverCluster, fault: str, algorithm: str, kind: str
) -> None:
    """A pod's SYN to itself is always masqueraded, but one to another pod only for a node port."""
    (itself,), (other,) = cluster.endpoints(1, place="local"), cluster.endpoints(1)
    cluster.clients["endpoint"] = itself.namespace
    verdict = "reject with tcp reset" if fault == "reject" else "drop"
    itself.filter(f"tcp dport {TARGET} {verdict}")
    other.die()
    service = cluster.service([itself, other], algorithm=algorithm)
    cluster.add_element("accepting", *service.address(kind))
    wrong_source = itself.ip if kind == "node-port" else f"!= {itself.ip}"
    match = f"ip daddr {other.ip} ip saddr {wrong_source}"
    wrong = count_packets(other.namespace, "prerouting", match)
    with cluster.connect(service, 64, f"endpoint {kind}", source=itself.ip):
        until(lambda: itself.connects & other.connects)
        assert stays(lambda: wrong() == 0, 1)


@scenarios.add()
def retry_is_steered_even_if_a_nat_changes_its_source_port(cluster: FailoverCluster) -> None:
    """The client is behind a NAT, whose mapping is destroyed by the client's RST after the nudge.

    The next SYN therefore has a new source port, but must still be steered and masqueraded.
    """
    refusing, healthy = endpoints = cluster.endpoints(2)
    refusing.refuse()
    healthy.filter(f"ip saddr {CLIENT_IPS[V4]} drop")
    service = cluster.service(endpoints)
    rule = f"ip daddr {service.address('load-balancer')[0]} masquerade fully-random"
    chain = f"chain nat {{ type nat hook postrouting priority 100; {rule}; }}"
    cluster.clients["external"].run(["nft", f"table ip gateway {{ {chain}; }}"])
    with cluster.connect(service, COUNT, "external load-balancer") as clients:
        assert clients.wait() == {healthy.ip: COUNT}
        assert max(map(retransmissions, clients.sockets)) <= 1


@scenarios.add(everywhere=True)
def steering_stays_on_the_node_with_a_local_traffic_policy(cluster: FailoverCluster) -> None:
    refusing, healthy = local = cluster.endpoints(2, place="local")
    remote = cluster.endpoints(3)
    refusing.refuse()
    service = cluster.service(
        [*local, *remote], internalTrafficPolicy="Local", externalTrafficPolicy="Local"
    )
    for path in ("pod cluster-ip", "external node-port", "external load-balancer"):
        assert cluster.outcomes(service, COUNT, path) == {healthy.ip: COUNT}, path


@scenarios.add()
def client_that_ignores_the_nudge_succeeds_with_its_second_syn(cluster: FailoverCluster) -> None:
    refusing, healthy = endpoints = cluster.endpoints(2)
    refusing.refuse()
    service = cluster.service(endpoints)
    ignore_nudges(cluster, service)
    with cluster.connect(service, COUNT, "external cluster-ip") as clients:
        assert clients.wait() == {healthy.ip: COUNT}
        assert max(map(retransmissions, clients.sockets)) <= 1


def drop_retransmitted_syns(cluster: FailoverCluster, service: Service) -> Callable[[], object]:
    """Drop all but the first SYN from each source port to the Service's load balancer IP.

    Returns a function that lets the retransmissions through again.
    """
    table = f"ip hold-{service.name}"
    match = f"ip daddr {service.address('load-balancer')[0]} tcp flags == syn"
    rule = f"{match} add @seen {{ tcp sport limit rate over 1/hour burst 1 packets }} drop"
    seen = "set seen { typeof tcp sport; flags dynamic; }"
    chain = f"chain c {{ type filter hook prerouting priority -400; {rule}; }}"
    cluster.nft(f"table {table} {{ {seen}; {chain}; }}")
    return lambda: cluster.nft(f"delete table {table}")


@scenarios.add(everywhere=True)
def pending_retry_is_not_steered_to_a_removed_endpoint(cluster: FailoverCluster) -> None:
    refusing, removed, added = cluster.endpoints(3)
    refusing.refuse()
    service = cluster.service([refusing, removed])
    release = drop_retransmitted_syns(cluster, service)
    with cluster.connect(service, 32, "external load-balancer") as clients:
        until(lambda: refusing.syns[TARGET] + removed.syns[TARGET] == 32)
        at_once = removed.syns[TARGET]
        cluster.set_endpoints(service, [added])
        release()
        assert clients.wait() == {removed.ip: at_once, added.ip: 32 - at_once}


@scenarios.add(everywhere=True)
def pending_retry_does_not_bypass_new_source_ranges(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(2)
    refuse(endpoints)
    service = cluster.service(endpoints, algorithm="round-robin")
    release = drop_retransmitted_syns(cluster, service)
    with cluster.connect(service, 1, "external load-balancer") as clients:
        until(lambda: any(endpoint.syns[TARGET] for endpoint in endpoints))
        cluster.change_service(service, loadBalancerSourceRanges=["172.31.0.0/16"])
        release()
        before = retransmissions(clients.sockets[0])
        until(lambda: retransmissions(clients.sockets[0]) > before, min_pause=0.2)
        assert clients.wait(0.2) == {PENDING: 1}
    assert sum(endpoint.syns[TARGET] for endpoint in endpoints) == 1


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(
    ("backend", "scenario"),
    scenarios.cases,
)
def test_refusals(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)
