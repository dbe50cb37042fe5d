"""Test the retrying of failed TCP handshakes (``--failover=retry``), with real packets.

The failover rules give a SYN's conntrack entry a one-second timeout. Without a reply, the entry
expires, and an endpoint is selected again for the client's retransmission. Each SYN for which an
endpoint is selected is an *attempt*.

A SYN-ACK that arrives after its entry has expired is *late*. When the rules see one, they put the
endpoint and the *destination* (the Service IP and port) in the ``slow`` nft set, which exempts them
from the short timeout.

Each function registered with a ``Scenarios`` object is a test case, and those that share a cluster
run concurrently.
"""

import contextlib
import functools
import time
from collections.abc import Callable, Sequence

import pytest
from scapy.layers.inet import IP, TCP

from agent.addresses import Family
from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS
from agent.diagnostics.top.failover import refusing_endpoints
from agent.failover.packets import ACK, SYN, tcp_segment
from tests.support.failover.endpoints import (
    PENDING,
    REFUSED,
    Clients,
    Endpoint,
    failures,
    retransmissions,
    send_packets,
)
from tests.support.failover.failover_cluster import (
    V4,
    V6,
    FailoverCluster,
    Scenarios,
    Service,
    count_packets,
)
from tests.support.netns.running import BACKENDS, NFTABLES, flows, iptables
from tests.support.objects import TARGET
from tests.support.wait import until

scenarios = Scenarios(
    {name: functools.partial(FailoverCluster, name, "retry") for name in (NFTABLES, *BACKENDS)}
)

#: Tests open COUNT connections to a Service with one broken and one healthy endpoint, and allow
#: MAX_UNANSWERED of them to fail. Endpoint selection is random: the chance of more failures is
#: below 1e-9 if retries work, and 99.7% if they don't.
COUNT = 48
MAX_UNANSWERED = 14
PATHS = ("pod cluster-ip", "host cluster-ip", "external node-port")
OTHER_PATHS = (
    *("pod node-port", "pod load-balancer", "host node-port", "host external-ip"),
    *("external cluster-ip", "external external-ip", "external load-balancer"),
)


def break_endpoint(cluster: FailoverCluster, endpoint: Endpoint, fault: str) -> None:
    """Make an endpoint fail in one of three ways.

    ``silent`` drops its packets, ``unreachable`` makes it reply with ICMP "host unreachable", and
    ``no-route`` adds an unreachable route for it on the node.
    """
    if fault == "silent":
        endpoint.die()
    elif fault == "unreachable":
        kind = "icmpv6 type addr" if ":" in endpoint.ip else "icmp type host"
        endpoint.filter(f"reject with {kind}-unreachable")
    else:
        cluster.node.run(["ip", "route", "add", "unreachable", endpoint.ip])


def reject_on_node(cluster: FailoverCluster, endpoint: Endpoint, reject_with: str) -> None:
    """Make the node's own firewall reject forwarded TCP packets to an IPv4 endpoint.

    The SYN is rejected before the kernel has confirmed (stored) its conntrack entry.
    """
    rule = f"ip daddr {endpoint.ip} meta l4proto tcp reject with {reject_with}"
    chain = f"chain to-{endpoint.ip} {{ type filter hook forward priority 0; {rule}; }}"
    cluster.nft(f"table ip firewall {{ {chain}; }}")


def assert_retried(cluster: FailoverCluster, service: Service, paths: Sequence[str]) -> None:
    """Open COUNT connections per path, and assert that at most MAX_UNANSWERED of them fail."""
    with contextlib.ExitStack() as stack:
        clients = {
            path: stack.enter_context(cluster.connect(service, COUNT, path)) for path in paths
        }
        for path in paths:
            outcomes = clients[path].wait(40, max_unanswered=MAX_UNANSWERED)
            assert failures(outcomes.elements()) <= MAX_UNANSWERED, (path, outcomes)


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
def retry_selects_another_endpoint(
    cluster: FailoverCluster, fault: str, family: int, place: str = "remote"
) -> None:
    endpoints = cluster.endpoints(2, family, place=place)
    service = cluster.service(endpoints)
    # Connect first: the rules only retry after an ICMP error if the destination worked recently.
    for path in PATHS:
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
    # The rules normally drop two ICMP errors per handshake, and let the third reach the client.
    # They drop more if a connection succeeded in the last 1.5 s, so wait for that window to pass.
    time.sleep(1.5)
    assert cluster.passes_first_icmp_error(never_worked, endpoints)
    with cluster.connect(worked, 2) as clients:
        assert clients.wait() == {"EHOSTUNREACH": 2}
        assert {retransmissions(sock) for sock in clients.sockets} == {2}


@scenarios.add({"algorithm": "round-robin"}, everywhere=True)
@scenarios.add({"algorithm": "source-hash"})
def retries_try_every_endpoint_with_non_random_algorithms(
    cluster: FailoverCluster, algorithm: str
) -> None:
    """Two of three endpoints are dead, yet every connection must reach the healthy one.

    Random retries would fail this test: a connection gets five retries, and five random picks all
    miss the healthy endpoint 13% of the time.
    """
    *silent, healthy = endpoints = cluster.endpoints(3)
    for endpoint in silent:
        endpoint.die()
    service = cluster.service(endpoints, algorithm=algorithm)
    with contextlib.ExitStack() as stack:
        for clients in [stack.enter_context(cluster.connect(service, 15, path)) for path in PATHS]:
            assert clients.wait() == {healthy.ip: 15}


@scenarios.add({"count": 1}, {"count": 2, "failover": "none"})
def refusal_is_not_retried_with_one_endpoint_or_failover_disabled(
    cluster: FailoverCluster, count: int, failover: str = ""
) -> None:
    endpoints = cluster.endpoints(count)
    for endpoint in endpoints:
        endpoint.refuse()
    service = cluster.service(endpoints, failover=failover)
    cluster.add_element("accepting", *service.address())
    with cluster.connect(service, 5) as clients:
        assert clients.wait() == {REFUSED: 5}
        assert not any(map(retransmissions, clients.sockets))


@scenarios.add()
def annotation_cannot_raise_the_level(cluster: FailoverCluster) -> None:
    node = cluster.other_node(2)
    node.pods[0].die()
    service = cluster.service(node.pods, failover="eject")
    assert_retried(cluster, service, PATHS[:1])
    assert node.host.pings == 0
    assert "eject-tcp" not in cluster.nft("list table ip onenth-failover")


@scenarios.add({"count": 2}, {"count": 16})
def slow_endpoints_stay_reachable(cluster: FailoverCluster, count: int) -> None:
    """Every SYN-ACK takes 1.3 s, by which time a one-second entry and its NAT mapping are gone."""
    endpoints = cluster.endpoints(count)
    for endpoint in endpoints:
        endpoint.slow_down(1.3)
    service = cluster.service(endpoints)
    with cluster.connect(service, 1, "external node-port") as masqueraded:
        assert failures(cluster.outcomes(service, 1).elements()) == 0
        assert failures(masqueraded.wait().elements()) == 0
    remembered = cluster.nft("list set ip onenth-failover slow")
    assert any(f"{endpoint.ip} . {TARGET}" in remembered for endpoint in endpoints)


@scenarios.add({"has_worked": False}, {"has_worked": True})
def one_late_reply_marks_the_whole_destination_as_slow(
    cluster: FailoverCluster, *, has_worked: bool
) -> None:
    """All endpoints take 1.3 s to reply, but only the first connection switches endpoints.

    That connection's first attempt expires after a second. Its second attempt gets a two-second
    timeout, and succeeds. However, if the destination recently accepted a connection
    (``has_worked``), the timeout stays at one second, and a third attempt may be needed.

    Later connections stay with their first endpoint, and retransmit once while they wait.
    """
    endpoints = cluster.endpoints(20)
    service = cluster.service(endpoints)
    # Use the endpoints in order. If the second attempt went to the first endpoint again, the
    # delayed SYN-ACK would match the new conntrack entry and not count as late.
    cluster.select(service, *endpoints)
    if has_worked:
        cluster.outcomes(service, 1)
    for endpoint in endpoints:
        endpoint.slow_down(1.3)

    def max_retransmissions(count: int) -> int:
        with cluster.connect(service, count) as clients:
            assert failures(clients.wait().elements()) == 0
            return max(map(retransmissions, clients.sockets))

    assert max_retransmissions(1) <= 2 + has_worked
    assert max_retransmissions(10) == 1


@scenarios.add()
def late_reply_is_dropped_once_the_client_has_retransmitted(cluster: FailoverCluster) -> None:
    """The rules must drop a late SYN-ACK so that it can't disrupt the client's next attempt.

    With its conntrack entry gone, the SYN-ACK keeps the endpoint's source IP. The client wouldn't
    recognize that IP and would reply with an RST, aborting any retry to the same endpoint.
    """
    endpoints = cluster.endpoints(2)
    for endpoint in endpoints:
        endpoint.slow_down(1.5)
    sources = f"ip saddr {{ {endpoints[0].ip}, {endpoints[1].ip} }}"
    untranslated = count_packets(cluster.node, "prerouting", f"{sources} ct state invalid")
    assert failures(cluster.outcomes(cluster.service(endpoints), 20).elements()) == 0
    assert untranslated() == 0


@scenarios.add({"place": "remote"}, {"place": "host"})
def late_reply_is_recorded_before_a_firewall_drops_it(cluster: FailoverCluster, place: str) -> None:
    """Dropping invalid packets in the mangle table is a common hardening rule."""
    endpoints = cluster.endpoints(2, place=place)
    (selected,) = cluster.outcomes(cluster.service(endpoints), 1)
    chain = "OUTPUT" if place == "host" else "PREROUTING"
    rule = f"-t mangle -A {chain} -s {selected} -m conntrack --ctstate INVALID -j DROP"
    iptables(cluster.node, "nft", *rule.split())
    packet = tcp_segment((selected, TARGET), (CLIENT_IPS[V4], 9), flags=SYN | ACK, sequence=1)
    with contextlib.suppress(PermissionError):  # a local sender learns of the drop
        send_packets(endpoints[0].namespace, [packet])
    assert f"{selected} . {TARGET}" in cluster.nft("list set ip onenth-failover slow")


@scenarios.add({"family": V4}, {"family": V6})
def lost_syn_ack_disables_retries_only_temporarily(cluster: FailoverCluster, family: int) -> None:
    """If a SYN-ACK is lost, its retransmission arrives late and gets the endpoint marked as slow.

    The rules must remove that mark once the endpoint replies quickly again.
    """
    lossy, _ = endpoints = cluster.endpoints(2, family)
    service = cluster.service(endpoints)
    ip = "ip6" if family == V6 else "ip"

    def is_slow() -> bool:
        return f"{lossy.ip} . {TARGET}" in cluster.nft(f"list set {ip} onenth-failover slow")

    rule = f"type filter hook prerouting priority -400; {ip} saddr {lossy.ip} drop;"
    cluster.nft(f"table {ip} loss {{ chain loss {{ {rule} }}; }}")
    with cluster.connect(service, 30):
        until(lambda: lossy.syns[TARGET])
    time.sleep(1)  # let the conntrack entries expire
    cluster.nft(f"delete table {ip} loss")
    until(is_slow, min_pause=0.5)
    cluster.use_until(service, lambda: not is_slow())


@scenarios.add()
def forged_syn_acks_add_only_real_endpoints_to_the_slow_set(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(2)
    selected = next(iter(cluster.outcomes(cluster.service(endpoints), 1)))
    sources = [(f"172.31.0.{n}", TARGET) for n in range(1, 200)]
    sources += [(selected, port) for port in (*range(7000, 7100), TARGET)]
    packets = [tcp_segment(s, (NODE_IPS[V4], 9), flags=SYN | ACK, sequence=1) for s in sources]

    def listing() -> str:
        send_packets(cluster.clients["external"], packets)
        text = cluster.nft("list set ip onenth-failover slow")
        return text if f"{selected} . {TARGET}" in text else ""

    slow = until(listing)
    assert "172.31." not in slow
    assert slow.count(f"{selected} . ") == 1


@scenarios.add({"family": V4}, {"family": V6})
def syn_with_data_stays_with_its_endpoint(cluster: FailoverCluster, family: int) -> None:
    """The endpoint may have processed the TCP Fast Open data, so a retry could deliver it twice."""
    cluster.clients["pod"].write_sysctl("net/ipv4/tcp_fastopen", 5)  # Fast Open without a cookie
    mute, healthy = endpoints = cluster.endpoints(2, family)
    mute.filter(replies="drop")
    with cluster.connect(cluster.service(endpoints), 32, fast_open=True) as clients:
        until(lambda: mute.syns_with_data + healthy.syns_with_data == 32)
        until(lambda: mute.syns[TARGET] >= 3 * mute.syns_with_data > 0)
        outcomes = clients.wait(max_unanswered=mute.syns_with_data)
    assert outcomes == {PENDING: mute.syns_with_data, healthy.ip: healthy.syns_with_data}
    assert healthy.syns[TARGET] == healthy.syns_with_data


@scenarios.add({"family": V4}, {"family": V6})
def syn_with_data_stays_with_a_removed_endpoint(cluster: FailoverCluster, family: int) -> None:
    """A TCP Fast Open SYN keeps its conntrack entry, so that its data isn't delivered twice.

    When an endpoint is removed, the agent deletes the entries of all other unanswered SYNs to it.
    The test also opens ordinary connections: once they reach the new endpoint, the cleanup has run.
    """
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
def local_traffic_policies_apply_to_every_attempt(cluster: FailoverCluster) -> None:
    local = cluster.endpoints(2, place="local")
    (remote,) = cluster.endpoints(1)
    local[0].die()
    service = cluster.service(
        [*local, remote], internalTrafficPolicy="Local", externalTrafficPolicy="Local"
    )
    assert_retried(cluster, service, ["pod cluster-ip", "external node-port"])
    assert not remote.syns


@scenarios.add(everywhere=True)
def source_ranges_apply_to_every_attempt(cluster: FailoverCluster) -> None:
    endpoints = cluster.endpoints(2)
    endpoints[0].die()
    service = cluster.service(endpoints, loadBalancerSourceRanges=[f"{CLIENT_IPS[V4]}/32"])
    with cluster.connect(service, 5, "pod load-balancer") as denied:
        assert_retried(cluster, service, ["external load-balancer"])
        until(lambda: min(map(retransmissions, denied.sockets)) >= 2, min_pause=0.2)
        assert denied.wait(0.1) == {PENDING: 5}


@scenarios.add()
def client_with_exponential_backoff_is_retried(cluster: FailoverCluster) -> None:
    """Before Linux 6.5, clients retransmit a SYN after 1, 3 and 7 s instead of every second.

    On newer kernels, the test restores that backoff by setting ``tcp_syn_linear_timeouts`` to 0.
    """
    client = cluster.testbed.pods[0].namespace
    with contextlib.suppress(FileNotFoundError):
        client.write_sysctl("net/ipv4/tcp_syn_linear_timeouts", 0)
    endpoints = cluster.endpoints(2, place="host")
    endpoints[0].die()
    with Clients(client, cluster.service(endpoints).address(), COUNT) as clients:
        assert (
            failures(clients.wait(40, max_unanswered=MAX_UNANSWERED).elements()) <= MAX_UNANSWERED
        )


@scenarios.add()
def sixth_attempt_is_the_last(cluster: FailoverCluster) -> None:
    """The last attempt keeps the default conntrack timeout, so even a slow endpoint can reply."""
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
        assert cluster.elements("connecting", service) == []


@scenarios.add()
def syn_without_data_is_retried_with_any_options(cluster: FailoverCluster) -> None:
    """TCP options vary by operating system, so try every header length from 5 to 15 words."""
    endpoints = cluster.endpoints(2)
    for endpoint in endpoints:
        endpoint.die()
    service = cluster.service(endpoints)
    ip, port = service.address()
    segments = [TCP(sport=1000 + n, dport=port, options=[("NOP", None)] * 4 * n) for n in range(11)]
    header = IP(src=CLIENT_IPS[V4], dst=ip)
    # The elements could expire while the listing waits for other scenarios' turns with nft.
    with cluster.running_nft:
        send_packets(cluster.clients["external"], [bytes(header / segment) for segment in segments])
        until(lambda: sum(endpoint.syns[TARGET] for endpoint in endpoints) == 11)
        assert len(cluster.elements("connecting", service)) == 11


@scenarios.add(
    *({"end": end} for end in ("accepted", "fast-open", "refused", "icmp", "node", "error"))
)
def finished_handshake_leaves_no_state(cluster: FailoverCluster, end: str) -> None:
    """However a handshake ends, the rules must remove it from the nftables sets that track it.

    Otherwise, the next connection from the same source port would look like a retry.
    """
    endpoints = cluster.endpoints(2)
    service = cluster.service(endpoints)
    cluster.clients["pod"].write_sysctl("net/ipv4/tcp_fastopen", 5)
    cluster.outcomes(service, 1)
    for endpoint in endpoints:
        if end == "refused":
            endpoint.refuse()
        elif end == "icmp":
            endpoint.filter("reject")
        elif end == "error":
            break_endpoint(cluster, endpoint, "unreachable")
        elif end == "node":
            reject_on_node(cluster, endpoint, "tcp reset")
    assert PENDING not in cluster.outcomes(service, 1, fast_open=end == "fast-open")
    for name in ("connecting", "fast-open", "errors"):
        assert cluster.elements(name, service) == [], name


@scenarios.add()
def icmp_errors_are_dropped_while_other_connections_succeed(cluster: FailoverCluster) -> None:
    """While a destination is accepting connections, only the last attempt's error gets through.

    The test fakes those connections by adding the destination to the nft sets that record
    successes. Its own connection gets an ICMP error on each of its six attempts.
    """
    endpoints = cluster.endpoints(2)
    service = cluster.service(endpoints)
    for name in ("known-good", "accepting"):
        cluster.add_element(name, *service.address())
    for endpoint in endpoints:
        break_endpoint(cluster, endpoint, "unreachable")
    with cluster.connect(service, 1) as clients:
        assert clients.wait() == {"EHOSTUNREACH": 1}
        assert retransmissions(clients.sockets[0]) >= 5


@scenarios.add({"failover": ""}, {"failover": "none"})
def icmp_error_reaches_the_client_with_a_slow_destination_or_failover_disabled(
    cluster: FailoverCluster, failover: str
) -> None:
    endpoints = cluster.endpoints(2)
    service = cluster.service(endpoints, failover=failover)
    for name in ("known-good", "slow"):
        cluster.add_element(name, *service.address())
    for endpoint in endpoints:
        if failover:
            reject_on_node(cluster, endpoint, "icmp type host-unreachable")
        else:
            break_endpoint(cluster, endpoint, "unreachable")
    match = f"ct original ip daddr {service.address()[0]} icmp type destination-unreachable"
    errors = count_packets(cluster.clients["pod"], "input", match)
    with cluster.connect(service, 1) as clients:
        clients.wait()
        assert errors() == 1 + retransmissions(clients.sockets[0])


@scenarios.add({"family": V4}, {"family": V6})
def unreachable_endpoint_is_recorded(cluster: FailoverCluster, family: int) -> None:
    """An ICMP "host unreachable" error is recorded as if the endpoint had refused the connection.

    The rules use that record to avoid the endpoint when they retry a refused SYN, and ``onenth
    top`` uses it to flag the endpoint.
    """
    endpoints = cluster.endpoints(2, family)
    for endpoint in endpoints:
        break_endpoint(cluster, endpoint, "unreachable")
    service = cluster.service(endpoints)
    cluster.outcomes(service, 1)
    refusals = cluster.node.call(lambda: refusing_endpoints(list(Family)[family], 60))
    assert service.address() in {key[:2] for key in refusals}


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(
    ("backend", "scenario"),
    scenarios.cases,
)
def test_retry(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)
