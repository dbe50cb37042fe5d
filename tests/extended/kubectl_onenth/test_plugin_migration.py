"""During a migration, the nodes that still run kube-proxy are shown as that."""

import json

import pytest

from tests.support.kubectl_onenth.exec_cluster import FakeNode, pod
from tests.support.kubectl_onenth.plugin import (
    agent_status,
    connections,
    kubectl_onenth,
    printing,
    web_objects,
    with_rules,
)
from tests.support.kubectl_onenth.shop import CONNECTING, dns_service, server, service

ON_NODE_2 = "on node-2, Services are handled by kube-proxy"


def kube_proxy(node, *, label="k8s-app", namespace="kube-system", is_ready=True):
    proxy = pod(f"kube-proxy-{node}", node, "192.0.2.11", namespace=namespace)
    proxy["metadata"]["labels"] = {label: "kube-proxy"}
    proxy["status"]["containerStatuses"] = [{"name": "kube-proxy", "ready": is_ready}]
    return proxy


@pytest.mark.parametrize(
    ("command", "agent"),
    [
        ("status", printing(agent_status())),
        ("verify", with_rules()),
        ("top svc/web", printing({"rows": [connections()]})),
    ],
)
def test_a_node_with_kube_proxy_is_named_and_fails_nothing(cluster, command, agent):
    nodes = [FakeNode("node-1", agent), FakeNode("node-2", None)]
    cluster.reset(nodes, kube_proxy("node-2"), *web_objects())

    result = kubectl_onenth(cluster, *command.split())

    assert result.stdout.splitlines()[0].endswith("; kube-proxy serves node-2")
    assert "node-2: Services are handled by kube-proxy" in result.stdout
    assert result.exit_code == 0


@pytest.mark.parametrize(
    ("proxy", "health"),
    [
        (kube_proxy("b", label="component"), "KubeProxy"),
        (kube_proxy("b", is_ready=False), "NoAgent"),
        (kube_proxy("b", namespace="shop"), "NoAgent"),
        (kube_proxy("a"), "NoAgent"),
    ],
    ids=["static pod", "not ready", "a tenant's pod", "on another node"],
)
def test_only_a_ready_kube_proxy_of_the_cluster_serves_a_node(cluster, proxy, health):
    cluster.reset([FakeNode("a", printing(agent_status())), FakeNode("b", None)], proxy)

    rows = json.loads(kubectl_onenth(cluster, "status", "-o", "json").stdout)["nodes"]

    assert {row["node"]: row["health"] for row in rows} == {"a": "Healthy", "b": health}


def test_verifying_only_nodes_with_kube_proxy_is_no_pass(cluster):
    cluster.reset([FakeNode("a", with_rules()), FakeNode("b", None)], kube_proxy("b"))

    assert kubectl_onenth(cluster, "verify", "--node=b").exit_code == 2


@pytest.mark.parametrize(
    ("options", "verdict"),
    [
        ("", f"{ON_NODE_2}; otherwise the rules are up to date"),
        ("--connect", f"{ON_NODE_2}; otherwise connections pass"),
        ("--connect --from=pod/client", "connections pass on node-1"),
    ],
)
def test_explain_answers_for_the_nodes_that_have_an_agent(shop, options, verdict):
    shop.nodes[1].run = None
    shop.dns = dns_service(server(1, "kube-system"))

    assert shop.explain(f"svc/web {options}", *service(), kube_proxy("node-2")) == (verdict, 0)


def test_explain_cannot_test_a_client_on_a_node_with_kube_proxy(shop):
    shop.nodes[0].run = None

    verdict, status = shop.explain(CONNECTING, *service(), kube_proxy("node-1"))

    cause = "on node-1, Services are handled by kube-proxy"
    assert (verdict.startswith(f"pod client could not be tested: {cause}"), status) == (True, 2)
