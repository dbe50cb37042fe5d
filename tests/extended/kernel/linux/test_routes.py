"""Tests for route lookups against a real kernel's routing table."""

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.routes import egress_interfaces, is_source_accepted, source_ip_for


@pytest.fixture(name="node")
def _node(namespace: Namespace) -> Namespace:
    """Return a router namespace with the interfaces ``left`` and ``right`` and no default route."""
    for command in (
        "ip link add name left up type veth peer name right",
        "ip link set right up",
        "ip address add 192.0.2.1/24 dev left",
        "ip address add 198.51.100.1/24 dev right",
        "ip address add 2001:db8::1/64 dev right nodad",
        "sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=1",
    ):
        namespace.run(command.split())
    return namespace


def test_each_ip_maps_to_its_egress_interface(node: Namespace) -> None:
    """An unroutable IP maps to None, and the node's own IP maps to the loopback interface."""
    expected = {
        "192.0.2.9": "left",
        "203.0.113.9": None,
        "192.0.2.1": "lo",
        "2001:db8::9": "right",
        "2001:db8:1::9": None,
    }

    assert node.call(egress_interfaces, expected) == expected


def test_source_ip_is_the_ip_of_the_egress_interface(node: Namespace) -> None:
    """``source_ip_for`` returns the IP that the node would send from, or None without a route."""
    assert node.call(source_ip_for, "192.0.2.9") == "192.0.2.1"
    assert node.call(source_ip_for, "2001:db8::9") == "2001:db8::1"
    assert node.call(source_ip_for, "203.0.113.9") is None


def test_a_source_on_the_wrong_interface_is_rejected(node: Namespace) -> None:
    """With strict rp_filter, a packet must arrive on the interface that routes to its source."""
    assert node.call(is_source_accepted, "192.0.2.9", "left", "198.51.100.9")
    assert not node.call(is_source_accepted, "192.0.2.9", "right", "198.51.100.9")
