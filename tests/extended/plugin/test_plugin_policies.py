"""``kubectl onenth explain`` evaluates NetworkPolicies as Kubernetes defines them.

The expected values are worked out from the API reference of NetworkPolicy.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from kubectl_onenth.objects.network_policies import (
    Direction,
    NamespaceObject,
    NetworkPolicy,
    Party,
    Policies,
)
from kubectl_onenth.objects.pod_object import PodObject
from tests.support.fakes.exec_cluster import pod
from tests.support.plugin import healthy_nodes, kubectl_onenth, web_objects

if TYPE_CHECKING:
    from tests.support.fakes.exec_cluster import ExecCluster
    from tests.support.objects import Object

TEAMS = {"shop": {"team": "sales"}, "tools": {"team": "platform"}, "sandbox": {}}
#: Each pod's namespace, "tier" label and IP. Every pod also gets a port named "api", which is 8443
#: on the pod "cart" and 3000 on the others.
PODS = {
    "cart": ("shop", "backend", "10.64.1.10"),
    "storefront": ("shop", "frontend", "10.64.1.20"),
    "stock": ("shop", "backend", "10.64.2.10"),
    "wiki": ("tools", "frontend", "10.64.2.20"),
    "trial": ("sandbox", "backend", "10.64.3.10"),
}
IN_SHOP = "storefront stock"
OTHERS = "storefront stock wiki trial outside"


def party(name: str) -> Party:
    """Return one end of a connection: a pod from ``PODS``, or an external IP for "outside"."""
    if name == "outside":
        return Party("192.0.2.1")
    namespace, tier, address = PODS[name]
    obj = pod(name, "node", address, namespace=namespace)
    obj["metadata"]["labels"] = {"tier": tier}
    ports = [{"name": "api", "containerPort": 8443 if name == "cart" else 3000}]
    obj["spec"]["containers"] = [{"ports": ports}]
    return Party(address, msgspec.convert(obj, PodObject))


def policy(namespace: str = "shop", **spec: Any) -> Object:
    """Return a NetworkPolicy named ``p``, which by default selects all pods in its namespace."""
    metadata = {"namespace": namespace, "name": "p"}
    return {"kind": "NetworkPolicy", "metadata": metadata, "spec": {"podSelector": {}, **spec}}


def allowed_peers(direction: Direction, *policies: Object) -> str:
    """Return the space-separated names in ``OTHERS`` that are allowed peers of the pod "cart".

    For ingress, each peer connects to TCP port 8443 on cart. For egress, cart connects to that port
    on each peer.
    """
    labeled = [{"metadata": {"name": name, "labels": labels}} for name, labels in TEAMS.items()]
    known = Policies(
        msgspec.convert(policies, list[NetworkPolicy]),
        msgspec.convert(labeled, list[NamespaceObject]),
    )
    step = 1 if direction is Direction.EGRESS else -1
    pairs = {name: [party("cart"), party(name)][::step] for name in OTHERS.split()}
    return " ".join(n for n, (a, b) in pairs.items() if known.allows(direction, a, b, 8443, "tcp"))


def pods(**labels: str) -> Object:
    return {"podSelector": {"matchLabels": labels}}


def namespaces(**labels: str) -> Object:
    return {"namespaceSelector": {"matchLabels": labels}}


def ip_block(cidr: str, *exceptions: str) -> Object:
    return {"ipBlock": {"cidr": cidr, "except": exceptions} if exceptions else {"cidr": cidr}}


def namespaces_matching(key: str, operator: str, *values: str) -> Object:
    """Return a peer that selects namespaces with a single ``matchExpressions`` entry."""
    requirement = {"key": key, "operator": operator, "values": values}
    return {"namespaceSelector": {"matchExpressions": [requirement]}}


@pytest.mark.parametrize(
    ("direction", "key"), [(Direction.INGRESS, "from"), (Direction.EGRESS, "to")]
)
@pytest.mark.parametrize(
    ("peers", "expected"),
    [
        ([], OTHERS),
        # Without a namespace selector, a peer only matches pods in the policy's namespace.
        ([pods(tier="frontend")], "storefront"),
        ([pods()], IN_SHOP),
        # Selectors within a peer are ANDed, while separate peers are ORed.
        ([namespaces() | pods(tier="backend")], "stock trial"),
        ([namespaces(team="platform") | pods(tier="backend")], ""),
        ([namespaces(team="platform"), pods(tier="backend")], "stock wiki"),
        ([namespaces()], "storefront stock wiki trial"),
        # The "sandbox" namespace has no "team" label.
        ([namespaces_matching("team", "Exists")], "storefront stock wiki"),
        ([namespaces_matching("team", "DoesNotExist")], "trial"),
        ([namespaces_matching("team", "In", "legal", "platform")], "wiki"),
        ([namespaces_matching("team", "NotIn", "sales")], "wiki trial"),
        # An "except" entry applies only to its own ipBlock.
        ([ip_block("0.0.0.0/0", "10.64.2.0/23")], "storefront outside"),
        ([ip_block("10.64.2.0/23", "10.64.2.0/24"), ip_block("10.64.2.16/28")], "wiki trial"),
        ([ip_block("::/0"), ip_block("invalid")], ""),
    ],
)
def test_a_rule_allows_exactly_the_peers_that_it_selects(
    direction: Direction, key: str, peers: list[Object], expected: str
) -> None:
    rules = {direction.value.lower(): [{key: peers}]}

    assert (
        allowed_peers(direction, policy("shop", policyTypes=[direction.value], **rules)) == expected
    )


@pytest.mark.parametrize(
    ("port", "is_allowed"),
    [
        ({"protocol": "TCP"}, True),
        ({"port": "api"}, True),
        ({"port": 8443}, True),
        ({"port": 8000, "endPort": 8443}, True),
        ({"port": 8443, "endPort": 9000}, True),
        ({"port": "admin"}, False),
        ({"port": 443}, False),
        ({"port": 8000, "endPort": 8442}, False),
        ({"port": 8443, "protocol": "UDP"}, False),
        ({"port": 8443, "protocol": "SCTP"}, False),
    ],
)
def test_rule_ports_are_matched_against_the_destination_port(
    port: Object, *, is_allowed: bool
) -> None:
    result = allowed_peers(Direction.INGRESS, policy(ingress=[{"ports": [port]}]))

    assert result == (OTHERS if is_allowed else "")


def test_a_named_egress_port_is_resolved_on_the_destination_pod() -> None:
    """The port name "api" means 8443 only on the client. On the destination pods, it means 3000."""
    assert allowed_peers(Direction.EGRESS, policy(egress=[{"ports": [{"port": "api"}]}])) == ""


@pytest.mark.parametrize(
    ("policies", "ingress", "egress"),
    [
        ([policy()], "", OTHERS),
        ([policy("tools")], OTHERS, OTHERS),
        ([policy(**pods(tier="frontend"))], OTHERS, OTHERS),
        ([policy(egress=[{"to": [pods()]}])], "", IN_SHOP),
        ([policy(policyTypes=["Egress"])], OTHERS, ""),
        ([policy(policyTypes=["Ingress"], egress=[{"to": [pods()]}])], "", OTHERS),
        ([policy(), policy(ingress=[{}])], OTHERS, OTHERS),
        ([policy(ingress=[{"from": [pods()]}, {"ports": [{"port": 443}]}])], IN_SHOP, OTHERS),
    ],
)
def test_policies_isolate_the_selected_pods_and_are_additive(
    policies: list[Object], ingress: str, egress: str
) -> None:
    assert [allowed_peers(direction, *policies) for direction in Direction] == [ingress, egress]


def web_with(*others: Object, **spec: Any) -> list[Object]:
    """Return the Service shop/web, its EndpointSlice, its pod web-3 on node-2, and ``others``."""
    return [*web_objects(**spec), pod("web-3", "node-2", "10.64.1.3"), *others]


@pytest.mark.parametrize("resource", ["networkpolicies", "namespaces"])
def test_without_permission_the_first_line_says_that_policies_were_not_checked(
    cluster: ExecCluster, resource: str
) -> None:
    cluster.reset(healthy_nodes(2), *web_with(policy("shop")))
    cluster.forbidden = {resource}

    result = kubectl_onenth(cluster, "explain", "svc/web")

    assert result.stdout.startswith("shop/web: NetworkPolicies were not checked; otherwise")
    assert result.exit_code == 0


@pytest.mark.parametrize(("node", "status"), [("node-2", 0), ("node-1", 1)])
def test_only_the_node_hosting_a_pod_bypasses_a_deny_all_policy(
    cluster: ExecCluster, node: str, status: int
) -> None:
    """Kubernetes always lets a node reach its own pods, and pod web-3 runs on node-2."""
    cluster.reset(healthy_nodes(2), *web_with(policy("shop")))

    result = kubectl_onenth(cluster, "explain", "svc/web", "--from=node", f"--node={node}")

    assert result.exit_code == status


def test_a_hostile_policy_neither_controls_nor_floods_the_terminal(cluster: ExecCluster) -> None:
    """One policy has 3,000 peers with ANSI escape codes. The other has a non-list ``ports``."""
    peers = [pods(app=f"\x1b[2J{number}" * 50) for number in range(3000)]
    hostile = policy("shop", ingress=[{"from": peers}]), policy("shop", ingress=[{"ports": 80}])
    cluster.reset(healthy_nodes(2), *web_with(*hostile))

    result = kubectl_onenth(cluster, "explain", "svc/web")

    assert result.stdout.startswith("shop/web: NetworkPolicy shop/p allows only pods with app=")
    assert result.stdout.replace("\n", "").isprintable()
    assert len(result.stdout) < 5000


@pytest.mark.parametrize(("target", "status"), [("web", 0), ("web:http", 0), ("web:metrics", 1)])
def test_a_denied_port_alongside_an_allowed_one_fails_only_if_targeted(
    cluster: ExecCluster, target: str, status: int
) -> None:
    """Denying only the metrics port may be deliberate, so only ``explain web:metrics`` fails.

    The Service is headless so that it needs no proxy rules. Otherwise, ``explain`` would fail for
    an unrelated reason: the fake nodes have no rules for the metrics port.
    """
    rule = {"ports": [{"port": 80}]}
    items = web_with(policy("shop", ingress=[rule]), clusterIP="None", clusterIPs=["None"])
    items[0]["spec"]["ports"].append({"name": "metrics", "port": 9090})
    cluster.reset(healthy_nodes(2), *items)

    assert kubectl_onenth(cluster, "explain", target).exit_code == status
