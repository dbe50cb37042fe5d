"""Tests for deciding which ServiceCIDRs are safe to use in rules.

The agent drops packets to unallocated IPs in a ServiceCIDR. It therefore ignores a CIDR that is too
large, or that overlaps a node or pod network.
"""

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import Key, Kind, decode
from agent.proxy.state.node import KernelFacts, NodeInfo, NodeSettings, networks_in_use
from agent.proxy.state.service_cidrs import ServiceCidrs
from tests.support.objects import service_cidr

NETWORKS = networks_in_use(
    NodeSettings("node", cluster_cidrs=("10.244.0.0/16",)),
    NodeInfo(ips=("198.51.100.1",)),
    KernelFacts(addresses=("192.0.2.1/24", "10.96.0.10/32")),
)


def service_cidrs_of(*ranges: str) -> ServiceCidrs:
    """Build a collection with one ServiceCIDR object per CIDR, named "0", "1" and so on."""
    cidrs = ServiceCidrs()
    for number, cidr in enumerate(ranges):
        cidrs.put(decode(Kind.SERVICE_CIDR, service_cidr(str(number), cidr)))
    return cidrs


def test_overlapping_ranges_are_merged_in_each_family() -> None:
    """The three IPv4 CIDRs overlap or are adjacent, so they merge into one /15.

    The /15 contains 10.96.0.10/32, an address on one of the node's interfaces. A /32 doesn't count
    as a node network, because programs such as NodeLocal DNSCache assign cluster IPs to interfaces.
    """
    cidrs = service_cidrs_of("10.96.0.0/24", "fd00:96::/112", "10.96.0.0/16", "10.97.0.0/16")
    assert cidrs.ranges(Family.V4, NETWORKS) == ("10.96.0.0/15",)
    assert cidrs.ranges(Family.V6, NETWORKS) == ("fd00:96::/112",)


@pytest.mark.parametrize(
    ("cidr", "reason"),
    [
        ("0.0.0.0/0", "larger than /8"),
        ("::/0", "larger than /32"),
        ("10.0.0.0/8", "overlaps 10.244.0.0/16"),
        ("192.0.2.128/25", "overlaps 192.0.2.0/24"),
        ("198.51.100.0/24", "overlaps 198.51.100.1"),
        ("10.96.0.0/16 accept", "invalid CIDR"),
    ],
)
def test_a_cidr_that_could_cut_the_node_off_is_ignored_and_reported(cidr: str, reason: str) -> None:
    cidrs = service_cidrs_of(cidr)
    assert [cidrs.ranges(family, NETWORKS) for family in Family] == [(), ()]
    (problem,) = cidrs.problems(NETWORKS)[Key("", "0")]
    assert reason in problem.text
