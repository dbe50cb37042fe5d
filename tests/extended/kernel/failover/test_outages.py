"""Test node ejection during cluster changes and outages that go beyond a single node.

The agent *ejects* a node (stops using its endpoints) when the node stops replying to probes (pings
and TCP connections), and *restores* it when it replies again. These tests affect the whole agent,
so each starts its own.
"""

import json
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import objects
from tests.support.failover.failover_cluster import TABLE, V4, V6, FailoverCluster, OtherNode
from tests.support.netns.running import NFTABLES, Host
from tests.support.wait import stays, until


@pytest.fixture(name="cluster", params=[NFTABLES, "nft"])
def _cluster(request: pytest.FixtureRequest) -> Iterator[FailoverCluster]:
    with FailoverCluster(request.param, "eject") as cluster:
        yield cluster


def test_node_is_ejected_and_restored_while_the_api_server_is_down(
    cluster: FailoverCluster,
) -> None:
    node = cluster.other_node()
    service = cluster.service([*node.pods, *cluster.endpoints(1)])
    node.wait_probed()
    cluster.nft("table ip down { chain c { type filter hook input priority 0; iif lo drop; }; }")
    node.die()
    cluster.wait_ejected(service)
    node.recover()
    cluster.wait_restored(service)


def test_isolated_node_uses_local_pods_but_never_empties_a_service(
    cluster: FailoverCluster,
) -> None:
    nodes = [cluster.other_node() for _ in range(2)]
    remote = [node.pods[0] for node in nodes]
    (local,) = cluster.endpoints(1, place="local")
    mixed, only_remote = cluster.service([*remote, local]), cluster.service(remote)
    for node in nodes:
        node.die()
    cluster.use_until(mixed, lambda: len(cluster.ejected(mixed)) == 2)
    assert cluster.outcomes(mixed, 20) == {local.ip: 20}
    assert cluster.ejected(only_remote) == []


@pytest.mark.parametrize("family", [V4, V6])
def test_nothing_is_ejected_if_none_of_many_nodes_replies(
    cluster: FailoverCluster, family: int
) -> None:
    """When all twelve nodes stop replying at once, the agent's own link is the likely cause."""
    nodes = [cluster.other_node(1, family) for _ in range(12)]
    service = cluster.service([node.pods[0] for node in nodes])
    until(lambda: cluster.agent.metric("onenth_failover_nodes", state="answering") == 12)
    cluster.set_nodes_reachable(reachable=False)
    for node in nodes:
        node.pods[0].die()
    cluster.use_until(
        service, lambda: cluster.agent.logged("no other node replies, pausing ejections")
    )
    assert not cluster.agent.logged("node ejected")


def test_full_unresponsive_set_does_not_prevent_ejection(cluster: FailoverCluster) -> None:
    """A dead node must be ejected even if its pods don't fit in the ``unresponsive`` nftables set.

    The agent normally decides which nodes to probe from that set, which lists the endpoints that
    haven't replied to clients. A tenant with enough broken pods can fill it.
    """
    node = cluster.other_node()
    service = cluster.service([*node.pods, *cluster.endpoints(1)])
    pods = (f"10.200.{number // 256}.{number % 256} timeout 1h" for number in range(65536))
    cluster.nft(f"add element {TABLE} unresponsive {{ {', '.join(pods)} }}")
    node.die()
    cluster.wait_ejected(service)


def test_ejection_survives_a_repair_of_the_failover_table(cluster: FailoverCluster) -> None:
    node = cluster.other_node()
    service = cluster.service([*node.pods, *cluster.endpoints(1)])
    node.die()
    cluster.wait_ejected(service)
    cluster.nft(f"delete table {TABLE}")
    assert until(lambda: cluster.ejected(service)) == [node.pods[0].ip]
    assert not cluster.agent.logged("node restored")


def test_failover_recovers_after_the_agent_could_not_open_files(cluster: FailoverCluster) -> None:
    """The probes, the resets and the repair of the table all need new file descriptors."""
    node = cluster.other_node()
    service = cluster.service([*node.pods, *cluster.endpoints(1)], failover="full")
    node.wait_probed()
    assert cluster.agent.process
    pid = cluster.agent.process.pid
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)

    resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    node.die()
    cluster.nft(f"flush table {TABLE}")
    failure = "cannot reset connections to dead endpoints, retrying"
    until(lambda: cluster.agent.logged("failover unavailable") or cluster.agent.logged(failure))
    assert stays(lambda: cluster.agent.running, 2), cluster.agent.recent_log()

    resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
    cluster.wait_ejected(service)


def test_node_that_joins_later_is_ejected(cluster: FailoverCluster) -> None:
    first = cluster.other_node()
    service = cluster.service(first.pods)
    first.wait_probed()
    (host,) = cluster.endpoints(1)
    node = OtherNode("latecomer", host)
    cluster.api.put(objects.node(host.ip, name=node.name))
    cluster.set_endpoints(service, [*first.pods, *cluster.add_pods(node, 1)])
    node.die()
    cluster.wait_ejected(service)


def test_node_is_probed_at_its_new_address(cluster: FailoverCluster) -> None:
    node = cluster.other_node()
    service = cluster.service([*node.pods, *cluster.endpoints(1)])
    node.wait_probed()
    (new_address,) = cluster.endpoints(1)
    cluster.api.put(objects.node(new_address.ip, name=node.name))
    node.die()
    cluster.use_until(service, lambda: new_address.pings > 1)
    cluster.wait_restored(service)
    new_address.die()
    cluster.wait_ejected(service)


def test_nodes_in_manifests_are_probed(host: Host, tmp_path: Path) -> None:
    host.namespace.run(["ip", "route", "add", "local", "192.0.2.77", "dev", "lo"])
    endpoints = objects.endpoint_slice("web", objects.endpoint("10.1.0.1", "far"))
    directory = tmp_path / "manifests"
    directory.mkdir()
    items = [objects.service("web", "10.96.0.1"), endpoints]
    (directory / "web.json").write_text(json.dumps({"kind": "List", "items": items}))
    agent = host.agent(source=directory).start()
    until(lambda: agent.metric("onenth_failover_nodes", state="unanswered") == 1)
    (directory / "node.json").write_text(json.dumps(objects.node("192.0.2.77", name="far")))
    until(lambda: agent.metric("onenth_failover_nodes", state="answering") == 1)
