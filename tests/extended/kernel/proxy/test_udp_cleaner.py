"""Test which UDP flows count as stale, with real conntrack entries but without an agent."""

import socket
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import KernelError
from agent.linux import conntrack
from agent.proxy.conntrack.cleaner import PeriodicCleaner, UntranslatedCleaner
from agent.proxy.conntrack.udp_cleaner import UdpCleaner
from agent.proxy.state.model import FailoverLevel
from agent.proxy.sync.events import RulesMissing
from tests.support.decoded import endpoint
from tests.support.destinations import A, B, IndexedStore
from tests.support.netns.running import add_flows, flows

Address = tuple[str, int]
#: Where a flow was sent, and where it leads. Without DNAT, the two are equal.
Flow = tuple[Address, Address]

NODE_IP = "192.0.2.2"
CLUSTER_IP, EXTERNAL_IP, NODE_PORT = ("10.96.0.1", 80), ("198.51.100.1", 80), (NODE_IP, 30080)
ADDRESSES = [CLUSTER_IP, EXTERNAL_IP, NODE_PORT]
EXPOSED: dict[str, Any] = {"type": "NodePort", "node_port": 30080, "externalIPs": [EXTERNAL_IP[0]]}


class Node:
    """A cleaner, and the UDP Services that it is told about."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        self.services = IndexedStore()
        self.services.destinations.node_ips = frozenset([NODE_IP])
        self.services.destinations.host_ips = frozenset([NODE_IP])
        self.cleaner = UdpCleaner(lambda *_: None, FailoverLevel.NONE)

    def put(self, *endpoints: str | dict[str, Any], protocol: str = "UDP", **spec: Any) -> None:
        self.cleaner.observe(self.services.put(*endpoints, protocol=protocol, **spec))

    def keeps(self, flow: Flow) -> bool:
        """Create a flow, run the pending scan, and return whether the flow is still there."""
        add_flows(self.namespace, *flow, 1)
        self.namespace.call(self.cleaner.run_once)
        return bool(flows(self.namespace, "-p", "udp"))


@pytest.fixture(name="node")
def _node(namespace: Namespace) -> Node:
    return Node(namespace)


@pytest.mark.parametrize(
    ("conditions", "is_kept"),
    [
        ({"ready": False, "serving": True, "terminating": True}, True),
        ({"ready": True, "serving": False}, True),  # as with publishNotReadyAddresses
        ({"ready": False, "serving": False}, False),
    ],
)
def test_ready_or_serving_endpoints_keep_their_flows_whatever_the_traffic_policy(
    node: Node, conditions: dict[str, Any], *, is_kept: bool
) -> None:
    node.put(endpoint(A, **conditions), internalTrafficPolicy="Local")

    assert node.keeps((CLUSTER_IP, (A, 8080))) is is_kept


def insert(node: Node, flow: Flow, *options: str) -> None:
    (ip, port), (endpoint_ip, endpoint_port) = flow
    request = f"-s 172.16.0.1 --sport 5000 -d {ip} --dport {port}"
    reply = f"-r {endpoint_ip} --reply-port-src {endpoint_port} -q 172.16.0.1 --reply-port-dst 5000"
    node.namespace.run([*f"conntrack -I -p udp -t 600 {request} {reply}".split(), *options])


@pytest.mark.parametrize("to", ADDRESSES)
def test_an_unanswered_flow_without_dnat_is_deleted(node: Node, to: Address) -> None:
    node.put(A, **EXPOSED)
    insert(node, (to, to))
    node.namespace.call(node.cleaner.run_once)

    assert not flows(node.namespace, "-p", "udp")


@pytest.mark.parametrize("to", ADDRESSES)
def test_an_answered_flow_without_dnat_is_kept_only_at_an_address_outside_the_cluster(node, to):
    """A home router answers DNS queries for any address, even a cluster IP."""
    node.put(A, **EXPOSED)

    assert node.keeps((to, to)) is (to == EXTERNAL_IP)


@pytest.mark.parametrize("to", ADDRESSES)
def test_an_answered_flow_without_dnat_is_kept_in_another_zone(node, to):
    node.put(A, **EXPOSED)
    insert(node, (to, to), "--zone", "5", "-u", "SEEN_REPLY")
    node.namespace.call(node.cleaner.run_once)

    assert flows(node.namespace, "-p", "udp")


@pytest.mark.parametrize(("replacement", "is_kept"), [(EXTERNAL_IP[0], True), (B, False)])
def test_a_flow_to_an_endpoint_at_the_services_own_address_follows_that_endpoint(
    node, replacement, is_kept
):
    spec = EXPOSED | {"target_port": EXTERNAL_IP[1]}
    node.put(EXTERNAL_IP[0], A, **spec)
    node.namespace.call(node.cleaner.run_once)
    node.put(replacement, **spec)

    assert node.keeps((EXTERNAL_IP, EXTERNAL_IP)) is is_kept


@pytest.mark.parametrize(
    ("leads_to", "is_kept"), [(NODE_PORT, True), (("172.17.0.2", 53), True), ((B, 8080), False)]
)
def test_another_zone_only_loses_the_flows_to_a_former_endpoint(node, leads_to, is_kept):
    node.put(A, B, **EXPOSED)
    node.put(A, **EXPOSED)
    insert(node, (NODE_PORT, leads_to), "--zone", "5", "-u", "SEEN_REPLY")
    node.namespace.call(node.cleaner.run_once)

    assert bool(flows(node.namespace, "-p", "udp")) is is_kept


@pytest.mark.parametrize("to", [("10.96.0.9", 80), (NODE_IP, 80), ("192.0.2.3", 30080)])
def test_flows_to_other_addresses_are_kept(node: Node, to: Address) -> None:
    node.put(A, **EXPOSED)

    assert node.keeps((to, (B, 8080)))


@pytest.mark.parametrize("to", ADDRESSES)
@pytest.mark.parametrize(("ip", "is_kept"), [(A, False), ("172.17.0.2", True)])
def test_a_deleted_service_takes_only_the_flows_to_its_former_endpoints(
    node: Node, to: Address, ip: str, *, is_kept: bool
) -> None:
    """The Service loses its endpoint first. Another program has sent a flow to 172.17.0.2."""
    node.put(A, **EXPOSED)
    node.put(**EXPOSED)
    node.cleaner.observe(node.services.delete())

    assert node.keeps((to, (ip, 8080))) is is_kept


def test_a_port_that_changes_to_tcp_loses_its_flows(node: Node) -> None:
    node.put(A)
    node.put(A, protocol="TCP")

    assert not node.keeps((CLUSTER_IP, (A, 8080)))


def test_a_port_that_was_removed_while_the_agent_was_down_loses_its_flows(node: Node) -> None:
    first_sync = node.services.put(A, protocol="TCP")._replace(rules_missing=RulesMissing.UNTIL_NOW)
    node.cleaner.observe(first_sync)

    assert not node.keeps((CLUSTER_IP, (A, 8080)))


@pytest.mark.parametrize(
    ("ip", "node_ips", "is_kept"),
    [
        ("192.0.2.3", [NODE_IP], False),
        ("127.0.0.1", [NODE_IP], False),
        ("127.0.0.2", [NODE_IP, "127.0.0.1"], True),
    ],
)
def test_flows_to_a_node_port_are_kept_only_on_ips_that_serve_it(node, ip, node_ips, is_kept):
    node.services.destinations.node_ips = frozenset(node_ips)
    node.cleaner.observe(
        node.services.put(A, protocol="UDP", **EXPOSED)._replace(
            rules_missing=RulesMissing.UNTIL_NOW
        )
    )

    assert node.keeps(((ip, 30080), (A, 8080))) is is_kept


def test_a_direct_flow_to_an_endpoint_that_listens_on_the_node_ports_number_is_kept(node):
    node.put(A, target_port=30080, **EXPOSED)

    assert node.keeps(((A, 30080), (A, 30080)))


CLIENT_IP = "172.16.0.0"  # the source of the flows from ``add_flows``


def balancer(*ranges, ip="203.0.113.1"):
    fields = {"type": "LoadBalancer", "ingress": [ip], "loadBalancerSourceRanges": list(ranges)}
    return EXPOSED | fields


@pytest.mark.parametrize(
    ("ranges", "is_kept"),
    [
        (["10.0.0.0/8"], False),
        (["fd00::/64"], False),
        (["10.0.0.0/8", "172.16.0.0/12"], True),
        ([f"{CLIENT_IP}/32"], True),
    ],
)
def test_new_source_ranges_end_only_the_flows_that_they_deny(node, ranges, is_kept):
    node.put(A, **balancer())
    node.namespace.call(node.cleaner.run_once)
    node.put(A, **balancer(*ranges))

    assert node.keeps((("203.0.113.1", 80), (A, 8080))) is is_kept


@pytest.mark.parametrize("to", ADDRESSES)
def test_source_ranges_leave_the_flows_to_other_addresses_alone(node, to):
    node.put(A, **balancer("10.0.0.0/8", ip=NODE_IP))

    assert node.keeps((to, (A, 8080)))


@pytest.mark.parametrize(("cidr", "is_kept"), [(f"{NODE_IP}/32", True), ("10.0.0.0/8", False)])
def test_a_flow_from_the_load_balancer_ip_is_kept_if_the_node_is_allowed(node, cidr, is_kept):
    node.services.node = replace(node.services.node, ip=NODE_IP)
    node.put(A, **balancer(cidr, ip=CLIENT_IP))

    assert node.keeps(((CLIENT_IP, 80), (A, 8080))) is is_kept


def test_a_contested_address_keeps_the_flows_of_its_owner(node: Node) -> None:
    node.put(A, externalIPs=[EXTERNAL_IP[0]], created="2026-01-01")
    node.put(name="newer", ip="10.96.0.2", externalIPs=[EXTERNAL_IP[0]], created="2026-01-02")

    assert node.keeps((EXTERNAL_IP, (A, 8080)))


def test_an_external_ip_without_endpoints_leaves_a_node_port_alone(node: Node) -> None:
    """That Service has no DNAT rule, so packets fall through to the node port of the other."""
    node.put(A, type="NodePort", node_port=80)
    node.put(name="other", ip="10.96.0.2", externalIPs=[NODE_IP])

    assert node.keeps(((NODE_IP, 80), (A, 8080)))


@pytest.mark.parametrize("kernel", [(5, 10), (5, 16)])
@pytest.mark.parametrize("removed", [1, 9])
def test_removing_endpoints_decodes_only_their_flows(
    node: Node, removed: int, kernel: tuple[int, int]
) -> None:
    ips = [f"10.2.0.{number}" for number in range(1, removed + 1)]
    node.put(A, *ips, **EXPOSED)
    assert node.keeps((CLUSTER_IP, (A, 8080)))
    add_flows(node.namespace, EXTERNAL_IP, (ips[0], 8080), 3)
    node.put(A, **EXPOSED)

    with (
        mock.patch.object(conntrack, "_kernel", return_value=kernel),
        mock.patch.object(conntrack, "parse", wraps=conntrack.parse) as parse,
    ):
        node.namespace.call(node.cleaner.run_once)

    assert (parse.call_count, len(flows(node.namespace, "-p", "udp"))) == (3, 1)


def test_a_new_service_on_the_same_port_decodes_no_flow_of_another(node: Node) -> None:
    node.put(A)
    assert node.keeps((CLUSTER_IP, (A, 8080)))
    node.put(B, name="other", ip="10.96.0.2")

    with mock.patch.object(conntrack, "parse", wraps=conntrack.parse) as parse:
        node.keeps((("10.96.0.2", 80), (B, 8080)))

    assert parse.call_count == 1


@pytest.mark.parametrize("to", ADDRESSES)
def test_a_changed_target_port_moves_the_flows(node: Node, to: Address) -> None:
    node.put(A, **EXPOSED)
    node.namespace.call(node.cleaner.run_once)
    node.put(A, target_port=9090, **EXPOSED)

    assert not node.keeps((to, (A, 8080)))


def test_a_failed_scan_loses_nothing_although_another_is_pending(node: Node) -> None:
    def change_and_fail(*_: object) -> None:
        node.put(B, name="other", ip="10.96.0.2")
        raise KernelError("no buffer space")

    node.put(A)
    node.cleaner.observe(node.services.delete())
    with mock.patch.object(conntrack, "udp_flows", change_and_fail):
        assert node.cleaner.run_once() is not None

    assert not node.keeps((CLUSTER_IP, (A, 8080)))


@pytest.mark.parametrize(("endpoints", "is_kept"), [([], True), ([A], False)])
def test_a_server_on_the_node_keeps_its_flow_unless_there_are_endpoints(node, endpoints, is_kept):
    """Another program's commit may have been a flush, during which that server answered."""
    node.cleaner = PeriodicCleaner(lambda *_: None)
    event = node.services.put(*endpoints, protocol="UDP", **EXPOSED)
    node.cleaner.observe(event._replace(rules_missing=RulesMissing.POSSIBLY))

    assert node.keeps((NODE_PORT, NODE_PORT)) is is_kept


def suspect_a_flush(node, *endpoints):
    node.cleaner = PeriodicCleaner(lambda *_: None)
    event = node.services.put(*endpoints, protocol="UDP", **EXPOSED)
    node.cleaner.observe(event._replace(rules_missing=RulesMissing.POSSIBLY))


@pytest.mark.parametrize("endpoints", [[], [A]])
@pytest.mark.parametrize(("to", "is_kept"), [(CLUSTER_IP, False), (EXTERNAL_IP, True)])
def test_the_periodic_scan_takes_a_cluster_ip_back_from_a_router(node, endpoints, to, is_kept):
    suspect_a_flush(node, *endpoints)

    assert node.keeps((to, to)) is is_kept


@pytest.mark.parametrize("is_answered", [False, True])
def test_the_periodic_scan_waits_for_the_reply_to_a_flow_without_dnat(node, is_answered):
    def wait(seconds):
        assert seconds >= 2
        if is_answered:
            server.sendto(*server.recvfrom(1))
        return True

    suspect_a_flush(node, A)
    node.namespace.ip(f"address add {EXTERNAL_IP[0]} dev lo")
    tracking = "chain c { type filter hook output priority 0; ct state new accept; }"
    node.namespace.run(["nft", f"add table ip tracking {{ {tracking}; }}"])
    server = node.namespace.call(socket.socket, type=socket.SOCK_DGRAM)
    client = node.namespace.call(socket.socket, type=socket.SOCK_DGRAM)
    with server, client, mock.patch.object(node.cleaner, "sleep_unless_stopped", wait):
        server.bind(EXTERNAL_IP)
        client.sendto(b"?", EXTERNAL_IP)
        node.namespace.call(node.cleaner.run_once)

    assert bool(flows(node.namespace, "-p", "udp")) is is_answered


def test_a_tcp_service_getting_endpoints_spares_an_exempt_udp_request(node):
    node.cleaner = UntranslatedCleaner(lambda *_: None)
    node.put(A, **EXPOSED)
    node.put(B, protocol="TCP", name="other", ip="10.96.0.2")
    insert(node, (EXTERNAL_IP, EXTERNAL_IP))
    node.namespace.call(node.cleaner.run_once)

    assert flows(node.namespace, "-p", "udp")
