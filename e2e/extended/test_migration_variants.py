"""Roll back a broken agent, switch modes and drop privileges as documented, under traffic."""

import pytest

from e2e.framework.agents import SELECTOR
from e2e.framework.cluster import Cluster
from e2e.framework.kubectl import SYSTEM
from e2e.framework.migration import Observer, Operator
from e2e.framework.shell import CommandError, wait_for
from tests.support.deploy.guides import SET, Section


def make_agent_crash_loop(cluster: Cluster, operator: Operator) -> None:
    """Give onenth's Helm release an invalid setting, and wait until an agent has restarted."""
    operator.shell(f"{SET} settings.ONENTH_IPTABLES_SYNC_PERIOD=often")
    restarts = ("get", "pods", "-n", SYSTEM, "-l", SELECTOR, "-o", "jsonpath={..restartCount}")
    wait_for("the agent crashes", lambda: any(map(int, cluster.kubectl(*restarts).split())))


@pytest.mark.parametrize("mode", ["nftables"])
def test_a_canary_that_cannot_start_ends_up_on_kube_proxy(
    observer: Observer, operator: Operator
) -> None:
    """``migrate`` has to recognize the states that a real kubelet reports, and give up early."""
    with observer.no_connection_fails():
        operator.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY)
        for values, error in (
            ("image.repository=typo.invalid/onenth", "the onenth-rollback pod can't start"),
            ("image.repository=onenth,settings.ONENTH_API_READ_TIMEOUT=x", "is not a duration"),
        ):
            operator.shell(f"{SET} {values}")
            with pytest.raises(CommandError, match=error):
                operator.follow(Section.MIGRATE_CANARY)
            observer.check_step(onenth_nodes=[])


@pytest.mark.parametrize("mode", ["nftables"])
def test_rolling_back_a_crash_looping_canary_fails_no_connection(
    cluster: Cluster, observer: Observer, operator: Operator
) -> None:
    with observer.no_connection_fails():
        assert "mode: nftables" in operator.follow(Section.CHECK_MODE)
        operator.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY, Section.MIGRATE_CANARY)
        observer.check_step(onenth_nodes=cluster.nodes[:1])
        # This step of a migration from IPVS is read-only, so it works on any cluster.
        operator.check(Section.CHECK_IPVS_CANARY)

        make_agent_crash_loop(cluster, operator)
        operator.follow(Section.ROLL_BACK_CANARY)
        observer.check_step(onenth_nodes=[])
        operator.check(Section.CHECK_ROLLBACK)


def installed_modes(cluster: Cluster) -> list[set[str]]:
    """Return the proxy modes that have Service rules on each node."""
    script = """
        if nft list tables | grep -q ' onenth$'; then echo nftables; fi
        if { iptables-nft-save; iptables-legacy-save; } | grep -q KUBE-SVC; then echo iptables; fi
    """
    return [set(node.run("sh", "-c", script).split()) for node in cluster.nodes]


@pytest.mark.parametrize("mode", ["iptables"])
def test_switching_to_nftables_mode_and_back_fails_no_connection(
    cluster: Cluster, observer: Observer, operator: Operator
) -> None:
    operator.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY, Section.MIGRATE_ALL)
    with observer.no_connection_fails():
        output = operator.follow(Section.TRY_ONE_NODE)
        assert "removed leftovers from another proxy mode" in output
        assert installed_modes(cluster) == [{"nftables"}, {"iptables"}, {"iptables"}]

        for mode in ("nftables", "iptables"):
            operator.shell(f"{SET} settings.ONENTH_PROXY_MODE={mode}")
            operator.follow(Section.CONTINUE_ROLLOUT)
            assert installed_modes(cluster) == [{mode}] * 3
            observer.check_step(onenth_nodes=cluster.nodes)


@pytest.mark.parametrize("mode", ["nftables"])
def test_dropping_the_optional_privileges_fails_no_connection(
    cluster: Cluster, observer: Observer, operator: Operator
) -> None:
    operator.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY, Section.MIGRATE_ALL)
    with observer.no_connection_fails():
        operator.follow(Section.DROP_PRIVILEGES)
        cluster.kubectl.wait_rolled_out("daemonset/onenth", SYSTEM)
        observer.check_step(onenth_nodes=cluster.nodes)

    spec = cluster.kubectl.pods(SELECTOR, SYSTEM)[0]["spec"]
    assert "/proc/sys" not in str(spec["volumes"])
    assert spec["containers"][0]["securityContext"]["capabilities"]["add"] == ["NET_ADMIN"]
