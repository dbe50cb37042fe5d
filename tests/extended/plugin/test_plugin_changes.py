"""Test ``kubectl onenth explain`` on a cluster that changes while the command is running.

The plugin reads the API objects and the nodes' rules at different times, so a rollout can make them
look inconsistent. It must not report such a transient state as a problem, but must still find real
problems.

By default, ``service()`` has the pods web-1 (10.64.0.1, on node-1) and web-2 (10.64.1.2, on
node-2). Any other pod web-N has the IP 10.64.1.N and runs on node-2. ``shop.change`` replaces the
API objects, and ``shop.sync`` replaces the nodes' rules. ``shop.explain`` returns the *verdict*
(the summary on the first output line) and the exit code.
"""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from tests.support.shop import (
    CONNECTING,
    FROM_CLIENT,
    NO_ANSWER,
    Shop,
    accepts_only_from_own_node,
    allowing,
    dns_service,
    headless,
    policy,
    server,
    service,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tests.support.objects import Object

RULES_PASS = "the rules let connections pass on all 2 nodes", 0
CONNECTIONS_PASS = "connections pass on all 2 nodes", 0
#: The Service after pod web-3 has replaced web-2 on node-2.
ROLLED_OUT = service(server(1), server(3))


def change_during(shop: Shop, argument: str, *others: Object) -> None:
    """Replace the API objects with ``others`` when a node runs a command containing ``argument``.

    The nodes' rules stay the same, as if the agents hadn't synced yet.
    """

    def change(_node: str, arguments: Sequence[str]) -> None:
        if argument in arguments:
            shop.change(*others)

    shop.before_command = change


def refusing(*prefixes: str) -> Callable[[str, str], Object]:
    """Return a function for ``shop.connect``, which decides the result of each test connection.

    A connection is refused if its ``ip:port`` starts with one of ``prefixes``, and otherwise
    accepted.
    """
    return lambda _, endpoint: {
        "result": "refused" if endpoint.startswith(prefixes) else "accepted"
    }


@pytest.mark.parametrize("kind", [service, headless])
def test_missing_route_to_a_deleted_pod_is_not_reported(
    shop: Shop, kind: Callable[..., list[Object]]
) -> None:
    shop.without_route = {"node-2": "10.64.1.2"}
    change_during(shop, "explain", *kind(server(1), server(3)))
    verdict, status = shop.explain("svc/web", *kind())
    assert (verdict.rpartition("; ")[2], status) == RULES_PASS


def test_terminating_pod_needs_no_route_even_if_its_endpoint_is_ready(shop: Shop) -> None:
    leaving = server(2)
    leaving["metadata"]["deletionTimestamp"] = "2026-01-31T12:00:00Z"
    shop.without_route = {"node-2": "10.64.1.2"}
    assert shop.explain("svc/web", *service(server(1), leaving)) == RULES_PASS


@pytest.mark.parametrize("ip", ["10.64.0.1", "10.64.1.2"], ids=["unchanged-pod", "other-node"])
def test_missing_route_that_a_rollout_cannot_explain_is_reported(shop: Shop, ip: str) -> None:
    shop.without_route = {"node-1": ip}
    change_during(shop, "explain", *ROLLED_OUT)
    verdict = f"connections fail on node-1: no route to {ip}"
    assert shop.explain("svc/web", *service()) == (verdict, 1)


def test_firewall_is_reported_even_if_all_pods_are_replaced(shop: Shop) -> None:
    shop.firewall = "-j DROP"
    change_during(shop, "explain", *service(server(3)))
    verdict = "connections fail on all 2 nodes: dropped by filter FORWARD rule 1"
    assert shop.explain("svc/web", *service()) == (verdict, 1)


def test_network_policy_is_reported_even_if_all_pods_are_replaced(shop: Shop) -> None:
    def roll_out(*_: object) -> None:
        shop.change(*service(server(3)), policy({}))
        shop.sync(*service(server(3)))

    shop.before_command = roll_out
    verdict = "NetworkPolicy shop/p allows no client on 8080/TCP"
    assert shop.explain("svc/web", *service(), policy({})) == (verdict, 1)


@pytest.mark.parametrize(
    "earlier", [ROLLED_OUT, service()[:1], []], ids=["other-pod", "no-endpoint", "no-service"]
)
def test_agents_get_time_to_sync_a_change_made_before_the_run(
    shop: Shop, earlier: list[Object]
) -> None:
    """Each node has stale rules on the plugin's first check, and current ones on the recheck."""
    versions = [earlier, earlier]
    shop.before_command = lambda *_: shop.sync(*(versions.pop() if versions else service()))
    assert shop.explain("svc/web", *service()) == RULES_PASS


def test_out_of_sync_agent_is_reported_even_during_a_rollout(shop: Shop) -> None:
    def roll_out(*_: object) -> None:
        shop.change(*ROLLED_OUT)
        shop.sync(*service(server(1), server(9)))

    shop.before_command = roll_out
    verdict, status = shop.explain("svc/web", *service())
    assert ("the rules have 10.64.1.9:8080, but the" in verdict, status) == (True, 1)


def test_pods_that_come_and_go_between_api_reads_are_not_reported(shop: Shop) -> None:
    """The rules include short-lived pods that the plugin never sees in the API.

    In the first check, both nodes have rules for web-8. In the recheck, they have rules for web-9
    instead, which node-2 has no route to.
    """
    numbers = [8, 8]
    shop.without_route = {"node-2": "10.64.1.9"}

    def sync_next_pod(*_: object) -> None:
        short_lived = server(numbers.pop() if numbers else 9)
        shop.sync(*service(server(1), server(2), short_lived))

    shop.before_command = sync_next_pod
    assert shop.explain("svc/web", *service()) == RULES_PASS


def test_network_policies_are_unchecked_if_the_rules_have_only_unknown_pods(shop: Shop) -> None:
    numbers = itertools.count(8)
    shop.before_command = lambda *_: shop.sync(*service(server(next(numbers))))
    verdict = "NetworkPolicies were not checked, because no packet has reached a known pod"
    assert shop.explain("svc/web", *service(), policy({})) == (verdict, 0)


def test_refusal_from_a_deleted_pod_is_not_reported(shop: Shop) -> None:
    shop.connect = refusing("10.64.1.2")
    change_during(shop, "--connect", *ROLLED_OUT)
    assert shop.explain("svc/web --connect", *service()) == CONNECTIONS_PASS


def test_refusal_from_a_pod_that_just_started_is_not_reported(shop: Shop) -> None:
    shop.connect = refusing("10.64.1.3")
    change_during(shop, "explain", *ROLLED_OUT)
    assert shop.explain("svc/web --connect", *service()) == CONNECTIONS_PASS


def test_refusal_from_a_restarting_container_is_not_reported(shop: Shop) -> None:
    """A restart explains a refused connection even if the pod's status is slow to show it.

    After the targetPort, 8080, refuses the connection, the plugin tries the Service's port, 80, on
    the same pod. Only at that point does the test add the restart to the pod's status.
    """
    restarted = server(2)
    restarted["status"]["containerStatuses"] = [{"ready": True, "restartCount": 1}]
    shop.connect = refusing("10.64.1.2")
    change_during(shop, "10.64.1.2:80/tcp", *service(server(1), restarted))
    assert shop.explain("svc/web --connect", *service()) == CONNECTIONS_PASS


def test_refusal_from_an_unchanged_pod_is_reported_during_a_rollout(shop: Shop) -> None:
    shop.connect = refusing("10.64.0.1")
    change_during(shop, "--connect", *ROLLED_OUT)
    verdict = "nothing listens on 8080/TCP in pod web-1"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 1)


def test_wrong_target_port_is_found_even_if_all_tested_pods_are_replaced(shop: Shop) -> None:
    shop.connect = refusing("10.64.1.2:8080", "10.64.1.3:8080")
    change_during(shop, "--connect", *service(server(3)))
    verdict = "targetPort is 8080, but the pods listen on 80"
    assert shop.explain("svc/web --connect", *service(server(2))) == (verdict, 1)


@pytest.mark.parametrize("has_exited", [False, True])
def test_broken_network_is_found_even_if_the_tested_pod_is_replaced(
    shop: Shop, *, has_exited: bool
) -> None:
    def connect(node: str, endpoint: str) -> Object:
        if has_exited and endpoint.startswith("10.64.1.2"):
            return {"result": "refused"}
        return accepts_only_from_own_node(node, endpoint)

    shop.connect = connect
    change_during(shop, "--connect", *service(server(3)))
    verdict = "pod web-3 is reachable from its own node, but not from node-1"
    assert shop.explain("svc/web --connect", *service(server(2))) == (verdict, 1)


def test_unanswered_query_to_a_deleted_dns_pod_is_not_reported(shop: Shop) -> None:
    def replace_server(_node: str, arguments: Sequence[str]) -> None:
        if "--resolve=web.shop.svc.cluster.local" in arguments:
            shop.dns = dns_service(server(254, "kube-system"))
            shop.change(*service())

    shop.query = NO_ANSWER | {"endpoint": "10.64.1.253:53"}
    shop.before_command = replace_server
    assert shop.explain(CONNECTING, *service()) == CONNECTIONS_PASS


@pytest.mark.parametrize(
    "before", [[], service()[:1], [*service(), policy({})]], ids=["service", "pods", "policy"]
)
def test_problem_fixed_during_the_run_is_not_reported(shop: Shop, before: list[Object]) -> None:
    def correct(*_: object) -> None:
        shop.change(*service())
        shop.sync(*service())

    shop.before_command = correct
    assert shop.explain("svc/web", *before) == RULES_PASS


def test_a_service_that_loses_all_pods_during_the_run_does_not_pass(shop: Shop) -> None:
    change_during(shop, "explain", service()[0])
    assert shop.explain("svc/web", *service()) == ("no pod matches the selector app=web", 1)


def test_result_is_inconclusive_if_a_network_policy_keeps_changing(shop: Shop) -> None:
    policies = (policy({}, ingress=[{"ports": [{"port": port}]}]) for port in itertools.count(1))
    shop.before_command = lambda *_: shop.change(*service(), next(policies))
    verdict = "inconclusive because NetworkPolicy shop/p changed during the check"
    assert shop.explain("svc/web", *service(), next(policies)) == (verdict, 0)


@pytest.mark.parametrize(
    "metadata", [{"labels": {"app": "friend"}}, {"name": "another"}], ids=["labelled", "deleted"]
)
def test_network_policy_denial_is_not_a_problem_if_the_client_pod_changes(
    shop: Shop, metadata: Object
) -> None:
    shop.before_command = lambda *_: shop.client["metadata"].update(metadata)
    assert shop.explain(f"svc/web {FROM_CLIENT}", *service(), allowing(app="friend"))[1] == 0


def test_a_node_that_becomes_ready_is_checked_again(shop: Shop) -> None:
    """node-2 starts out NotReady with a route missing, and recovers mid-run.

    The recovery is triggered by the plugin's second command on node-1.
    """
    commands = []

    def start(node: str, _arguments: Sequence[str]) -> None:
        commands.append(node)
        if commands.count("node-1") == 2:
            shop.nodes[1].is_node_ready, shop.without_route = True, {}
            shop.change(*service())

    shop.nodes[1].is_node_ready, shop.without_route = False, {"node-2": "10.64.0.1"}
    shop.before_command = start
    assert shop.explain("svc/web", *service()) == RULES_PASS


def test_node_that_gains_a_local_endpoint_is_checked_again(shop: Shop) -> None:
    """The first check sees node-1's rules from before its only local pod, web-1, started."""
    before = service(server(2), internalTrafficPolicy="Local")
    after = service(internalTrafficPolicy="Local")
    versions = [before]

    def start_pod(*_: object) -> None:
        shop.change(*after)
        shop.sync(*(versions.pop() if versions else after))

    shop.before_command = start_pod
    verdict = "the rules let connections pass on node-1"
    assert shop.explain("svc/web --node=node-1 --from=pod", *before) == (verdict, 0)


@pytest.mark.parametrize(
    ("new_port", "verdict"),
    [
        (None, "targetPort 8080 is not declared in pod web-2, only 9000"),
        (9000, "targetPort 8080 is not declared in pod web-3, only 9000"),
        (8080, RULES_PASS[0]),
    ],
    ids=["no-successor", "same-port", "corrected-port"],
)
def test_target_port_is_compared_with_the_pods_still_serving_after_a_deletion(
    shop: Shop, new_port: int | None, verdict: str
) -> None:
    def pod_declaring_port(number: int, port: int) -> Object:
        pod = server(number)
        pod["spec"]["containers"] = [{"name": "web", "ports": [{"containerPort": port}]}]
        return pod

    leaving = pod_declaring_port(2, 9000)
    leaving["metadata"]["deletionTimestamp"] = "2026-01-31T12:00:00Z"
    successors = [pod_declaring_port(3, new_port)] if new_port else []
    change_during(shop, "explain", *service(leaving, *successors))
    first_line, _ = shop.explain("svc/web", *service(pod_declaring_port(2, 9000)))
    assert first_line.partition(";")[0] == verdict


@pytest.mark.parametrize(("period", "seconds"), [(None, 2), (-5, 2), (10, 11), (1e9, 16)])
def test_wait_before_a_recheck_follows_min_sync_period_within_limits(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, period: float | None, seconds: float
) -> None:
    """The plugin waits for the agent's ``minSyncPeriod``, clamped to 1-15 s, plus one second."""
    sleeps: list[float] = []
    monkeypatch.setattr("agent.diagnostics.checks.stability.SETTLE_SECONDS", 2)
    monkeypatch.setattr(
        "agent.diagnostics.checks.stability.time", SimpleNamespace(sleep=sleeps.append)
    )
    shop.trace_fields = {"node-2": {"min_sync_period": period}}
    shop.before_command = lambda *_: shop.sync(*(service() if sleeps else ROLLED_OUT))
    assert (shop.explain("svc/web", *service()), sleeps) == (RULES_PASS, [seconds])
