"""Follow the guides while each kubectl and helm call fails in turn."""

import pytest

from tests.extended.deploy.guides.reader import (
    BOTH,
    CANARY,
    KUBE_PROXY,
    KUBEADM_CONFIG,
    ONENTH,
    OTHER,
    Reader,
    add_kube_proxy,
    add_kubeadm_config,
)
from tests.support.deploy.guides import Section
from tests.support.wait import until

# ``Reader.persist`` restarts a command once for each call that it makes. For the longest commands,
# that can take over five minutes on a busy machine. Each attempt has its own deadline.
pytestmark = [pytest.mark.root, pytest.mark.nightly, pytest.mark.timeout(900)]


def test_each_command_of_a_migration_can_fail_and_be_repeated(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    add_kubeadm_config(reader.nodes, KUBEADM_CONFIG)

    reader.persist(Section.INSTALL, Section.PATCH_KUBE_PROXY, Section.MIGRATE_CANARY)

    reader.expect(ONENTH, KUBE_PROXY)
    assert reader.kubeadm_config() == KUBEADM_CONFIG | {"proxy": {"disabled": True}}


def test_each_command_that_makes_onenth_the_default_can_fail_and_be_repeated(
    migrated: Reader,
) -> None:
    migrated.persist(Section.MAKE_DEFAULT)

    migrated.expect_on_new_node(ONENTH)


def test_each_command_that_makes_kube_proxy_the_default_can_fail_and_be_repeated(
    parked: Reader,
) -> None:
    parked.persist(Section.UNDO_DEFAULT)

    parked.expect(ONENTH, ONENTH)
    parked.expect_on_new_node(KUBE_PROXY)


def test_each_command_of_a_rollback_can_fail_and_be_repeated(migrated: Reader) -> None:
    add_kubeadm_config(migrated.nodes, KUBEADM_CONFIG | {"proxy": {"disabled": True}})

    migrated.persist(Section.UNINSTALL)

    migrated.expect(KUBE_PROXY, KUBE_PROXY)
    assert migrated.daemonsets() == [KUBE_PROXY]
    assert migrated.nodes.labels() == {CANARY: None, OTHER: None}
    assert migrated.kubeadm_config() == KUBEADM_CONFIG


def test_each_command_that_adds_kube_proxy_to_a_cluster_can_fail_and_be_repeated(
    installed: Reader,
) -> None:
    installed.persist(Section.ENABLE_MIGRATION)
    add_kube_proxy(installed.nodes)
    until(lambda: all(KUBE_PROXY in proxy for proxy in installed.nodes.proxies().values()))

    # Nothing keeps the two proxies apart until kube-proxy has been patched.
    installed.persist(Section.PATCH_AGAIN, allowed={ONENTH, BOTH})

    installed.expect(ONENTH, ONENTH)
    installed.follow(Section.ROLL_BACK_ALL)
    installed.expect(KUBE_PROXY, KUBE_PROXY)


def test_each_command_of_a_mode_switch_can_fail_and_be_repeated(installed: Reader) -> None:
    installed.persist(Section.TRY_ONE_NODE)
    assert "ONENTH_PROXY_MODE" not in installed.settings(OTHER)

    installed.persist(Section.CONTINUE_ROLLOUT)
    assert installed.settings(OTHER)["ONENTH_PROXY_MODE"] == "nftables"


def test_each_command_that_closes_defaults_can_fail_and_be_repeated(migrated: Reader) -> None:
    migrated.persist(Section.CLOSE_DEFAULTS)

    migrated.expect_settings(
        ONENTH_ALLOWED_EXTERNAL_IPS="none", ONENTH_IPTABLES_LOCALHOST_NODEPORTS="false"
    )


def test_each_command_of_a_change_or_an_upgrade_can_fail_and_be_repeated(installed: Reader) -> None:
    installed.persist(Section.CHANGE_SETTING)
    installed.move_to_next_version()
    installed.persist(Section.UPGRADE)

    assert installed.agent(OTHER)["image"] == "registry.example/onenth:9.0.0"
    assert installed.settings(OTHER)["ONENTH_FAILOVER"] == "retry"
