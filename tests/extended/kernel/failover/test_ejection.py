"""Test the ejection of dead nodes, with a real agent and real packets.

When an endpoint doesn't reply to a client, the agent *probes* its node with pings and TCP
connections to the kubelet's port. If the probe fails, the agent *ejects* the node, treating its
endpoints as not ready until the node is *restored*.

The *failover level* setting decides which traffic is moved off an ejected node. Level ``eject``
moves only new connections and DNS flows. Level ``full`` also moves established flows and clients
with session affinity.

Each function registered with a ``Scenarios`` object is a test case, and those that share a cluster
run concurrently. Timing is covered by tests/unit/failover/ejection/test_state_machine.py.
"""

import select
import socket
from collections.abc import Callable
from typing import Any

import pytest

from agent.diagnostics.testbed.testbed import CLIENT_IPS
from agent.failover.ejection.prober import KUBELET_PORT
from agent.failover.packets import ACK, SYN, tcp_segment
from tests.support import objects
from tests.support.failover.endpoints import Endpoint, address_family, send_packets
from tests.support.failover.failover_cluster import (
    TABLE,
    V4,
    V6,
    ZONE,
    FailoverCluster,
    OtherNode,
    Scenarios,
    Service,
)
from tests.support.netns.running import NFTABLES, flows
from tests.support.objects import TARGET
from tests.support.wait import until

FULL = "full"
scenarios = Scenarios(
    {
        NFTABLES: lambda: FailoverCluster(NFTABLES, "eject"),
        "legacy": lambda: FailoverCluster("legacy", "eject"),
        FULL: lambda: FailoverCluster("nft", FULL),
    }
)
#: Scenarios that test what triggers a probe. They need their own cluster with few dead nodes,
#: because once ten nodes are dead, the agent probes every node regardless of traffic.
triggers = Scenarios({NFTABLES: lambda: FailoverCluster(NFTABLES, "eject")})

#: With this many connections, the chance that one of two endpoints gets none is below 1e-9.
COUNT = 32
#: The number of pings that a probe sends before it gives up.
PINGS = 4


def two_node_service(
    cluster: FailoverCluster, family: int = V4, pods: int = 1, **options: Any
) -> tuple[OtherNode, Endpoint, Service]:
    """Create a Service with ``pods`` endpoints on a remote node and one on the agent's node.

    Waits for the agent's first probe of the remote node, then returns that node, the local endpoint
    and the Service.
    """
    node = cluster.other_node(pods, family)
    (local,) = cluster.endpoints(1, family, place="local")
    service = cluster.service([*node.pods, local], **options)
    node.wait_probed()
    return node, local, service


def ejection_count(cluster: FailoverCluster, node: OtherNode) -> int:
    return len(cluster.agent.logged("node ejected", node=node.name))


def assert_not_ejected(
    cluster: FailoverCluster, service: Service, node: OtherNode, **options: Any
) -> None:
    """Assert that traffic to ``service`` makes the agent probe ``node`` but not eject it.

    The traffic continues until the agent has sent enough pings for two probes to have failed.

    ``options`` configure the client sockets. With ``ttl=1``, packets expire on the agent's node, so
    even healthy endpoints look unresponsive and their node gets probed.
    """
    wanted = node.host.pings + 2 * PINGS
    cluster.use_until(service, lambda: node.host.pings >= wanted, **options)
    assert ejection_count(cluster, node) == 0


def wait_for_the_detector(cluster: FailoverCluster) -> None:
    """Wait as long as the agent takes to detect a dead node.

    Instead of sleeping for a fixed time, this kills an unrelated node and waits for its ejection.
    """
    node, _, service = two_node_service(cluster)
    node.die()
    cluster.wait_ejected(service)


def udp_flows(cluster: FailoverCluster, endpoint: Endpoint) -> list[str]:
    """Return the conntrack entries of an IPv4 endpoint's UDP flows."""
    return flows(cluster.node, "-p", "udp", "--reply-src", endpoint.ip)


# A dead node -------------------------------------------------------------------------------


@scenarios.add({"family": V4, "udp": False}, {"family": V6, "udp": True}, everywhere=True)
@triggers.add({"family": V6, "udp": False}, {"family": V4, "udp": True})
def dead_node_is_ejected_and_later_restored(
    cluster: FailoverCluster, family: int, *, udp: bool
) -> None:
    """The node that dies and recovers hosts two of the Service's three endpoints."""
    node, local, service = two_node_service(cluster, family, pods=2)
    node.die()
    cluster.wait_ejected(service, path="host cluster-ip", udp=udp)
    for path in ("pod cluster-ip", "external load-balancer"):
        assert cluster.outcomes(service, COUNT, path, udp=udp) == {local.ip: COUNT}

    node.recover()
    cluster.wait_restored(service)
    assert len(cluster.outcomes(service, 2 * COUNT, udp=udp)) == 3


@scenarios.add(everywhere=True)
def one_ejection_covers_all_services_and_both_families(cluster: FailoverCluster) -> None:
    """Only the IPv4 Service gets traffic, but the idle IPv6 Service loses the node's pod too."""
    node, _, service = two_node_service(cluster)
    (pod,) = cluster.add_pods(node, 1, V6)
    idle = cluster.service([pod, *cluster.endpoints(1, V6)])
    node.die()
    cluster.wait_ejected(service)
    assert until(lambda: cluster.ejected(idle)) == [pod.ip]
    assert ejection_count(cluster, node) == 1


@scenarios.add()
def network_policy_that_blocks_nodes_does_not_prevent_ejection(cluster: FailoverCluster) -> None:
    """The pod only allows traffic from its client. The agent must probe the node, not the pod."""
    node = cluster.other_node()
    (pod,) = node.pods
    pod.filter(f"ip saddr != {cluster.testbed.pods[1].ips[V4]} drop")
    service = cluster.service([pod, *cluster.endpoints(1)])
    node.die()
    cluster.wait_ejected(service)
    assert (pod.pings, set(pod.syns)) == (0, {TARGET})


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def endpoint_without_node_name_is_matched_to_its_node_by_ip(
    cluster: FailoverCluster, family: int
) -> None:
    """The endpoints of the ``kubernetes`` Service, for example, are node IPs with no nodeName."""
    dead, living = (cluster.other_node(0, family) for _ in range(2))
    dead.host.node = living.host.node = ""
    service = cluster.service([dead.host, living.host])
    dead.die()
    cluster.wait_ejected(service)
    assert cluster.outcomes(service, COUNT) == {living.host.ip: COUNT}


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def other_zones_take_over_from_the_only_endpoint_in_this_zone(
    cluster: FailoverCluster, family: int
) -> None:
    node = cluster.other_node(1, family)
    (near,), (far,) = node.pods, cluster.endpoints(1, family)
    near.zone, far.zone = ZONE, "far"
    service = cluster.service([near, far])
    assert cluster.outcomes(service, COUNT) == {near.ip: COUNT}
    node.die()
    cluster.wait_ejected(service)
    assert cluster.outcomes(service, COUNT) == {far.ip: COUNT}


@triggers.add({"udp": False}, {"udp": True})
def node_port_traffic_triggers_ejection(cluster: FailoverCluster, *, udp: bool) -> None:
    node, _, service = two_node_service(cluster)
    node.die()
    cluster.wait_ejected(service, path="external node-port", udp=udp)


@triggers.add()
def local_firewall_reset_does_not_count_as_an_endpoint_reply(cluster: FailoverCluster) -> None:
    node, _, service = two_node_service(cluster)
    rule = f"ip daddr {node.pods[0].ip} meta l4proto tcp reject with tcp reset"
    cluster.nft(f"table ip deny {{ chain c {{ type filter hook forward priority 0; {rule}; }}; }}")
    node.die()
    cluster.wait_ejected(service)


@scenarios.add()
def node_that_flaps_is_ejected_each_time(cluster: FailoverCluster) -> None:
    node, _, service = two_node_service(cluster)
    for _ in range(4):
        node.die()
        cluster.wait_ejected(service)
        node.recover()
        cluster.wait_restored(service)


@scenarios.add()
def dead_node_is_ejected_again_after_a_stray_reply(cluster: FailoverCluster) -> None:
    """A delayed SYN-ACK from the dead pod counts as a reply and briefly restores the node."""
    node, _, service = two_node_service(cluster)
    node.die()
    cluster.wait_ejected(service)
    late = tcp_segment((node.pods[0].ip, TARGET), (CLIENT_IPS[V4], 9), flags=SYN | ACK, sequence=1)
    send_packets(cluster.clients["pod"], [late])
    cluster.agent.wait_logged("node restored", node=node.name)
    cluster.use_until(service, lambda: ejection_count(cluster, node) == 2)


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def rebooted_node_is_avoided_until_its_pods_are_back(cluster: FailoverCluster, family: int) -> None:
    """The node replies to probes again while its pod is still dead, so it is ejected again."""
    node, _, service = two_node_service(cluster, family)
    node.die()
    cluster.wait_ejected(service)
    node.host.filter()
    cluster.use_until(service, lambda: ejection_count(cluster, node) >= 2)
    node.recover()
    cluster.wait_restored(service)


# Which clients move to other endpoints -----------------------------------------------------


@scenarios.add({"udp": False}, {"udp": True})
@scenarios.add({"udp": False, "failover": "eject"}, {"udp": True, "failover": "eject"}, only=FULL)
def established_flows_stay_with_an_ejected_node(
    cluster: FailoverCluster, *, udp: bool, failover: str = ""
) -> None:
    node, _, service = two_node_service(cluster, failover=failover)
    with cluster.connect(service, COUNT, udp=udp) as earlier:
        before = earlier.wait()
        node.die()
        cluster.wait_ejected(service, udp=udp)
        node.recover()
        cluster.wait_restored(service)
        earlier.expect(earlier.sockets, ask=True)
        assert earlier.wait() == before


@scenarios.add()
def unanswered_udp_flow_stays_with_an_ejected_node(cluster: FailoverCluster) -> None:
    """Ejection keeps the conntrack entry of a UDP request that is still waiting for a reply.

    The node might only be paused, and a late reply needs that entry to reach the client.
    """
    node, _, service = two_node_service(cluster)
    node.die()
    cluster.wait_ejected(service, udp=True)
    node.recover()
    cluster.wait_restored(service)
    assert any("UNREPLIED" in flow for flow in udp_flows(cluster, node.pods[0]))


@scenarios.add({"port": 53})
@scenarios.add({"port": 80}, only=FULL)
def udp_flows_leave_an_ejected_node_for_dns_or_at_level_full(
    cluster: FailoverCluster, port: int
) -> None:
    """DNS flows move to another endpoint even at the ``eject`` level.

    Otherwise, a new query that reuses a source port would match the old conntrack entry and go to
    the dead node.
    """
    node, local, service = two_node_service(cluster, port=port)
    with cluster.connect(service, COUNT, udp=True) as earlier:
        assert len(earlier.wait()) == 2
        node.die()
        cluster.wait_ejected(service, udp=True)
        until(lambda: not udp_flows(cluster, node.pods[0]))
        earlier.expect(earlier.sockets, ask=True)
        assert earlier.wait() == {local.ip: COUNT}


@scenarios.add(only=FULL)
def client_with_affinity_moves_to_another_node(cluster: FailoverCluster) -> None:
    nodes = [cluster.other_node() for _ in range(2)]
    service = cluster.service([node.pods[0] for node in nodes], sessionAffinity="ClientIP")
    first = cluster.outcomes(service, 1)
    dead, living = sorted(nodes, key=lambda node: node.pods[0].ip not in first)
    dead.die()
    cluster.wait_ejected(service)
    assert cluster.outcomes(service, COUNT) == {living.pods[0].ip: COUNT}


@scenarios.add({"failover": "retry"}, {"sessionAffinity": "ClientIP"})
def annotation_or_affinity_keeps_the_endpoints_of_an_ejected_node(
    cluster: FailoverCluster, **options: Any
) -> None:
    node, local, service = two_node_service(cluster)
    exempt = cluster.service([*node.pods, local], **options)
    node.die()
    cluster.wait_ejected(service)
    assert cluster.ejected(exempt) == []


@scenarios.add({"family": V4}, {"family": V6, "externalTrafficPolicy": "Local"}, everywhere=True)
def clients_wait_for_the_last_ready_endpoint_instead_of_a_terminating_one(
    cluster: FailoverCluster, family: int, **spec: Any
) -> None:
    """A Service's only ready endpoint stays in use even though its node is ejected.

    Otherwise, the Service would fall back to its terminating pod, which has closed its port. That
    pod is on the agent's node and in the agent's zone, to check that neither zone hints nor a
    ``Local`` traffic policy cause it to be chosen.
    """
    node, _, other_service = two_node_service(cluster, family)
    (ready,), (terminating,) = node.pods, cluster.endpoints(1, family, place="local")
    ready.zone, terminating.zone = "far", ZONE
    terminating.is_terminating = True
    terminating.refuse()
    service = cluster.service([ready, terminating], **spec)
    node.die()
    cluster.wait_ejected(other_service)
    with cluster.connect(service, 4) as clients:
        node.recover()
        assert clients.wait() == {ready.ip: 4}


# Probes ------------------------------------------------------------------------------------


@scenarios.add()
def reply_briefly_exempts_an_endpoint_from_tracking(cluster: FailoverCluster) -> None:
    """An endpoint that replies is briefly added to the nftables set ``just-replied``.

    To detect unresponsive endpoints, the agent's rules record when each endpoint last replied. They
    skip endpoints in ``just-replied``, so that a busy endpoint doesn't cost a write per packet.
    """
    endpoints = cluster.endpoints(2)
    service = cluster.service(endpoints)
    cluster.use_until(
        service, lambda: f"{endpoints[0].ip} " in cluster.nft(f"list set {TABLE} just-replied")
    )


@triggers.add({"verdict": "accept"}, {"verdict": "reject"})
def node_whose_pods_reply_gets_only_the_initial_ping(
    cluster: FailoverCluster, verdict: str
) -> None:
    node, _, service = two_node_service(cluster)
    node.pods[0].filter(verdict)
    cluster.outcomes(service, COUNT)
    wait_for_the_detector(cluster)
    assert (node.host.pings, node.host.syns) == (1, {})


def allow_only_kubelet_port(node: OtherNode) -> None:
    """Drop all traffic to the node's IP except to the kubelet's port, like a security group."""
    node.host.filter(f"tcp dport {KUBELET_PORT} accept", "drop")


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def tcp_probe_succeeds_without_reaching_the_kubelet_process(
    cluster: FailoverCluster, family: int
) -> None:
    """The probe never completes its handshake, so the listener's accept queue stays empty."""
    node, _, service = two_node_service(cluster, family)
    host = node.host
    address = host.ip, KUBELET_PORT
    with host.namespace.call(
        socket.create_server, address, family=address_family(host.ip)
    ) as kubelet:
        allow_only_kubelet_port(node)
        assert_not_ejected(cluster, service, node, ttl=1)
        waiting = select.poll()
        waiting.register(kubelet)
        assert (set(host.syns), waiting.poll(0)) == ({KUBELET_PORT}, [])


def hijack_node_ip(
    cluster: FailoverCluster, node: OtherNode, service: Service, *others: Endpoint
) -> None:
    """Create a hostile Service that claims ``node``'s IP and kubelet port through externalIPs.

    ``others`` are the hostile Service's endpoints. Its name, cluster IP and IP family are derived
    from ``service``.
    """
    name = f"claim-{service.number}"
    ip = f"fd00:96:9::{service.number}" if service.family == V6 else f"10.96.9.{service.number}"
    ports = [objects.port(KUBELET_PORT)]
    cluster.api.put(
        objects.service(name, ip, namespace="tenant", ports=ports, externalIPs=[node.host.ip]),
        objects.endpoint_slice(
            name,
            *(o.ip for o in others),
            namespace="tenant",
            family=objects.FAMILIES[service.family],
        ),
    )
    cluster.settle()


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def external_ip_does_not_eject_a_healthy_node(cluster: FailoverCluster, family: int) -> None:
    """A tenant's Service claims the node's IP as an external IP, and has only a dead pod.

    Probes of the node must bypass that Service, or they would be DNATed to the pod and fail.
    """
    node, _, service = two_node_service(cluster, family)
    (tenant,) = cluster.endpoints(1, family)
    allow_only_kubelet_port(node)
    tenant.die()
    hijack_node_ip(cluster, node, service, tenant)
    assert_not_ejected(cluster, service, node, ttl=1)
    assert not tenant.syns


@scenarios.add({"tenants": 0}, {"tenants": 1}, everywhere=True)
def external_ip_does_not_protect_a_dead_node(cluster: FailoverCluster, tenants: int) -> None:
    """A tenant's Service claims the dead node's IP as an external IP. Probes must bypass it.

    Otherwise, the node would look alive, because the tenant's pod would reply to them. If the
    Service has no pods, its REJECT rule would reply instead.
    """
    node, _, service = two_node_service(cluster)
    hijack_node_ip(cluster, node, service, *cluster.endpoints(tenants))
    node.die()
    cluster.wait_ejected(service)


@scenarios.add({"udp": False}, {"udp": True})
def unresponsive_pod_does_not_eject_a_healthy_node(cluster: FailoverCluster, *, udp: bool) -> None:
    node, _, service = two_node_service(cluster)
    node.pods[0].die()
    assert_not_ejected(cluster, service, node, udp=udp)


@scenarios.add()
def node_that_never_replied_to_a_probe_is_reported_but_not_ejected(
    cluster: FailoverCluster,
) -> None:
    """A firewall may be dropping the probes, so their failure says nothing about the node."""
    node = cluster.other_node()
    node.host.die()
    assert_not_ejected(cluster, cluster.service([*node.pods, *cluster.endpoints(1)]), node, ttl=1)
    assert node.name in cluster.status()["otherNodes"]["unansweredNames"]


@scenarios.add()
def pod_replies_reveal_a_new_firewall(cluster: FailoverCluster) -> None:
    """Probes start to fail, but one of the node's pods keeps replying, so the node is alive."""
    node, _, service = two_node_service(cluster, pods=2)
    silent, answering = node.pods
    with cluster.connect(cluster.service([answering]), 1) as connection:
        silent.die()
        node.host.die()

        def is_reported() -> bool:
            connection.peers()
            return node.name in cluster.status()["otherNodes"]["unansweredNames"]

        cluster.use_until(service, is_reported)
    cluster.wait_restored(service)


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(
    ("backend", "scenario"),
    scenarios.cases,
)
def test_ejection(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)


@pytest.fixture(scope="module")
def check_trigger(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return triggers.results(request)


@pytest.mark.parametrize(("backend", "scenario"), triggers.cases)
def test_trigger(check_trigger: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check_trigger(backend, scenario)
