"""Follow the migration and rollback guides while a node is down, under continuous traffic."""

import contextlib
from collections.abc import Iterator

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.host import Host
from e2e.framework.kubectl import SYSTEM
from e2e.framework.migration import Observer, Operator
from e2e.framework.shell import CommandError
from e2e.providers.kind import KindCluster
from tests.support.deploy.guides import Section


@pytest.fixture(scope="module", name="workload_nodes")
def _workload_nodes(cluster: Cluster) -> list[Host]:
    """Keep clients and servers off the first worker, which the test disconnects."""
    return cluster.nodes[1:]


@contextlib.contextmanager
def disconnected(cluster: KindCluster, node: Host) -> Iterator[None]:
    """Cut a node off during the block. Unlike a reboot, this preserves its stale rules."""
    cluster.cut_off(node.name)
    try:
        yield
    finally:
        cluster.reconnect(node.name)
        cluster.wait_node(node, ready="True")


@pytest.mark.parametrize("mode", ["nftables"])
def test_a_node_that_is_down_delays_only_the_uninstall(
    cluster: Cluster, observer: Observer, operator: Operator
) -> None:
    """The node sorts between the other two, so the commands have to carry on past it."""
    assert isinstance(cluster, KindCluster)
    down, *others = cluster.nodes
    with cluster.default_node_grace_period(), observer.no_connection_fails():
        with disconnected(cluster, down):
            cluster.wait_node(down, ready="Unknown")
            operator.follow(Section.INSTALL)
            # Skip the command that waits for the rollout, which can't finish without the node.
            patch = Section.PATCH_KUBE_PROXY
            operator.shell(patch.shell_functions + patch.examples[0].command)
            operator.follow(Section.PASS_DOWN_NODE)
            for field in ("updatedNumberScheduled", "numberReady"):
                condition = f"--for=jsonpath={{.status.{field}}}=2"
                cluster.kubectl("-n", SYSTEM, "wait", "ds/kube-proxy", condition, "--timeout=3m")
            for section in (Section.MIGRATE_ALL, Section.MAKE_DEFAULT):
                with pytest.raises(CommandError, match=f"are down: {down.name}"):
                    operator.follow(section)
            observer.check_step(onenth_nodes=others, down=[down])
        operator.follow(Section.MIGRATE_ALL)
        observer.check_step(onenth_nodes=cluster.nodes)

        # This time, start right away, while Kubernetes still considers the node ready.
        with disconnected(cluster, down):
            with pytest.raises(CommandError, match=f"Stopped at {down.name}"):
                operator.follow(Section.ROLL_BACK_ALL)
            for section in (Section.ROLL_BACK_ALL, Section.UNINSTALL):
                with pytest.raises(CommandError, match=f"are down: {down.name}"):
                    operator.follow(section)
            observer.check_step(onenth_nodes=[], down=[down])
        operator.follow(Section.UNINSTALL)
        observer.check_step(onenth_nodes=[])
