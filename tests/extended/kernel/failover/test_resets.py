"""Test the resetting of established TCP connections, with real packets.

A reset takes over ten seconds, so the scenarios that share a cluster run concurrently. One that
expects a connection to survive also has a connection that must be reset, and waits for that.
``tests/unit/failover`` covers the exact timing.
"""

import contextlib
import socket
import time
from collections.abc import Callable

import pytest

from agent.addresses import Family
from agent.failover.packets import ACK, SYN, tcp_segment
from agent.failover.table.reader import ReplyReader
from agent.failover.table.rules import RESET_TRIGGER_SEQUENCE
from agent.linux import conntrack
from agent.linux.netlink import NetlinkSocket
from tests.support.failover.endpoints import PENDING, RESET, Endpoint, retransmissions, send_packets
from tests.support.failover.failover_cluster import (
    V4,
    V6,
    FailoverCluster,
    Scenarios,
    Service,
    add_ece_flag,
)
from tests.support.netns.running import NFTABLES
from tests.support.objects import TARGET
from tests.support.wait import stays, until

RESET_EVENT = "reset connections to dead endpoint"
PATHS = ("pod cluster-ip", "host cluster-ip", "external node-port")
FAMILIES = ({"family": V4}, {"family": V6})
#: The sixth transmission, about three seconds after the first, gets through.
BRIEF_OUTAGE = "tcp flags & psh == psh numgen inc mod 6 != 5 drop"


class StrictCluster(FailoverCluster):
    """A cluster whose node has unusual conntrack settings and an intrusive firewall.

    The firewall drops invalid packets and overwrites conntrack marks like ``CONNMARK --save-mark``.
    """

    def __init__(self) -> None:
        super().__init__("nft", "eject")

    def _start(self) -> None:
        super()._start()
        for name, value in {"loose": 0, "be_liberal": 1}.items():
            self.node.write_sysctl(f"net/netfilter/nf_conntrack_tcp_{name}", value)
        rules = "ct state invalid drop; ct mark set meta mark;"
        chains = "".join(
            f"chain {hook} {{ type filter hook {hook} priority mangle; {rules} }}\n"
            for hook in ("prerouting", "input", "forward", "output")
        )
        self.nft(f"table inet firewall {{\n{chains}}}\n")


FULL = "full"
scenarios = Scenarios({NFTABLES: lambda: FailoverCluster(NFTABLES, "eject"), "nft": StrictCluster})
full_scenarios = Scenarios({FULL: lambda: FailoverCluster(NFTABLES, FULL)})


def has_replied(cluster: FailoverCluster, endpoint: Endpoint, since: float) -> bool:
    """Return whether the failover table recorded a reply after the monotonic time ``since``."""
    with cluster.node.call(NetlinkSocket) as sock:
        return ReplyReader(sock).has_replied([endpoint.ip], since)


def stall_until_reset(
    cluster: FailoverCluster,
    service: Service,
    dead: Endpoint,
    path: str = "pod cluster-ip",
    after_death: Callable[[], object] = lambda: None,
) -> int:
    """Connect to a Service's only endpoint, kill and replace it, and require a reset.

    Returns the client's port.
    """
    with cluster.connect(service, 1, path) as clients:
        assert clients.wait() == {dead.ip: 1}
        dead.die()
        after_death()
        cluster.set_endpoints(service, cluster.endpoints(1, service.family))
        clients.expect(clients.sockets, ask=True)
        assert clients.wait() == {RESET: 1}
        port: int = clients.sockets[0].getsockname()[1]
    return port


def wait_out_a_reset(cluster: FailoverCluster) -> None:
    """Return once a connection that stalls from now on has been reset."""
    (dead,) = cluster.endpoints(1)
    stall_until_reset(cluster, cluster.service([dead]), dead)


@scenarios.add(
    *({**family, "path": path} for family in FAMILIES for path in PATHS), everywhere=True
)
def stalled_connection_is_reset_and_an_idle_one_survives(
    cluster: FailoverCluster, family: int, path: str
) -> None:
    (dead,) = cluster.endpoints(1, family)
    service = cluster.service([dead])
    with cluster.connect(service, 1, path) as idle:
        idle.wait()
        stall_until_reset(cluster, service, dead, path)
        dead.filter()
        assert idle.peers() == [dead.ip]


@scenarios.add(everywhere=True)
def connection_to_an_unready_endpoint_survives_until_it_is_terminating(
    cluster: FailoverCluster,
) -> None:
    cut_off, successor = cluster.endpoints(2)
    service = cluster.service([cut_off])
    with cluster.connect(service, 1) as clients:
        clients.wait()
        cut_off.die()
        cut_off.is_unready = True
        cluster.set_endpoints(service, [cut_off, successor])
        clients.expect(clients.sockets, ask=True)
        wait_out_a_reset(cluster)
        assert clients.wait(1) == {PENDING: 1}

        cut_off.is_terminating = True
        cluster.set_endpoints(service, [cut_off, successor])
        assert clients.wait() == {RESET: 1}


@scenarios.add()
def session_affinity_does_not_prevent_a_reset(cluster: FailoverCluster) -> None:
    (dead,) = cluster.endpoints(1)
    stall_until_reset(cluster, cluster.service([dead], sessionAffinity="ClientIP"), dead)


@scenarios.add(*FAMILIES, everywhere=True)
def pool_waits_only_once(cluster: FailoverCluster, family: int) -> None:
    """A connection that is used after the first reset overtakes one that needs the full wait."""
    dead, other, successor = cluster.endpoints(3, family)
    service, control = cluster.service([dead]), cluster.service([other])
    with (
        cluster.connect(service, 1, "pod node-port") as pooled,
        cluster.connect(control, 1) as waiting,
    ):
        pooled.wait(), waiting.wait()
        other.die()
        cluster.set_endpoints(control, [successor])
        stall_until_reset(cluster, service, dead)

        waiting.expect(waiting.sockets, ask=True)
        until(lambda: retransmissions(waiting.sockets[0]) >= 4)
        assert pooled.peers() == [RESET]
        assert waiting.wait(1) == {PENDING: 1}


@scenarios.add(*({"path": path} for path in PATHS), everywhere=True)
def reset_is_not_recorded_as_a_reply(cluster: FailoverCluster, path: str) -> None:
    """The packets of a reset appear to come from the endpoint, but must not end an ejection."""
    (dead,) = cluster.endpoints(1)
    died_at: list[float] = []
    service = cluster.service([dead])
    stall_until_reset(cluster, service, dead, path, lambda: died_at.append(time.monotonic()))
    assert not has_replied(cluster, dead, died_at[0] + 1)


@scenarios.add()
def reset_of_a_vanished_connection_is_not_recorded_as_a_reply(cluster: FailoverCluster) -> None:
    """Without its conntrack entry, the forged SYN-ACK resembles a slow endpoint's late reply."""
    dead, _ = endpoints = cluster.endpoints(2)
    dead.die()
    # Late replies are only recognized from endpoints that were recently sent a SYN.
    cluster.outcomes(cluster.service(endpoints, algorithm="round-robin"), 2)
    client = cluster.testbed.pods[1].ips[V4], 9
    trigger = tcp_segment(
        (dead.ip, TARGET), client, flags=SYN | ACK, sequence=RESET_TRIGGER_SEQUENCE
    )
    send_packets(cluster.node, [trigger])
    assert not has_replied(cluster, dead, since=0)


@scenarios.add(*FAMILIES)
def icmp_error_from_an_endpoint_is_recorded_as_a_reply(
    cluster: FailoverCluster, family: int
) -> None:
    """An ICMP error pauses reply tracking for its sender, so it must itself count as a reply."""
    rejecting, _ = endpoints = cluster.endpoints(2, family)
    # Linux only sends ICMPv6 errors from addresses that are assigned to an interface.
    rejecting.namespace.run(["ip", "address", "add", rejecting.ip, "dev", "lo"])
    rejecting.filter("reject")
    cluster.outcomes(cluster.service(endpoints, algorithm="round-robin"), 2)
    assert has_replied(cluster, rejecting, since=0)


@scenarios.add()
def endpoint_gets_no_probe_or_forged_packet(cluster: FailoverCluster) -> None:
    (dead,) = cluster.endpoints(1)
    stall_until_reset(cluster, cluster.service([dead]), dead)
    assert (len(dead.connects), dead.pings) == (1, 0)


@scenarios.add({"path": "pod cluster-ip"}, {"path": "host cluster-ip"}, everywhere=True)
def client_can_connect_again_from_the_same_port(cluster: FailoverCluster, path: str) -> None:
    (dead,) = cluster.endpoints(1)
    service = cluster.service([dead])
    port = stall_until_reset(cluster, service, dead, path)
    (outcome,) = cluster.outcomes(service, 1, path, source_port=port)
    assert outcome[0].isdigit()


@scenarios.add(*FAMILIES)
def connection_that_inherits_a_reply_tuple_survives(cluster: FailoverCluster, family: int) -> None:
    """Masquerading can give any client the source port of a connection that was just reset."""
    (live,) = cluster.endpoints(1, family)
    removed_from, ready_in = cluster.service([live]), cluster.service([live])
    port = stall_until_reset(cluster, removed_from, live)
    live.filter()
    assert cluster.outcomes(ready_in, 1, source_port=port) == {live.ip: 1}


@scenarios.add()
def denied_client_does_not_shorten_the_wait_of_another(cluster: FailoverCluster) -> None:
    (live,) = cluster.endpoints(1)
    service = cluster.service([live])
    with cluster.connect(service, 1, "external node-port") as other:
        other.wait()
        stall_until_reset(cluster, service, live)
        live.filter(BRIEF_OUTAGE)
        assert other.peers() == [live.ip]


@scenarios.add(*FAMILIES, everywhere=True)
def direct_reply_clears_the_shared_timer(cluster: FailoverCluster, family: int) -> None:
    (healed,) = cluster.endpoints(1, family)
    service = cluster.service([healed])
    with cluster.connect(service, 1) as pooled:
        pooled.wait()
        stall_until_reset(cluster, service, healed)
        healed.filter()
        cluster.clients["pod"].call(socket.create_connection, (healed.ip, TARGET)).close()
        healed.filter(BRIEF_OUTAGE)
        assert pooled.peers() == [healed.ip]


@scenarios.add(*FAMILIES)
def direct_replies_do_not_prevent_a_reset(cluster: FailoverCluster, family: int) -> None:
    """The IP's new owner ignores the old connection, but answers the kubelet's probes."""
    reused, successor = cluster.endpoints(2, family)
    service = cluster.service([reused])
    with cluster.connect(service, 1) as old:
        old.wait()
        reused.block(old.sockets[0].getsockname()[:2])
        cluster.set_endpoints(service, [successor])
        old.expect(old.sockets, ask=True)

        def is_reset_after_a_probe() -> bool:
            cluster.node.call(socket.create_connection, (reused.ip, TARGET)).close()
            return RESET in old.wait(1)

        until(is_reset_after_a_probe)


@scenarios.add()
def socket_that_timed_out_does_not_shorten_the_wait_of_another(cluster: FailoverCluster) -> None:
    live, successor = cluster.endpoints(2)
    service = cluster.service([live])
    with cluster.connect(service, 1) as timed_out, cluster.connect(service, 1) as other:
        timed_out.wait(), other.wait()
        live.die()
        cluster.set_endpoints(service, [successor])
        timed_out.sockets[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 8000)
        timed_out.sockets[0].send(b"request")
        until(lambda: retransmissions(timed_out.sockets[0]) >= 4)
        wait_out_a_reset(cluster)
        live.filter(BRIEF_OUTAGE)
        assert other.peers() == [live.ip]


@scenarios.add({"unacknowledged": "fin"}, {"unacknowledged": "large write"})
def retransmissions_without_psh_count(cluster: FailoverCluster, unacknowledged: str) -> None:
    dead, successor = cluster.endpoints(2)
    service = cluster.service([dead])
    with cluster.connect(service, 1) as clients:
        clients.wait()
        dead.die()
        cluster.set_endpoints(service, [successor])
        if unacknowledged == "fin":
            clients.sockets[0].shutdown(socket.SHUT_WR)
        else:
            clients.sockets[0].send(bytes(10_000))
        clients.expect(clients.sockets, ask=False)
        assert clients.wait() == {RESET: 1}


@scenarios.add(*FAMILIES, everywhere=True)
def default_deny_policy_on_the_client_does_not_prevent_a_reset(
    cluster: FailoverCluster, family: int
) -> None:
    """kube-router, which k3s embeds, also applies a pod's policy to packets that the node sends."""
    (dead,) = cluster.endpoints(1, family)
    service = cluster.service([dead])
    ip = "ip6" if family == V6 else "ip"
    policy = (
        "ct state established,related accept;"
        f" {ip} saddr {{ {service.address()[0]}, {dead.ip} }} drop;"
    )
    chains = "".join(
        f"chain {hook} {{ type filter hook {hook} priority 0; {policy} }}\n"
        for hook in ("forward", "output")
    )
    cluster.nft(f"table {ip} policy-{service.name} {{\n{chains}}}")
    stall_until_reset(cluster, service, dead)


@scenarios.add(*({**family, "path": path} for family in FAMILIES for path in PATHS[:2]))
def connection_to_an_unroutable_endpoint_is_reset(
    cluster: FailoverCluster, family: int, path: str
) -> None:
    (dead,) = cluster.endpoints(1, family)
    blackhole = ["ip", "route", "add", "blackhole", dead.ip]
    stall_until_reset(
        cluster, cluster.service([dead]), dead, path, lambda: cluster.node.run(blackhole)
    )


@scenarios.add(*FAMILIES)
def node_needs_no_route_to_the_cluster_ip(cluster: FailoverCluster, family: int) -> None:
    """Pods can use Services on a node without a default route, because DNAT precedes routing."""
    (dead,) = cluster.endpoints(1, family)
    service = cluster.service([dead])
    cluster.node.run(["ip", "route", "add", "unreachable", service.address()[0]])
    stall_until_reset(cluster, service, dead)


@scenarios.add(*FAMILIES)
def reply_to_any_client_prevents_a_reset(cluster: FailoverCluster, family: int) -> None:
    """A firewall blocks one connection to a removed endpoint, which keeps serving another."""
    live, successor = cluster.endpoints(2, family)
    service = cluster.service([live])
    with cluster.connect(service, 1) as blocked, cluster.connect(service, 1) as served:
        blocked.wait(), served.wait()
        live.block(blocked.sockets[0].getsockname()[:2])
        cluster.set_endpoints(service, [successor])

        dead, replacement = cluster.endpoints(2)
        control = cluster.service([dead])
        with cluster.connect(control, 1) as doomed:
            doomed.wait()
            dead.die()
            cluster.set_endpoints(control, [replacement])
            blocked.expect(blocked.sockets, ask=True)
            doomed.expect(doomed.sockets, ask=True)
            until(lambda: served.peers() and RESET in doomed.wait(1))
        assert blocked.wait(1) == {PENDING: 1}


@scenarios.add(*FAMILIES)
def server_that_has_stopped_reading_keeps_its_connection(
    cluster: FailoverCluster, family: int
) -> None:
    """The server's window closes on data in flight, and the client won't probe it for a minute.

    In the meantime, the endpoint ignores another client, whose connection alone must be reset.
    """
    (live,) = cluster.endpoints(1, family, accepts=False)
    live.listener.listen(2)
    service = cluster.service([live])
    client = cluster.clients["pod"]
    default = client.run(["ip", f"-{4 + 2 * family}", "route", "list", "default"]).stdout.split()
    route = ["ip", "route", "add", service.address()[0], "via", default[2], "dev", "eth0", "onlink"]
    client.run([*route, "rto_min", "60s"])

    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(client.call(socket.create_connection, service.address()))
        reader = stack.enter_context(live.listener.accept()[0])
        reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(8):
            writer.send(bytes(1200))

        blocked = stack.enter_context(cluster.connect(service, 1, "host cluster-ip"))
        accepted = stack.enter_context(live.listener.accept()[0])
        live.block(accepted.getpeername()[:2])
        cluster.set_endpoints(service, cluster.endpoints(1, family))
        assert blocked.wait() == {RESET: 1}

        key = *writer.getsockname()[:2], *service.address()
        flagged = conntrack.unacknowledged(list(Family)[family], [key])
        assert [key for key, _ in cluster.node.call(list, flagged)] == [key]


@scenarios.add({"obstacle": "annotation"}, {"obstacle": "no other endpoint"}, {"obstacle": "zone"})
def stalled_connection_is_left_alone(cluster: FailoverCluster, obstacle: str) -> None:
    dead, successor = cluster.endpoints(2)
    service = cluster.service([dead], failover="retry" if obstacle == "annotation" else "")
    if obstacle == "zone":
        rules = f"ip daddr {service.address()[0]} ct zone set 7; ip saddr {dead.ip} ct zone set 7;"
        chain = f"chain assign {{ type filter hook prerouting priority raw; {rules} }}"
        cluster.nft(f"table ip zones {{ {chain}; }}")
    with cluster.connect(service, 1) as clients:
        clients.wait()
        dead.die()
        cluster.set_endpoints(service, [] if obstacle == "no other endpoint" else [successor])
        clients.expect(clients.sockets, ask=True)
        wait_out_a_reset(cluster)
        assert clients.wait(1) == {PENDING: 1}


@scenarios.add(*FAMILIES)
def unacknowledged_data_gets_a_dead_node_ejected(cluster: FailoverCluster, family: int) -> None:
    """The connection's Service has a single endpoint, so only the other Service shows it."""
    node = cluster.other_node(1, family)
    other = cluster.service([*node.pods, *cluster.endpoints(1, family)])
    with cluster.connect(cluster.service(node.pods), 1) as clients:
        clients.wait()
        node.die()
        clients.expect(clients.sockets, ask=True)
        until(lambda: cluster.ejected(other), min_pause=0.3)


@scenarios.add()
def late_ack_does_not_make_a_node_a_suspect(cluster: FailoverCluster) -> None:
    """A request is acknowledged only after two retransmissions, about half a second late."""
    node = cluster.other_node()
    service = cluster.service(node.pods)
    node.wait_probed()
    with cluster.connect(service, 1) as clients:
        clients.wait()
        node.pods[0].filter("tcp flags & psh == psh numgen inc mod 3 != 2 drop")
        wait_out_a_reset(cluster)  # by now, the first probe is long over
        pings = node.host.pings
        assert clients.peers() == [node.pods[0].ip]
        assert stays(lambda: node.host.pings == pings, 1)


@full_scenarios.add(*({**family, "path": path} for family in FAMILIES for path in PATHS))
def one_request_gets_all_connections_to_a_dead_node_reset(
    cluster: FailoverCluster, family: int, path: str
) -> None:
    node = cluster.other_node(1, family)
    with cluster.connect(cluster.service(node.pods), 2, path) as clients:
        clients.wait()
        node.die()
        clients.expect(clients.sockets[:1], ask=True)
        clients.expect(clients.sockets[1:], ask=False)
        assert clients.wait() == {RESET: 2}


@full_scenarios.add()
def client_that_is_reporting_congestion_is_reset(cluster: FailoverCluster) -> None:
    """With ECN, the challenge ACK can have ECE set. An idle client sends nothing else to reject."""
    node = cluster.other_node()
    service = cluster.service(node.pods)
    with cluster.connect(service, 1) as clients:
        clients.wait()
        add_ece_flag(cluster.clients["pod"], f"ip daddr {service.address()[0]} tcp flags == ack")
        node.die()
        clients.expect(clients.sockets, ask=False)
        cluster.set_endpoints(service, [])
        assert clients.wait() == {RESET: 1}


@full_scenarios.add(*FAMILIES)
def removal_reveals_the_dead_node_of_an_idle_client(cluster: FailoverCluster, family: int) -> None:
    """Two nodes lose their last endpoint. The one that is alive must keep its connection."""
    dead, live = (cluster.other_node(1, family) for _ in range(2))
    service = cluster.service([*dead.pods, *live.pods], algorithm="round-robin")
    with cluster.connect(service, 2) as clients:
        clients.wait()
        dead.die()
        clients.expect(clients.to(dead.pods[0]), ask=False)
        cluster.set_endpoints(service, [])
        assert clients.wait() == {RESET: 1, live.pods[0].ip: 1}
        assert live.pods[0].ip in clients.peers()


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), scenarios.cases)
def test_resets(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)


@pytest.fixture(scope="module")
def check_full(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return full_scenarios.results(request)


@pytest.mark.parametrize(("backend", "scenario"), full_scenarios.cases)
def test_resets_at_level_full(
    check_full: Callable[[str, str], None], backend: str, scenario: str
) -> None:
    check_full(backend, scenario)
