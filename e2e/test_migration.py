"""Run the commands in docs/migrate.md under continuous traffic."""

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.migration import Observer, Operator
from tests.support.deploy.guides import Section


@pytest.mark.parametrize("mode", ["iptables"])
def test_migrating_all_nodes_and_rolling_back_fails_no_connection(
    cluster: Cluster, observer: Observer, operator: Operator
) -> None:
    with observer.no_connection_fails():
        operator.check(Section.CHECK_MODE)
        operator.follow(Section.INSTALL, Section.CLOSE_DEFAULTS)
        operator.follow(Section.PATCH_KUBE_PROXY, Section.MIGRATE_CANARY)
        observer.check_step(onenth_nodes=cluster.nodes[:1])

        operator.follow(Section.ROLL_BACK_CANARY)
        observer.check_step(onenth_nodes=[])

        operator.follow(Section.MIGRATE_ALL)
        observer.check_step(onenth_nodes=cluster.nodes)

        operator.follow(Section.MAKE_DEFAULT)
        # Simulate a newly joined node by removing the label that selects its proxy.
        cluster.kubectl("label", "node", cluster.nodes[1].name, "onenth.dev/proxy-")
        observer.check_step(onenth_nodes=cluster.nodes)

        operator.follow(Section.ROLL_BACK_ALL)
        observer.check_step(onenth_nodes=[])
        operator.follow(Section.UNDO_DEFAULT, Section.UNINSTALL)
