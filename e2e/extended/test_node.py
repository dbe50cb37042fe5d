"""Services recover after a node reboots."""

from e2e.framework.cluster import Cluster
from e2e.framework.rules import wait_programmed
from e2e.framework.services import expose
from e2e.framework.shell import wait_equal
from e2e.framework.traffic import assert_no_failures, connect, load


def test_restarted_node_gets_its_rules_back(cluster: Cluster) -> None:
    """A restarted node gets all its rules back, and traffic on another node continues."""
    stable_node, restarted_node = cluster.nodes[:2]
    stable = cluster.workload("stable", 2, [stable_node])
    stable_service = expose(stable, type="NodePort")
    restarted_service = expose(cluster.workload("restarted", 1, [restarted_node]))
    wait_programmed(cluster, stable_service, 2)
    wait_programmed(cluster, restarted_service, 1)

    with load(stable.pods()[:1], stable_service.ip, 80) as reports:
        cluster.restart_node(restarted_node)

    assert_no_failures(reports)
    wait_programmed(cluster, stable_service, 2)
    for family, ip in stable_service.ips.items():
        tally = connect(restarted_node, ip, 80, 40)
        assert tally.failures == {}
        assert set(tally.answers) == stable.pod_names()
        node_port = stable_service.node_ports[80]
        assert connect(cluster.outside, restarted_node.ips[family], node_port, 20).answered == 20
    # Poll, because the restarted pod may have a new IP that the other node has yet to sync.
    clients = (stable_node, stable.pods()[0])
    wait_equal(
        "the other node and its pod reach the restarted pod",
        lambda: [connect(client, restarted_service.ip, 80, 10).answered for client in clients],
        [10, 10],
    )
