"""Migrate, roll back and uninstall, with the guides' steps in the right order or a wrong one."""

import re

import pytest

from agent import __version__
from tests.extended.deploy.guides.reader import (
    BOTH,
    CANARY,
    KUBE_PROXY,
    ONENTH,
    OTHER,
    Reader,
    add_kube_proxy,
    add_kubeadm_config,
)
from tests.extended.deploy.guides.simulated_nodes import (
    DAEMONSETS,
)
from tests.support.deploy import guides
from tests.support.deploy.doc_commands import yaml_example
from tests.support.deploy.guides import SET, Section
from tests.support.node_types import LINUX, SUPPORTED, UNSUPPORTED

pytestmark = pytest.mark.root


@pytest.mark.parametrize("section", [Section.MIGRATE_ALL, Section.ROLL_BACK_ALL])
def test_load_balancers_get_time_between_two_nodes_that_switch(
    request: pytest.FixtureRequest, section: Section
) -> None:
    is_migrating = section is Section.MIGRATE_ALL
    reader: Reader = request.getfixturevalue("prepared" if is_migrating else "migrated")
    del reader.variables["MIGRATION_PAUSE"]
    sleep = 'sleep() { (($1 == 1)) || echo "slept $1"; command sleep 0.2; }'
    command = f"{sleep}\n{next(reader.commands(section))}"

    def steps() -> list[str]:
        return re.findall(r"\S+: done|slept \d+", reader.run(command)[1])

    assert steps() == [f"{CANARY}: done", "slept 30", f"{OTHER}: done"]
    assert steps() == [f"{CANARY}: done", f"{OTHER}: done"]


def test_a_cluster_without_kube_proxy_can_roll_back_with_custom_tolerations(
    installed: Reader,
) -> None:
    installed.set_values("tolerations[0].key=pool,tolerations[0].operator=Exists")

    installed.follow(Section.ENABLE_MIGRATION)
    add_kube_proxy(installed.nodes)
    installed.follow(Section.PATCH_AGAIN, Section.CHANGE_SETTING, Section.ROLL_BACK_ALL)
    installed.follow(Section.UNDO_DEFAULT, Section.UNINSTALL)

    installed.expect(KUBE_PROXY, KUBE_PROXY)


# steps in the wrong order -----------------------------------------------------------------------


def test_later_steps_refuse_to_run_if_kube_proxy_is_not_patched(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    reader.follow(Section.INSTALL)

    for section in (Section.MIGRATE_CANARY, Section.MAKE_DEFAULT):
        assert "Run patch_kube_proxy first" in reader.fail(section)

    assert reader.nodes.labels() == {CANARY: None, OTHER: None}
    reader.expect(KUBE_PROXY, KUBE_PROXY)


def test_kube_proxy_stays_on_labeled_nodes_until_the_chart_is_installed(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)

    assert "with migration.enabled=true" in reader.fail(Section.PATCH_KUBE_PROXY)

    reader.expect_on_new_node(KUBE_PROXY, LINUX | {"onenth.dev/proxy": ONENTH})


def test_patching_kube_proxy_requires_migration_mode(installed: Reader) -> None:
    """The patched pods would wait forever for the agents' host port."""
    add_kube_proxy(installed.nodes)

    assert "with migration.enabled=true" in installed.fail(Section.PATCH_AGAIN)


def test_kube_proxy_is_not_parked_while_only_observe_mode_is_installed(prepared: Reader) -> None:
    prepared.set_values("migration.enabled=false,migration.defaultProxy=onenth,observe=true")

    prepared.fail(Section.MAKE_DEFAULT)
    prepared.fail(Section.PATCH_KUBE_PROXY)

    assert "'onenth.dev/proxy': 'kube-proxy'" not in str(prepared.nodes.send("GET", DAEMONSETS))


def test_observe_mode_refuses_to_replace_running_agents(installed: Reader) -> None:
    assert "would replace the running agents" in installed.run(f"{SET} observe=true")[1]


def test_agents_refuse_to_replace_observe_mode(reader: Reader) -> None:
    """The release's history would keep a revision that has no agents."""
    add_kube_proxy(reader.nodes)
    install = "helm install onenth deploy/chart -n kube-system --set image.repository=onenth"
    assert reader.run(f"{install},observe=true")[0] == 0

    output = reader.run(f"{SET} observe=false,migration.enabled=true")[1]

    assert "uninstall the release first" in output


def test_a_rollback_refuses_to_start_without_kube_proxy(installed: Reader) -> None:
    installed.follow(Section.ENABLE_MIGRATION)

    installed.fail(Section.ROLL_BACK_ALL)

    assert "needs the DaemonSet" in installed.run(f"{SET} migration.defaultProxy=kube-proxy")[1]
    installed.assert_every_node_has_a_proxy()


def test_the_chart_refuses_to_take_the_agent_from_an_unlabeled_node(installed: Reader) -> None:
    add_kube_proxy(installed.nodes)

    assert "would lose its agent" in installed.run(f"{SET} migration.enabled=true")[1]


def test_the_chart_refuses_to_end_a_migration_while_kube_proxy_is_the_default(
    migrated: Reader,
) -> None:
    assert "would compete with kube-proxy" in migrated.run(f"{SET} migration.enabled=false")[1]


def test_the_cleanup_refuses_to_run_during_a_migration(prepared: Reader) -> None:
    assert "kube-proxy is still installed" in prepared.fail(Section.CLEAN_UP_WITH_HELM)


def test_a_misspelled_node_name_changes_nothing(prepared: Reader) -> None:
    prepared.edits[CANARY] = f"{CANARY} typo"

    prepared.fail(Section.MIGRATE_CANARY)

    assert prepared.nodes.labels() == {CANARY: None, OTHER: None}


# other clusters, and uninstalling ---------------------------------------------------------------


def test_unsupported_nodes_are_not_labeled(parked: Reader) -> None:
    parked.shell = "zsh"
    for name, labels in (SUPPORTED | UNSUPPORTED).items():
        parked.nodes.add(name, labels)

    parked.follow(Section.MAKE_DEFAULT)

    labeled = {name for name, label in parked.nodes.labels().items() if label}
    assert labeled == {CANARY, OTHER, *SUPPORTED}


def test_an_older_kubeadm_configuration_is_left_alone(prepared: Reader) -> None:
    config = {"apiVersion": "kubeadm.k8s.io/v1beta3", "kind": "ClusterConfiguration"}
    add_kubeadm_config(prepared.nodes, config)

    prepared.follow(Section.PATCH_KUBE_PROXY)

    assert prepared.kubeadm_config() == config


@pytest.mark.parametrize("state", ["migrated", "parked"])
def test_a_reverted_kube_proxy_can_be_patched_again(
    request: pytest.FixtureRequest, state: str
) -> None:
    reader: Reader = request.getfixturevalue(state)
    add_kube_proxy(reader.nodes)
    reader.expect(BOTH, BOTH)

    reader.follow(Section.PATCH_AGAIN)

    reader.expect(ONENTH, ONENTH)


def test_a_node_that_registers_with_the_label_after_an_uninstall_gets_kube_proxy(
    prepared: Reader,
) -> None:
    prepared.shell = "zsh"

    prepared.follow(Section.UNINSTALL)

    prepared.expect_on_new_node(KUBE_PROXY, LINUX | {"onenth.dev/proxy": ONENTH})


def test_uninstalling_the_chart_leaves_no_rules(installed: Reader) -> None:
    installed.follow(Section.CLEAN_UP_WITH_HELM)

    assert (installed.nodes.with_rules, installed.daemonsets()) == (set(), [])


def test_the_overlay_installs_the_agent_and_uninstalls_without_leaving_rules(
    reader: Reader,
) -> None:
    overlay = reader.directory / "my-cluster/kustomization.yaml"
    overlay.parent.mkdir()
    overlay.write_text(yaml_example(guides.NEW_CLUSTER, "resources:"), "utf-8")

    reader.follow(Section.INSTALL_WITH_KUSTOMIZE)
    reader.expect(ONENTH, ONENTH)
    assert reader.agent(OTHER)["image"] == f"registry.example/onenth:{__version__}"
    assert reader.settings(OTHER)["ONENTH_CLUSTER_CIDR"] == "10.244.0.0/16"

    reader.follow(Section.CLEAN_UP_WITH_KUSTOMIZE, Section.CLEAN_UP_WITH_KUSTOMIZE)
    assert (reader.nodes.with_rules, reader.daemonsets()) == (set(), [])
