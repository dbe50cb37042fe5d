"""Follow the guides that change the settings of an installed agent, or upgrade it."""

from pathlib import Path

import pytest
import yaml

from agent import __version__
from agent.build import build_version
from tests.extended.deploy.guides.reader import (
    KUBEADM_CONFIG,
    ONENTH,
    OTHER,
    Reader,
    add_kube_proxy,
    add_kubeadm_config,
)
from tests.support.deploy import guides
from tests.support.deploy.guides import Section
from tests.support.history import UPGRADES, check_out
from tests.support.paths import DEPLOY, ROOT

pytestmark = pytest.mark.root


def test_the_monitoring_guide_extracts_the_alerts_for_plain_prometheus(installed: Reader) -> None:
    installed.follow(Section.EXTRACT_ALERTS)

    extracted = yaml.safe_load((installed.directory / "onenth-rules.yaml").read_bytes())
    shipped = yaml.safe_load((DEPLOY / "chart/files/prometheusrule.yaml").read_bytes())
    assert extracted == shipped["spec"]


def test_the_security_page_allows_several_external_ips(installed: Reader) -> None:
    installed.follow(Section.ALLOW_EXTERNAL_IPS)

    installed.expect_settings(ONENTH_ALLOWED_EXTERNAL_IPS="198.51.100.7,203.0.113.0/24")


def test_a_mode_switch_reaches_one_node_first(installed: Reader) -> None:
    installed.follow(Section.TRY_ONE_NODE)
    assert "ONENTH_PROXY_MODE" not in installed.settings(OTHER)

    installed.follow(Section.CONTINUE_ROLLOUT)
    assert installed.settings(OTHER)["ONENTH_PROXY_MODE"] == "nftables"


@pytest.mark.parametrize("source", ["checkout", "release"])
def test_changes_and_upgrades_keep_the_image_and_earlier_settings(
    reader: Reader, source: str, tmp_path: Path
) -> None:
    image = "registry.example/onenth"
    if source == "release":
        image = guides.RELEASED_IMAGE
        guides.build_release(tmp_path / "dist")
        reader.directory = guides.unpack_release(tmp_path / "dist", tmp_path)
        reader.edits[r".*registry\.example.*\n"] = ""
    reader.follow(Section.INSTALL_WITH_HELM)

    reader.follow(Section.CHANGE_SETTING)
    reader.follow(Section.INSTALL_WITH_HELM)
    reader.move_to_next_version()
    reader.follow(Section.UPGRADE)

    assert reader.agent(OTHER)["image"] == f"{image}:9.0.0"
    assert reader.settings(OTHER)["ONENTH_FAILOVER"] == "retry"
    assert reader.settings(OTHER)["ONENTH_API_SERVER"] == "https://192.0.2.10:6443"


def test_an_upgrade_from_a_checkout_gives_the_agents_the_image_that_was_pushed(
    installed: Reader, tmp_path: Path
) -> None:
    docker = tmp_path / "bin/docker"
    docker.parent.mkdir()
    docker.write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/docker.log\n', "utf-8")
    docker.chmod(0o755)
    installed.variables["PATH"] = f"{docker.parent}:{installed.variables['PATH']}"
    installed.edits[r"\bmake "] = f"make --no-print-directory -C {ROOT} "

    installed.follow(Section.UPGRADE_CHECKOUT)

    image = installed.agent(OTHER)["image"]
    assert image == f"registry.example/onenth:{build_version().replace('+', '-')}"
    assert (tmp_path / "docker.log").read_text("utf-8").endswith(f"push {image}\n")


def test_an_upgrade_to_a_release_drops_the_tag_of_a_checkout(installed: Reader) -> None:
    installed.set_values("image.tag=earlier")

    installed.follow(Section.UPGRADE)

    assert installed.agent(OTHER)["image"] == f"registry.example/onenth:{__version__}"


@pytest.mark.parametrize("commit", UPGRADES)
def test_an_upgrade_can_finish_an_earlier_commits_migration(reader: Reader, commit: str) -> None:
    add_kube_proxy(reader.nodes)
    add_kubeadm_config(reader.nodes, KUBEADM_CONFIG)
    current = reader.directory
    reader.directory = check_out(commit, current)
    reader.edits["--reset-then-reuse-values"] = r"\g<0> -f deploy/chart/values.yaml"
    reader.follow(Section.INSTALL)
    patch = "patch daemonset kube-proxy --patch-file deploy/kube-proxy-patch.yaml"
    assert reader.run(f"kubectl -n kube-system {patch}")[0] == 0
    assert reader.run("kubectl label nodes --all onenth.dev/proxy=onenth")[0] == 0
    reader.expect(ONENTH, ONENTH)

    reader.directory, reader.edits = current, {}
    reader.follow(Section.UPGRADE, Section.PATCH_KUBE_PROXY)
    assert reader.agent(OTHER)["image"] == f"registry.example/onenth:{__version__}"
    assert reader.kubeadm_config() == KUBEADM_CONFIG | {"proxy": {"disabled": True}}

    reader.follow(Section.MAKE_DEFAULT)
    reader.expect_on_new_node(ONENTH)
