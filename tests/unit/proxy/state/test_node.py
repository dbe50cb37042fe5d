"""Tests for deriving this node's configuration from its Node, the settings and the kernel.

``NodeInfo`` is what the agent extracts from the Node object, and ``KernelFacts`` is what it detects
on the host. They are combined with ``NodeSettings`` into one ``NodeConfig`` per IP family.
"""

from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import Node, NodeAddress, NodeSpec, NodeStatus
from agent.proxy.state.model import DetectLocal, NodeConfig
from agent.proxy.state.node import (
    KernelFacts,
    NodeInfo,
    NodeSettings,
    needs_route_localnet,
    node_config,
    node_info,
    node_problems,
)
from tests.support.decoded import NODE, node

V4, V6 = Family.V4, Family.V6
ADDRESSES = ("127.0.0.1/8", "::1/128", "192.0.2.2/24", "2001:db8::2/64", "172.17.0.1/16")


def make_config(
    family: Family = V4,
    *,
    info: NodeInfo | None = None,
    facts: KernelFacts | None = None,
    **settings: Any,
) -> NodeConfig:
    """Build a NodeConfig, by default for a dual-stack node that has the IPs in ``ADDRESSES``."""
    return node_config(
        family,
        NodeSettings(NODE, **settings),
        info or NodeInfo(ips=("192.0.2.2", "2001:db8::2")),
        facts or KernelFacts(addresses=ADDRESSES),
    )


def test_ips_pod_cidrs_and_zone_are_read_from_the_node() -> None:
    """InternalIPs come before ExternalIPs, values are canonicalized, and non-IPs are skipped."""
    info = node_info(
        node(
            labels={"topology.kubernetes.io/zone": "zone-1"},
            spec={
                "podCIDR": "10.64.0.0/24",
                "podCIDRs": ["10.64.0.7/24", "FD00:10::/64"],
                "taints": [{"key": "other"}],
            },
            status={
                "addresses": [
                    {"type": "ExternalIP", "address": "198.51.100.2"},
                    {"type": "Hostname", "address": NODE},
                    {"type": "InternalIP", "address": " 192.0.2.02 "},
                    {"type": "InternalIP", "address": "nonsense"},
                    {"type": "InternalIP", "address": "2001:db8::2"},
                ]
            },
        )
    )

    assert info == NodeInfo(
        ips=("192.0.2.2", "2001:db8::2", "198.51.100.2"),
        pod_cidrs=("10.64.0.0/24", "fd00:10::/64"),
        zone="zone-1",
        deleting=False,
    )


@pytest.mark.parametrize("parts", [{}, {"spec": None, "status": None}, {"spec": {}, "status": {}}])
def test_an_empty_node_gives_empty_node_info(parts: dict[str, Any]) -> None:
    assert node_info(node(**parts)) == NodeInfo()


def test_pod_cidr_is_the_fallback_for_missing_pod_cidrs() -> None:
    assert node_info(node(spec={"podCIDR": "10.64.0.0/24"})).pod_cidrs == ("10.64.0.0/24",)


@pytest.mark.parametrize("parts", [{}, {"spec": None, "status": None}, {"spec": {}, "status": {}}])
def test_missing_addresses_and_pod_cidrs_are_not_reported(parts: dict[str, Any]) -> None:
    """This is normal for a new Node, until the kubelet and a controller fill in these fields."""
    obj = node(**parts)

    assert node_problems(NODE, obj, node_info(obj)) == ()


@pytest.mark.parametrize(
    "parts",
    [
        {"deletionTimestamp": "2026-01-01T00:00:00Z"},
        {"spec": {"taints": [{"key": "ToBeDeletedByClusterAutoscaler"}]}},
    ],
)
def test_a_deletion_timestamp_or_autoscaler_taint_marks_the_node_as_deleting(
    parts: dict[str, Any],
) -> None:
    """In both cases the node is about to go away, so load balancers should stop using it."""
    assert node_info(node(**parts)).deleting


def test_the_node_ip_is_the_first_address_of_the_family() -> None:
    """An IP from the settings takes precedence over the Node's IPs of the same family."""
    assert make_config(V4).ip == "192.0.2.2"
    assert make_config(V6).ip == "2001:db8::2"
    assert make_config(V4, ips=("203.0.113.9",)).ip == "203.0.113.9"
    assert make_config(V6, ips=("203.0.113.9",)).ip == "2001:db8::2"
    assert make_config(V6, info=NodeInfo(ips=("192.0.2.2",))).ip == ""


@pytest.mark.parametrize(
    ("settings", "v4", "v6"),
    [
        ({}, (None, ""), (None, "")),
        (
            {"detect_mode": "ClusterCIDR", "cluster_cidrs": ("10.64.0.0/10", "fd00:10::/48")},
            (DetectLocal.CIDR, "10.64.0.0/10"),
            (DetectLocal.CIDR, "fd00:10::/48"),
        ),
        (
            {"detect_mode": "ClusterCIDR", "cluster_cidrs": ("fd00:10::/48",)},
            (None, ""),
            (DetectLocal.CIDR, "fd00:10::/48"),
        ),
        # With no valid CIDR for the rules' -s argument, local traffic detection is turned off.
        ({"detect_mode": "ClusterCIDR", "cluster_cidrs": ("", "x")}, (None, ""), (None, "")),
        # A /0 CIDR is skipped: all traffic would count as local, and nft rejects a negated /0.
        (
            {"detect_mode": "ClusterCIDR", "cluster_cidrs": ("0.0.0.0/0", "::/0", "10.0.0.0/8")},
            (DetectLocal.CIDR, "10.0.0.0/8"),
            (None, ""),
        ),
        (
            {"detect_mode": "NodeCIDR", "cluster_cidrs": ("10.64.0.0/10",)},
            (DetectLocal.CIDR, "10.64.1.0/24"),
            (None, ""),
        ),
        (
            {"detect_mode": "BridgeInterface", "bridge": "cbr0"},
            (DetectLocal.BRIDGE, "cbr0"),
            (DetectLocal.BRIDGE, "cbr0"),
        ),
        ({"detect_mode": "BridgeInterface", "prefix": "cali"}, (None, ""), (None, "")),
        (
            {"detect_mode": "InterfaceNamePrefix", "prefix": "cali"},
            (DetectLocal.PREFIX, "cali"),
            (DetectLocal.PREFIX, "cali"),
        ),
        ({"detect_mode": "InterfaceNamePrefix", "bridge": "cbr0"}, (None, ""), (None, "")),
        ({"detect_mode": ""}, (None, ""), (None, "")),
    ],
)
def test_local_traffic_is_detected_by_the_configured_mode(
    settings: dict[str, Any],
    v4: tuple[DetectLocal | None, str],
    v6: tuple[DetectLocal | None, str],
) -> None:
    """Detection is off in an IP family for which the mode has no usable CIDR or interface name."""
    info = NodeInfo(pod_cidrs=("10.64.1.0/24",))
    four, six = make_config(V4, info=info, **settings), make_config(V6, info=info, **settings)

    assert (four.detect_local, four.detect_value) == v4
    assert (six.detect_local, six.detect_value) == v6


@pytest.mark.parametrize(
    ("wanted", "v4", "v6"),
    [
        ((), None, None),
        (("0.0.0.0/0",), None, ()),
        (("192.0.2.0/24",), ("192.0.2.2",), ()),
        (("192.0.2.0/24", "2001:db8::/64"), ("192.0.2.2",), ("2001:db8::2",)),
        (("172.16.0.0/12", "192.0.2.0/24"), ("192.0.2.2", "172.17.0.1"), ()),
        (("203.0.113.0/24",), (), ()),
        (("192.0.2.0/24", "0.0.0.0/0"), None, ()),
        (("127.0.0.0/8",), ("127.0.0.1",), ()),
        (("::1/128",), (), ("::1",)),
        (("primary",), ("192.0.2.2",), ("2001:db8::2",)),
        (("nonsense",), (), ()),
    ],
)
def test_node_ports_use_the_node_ips_in_the_configured_cidrs(
    wanted: tuple[str, ...], v4: tuple[str, ...] | None, v6: tuple[str, ...] | None
) -> None:
    """If an IP family has a /0 CIDR, or the list is empty, node ports use all IPs (None)."""
    assert make_config(V4, node_port_addresses=wanted).node_port_ips == v4
    assert make_config(V6, node_port_addresses=wanted).node_port_ips == v6


def test_primary_without_an_address_of_the_family_serves_no_node_ports() -> None:
    """``primary`` restricts node ports to the node's primary IPs, and this node is IPv4-only."""
    alone = NodeInfo(ips=("192.0.2.2",))

    assert make_config(V6, info=alone, node_port_addresses=("primary",)).node_port_ips == ()


def test_primary_skips_a_loopback_node_ip() -> None:
    config = make_config(ips=("127.0.0.1",), node_port_addresses=("primary",))

    assert config.node_port_ips == ("192.0.2.2",)


def test_an_address_on_two_interfaces_counts_once() -> None:
    facts = KernelFacts(addresses=("192.0.2.3/24", "192.0.2.2", "192.0.2.3/32", "junk"))

    assert make_config(facts=facts, node_port_addresses=("192.0.2.0/24",)).node_port_ips == (
        "192.0.2.3",
        "192.0.2.2",
    )


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, True),
        ({"localhost_node_ports": False}, False),
        ({"node_port_addresses": ("192.0.2.0/24",)}, False),
        ({"node_port_addresses": ("127.0.0.0/8",)}, True),
        ({"node_port_addresses": ("127.0.0.1/32",)}, True),
        ({"node_port_addresses": ("192.0.2.0/24", "0.0.0.0/0")}, True),
        ({"node_port_addresses": ("2001:db8::/64",)}, False),
        ({"node_port_addresses": ("primary",)}, False),
    ],
)
def test_node_ports_on_localhost_need_the_option_and_a_loopback_range(
    settings: dict[str, Any], *, expected: bool
) -> None:
    """Localhost node ports are IPv4-only, because IPv6 has no route_localnet sysctl."""
    assert needs_route_localnet(V4, NodeSettings(NODE, **settings)) is expected
    assert make_config(V4, **settings).localhost_node_ports is expected
    assert not needs_route_localnet(V6, NodeSettings(NODE, **settings))
    assert not make_config(V6, **settings).localhost_node_ports


def test_node_ports_on_localhost_need_the_sysctl() -> None:
    """Without route_localnet, the kernel won't route packets from 127.0.0.1 to an endpoint."""
    facts = KernelFacts(localnet=False, addresses=ADDRESSES)

    assert not make_config(facts=facts).localhost_node_ports


def test_kernel_facts_reach_the_node_config() -> None:
    """``drop_invalid`` is set only if the ``nf_conntrack_tcp_be_liberal`` sysctl is off.

    The flags for ``--random-fully`` support and for the two nfacct counters are copied unchanged.
    """
    strict = KernelFacts(tcp_liberal=False, random_fully=False, count_invalid=True)
    liberal = KernelFacts(tcp_liberal=True, random_fully=True, count_localhost=True)

    def flags(config: NodeConfig) -> tuple[bool, bool, bool, bool]:
        return (
            config.drop_invalid,
            config.random_fully,
            config.count_invalid,
            config.count_localhost,
        )

    assert flags(make_config(facts=strict)) == (True, False, True, False)
    assert flags(make_config(facts=liberal)) == (False, True, False, True)


def test_settings_reach_the_node_config() -> None:
    config = make_config(info=NodeInfo(zone="z"), masquerade_bit=31, masquerade_all=True)

    assert (config.name, config.zone, config.masquerade_bit, config.masquerade_all) == (
        NODE,
        "z",
        31,
        True,
    )


def test_invalid_addresses_and_pod_cidrs_are_reported() -> None:
    """A Hostname entry isn't expected to be an IP, so it isn't reported."""
    addresses = [NodeAddress("InternalIP", "10.0.0.300"), NodeAddress("Hostname", "node-1")]
    obj = Node(spec=NodeSpec(pod_cidr="10.64.0.0"), status=NodeStatus(addresses))

    assert [problem.text for problem in node_problems("node-1", obj, node_info(obj))] == [
        "invalid address '10.0.0.300'",
        "invalid pod CIDR '10.64.0.0'",
    ]
