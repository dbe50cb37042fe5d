"""Follow the guides once onenth is the default proxy, and kube-proxy is parked."""

import pytest
import yaml

from tests.extended.deploy.guides.reader import CANARY, KUBE_PROXY, ONENTH, OTHER, Reader, crash
from tests.extended.deploy.guides.simulated_nodes import (
    DAEMONSETS,
)
from tests.support.deploy.guides import SET, Section
from tests.support.wait import stays

pytestmark = pytest.mark.root


def test_no_helm_revision_takes_the_proxy_from_an_unlabeled_node(prepared: Reader) -> None:
    prepared.run(f"{SET} failover=retry --wait --timeout=1ns")  # leaves a failed revision
    prepared.follow(Section.MAKE_DEFAULT)
    prepared.expect_on_new_node(ONENTH)

    for revision in (1, 2, 3):
        prepared.run(f"helm rollback onenth {revision} -n kube-system")
        assert stays(lambda: prepared.nodes.proxies()["new"] == ONENTH, 1)


def test_patching_kube_proxy_keeps_the_revisions_that_serve_unlabeled_nodes(parked: Reader) -> None:
    parked.shell = "zsh"
    parked.set_values("failover=retry")
    parked.set_values("failover=full")

    parked.follow(Section.PATCH_KUBE_PROXY)

    history = yaml.safe_load(parked.run("helm history onenth -n kube-system -o yaml")[1])
    assert [entry["revision"] for entry in history] == [2, 3, 4]


def test_the_chart_refuses_new_tolerations_while_kube_proxy_is_parked(parked: Reader) -> None:
    values = "tolerations[0].key=pool,tolerations[0].operator=Exists"

    assert "can't be the default proxy" in parked.run(f"{SET} {values}")[1]


def test_repeating_the_first_step_keeps_the_default(parked: Reader) -> None:
    parked.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY)

    parked.expect_on_new_node(ONENTH)


def test_making_kube_proxy_the_default_twice_leaves_newer_nodes_on_it(parked: Reader) -> None:
    parked.follow(Section.UNDO_DEFAULT)
    parked.expect_on_new_node(KUBE_PROXY)

    parked.follow(Section.UNDO_DEFAULT)

    assert parked.nodes.labels()["new"] is None


def test_the_chart_keeps_the_default_while_kube_proxy_is_parked(parked: Reader) -> None:
    assert "kube-proxy is parked" in parked.run(f"{SET} migration.defaultProxy=kube-proxy")[1]


def test_unlabeled_nodes_roll_back_but_the_default_prevents_uninstalling(parked: Reader) -> None:
    assert "Make kube-proxy the default" in parked.fail(Section.UNINSTALL)

    parked.expect(KUBE_PROXY, KUBE_PROXY)
    parked.expect_on_new_node(ONENTH)


def test_finishing_a_manual_uninstall_unparks_kube_proxy(parked: Reader) -> None:
    """Otherwise, removing the labels would take kube-proxy from every node."""
    parked.follow(Section.ROLL_BACK_ALL)
    assert parked.run("helm uninstall onenth -n kube-system")[0] == 0

    parked.follow(Section.UNINSTALL)

    parked.expect_on_new_node(KUBE_PROXY)


def test_an_unlabeled_node_whose_kube_proxy_crashes_gets_onenth_back(parked: Reader) -> None:
    crash(KUBE_PROXY, parked.nodes)
    parked.edits[CANARY] = OTHER

    parked.fail(Section.ROLL_BACK_CANARY)

    assert parked.nodes.proxies() == {CANARY: ONENTH, OTHER: ONENTH}


def test_the_chart_works_without_kube_proxy_once_onenth_is_the_default(parked: Reader) -> None:
    """Some distributions can only remove kube-proxy, not leave it parked."""
    parked.nodes.send("DELETE", f"{DAEMONSETS}/{KUBE_PROXY}")

    for values in ("failover=retry", "migration.enabled=false"):
        parked.set_values(values)
        parked.assert_every_node_has_a_proxy()
