"""Test ``onenth explain`` on addresses that are closed although their Service has rules."""

from collections.abc import Iterator

import pytest

from tests.support.commands import onenth
from tests.support.netns.running import NFTABLES
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import FAMILIES, endpoint, endpoint_slice, port, service
from tests.support.wait import until

OPEN_IP, DENIED_IP, EXTERNAL_IP = "203.0.113.1", "2001:db8:ba::1", "2001:db8:ee::1"


def put_load_balancer(cluster: SmallCluster) -> None:
    """Add a dual-stack load balancer that has a node port, and a source range only for IPv4."""
    slices = [
        endpoint_slice("lb", endpoint(ip), suffix=family.lower())
        for family, ip in zip(FAMILIES, cluster.testbed.pods[0].ips, strict=True)
    ]
    balancer = service(
        "lb",
        "10.96.3.1",
        "fd00:96::3:1",
        ports=[port(80, node_port=30777)],
        ingress=[OPEN_IP, DENIED_IP],
        externalIPs=[EXTERNAL_IP],
        loadBalancerSourceRanges=["198.51.100.0/24"],
    )
    cluster.put(balancer, *slices)
    until(lambda: "denies all" in str(cluster.agent.get("/statusz", 10249).body))


@pytest.fixture(scope="module", params=["nft", NFTABLES])
def cluster(request: pytest.FixtureRequest) -> Iterator[SmallCluster]:
    flags = ("--iptables-localhost-nodeports=false", f"--allowed-external-ips={EXTERNAL_IP}")
    with SmallCluster(request.param, *flags) as running:
        put_load_balancer(running)
        yield running


def explain(cluster: SmallCluster, arguments: str) -> tuple[int, str]:
    """Return the exit status and the first line."""
    result = cluster.testbed.node.call(onenth, "explain", *arguments.split())
    return result.exit_code, result.output.splitlines()[0]


@pytest.mark.parametrize(
    "arguments",
    ["127.0.0.1:30777", "127.0.0.1:30777 --connect", "30777 --from 127.0.0.1 --connect"],
)
def test_a_closed_node_port_on_localhost_names_the_setting(
    cluster: SmallCluster, arguments: str
) -> None:
    status, line = explain(cluster, arguments)

    assert line.startswith("node ports on 127.0.0.1 are off: set iptables.localhostNodePorts")
    assert status == 1


def test_a_node_port_on_ipv6_loopback_fails(cluster: SmallCluster) -> None:
    assert explain(cluster, "[::1]:30777") == (1, "node ports never work on ::1")


@pytest.mark.parametrize("mode", ["nft", NFTABLES])
@pytest.mark.parametrize(
    ("addresses", "status"), [("all,localhost", 0), ("primary,localhost", 0), ("primary", 1)]
)
def test_the_rules_decide_whether_localhost_is_open(mode: str, addresses: str, status: int) -> None:
    flags = ("--iptables-localhost-nodeports=true", f"--nodeport-addresses={addresses}")
    with SmallCluster(mode, *flags) as running:
        put_load_balancer(running)

        assert explain(running, "30777 --from 127.0.0.1 --connect")[0] == status


@pytest.mark.parametrize("target", ["default/lb", DENIED_IP])
def test_a_denied_ip_family_comes_first(cluster: SmallCluster, target: str) -> None:
    status, line = explain(cluster, target)

    assert "its load balancer denies all IPv6 clients" in line
    assert status == 1


def test_the_result_is_no_plain_pass_if_an_address_is_ignored(cluster: SmallCluster) -> None:
    ignored = service("ignored", "10.96.3.2", externalIPs=["203.0.113.2"])
    cluster.put(ignored, endpoint_slice("ignored", endpoint(cluster.testbed.pods[0].ips[0])))
    until(lambda: "203.0.113.2" in str(cluster.agent.get("/statusz", 10249).body))

    output = cluster.testbed.node.call(onenth, "explain", "default/ignored", "--connect").output

    assert ("is ignored" in output.splitlines()[0], "connections pass" in output) == (True, False)


@pytest.mark.parametrize("arguments", [OPEN_IP, EXTERNAL_IP, "30777", "default/lb --from node"])
def test_the_other_addresses_pass(cluster: SmallCluster, arguments: str) -> None:
    assert explain(cluster, arguments)[0] == 0
