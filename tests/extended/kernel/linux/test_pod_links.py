"""Tests for finding pods at the other end of the node's links."""

import pytest

from agent.addresses import Family
from agent.linux.pod_links import pod_interfaces, pod_networks, port_without_hairpin


@pytest.fixture(name="node")
def _node(make_namespace):
    """Return a node that has a veth pair to each of two pods. Only the first is on the bridge."""
    node = make_namespace()
    for number in (1, 2):
        pod = make_namespace()
        node.ip(f"link add name veth{number} type veth peer name eth0 netns {pod.name}")
        pod.ip(f"address add 10.0.0.{number}/24 dev eth0")
    node.ip("link add name cni0 type bridge", "link set veth1 master cni0")
    return node


def test_only_the_pods_on_the_bridge_are_listed(node) -> None:
    assert node.call(pod_networks, "cni0") - {"127.0.0.1/8", "::1/128"} == {"10.0.0.1/24"}
    assert node.call(pod_networks, "veth2") == set()


def test_veths_and_bridges_lead_to_pods(node) -> None:
    assert node.call(pod_interfaces, Family.V4) == {"cni0", "veth1", "veth2"}


@pytest.mark.parametrize(
    ("hairpin", "bridge", "ip", "port"),
    [
        ("off", "cni0", "10.0.0.1", "veth1"),
        ("on", "cni0", "10.0.0.1", None),
        ("off", "cni0", "10.0.0.2", None),
        ("off", "missing", "10.0.0.1", None),
    ],
)
def test_only_a_bridge_port_without_hairpin_mode_is_named(node, hairpin, bridge, ip, port) -> None:
    node.ip(f"link set veth1 type bridge_slave hairpin {hairpin}")

    assert node.call(port_without_hairpin, bridge, ip) == port
