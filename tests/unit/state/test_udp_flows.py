"""Tests for deciding which conntrack entries are stale after a change to the Services.

A UDP flow stays pinned to its endpoint for as long as the client keeps sending, so the agent has to
delete stale entries. ``UdpServices`` tracks the Services and builds a *table* of the valid
endpoints for each destination (the IP and port before DNAT). Tests represent a flow without DNAT
by passing its destination as its endpoint.

The table also lists new TCP destinations in ``new_targets``. A connection attempt made before a
destination had rules leaves a conntrack entry that bypasses DNAT, which must be deleted too.
"""

from __future__ import annotations

from typing import Any

import pytest

from agent.state.model import Family
from agent.state.store import Store
from agent.state.udp_flows import FormerEndpoints, UdpServices
from tests.support.decoded import NODE, endpoint, endpoint_slice, key, service

DNS: dict[str, Any] = {"name": "dns", "protocol": "UDP", "port": 53}
SLICE_PORTS = [{"name": "dns", "protocol": "UDP", "port": 5353}]
NODE_IP = "192.0.2.2"


class StoreWithUdpFlows:
    """A store of Services and EndpointSlices, and a ``UdpServices`` that is fed its changes."""

    def __init__(self, family: Family = Family.V4) -> None:
        self.store = Store(NODE)
        self.flows = UdpServices(family)
        self.seen = 0

    def put(
        self, *endpoints: Any, name: str = "web", ip: str = "10.96.0.1", **spec: Any
    ) -> StoreWithUdpFlows:
        """Create or replace a Service (UDP port 53 by default) and its slice, then ``update``."""
        spec = {"ports": [DNS]} | spec
        self.store.put_service(service(name, ip, **spec))
        self.store.put_slice(endpoint_slice(*endpoints, service=name, ports=SLICE_PORTS))
        return self.update()

    def update(self) -> StoreWithUdpFlows:
        """Pass the Services that changed since the last call to ``UdpServices``."""
        snapshot = self.store.snapshot(self.seen)
        self.seen = snapshot.generation
        self.flows.update(snapshot.records)
        return self

    def stale(self, ip: str, port: int, dnat_ip: str, dnat_port: int = 5353) -> bool:
        """Return whether a flow DNATed from ``ip:port`` to ``dnat_ip:dnat_port`` is stale."""
        return self.flows.table([NODE_IP]).is_stale((ip, port), (dnat_ip, dnat_port))


def test_a_flow_to_a_removed_endpoint_is_stale() -> None:
    """One of two endpoints is removed, and then the remaining one is replaced."""
    cluster = StoreWithUdpFlows().put("10.0.0.1", "10.0.0.2")
    cluster.put("10.0.0.2")

    assert cluster.stale("10.96.0.1", 53, "10.0.0.1")
    assert not cluster.stale("10.96.0.1", 53, "10.0.0.2")
    cluster.put("10.0.0.3")
    assert cluster.stale("10.96.0.1", 53, "10.0.0.2")


def test_without_endpoints_every_flow_is_stale() -> None:
    """A Service that loses its last endpoint must not be skipped by the conntrack cleanup."""
    cluster = StoreWithUdpFlows().put("10.0.0.1")
    cluster.put()

    assert cluster.stale("10.96.0.1", 53, "10.0.0.1")
    assert cluster.stale("10.96.0.1", 53, "10.96.0.1", 53)


def test_flows_are_stale_if_no_slice_lists_the_port() -> None:
    """The Service first has no slices at all, and then a slice for a different port."""
    cluster = StoreWithUdpFlows()
    cluster.store.put_service(service(ports=[DNS]))
    assert cluster.update().stale("10.96.0.1", 53, "10.0.0.1")
    cluster.store.put_slice(endpoint_slice("10.0.0.1", ports=[{"name": "other", "port": 5353}]))
    assert cluster.update().stale("10.96.0.1", 53, "10.0.0.1")


def test_a_flow_without_dnat_is_stale_once_there_is_an_endpoint() -> None:
    """Until the conntrack entry is deleted, the flow bypasses DNAT and reaches no endpoint."""
    cluster = StoreWithUdpFlows().put("10.0.0.1")

    assert cluster.stale("10.96.0.1", 53, "10.96.0.1", 53)


def test_a_flow_to_the_right_endpoint_ip_but_the_wrong_port_is_stale() -> None:
    cluster = StoreWithUdpFlows().put("10.0.0.1")

    assert cluster.stale("10.96.0.1", 53, "10.0.0.1", 5354)


def test_flows_to_all_addresses_of_a_service_are_checked() -> None:
    """Cluster IPs, external IPs and load balancer IPs are all treated alike."""
    cluster = StoreWithUdpFlows().put(
        "10.0.0.1", type="LoadBalancer", externalIPs=["198.51.100.1"], ingress=["203.0.113.1"]
    )

    for address in ("10.96.0.1", "198.51.100.1", "203.0.113.1"):
        assert cluster.stale(address, 53, "10.0.0.9")
        assert not cluster.stale(address, 53, "10.0.0.1")


def test_a_node_port_matches_only_flows_to_this_nodes_ips() -> None:
    """Flows to the same port number on another host or on another Service's cluster IP are kept."""
    cluster = StoreWithUdpFlows().put(
        "10.0.0.1", type="NodePort", ports=[DNS | {"nodePort": 30123}]
    )
    cluster.put("10.0.0.2", name="b", ip="10.96.0.2", ports=[DNS | {"port": 30123}])

    assert cluster.stale(NODE_IP, 30123, "10.0.0.9")
    assert not cluster.stale(NODE_IP, 30123, "10.0.0.1")
    assert not cluster.stale("192.0.2.3", 30123, "10.0.0.9")
    assert not cluster.stale("10.96.0.2", 30123, "10.0.0.2")


def test_an_external_ip_without_endpoints_leaves_node_ports_alone() -> None:
    """Two Services share an IP and port: one as an external IP, and the other as a node port.

    The Service with the external IP has no endpoints and thus no DNAT rule. Packets fall through to
    the node port, so flows to the node port's endpoints are valid.
    """
    cluster = StoreWithUdpFlows().put(
        "10.0.0.1", type="NodePort", ports=[DNS | {"nodePort": 30123}]
    )
    ports = [DNS | {"port": 30123}]
    cluster.put(name="b", ip="10.96.0.2", ports=ports, externalIPs=[NODE_IP])

    assert not cluster.stale(NODE_IP, 30123, "10.0.0.1")
    assert cluster.stale(NODE_IP, 30123, "10.0.0.9")


def test_flows_to_non_service_addresses_are_kept() -> None:
    """The table knows only current Services, so it even keeps flows to a deleted Service.

    A separate class, ``FormerEndpoints``, detects that those flows are stale.
    """
    cluster = StoreWithUdpFlows().put("10.0.0.1")

    assert not cluster.stale("10.96.0.9", 53, "10.0.0.9")
    assert not cluster.stale(NODE_IP, 53, "10.0.0.9")
    cluster.store.delete_service(key())
    cluster.update()
    assert not cluster.stale("10.96.0.1", 53, "10.0.0.1")


@pytest.mark.parametrize("now", [{"port": 54}, {"protocol": "TCP"}])
def test_a_flow_to_a_removed_port_is_stale_only_at_the_cluster_ip(now: dict[str, Any]) -> None:
    """After a UDP port is removed, DNATed flows to that port on the cluster IP are stale.

    Flows to an external IP or node IP are kept, because another program may have DNATed them.
    Flows without DNAT are also kept: the port no longer has a DNAT rule, so the next packet would
    just recreate the same conntrack entry.
    """
    spec: dict[str, Any] = {"type": "NodePort", "externalIPs": ["198.51.100.1"]}
    cluster = StoreWithUdpFlows().put("10.0.0.1", ports=[DNS | {"nodePort": 30123}], **spec)
    cluster.flows.take_changed()
    cluster.put("10.0.0.1", ports=[DNS | {"nodePort": 30124} | now], **spec)

    assert cluster.flows.take_changed()
    assert cluster.stale("10.96.0.1", 53, "10.0.0.1")
    assert not cluster.stale("10.96.0.1", 53, "10.96.0.1", 53)
    assert not cluster.stale("198.51.100.1", 53, "10.0.0.1")
    assert not cluster.stale(NODE_IP, 30123, "10.0.0.1")


def test_tcp_ports_are_not_in_the_udp_table() -> None:
    cluster = StoreWithUdpFlows().put("10.0.0.1", ports=[DNS | {"protocol": "TCP"}])
    table = cluster.flows.table([NODE_IP])

    assert (table.addresses, table.node_ports) == ({}, {})
    assert table  # not empty: it lists the cluster IP, to catch flows to a former UDP port
    assert not StoreWithUdpFlows().flows.table([NODE_IP])
    assert not cluster.stale("10.96.0.1", 53, "10.96.0.1", 53)


@pytest.mark.parametrize(
    ("conditions", "is_kept"),
    [
        ({}, True),
        ({"ready": False, "serving": True, "terminating": True}, True),
        ({"ready": False, "serving": True}, True),
        # With publishNotReadyAddresses, an endpoint gets traffic even though it is not serving.
        ({"ready": True, "serving": False}, True),
        ({"ready": False, "serving": False}, False),
        ({"ready": False, "serving": False, "terminating": True}, False),
    ],
)
def test_ready_or_serving_endpoints_keep_their_flows(
    conditions: dict[str, Any], *, is_kept: bool
) -> None:
    """Like TCP connections, existing flows survive if a traffic policy excludes their endpoint."""
    cluster = StoreWithUdpFlows().put(
        endpoint("10.0.0.1", **conditions), internalTrafficPolicy="Local"
    )

    assert cluster.stale("10.96.0.1", 53, "10.0.0.1") is not is_kept


def test_changes_are_reported_once() -> None:
    """``take_changed`` says whether a conntrack cleanup has become necessary since the last call.

    That is the case at startup, when a UDP Service changes, and when a TCP destination is added.
    """
    cluster = StoreWithUdpFlows()
    assert cluster.flows.take_changed()
    assert not cluster.flows.take_changed()
    cluster.put("10.0.0.1", ports=[DNS | {"protocol": "TCP"}])
    assert cluster.flows.take_changed()
    cluster.put("10.0.0.2", ports=[DNS | {"protocol": "TCP"}])
    assert not cluster.flows.take_changed()
    cluster.put("10.0.0.1")
    assert cluster.flows.take_changed()
    cluster.store.delete_service(key())
    cluster.update()
    assert cluster.flows.take_changed()
    cluster.store.put_service(service("a", "10.96.0.2"))
    cluster.put("10.0.0.1", name="b")
    assert cluster.flows.take_changed()


def test_a_table_has_only_the_services_of_its_ip_family() -> None:
    cluster = StoreWithUdpFlows(Family.V6)
    cluster.store.put_service(service("a", "fd00:10:96::1", ports=[DNS]))
    cluster.store.put_slice(
        endpoint_slice("fd00::1", service="a", ports=SLICE_PORTS, family="IPv6")
    )
    cluster.store.put_service(service("b", "10.96.0.1", ports=[DNS]))
    cluster.update()

    assert not cluster.stale("fd00:10:96::1", 53, "fd00::1")
    assert cluster.stale("fd00:10:96::1", 53, "fd00::2")
    assert not cluster.stale("10.96.0.1", 53, "10.0.0.9")


def test_flows_belong_to_the_service_that_serves_the_address() -> None:
    """If two Services claim an external IP and port, the older Service's endpoints are valid.

    The newer Service has no endpoints and sorts first by name, but must not make the flows stale.
    """
    cluster = StoreWithUdpFlows()
    ips = ["192.0.2.53"]
    older = service("green", "10.96.0.2", ports=[DNS], externalIPs=ips, created="2026-01-01")
    newer = service("blue", "10.96.0.3", ports=[DNS], externalIPs=ips, created="2026-01-02")
    cluster.store.put_service(newer)
    cluster.store.put_service(older)
    cluster.store.put_slice(endpoint_slice("10.0.0.1", service="green", ports=SLICE_PORTS))
    cluster.update()

    assert not cluster.stale("192.0.2.53", 53, "10.0.0.1")
    assert cluster.stale("192.0.2.53", 53, "10.0.0.2")
    assert cluster.stale("10.96.0.3", 53, "10.0.0.1")


def test_new_tcp_destinations_are_reported_once() -> None:
    """Assigning a load balancer IP to an existing Service also creates a new TCP destination.

    UDP ports and endpoint changes create none.
    """
    cluster = StoreWithUdpFlows()
    tcp: dict[str, Any] = {"type": "LoadBalancer", "ports": [DNS, {"name": "http", "port": 80}]}
    created = cluster.put(**tcp).flows.table([]).new_targets
    changed = cluster.put("10.0.0.1", **tcp).flows.table([]).new_targets
    later = cluster.put("10.0.0.1", ingress=["203.0.113.1"], **tcp).flows.table([]).new_targets

    assert created == {("tcp", "10.96.0.1", 80)}
    assert changed == set()
    assert later == {("tcp", "203.0.113.1", 80)}


EXPOSED: dict[str, Any] = {
    "type": "LoadBalancer",
    "ports": [DNS | {"nodePort": 30123}],
    "ingress": ["203.0.113.1"],
}


@pytest.mark.parametrize("to", [("10.96.0.1", 53), ("203.0.113.1", 53), (NODE_IP, 30123)])
def test_only_flows_to_former_endpoints_of_a_deleted_service_are_stale(to: tuple[str, int]) -> None:
    """``FormerEndpoints`` remembers an endpoint that was removed before its Service was deleted.

    A flow that another program DNATed (to 172.17.0.2) is kept, and so is a flow without DNAT.
    """
    cluster = StoreWithUdpFlows()
    first = cluster.put("10.0.0.1", **EXPOSED).flows.table([NODE_IP])
    second = cluster.put(**EXPOSED).flows.table([NODE_IP])
    cluster.store.delete_service(key())
    present = cluster.update().flows.table([NODE_IP])
    former = FormerEndpoints()
    former.add(first, second)
    former.add(second, present)

    assert former.is_stale(present, to, ("10.0.0.1", 5353))
    assert not former.is_stale(present, to, ("172.17.0.2", 5353))
    assert not former.is_stale(present, to, to)


def test_node_port_flows_to_a_removed_node_ip_are_stale() -> None:
    """Flows to the node's remaining IP are kept."""
    flows = StoreWithUdpFlows().put("10.0.0.1", **EXPOSED).flows
    present = flows.table([NODE_IP])
    former = FormerEndpoints()
    former.add(flows.table([NODE_IP, "192.0.2.3"]), present)

    assert former.is_stale(present, ("192.0.2.3", 30123), ("10.0.0.1", 5353))
    assert not former.is_stale(present, (NODE_IP, 30123), ("10.0.0.1", 5353))


def test_flows_to_a_node_address_that_serves_no_node_ports_are_stale() -> None:
    """192.0.2.3 belongs to the node, but isn't one of the IPs that serve node ports.

    A flow to that IP is stale if it was DNATed to the Service's endpoint. A flow that another
    program DNATed (to 172.17.0.2) is kept.
    """
    flows = StoreWithUdpFlows().put("10.0.0.1", **EXPOSED).flows
    table = flows.table([NODE_IP, "192.0.2.3"], serving=[NODE_IP])

    assert table.is_stale(("192.0.2.3", 30123), ("10.0.0.1", 5353))
    assert not table.is_stale(("192.0.2.3", 30123), ("172.17.0.2", 5353))


def test_all_tcp_destinations_count_as_new_after_rules_are_restored() -> None:
    """Clients may have tried to connect to any destination while the rules were missing."""
    flows = StoreWithUdpFlows().put(type="NodePort", ports=[{"port": 80, "nodePort": 30080}]).flows
    flows.table([NODE_IP])
    flows.restored()
    table = flows.table([NODE_IP])

    assert table.is_restored
    assert table.new_targets == {("tcp", "10.96.0.1", 80), ("tcp", "", 30080)}
