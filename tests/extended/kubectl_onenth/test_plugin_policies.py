"""Test which NetworkPolicies ``kubectl onenth explain`` names, and when it blames them.

Their rules aren't evaluated: only a probe can show a denial. The expected selections are worked out
from the API reference of NetworkPolicy.
"""

import pytest

from agent.diagnostics.probe.model import Fate, Origin, Outcome
from tests.support.kubectl_onenth.inspected_node import DENIED
from tests.support.kubectl_onenth.shop import (
    CONNECTING,
    FROM_CLIENT,
    Shop,
    accepts_only_from_own_node,
    policy,
    service,
)
from tests.support.objects import Object


def matching(key: str, operator: str, *values: str) -> Object:
    """Return a NetworkPolicy that selects pods with a single ``matchExpressions`` entry."""
    result = policy({})
    requirement = {"key": key, "operator": operator, "values": values}
    result["spec"]["podSelector"] = {"matchExpressions": [requirement]}
    return result


@pytest.mark.parametrize(
    ("candidate", "selects_server", "selects_client"),
    [
        (policy({}), True, False),
        (policy({"app": "db"}), False, False),
        (policy({}, "kube-system"), False, False),
        (policy({"app": "client"}, egress=[]), False, True),
        (policy({"app": "web"}, egress=[]), False, False),
        # Without policyTypes, a policy always covers ingress, and egress if it has such rules.
        (policy({}, policyTypes=None), True, False),
        (policy({}, policyTypes=None, egress=[{}]), True, True),
        (matching("app", "In", "db", "web"), True, False),
        (matching("app", "NotIn", "web"), False, False),
        (matching("tier", "NotIn", "front"), True, False),
        (matching("app", "Exists"), True, False),
        (matching("app", "DoesNotExist"), False, False),
    ],
)
def test_a_policy_is_a_note_if_it_selects_either_pod_in_the_right_direction(
    shop: Shop, candidate: Object, *, selects_server: bool, selects_client: bool
) -> None:
    assert shop.explain(f"svc/web {FROM_CLIENT}", *service(), candidate)[1] == 0
    assert ("/p selects the pods" in shop.output) == selects_server
    assert ("/p selects pod client" in shop.output) == selects_client


def test_a_denial_lists_the_policies_of_both_pods(shop: Shop) -> None:
    shop.firewall = lambda path, _: DENIED if path.destination.protocol == "tcp" else None
    egress = policy({"app": "client"}, egress=[])
    egress["metadata"]["name"] = "out"

    assert shop.explain(CONNECTING, *service(), policy({"app": "web"}), egress) == (
        "connections fail on node-1: denied by a NetworkPolicy; check shop/out, shop/p",
        1,
    )
    assert "NetworkPolicy shop/out selects pod client for egress." in shop.output
    assert "Policies see the pod's port 8080/TCP, not the Service's 80." in shop.output


@pytest.mark.parametrize("fate", [DENIED, None], ids=["traced", "silent"])
@pytest.mark.parametrize("forbidden", [set(), {"networkpolicies"}], ids=["listed", "forbidden"])
def test_a_denial_of_an_unnamed_client_is_no_failure(
    shop: Shop, fate: Fate | None, forbidden: set[str]
) -> None:
    shop.connect, shop.forbidden = accepts_only_from_own_node, forbidden
    shop.firewall = lambda *_: fate

    _, status = shop.explain("svc/web --connect", *service(), policy({}))

    assert ("may allow other clients" in shop.output, status) == (True, 0), shop.output


def test_a_pod_that_gets_through_passes_although_nodes_are_denied(shop: Shop) -> None:
    accepted = Fate(Outcome.ACCEPTED, "accepted")
    shop.connect = accepts_only_from_own_node
    shop.firewall = lambda path, _: accepted if path.source.origin is Origin.POD else DENIED

    assert shop.explain(CONNECTING, *service(), policy({})) == ("connections pass on node-1", 0)


def test_the_output_says_if_policies_are_forbidden(shop: Shop) -> None:
    shop.forbidden = {"networkpolicies"}

    assert shop.explain("svc/web", *service(), policy({}))[1] == 0
    assert "NetworkPolicies were not read: cannot list" in shop.output


def test_hostile_policies_neither_control_nor_flood_the_terminal(shop: Shop) -> None:
    hostile = [policy({}, ingress=[{"ports": 80}]) for _ in range(3000)]
    for number, each in enumerate(hostile):
        each["metadata"]["name"] = f"\x1b[2J{number}" * 50

    verdict, _ = shop.explain("svc/web", *service(), *hostile)

    assert verdict.startswith("the result depends on the client: NetworkPolicies")
    assert "".join(shop.lines).isprintable()
    assert len(shop.output) < 5000
