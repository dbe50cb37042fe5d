"""Follow the guides while pods fail and nodes go down."""

import os
import signal

import pytest

from tests.extended.deploy.guides.reader import (
    CANARY,
    KUBE_PROXY,
    ONENTH,
    OTHER,
    Reader,
    add_kube_proxy,
    crash,
)
from tests.extended.deploy.guides.simulated_nodes import (
    CONFIG_MAPS,
    PODS,
    owner,
)
from tests.support.deploy.guides import Section
from tests.support.objects import Object
from tests.support.wait import DEADLINE, stays, until

pytestmark = pytest.mark.root


def reject_misspelled_image(_node: str, pod: Object) -> str | None:
    return "ImagePullBackOff" if "typo" in pod["spec"]["containers"][0]["image"] else None


# failing pods -----------------------------------------------------------------------------------


def test_a_misspelled_image_never_stops_kube_proxy(prepared: Reader) -> None:
    prepared.nodes.on_start = reject_misspelled_image
    prepared.set_values("image.repository=typo")
    (before,) = prepared.nodes.pods(CANARY)

    assert "onenth-rollback ImagePullBackOff" in prepared.fail(Section.MIGRATE_ALL)

    assert before in prepared.nodes.pods(CANARY)
    assert prepared.nodes.labels() == {CANARY: None, OTHER: None}
    prepared.follow(Section.INSTALL, Section.MIGRATE_CANARY)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_a_node_whose_agent_crashes_gets_kube_proxy_back(prepared: Reader, shell: str) -> None:
    prepared.shell = shell
    crash(ONENTH, prepared.nodes)

    prepared.fail(Section.MIGRATE_ALL)

    assert prepared.nodes.proxies() == {CANARY: KUBE_PROXY, OTHER: KUBE_PROXY}
    assert prepared.nodes.labels()[OTHER] is None


def test_a_node_that_the_agent_does_not_select_gets_kube_proxy_back(prepared: Reader) -> None:
    prepared.set_values("nodeSelector.pool=blue")
    prepared.variables["MIGRATION_CONTROL_PLANE_TIMEOUT"] = "4"

    assert "no onenth pod was scheduled" in prepared.fail(Section.MIGRATE_CANARY)

    prepared.expect(KUBE_PROXY, KUBE_PROXY)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_an_interrupted_migration_gives_the_node_back(prepared: Reader, shell: str) -> None:
    prepared.shell = shell
    prepared.nodes.send("DELETE", f"{CONFIG_MAPS}/onenth-kube-proxy")  # so the agent never starts

    with prepared.start(next(prepared.commands(Section.MIGRATE_CANARY))) as process:
        until(lambda: prepared.nodes.proxies()[CANARY] == "nothing")
        os.killpg(process.pid, signal.SIGINT)
        process.communicate(timeout=DEADLINE)

    prepared.expect(KUBE_PROXY, KUBE_PROXY)


def test_an_interrupted_migration_leaves_migrated_nodes_alone(migrated: Reader) -> None:
    interrupt = 'kubectl() { [[ $* == *"get pods"* ]] && kill -INT 0; command kubectl "$@"; }'

    status, _output = migrated.run(f"{interrupt}\n{next(migrated.commands(Section.MIGRATE_ALL))}")

    assert status != 0
    assert migrated.nodes.labels() == {CANARY: ONENTH, OTHER: ONENTH}


def test_a_node_whose_kube_proxy_crashes_gets_onenth_back(migrated: Reader) -> None:
    crash(KUBE_PROXY, migrated.nodes)

    migrated.fail(Section.UNINSTALL)

    assert migrated.nodes.proxies() == {CANARY: ONENTH, OTHER: ONENTH}


def test_repeating_an_interrupted_rollback_gets_onenth_back(migrated: Reader) -> None:
    crash(KUBE_PROXY, migrated.nodes)
    migrated.run(f"kubectl label node {CANARY} onenth.dev/proxy=kube-proxy --overwrite")
    migrated.expect("stale rules", ONENTH)

    migrated.fail(Section.ROLL_BACK_CANARY)

    assert migrated.nodes.proxies() == {CANARY: ONENTH, OTHER: ONENTH}


def test_a_failed_cleanup_leaves_kube_proxy_time_to_start(migrated: Reader) -> None:
    """Giving the node back wouldn't help, because the agent has the same image as the cleanup."""
    nodes = migrated.nodes
    crash("onenth-rollback", nodes)
    nodes.send("DELETE", f"{CONFIG_MAPS}/kube-proxy")  # so that kube-proxy has to wait

    with migrated.start(next(migrated.commands(Section.ROLL_BACK_CANARY))) as process:
        until(lambda: "CrashLoopBackOff" in str(nodes.pods(CANARY)))
        assert stays(lambda: nodes.labels()[CANARY] == KUBE_PROXY, 3)
        nodes.send("POST", CONFIG_MAPS, {"metadata": {"name": KUBE_PROXY}})
        process.communicate(timeout=DEADLINE)

    assert nodes.proxies()[CANARY] == "kube-proxy and stale rules"


def test_a_rollback_waits_until_a_broken_image_has_been_undone(migrated: Reader) -> None:
    """The cleanup couldn't start, so the spared node would be left with stale rules."""
    migrated.nodes.on_start = reject_misspelled_image
    migrated.set_values("image.repository=typo")
    until(lambda: "ImagePullBackOff" in str(migrated.nodes.send("GET", PODS)))

    assert "Undo the upgrade first" in migrated.fail(Section.ROLL_BACK_ALL)

    migrated.edits["REVISION"] = "1"
    migrated.follow(Section.UNDO, Section.ROLL_BACK_ALL)
    migrated.expect(KUBE_PROXY, KUBE_PROXY)


def test_a_bad_setting_reaches_only_one_node_and_can_be_undone(installed: Reader) -> None:
    installed.nodes.on_start = lambda _node, pod: "Error" if "often" in str(pod) else None
    installed.set_values("settings.ONENTH_IPTABLES_SYNC_PERIOD=often")

    def spared() -> list[str]:
        return [node for node, proxy in installed.nodes.proxies().items() if proxy == ONENTH]

    until(lambda: len(spared()) == 1)
    assert stays(spared, 1)
    assert "envFrom" not in installed.agent(*spared())
    assert "ONENTH_IPTABLES_SYNC_PERIOD" not in installed.settings(*spared())

    installed.edits["REVISION"] = "1"
    installed.follow(Section.UNDO, Section.UNDO)
    installed.expect(ONENTH, ONENTH)


# failing nodes ----------------------------------------------------------------------------------


def test_a_migration_stops_at_a_node_that_the_agent_takes_down(prepared: Reader) -> None:
    nodes = prepared.nodes
    nodes.on_start = lambda node, pod: nodes.take_down(node) if owner(pod) == ONENTH else None

    prepared.fail(Section.MIGRATE_ALL)

    assert nodes.down == {CANARY}
    nodes.bring_up(CANARY)
    prepared.expect(KUBE_PROXY, KUBE_PROXY)


def test_a_migration_stops_if_an_earlier_node_has_gone_down(prepared: Reader) -> None:
    """Kubernetes notices a dead node only after the command has moved on to the next one."""
    nodes = prepared.nodes
    nodes.on_start = lambda node, pod: (
        nodes.take_down(CANARY) if (node, owner(pod)) == (OTHER, "onenth-rollback") else None
    )

    assert "unready agents" in prepared.fail(Section.MIGRATE_ALL)

    assert nodes.labels() == {CANARY: ONENTH, OTHER: None}


def test_rolling_back_a_dead_canary_lets_the_migration_continue(prepared: Reader) -> None:
    prepared.follow(Section.MIGRATE_CANARY)
    prepared.nodes.take_down(CANARY)
    assert "unready agents" in prepared.fail(Section.MIGRATE_ALL)

    prepared.fail(Section.ROLL_BACK_CANARY)  # only labels the node, because it is down
    prepared.fail(Section.MIGRATE_ALL)

    assert prepared.nodes.proxies() == {OTHER: ONENTH}


def test_a_node_that_is_down_delays_only_the_parking_of_kube_proxy(reader: Reader) -> None:
    add_kube_proxy(reader.nodes)
    reader.expect(KUBE_PROXY, KUBE_PROXY)
    reader.nodes.take_down(CANARY)
    reader.edits["kubectl .* rollout status .*"] = "true"  # this would wait for the node
    reader.follow(Section.INSTALL, Section.PATCH_KUBE_PROXY, Section.PASS_DOWN_NODE)
    until(lambda: "hostPort" in str(reader.nodes.pods(OTHER)))

    assert f"are down: {CANARY}." in reader.fail(Section.MAKE_DEFAULT)

    reader.nodes.bring_up(CANARY)
    reader.expect(KUBE_PROXY, ONENTH)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
def test_a_node_that_is_down_rolls_back_when_it_returns(migrated: Reader, shell: str) -> None:
    migrated.shell = shell
    migrated.nodes.take_down(CANARY)

    assert f"are down: {CANARY}." in migrated.fail(Section.UNINSTALL)

    migrated.nodes.bring_up(CANARY)
    migrated.expect(KUBE_PROXY, KUBE_PROXY)
