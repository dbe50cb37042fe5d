"""Test the ejection of nodes whose IPs are shared or move, with real packets.

The agent *ejects* a node (stops using its endpoints) when the node stops replying to probes (pings
and TCP connections). Probing requires an IP that belongs to that node alone. A node without one is
reported as *unprotected*.

Each function registered with a ``Scenarios`` object is a test case, and those that share a cluster
run concurrently.
"""

import functools
from collections.abc import Callable

import pytest

from tests.support import objects
from tests.support.failover.failover_cluster import V4, V6, FailoverCluster, OtherNode, Scenarios
from tests.support.netns.running import NFTABLES
from tests.support.wait import until

scenarios = Scenarios(
    {name: functools.partial(FailoverCluster, name, "eject") for name in (NFTABLES, "nft")}
)


def assign_locally(cluster: FailoverCluster, ip: str) -> None:
    cluster.node.run(["ip", "address", "add", ip, "dev", "lo"])


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def dead_node_is_ejected_even_if_other_hosts_reply_at_its_shared_ips(
    cluster: FailoverCluster, family: int
) -> None:
    """The Node lists three IPs, and the agent must probe the third.

    The first is also assigned to the agent's own node, as docker0's IP would be. The second is also
    listed by another Node.
    """
    bridge, unique = cluster.endpoints(2, family)
    assign_locally(cluster, bridge.ip)
    shared = cluster.other_node(0, family).host
    node = OtherNode(f"multihomed-{family}", unique)
    cluster.api.put(objects.node(bridge.ip, shared.ip, unique.ip, name=node.name))
    local = cluster.endpoints(1, family, place="local")
    service = cluster.service([*cluster.add_pods(node, 1, family), *local])
    node.die()
    cluster.wait_ejected(service)


@scenarios.add({"family": V4}, {"family": V6}, everywhere=True)
def node_whose_only_ip_moves_to_this_node_is_unprotected(
    cluster: FailoverCluster, family: int
) -> None:
    node = cluster.other_node(1, family)
    cluster.service(node.pods)
    node.wait_probed()
    assign_locally(cluster, node.host.ip)

    def advice() -> list[str]:
        groups = cluster.status()["otherNodes"]["unprotected"]
        return [group["advice"] for group in groups if node.name in group["names"]]

    # The status lags behind the probes, so it may still show the advice for a Node that the agent
    # hasn't read yet.
    until(lambda: any("--node-ip" in text for text in advice()), min_pause=0.2)


@pytest.fixture(scope="module")
def check(request: pytest.FixtureRequest) -> Callable[[str, str], None]:
    return scenarios.results(request)


@pytest.mark.parametrize(
    ("backend", "scenario"),
    scenarios.cases,
)
def test_node_addresses(check: Callable[[str, str], None], backend: str, scenario: str) -> None:
    check(backend, scenario)
