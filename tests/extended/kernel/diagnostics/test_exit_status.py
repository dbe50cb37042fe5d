"""Test that ``onenth explain --connect`` neither passes an outage nor blames an intended denial."""

import contextlib
import json
from collections.abc import Iterator

import pytest

from tests.support.commands import onenth
from tests.support.netns.running import NFTABLES
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import TARGET, endpoint, endpoint_slice, port, service

BALANCER_IP, DENIED_CLIENT = "203.0.113.1", "198.18.0.9"


@pytest.fixture(scope="module", params=["nft", NFTABLES])
def cluster(request: pytest.FixtureRequest) -> Iterator[SmallCluster]:
    with SmallCluster(request.param) as running:
        pod = endpoint(running.testbed.pods[0].ips[0])
        running.put(
            service("web", "10.96.3.1", type="NodePort", ports=[port(80, node_port=30777)]),
            service(
                "lb",
                "10.96.3.2",
                ingress=[BALANCER_IP],
                loadBalancerSourceRanges=["192.0.2.128/25"],
            ),
            endpoint_slice("web", pod),
            endpoint_slice("lb", pod),
        )
        yield running


@contextlib.contextmanager
def firewall(cluster: SmallCluster, hook: str, rule: str, table: str = "site") -> Iterator[None]:
    script = f"table ip {table} {{ chain c {{ type filter hook {hook} priority -50; {rule}; }}; }}"
    cluster.testbed.node.run(["nft", "-f", "-"], stdin=f"{script}\n")
    try:
        yield
    finally:
        cluster.testbed.node.run(["nft", f"delete table ip {table}"])


def run(cluster: SmallCluster, command: str) -> tuple[int, str]:
    result = cluster.testbed.node.call(onenth, *command.split())
    return result.exit_code, result.stdout


def test_an_address_that_stops_every_probe_is_not_ok(cluster: SmallCluster) -> None:
    with firewall(cluster, "forward", "meta l4proto tcp ct original proto-dst 30777 drop"):
        status, output = run(cluster, "explain default/web --connect -o json")

    assert (status, json.loads(output)["ok"]) == (2, False)


def test_source_ranges_that_stop_every_probe_are_ok(cluster: SmallCluster) -> None:
    assert run(cluster, "explain default/lb --connect")[0] == 0


def test_a_network_policy_that_stops_every_probe_is_ok(cluster: SmallCluster) -> None:
    with firewall(cluster, "forward", f"tcp dport {TARGET} drop", "kube-network-policies"):
        assert run(cluster, "explain 30777 --connect")[0] == 0


def test_a_denied_client_is_blamed_on_the_ranges_and_not_on_a_later_firewall(
    cluster: SmallCluster,
) -> None:
    with firewall(cluster, "forward", "drop"):
        status, output = run(cluster, f"explain {BALANCER_IP} --from {DENIED_CLIENT} --connect")

    assert "outside loadBalancerSourceRanges" in output
    assert "site" not in output
    assert status == 1


def test_the_external_addresses_that_a_named_client_skips_are_listed(cluster: SmallCluster) -> None:
    _, output = run(cluster, "explain default/lb --from node")

    assert f"Not checked for this client: {BALANCER_IP}:80/tcp" in output


def test_the_last_of_24_endpoints_is_named_if_it_refuses(cluster: SmallCluster) -> None:
    pod = cluster.testbed.pods[1]
    ips = [f"{pod.ips[0].rpartition('.')[0]}.{number}" for number in range(200, 224)]
    for ip in ips:
        pod.namespace.run(["ip", "address", "add", f"{ip}/32", "dev", "eth0"])
    rule = f"ip daddr {ips[-1]} tcp dport {TARGET} reject with tcp reset"
    script = f"table ip t {{ chain c {{ type filter hook input priority 0; {rule}; }}; }}\n"
    pod.namespace.run(["nft", "-f", "-"], stdin=script)

    with cluster.putting(service("many", "10.96.3.3"), endpoint_slice("many", *ips)):
        status, output = run(cluster, "explain default/many --connect")

    assert f"connections to {ips[-1]}:{TARGET}" in output.partition("(IPv4, ")[0]
    assert status == 1
