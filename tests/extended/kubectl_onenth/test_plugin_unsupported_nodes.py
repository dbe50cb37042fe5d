"""Nodes that the DaemonSet skips on purpose, such as Fargate nodes, aren't reported as broken."""

import json

import pytest

from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, RunCommand
from tests.support.kubectl_onenth.plugin import (
    agent_status,
    connections,
    kubectl_onenth,
    printing,
    web_objects,
    with_rules,
)
from tests.support.kubectl_onenth.shop import CONNECTING, FROM_CLIENT, NODE_PORT, Shop, service
from tests.support.node_types import SUPPORTED, UNSUPPORTED


def nodes_without_agents(labels_by_name: dict[str, dict[str, str]]) -> list[FakeNode]:
    return [FakeNode(name, None, labels=labels) for name, labels in labels_by_name.items()]


def make_fargate(node: FakeNode) -> None:
    """Remove the node's agent, and give it the labels of an EKS Fargate node."""
    node.run = None
    node.labels = UNSUPPORTED["fargate"]


@pytest.mark.parametrize(
    ("command", "agent"),
    [
        ("status", printing(agent_status())),
        ("verify", with_rules()),
        ("top svc/web", printing({"rows": [connections()]})),
        ("explain svc/web", with_rules()),
    ],
)
def test_unsupported_nodes_are_skipped(
    cluster: ExecCluster, command: str, agent: RunCommand
) -> None:
    nodes = [
        FakeNode("node-1", agent),
        FakeNode("node-2", agent),
        *nodes_without_agents(UNSUPPORTED),
    ]
    cluster.reset(nodes, *web_objects())
    result = kubectl_onenth(cluster, *command.split(), "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["unchecked"]) == (0, [])


def test_supported_nodes_still_need_an_agent(cluster: ExecCluster) -> None:
    cluster.reset(
        [FakeNode("node-1", with_rules()), *nodes_without_agents(SUPPORTED | UNSUPPORTED)]
    )
    (group,) = json.loads(kubectl_onenth(cluster, "verify", "-o", "json").stdout)["unchecked"]
    assert (group["cause"], group["nodes"]) == ("NoAgent", sorted(SUPPORTED))


def test_an_agent_is_checked_regardless_of_node_labels(cluster: ExecCluster) -> None:
    agent = printing(agent_status())
    cluster.reset([FakeNode("a", agent), FakeNode("b", agent, labels=UNSUPPORTED["eks-auto"])])
    assert kubectl_onenth(cluster, "status").stdout.startswith("healthy on all 2 nodes")


@pytest.mark.parametrize("selection", ["--node=node-1 --node=fargate", "-l type=virtual-kubelet"])
def test_an_explicitly_selected_node_gets_a_reason(cluster: ExecCluster, selection: str) -> None:
    cluster.reset([FakeNode("node-1", with_rules()), *nodes_without_agents(UNSUPPORTED)])
    result = kubectl_onenth(cluster, "verify", *selection.split(), "-o", "json")
    assert [group["cause"] for group in json.loads(result.stdout)["unchecked"]] == ["Unsupported"]


@pytest.mark.parametrize("arguments", ["svc/web", "svc/web --connect", CONNECTING, "10.96.0.1:80"])
def test_an_endpoint_on_fargate_is_not_a_problem(shop: Shop, arguments: str) -> None:
    make_fargate(shop.nodes[1])
    _, exit_code = shop.explain(f"{arguments} -o wide", *service(**NODE_PORT))
    assert exit_code == 0, shop.output


def test_an_unreachable_endpoint_on_fargate_is_a_failure(shop: Shop) -> None:
    make_fargate(shop.nodes[1])
    shop.connect = lambda _, to: "no answer" if to == "10.64.1.2:8080" else "accepted"
    verdict = "connections fail on node-1: no reply from pod web-2"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 1)


def test_a_client_on_fargate_cannot_be_checked(shop: Shop) -> None:
    make_fargate(shop.nodes[0])
    verdict = "on node-1, Services are not handled by onenth"
    assert shop.explain(f"svc/web {FROM_CLIENT}", *service()) == (verdict, 2)
