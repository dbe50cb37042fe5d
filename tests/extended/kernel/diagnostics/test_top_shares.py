"""Compare the shares that ``onenth top`` shows with what the pods really served.

Of the Service's three endpoints, only two listen. Failover moves the third's TCP connections.
"""

import json
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.commands import onenth
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import endpoint, endpoint_slice, port, service
from tests.support.wait import until

WEB = "10.96.0.1"
PORTS = {"tcp": (80, "TCP", 9000), "udp": (53, "UDP", 9000), "one-way": (514, "UDP", 9001)}


@pytest.fixture(scope="module", params=["nft", "nftables"])
def cluster(request: pytest.FixtureRequest) -> Iterator[SmallCluster]:
    with SmallCluster(request.param) as cluster:
        pods = cluster.testbed.pods
        cluster.testbed.serve(pods[:2], ports=[9000], protocols=["tcp", "udp"])
        ports = [
            port(number, name=name, protocol=kind) for name, (number, kind, _) in PORTS.items()
        ]
        targets = [
            {"name": name, "port": to, "protocol": kind} for name, (_, kind, to) in PORTS.items()
        ]
        endpoints = (endpoint(pod.ips[0]) for pod in pods)
        cluster.put(
            service("web", WEB, ports=ports), endpoint_slice("web", *endpoints, ports=targets)
        )
        node = cluster.testbed.node
        until(lambda: WEB in node.run(["nft", "list table ip onenth-failover"], check=False).stdout)
        yield cluster


def top_row(cluster: SmallCluster, name: str) -> Any:
    """Return the row of one of the Service's ports."""
    argv = "top", "--once", "--interval=0", "-ojson", f"--filter=web:{name}"
    (row,) = json.loads(cluster.testbed.node.call(lambda: onenth(*argv)).stdout)["rows"]
    return row


@pytest.mark.parametrize(
    ("protocol", "options"),
    [("tcp", {}), ("tcp", {"hold": True}), ("udp", {"timeout": 0.3})],
    ids=["short TCP", "long TCP", "DNS-like UDP"],
)
def test_shares_are_within_two_points_of_what_the_pods_served(
    cluster: SmallCluster, protocol: str, options: dict[str, Any]
) -> None:
    bed = cluster.testbed
    bed.node.run(["conntrack", "-F"])
    with bed.start_client(
        bed.client, WEB, PORTS[protocol][0], count=600, concurrency=50, protocol=protocol, **options
    ) as client:
        tally = client.tally()
        row = top_row(cluster, protocol)

    served = {
        f"{pod.ips[0]}:9000": tally.answers.get(pod.name, 0) / tally.answered for pod in bed.pods
    }
    shown = {each["endpoint"]: each["proportion"] for each in row["endpoints"]}
    assert shown == pytest.approx(served, abs=0.02)
    assert row["total"] == pytest.approx(tally.answered, rel=0.05)


def test_flows_of_a_protocol_without_replies_are_counted(cluster: SmallCluster) -> None:
    def send() -> None:
        for source in range(20_000, 20_030):
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                client.bind(("", source))
                client.sendto(b"log", (WEB, PORTS["one-way"][0]))

    servers = [
        pod.namespace.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
        for pod in cluster.testbed.pods
    ]
    for server in servers:
        server.bind(("", PORTS["one-way"][2]))
    cluster.testbed.client.call(send)
    total = top_row(cluster, "one-way")["total"]
    for server in servers:
        server.close()

    assert total == 30
