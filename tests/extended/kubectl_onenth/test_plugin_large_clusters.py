"""Test that the plugin reads and asks no more of a large cluster than it needs."""

import json
from collections.abc import Callable

import pytest

from kubectl_onenth.terminal import Terminal
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, pod
from tests.support.kubectl_onenth.plugin import (
    healthy_nodes,
    kubectl_onenth,
    printing,
    web_objects,
)

COMMANDS = pytest.mark.parametrize("command", ["explain", "top"])


def nodes_for(command: str, count: int) -> list[FakeNode]:
    nodes = healthy_nodes(count)
    if command == "top":
        return [FakeNode(node.name, printing({"rows": []})) for node in nodes]
    return nodes


def asked(cluster: ExecCluster) -> set[str]:
    return {node for node, _ in cluster.commands}


@COMMANDS
def test_a_large_cluster_is_sampled_and_the_first_line_says_so(
    cluster: ExecCluster, command: str
) -> None:
    cluster.reset(nodes_for(command, 1000), *web_objects())

    result = kubectl_onenth(cluster, command, "svc/web")

    assert result.stdout.splitlines()[0].endswith("(a sample of 100 of 1,000 nodes)")
    assert (result.exit_code, len(asked(cluster))) == (0, 100)


@COMMANDS
def test_the_sample_has_the_endpoints_nodes_unready_agents_and_each_zone(
    cluster: ExecCluster, command: str
) -> None:
    nodes = nodes_for(command, 1000)
    nodes[499].is_ready = False
    nodes[699].labels = {"topology.kubernetes.io/zone": "small"}
    cluster.reset(nodes, *web_objects())

    sample = json.loads(kubectl_onenth(cluster, command, "svc/web", "-o", "json").stdout)["sample"]

    assert asked(cluster) >= {"node-1", "node-2", "node-500", "node-700"}
    assert (set(sample["nodes"]), sample["total"]) == (asked(cluster), 1000)


@COMMANDS
@pytest.mark.parametrize(("count", "options"), [(100, ()), (101, ("--all-nodes",))])
def test_every_node_is_asked_in_a_small_cluster_or_on_request(
    cluster: ExecCluster, command: str, count: int, options: tuple[str, ...]
) -> None:
    cluster.reset(nodes_for(command, count), *web_objects())

    result = kubectl_onenth(cluster, command, "svc/web", "-o", "json", *options)

    assert (json.loads(result.stdout)["sample"], len(asked(cluster))) == (None, count)


def test_a_named_clients_node_is_asked_in_a_large_cluster(cluster: ExecCluster) -> None:
    cluster.reset(healthy_nodes(1000), *web_objects(), pod("client", "node-777", "10.64.7.7"))

    kubectl_onenth(cluster, "explain", "svc/web", "--from", "pod/client")

    assert asked(cluster) == {"node-777"}


@pytest.mark.parametrize(
    "command", ["top svc/web", "explain svc/web", "explain svc/web --connect", "verify"]
)
def test_naming_a_node_lists_no_other_nodes(cluster: ExecCluster, command: str) -> None:
    cluster.reset(nodes_for(command.split(maxsplit=1)[0], 20), *web_objects())

    result = kubectl_onenth(cluster, *command.split(), "--node", "node-7")

    assert result.exit_code == 0
    assert "nodes" not in cluster.unfiltered


def test_top_lists_nodes_and_pods_once_for_several_refreshes(
    cluster: ExecCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refresh(_self: Terminal, measure: Callable[[], object], _interval: float) -> None:
        for _ in range(3):
            measure()

    monkeypatch.setattr(Terminal, "can_refresh", True)
    monkeypatch.setattr(Terminal, "refresh", refresh)
    cluster.reset(nodes_for("top", 2), *web_objects())

    kubectl_onenth(cluster, "top", "svc/web")

    assert sum(arguments[0] == "top" for _, arguments in cluster.commands) == 6
    assert (cluster.unfiltered.count("nodes"), cluster.unfiltered.count("pods")) == (1, 1)
