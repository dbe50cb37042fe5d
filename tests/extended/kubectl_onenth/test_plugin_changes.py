"""Test ``kubectl onenth explain`` on a cluster that changes while the command is running.

The plugin reads the API objects and the nodes' rules at different times, so a rollout can make them
look inconsistent. It must not report such a transient state as a problem, but must still find real
problems.

By default, ``service()`` has the pods web-1 (10.64.0.1, on node-1) and web-2 (10.64.1.2, on
node-2). Any other pod web-N has the IP 10.64.1.N and runs on node-2. ``shop.change`` replaces the
API objects, and ``shop.sync`` replaces the nodes' rules. ``shop.explain`` returns the *verdict*
(the summary on the first output line) and the exit code.
"""

from collections.abc import Callable

import pytest

from agent.diagnostics.node_report import NodeRequest
from tests.support.kubectl_onenth.inspected_node import DENIED, DROPPED
from tests.support.kubectl_onenth.shop import (
    CONNECTING,
    CONNECTIONS_PASS,
    UP_TO_DATE,
    Shop,
    accepts_only_from_own_node,
    dns_service,
    headless,
    policy,
    refusing,
    server,
    service,
)
from tests.support.objects import Object

#: The Service after pod web-3 has replaced web-2 on node-2.
ROLLED_OUT = service(server(1), server(3))
ROLLOUT = "a rollout or scale-down is in progress"
CHANGED = "the Service, its pods or its policies changed during the check"


def roll_out(shop: Shop, *others: Object) -> None:
    """Replace the API objects with ``others`` in the first round, and the rules in the second.

    That is what the plugin's pause between the rounds is meant to wait for.
    """

    def change(_node: str, request: NodeRequest) -> None:
        shop.change(*others)
        if request.delay is not None:
            shop.sync(*others)

    shop.before_request = change


@pytest.mark.parametrize("kind", [service, headless])
def test_missing_route_to_a_deleted_pod_is_not_reported(
    shop: Shop, kind: Callable[..., list[Object]]
) -> None:
    """Each round catches the node while it deletes a different pod."""

    def delete_pod(_node: str, request: NodeRequest) -> None:
        shop.without_route = {"node-2": "10.64.1.2" if request.delay is None else "10.64.1.3"}

    shop.before_request = delete_pod
    assert shop.explain("svc/web", *kind(server(2), server(3)))[1] == 0


def test_missing_route_to_an_unchanged_pod_is_reported_during_a_rollout(shop: Shop) -> None:
    shop.without_route = {"node-1": "10.64.0.1"}
    roll_out(shop, *ROLLED_OUT)
    verdict = "connections fail on node-1: no route to 10.64.0.1"
    assert shop.explain("svc/web", *service()) == (verdict, 1)


def test_firewall_is_reported_even_if_all_pods_are_replaced(shop: Shop) -> None:
    shop.firewall = lambda *_: DROPPED
    roll_out(shop, *service(server(3)))
    verdict = "connections fail on all 2 nodes: dropped by filter FORWARD rule 1"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 1)


def test_network_policy_is_reported_even_if_all_pods_are_replaced(shop: Shop) -> None:
    shop.firewall = lambda path, _: DENIED if path.destination.protocol == "tcp" else None
    roll_out(shop, *service(server(3)), policy({}))
    verdict = "connections fail on node-1: denied by a NetworkPolicy; check shop/p"
    assert shop.explain(CONNECTING, *service(), policy({})) == (verdict, 1)


@pytest.mark.parametrize(
    "earlier", [ROLLED_OUT, service()[:1], []], ids=["other-pod", "no-endpoint", "no-service"]
)
def test_agents_get_time_to_sync_a_change_made_before_the_run(
    shop: Shop, earlier: list[Object]
) -> None:
    """Each node has stale rules on the plugin's first check, and current ones on the recheck."""
    versions = [earlier, earlier]
    shop.before_request = lambda *_: shop.sync(*(versions.pop() if versions else service()))
    assert shop.explain("svc/web", *service()) == UP_TO_DATE


def test_out_of_sync_agent_is_reported_even_during_a_rollout(shop: Shop) -> None:
    def change(*_: object) -> None:
        shop.change(*ROLLED_OUT)
        shop.sync(*service(server(1), server(9)))

    shop.before_request = change
    verdict, status = shop.explain("svc/web", *service())
    assert ("the rules have 10.64.1.9:8080, but the" in verdict, status) == (True, 1)


def test_pod_that_lives_only_as_long_as_both_rounds_is_not_reported(shop: Shop) -> None:
    """In back-to-back rollouts, the last pod of one is the first that the next one deletes."""
    with_short_lived_pod = service(server(1), server(2), server(8))

    def change(_node: str, request: NodeRequest) -> None:
        shop.sync(*with_short_lived_pod)
        shop.change(*(with_short_lived_pod if request.delay is None else service()))

    shop.before_request = change
    assert shop.explain("svc/web", *service()) == UP_TO_DATE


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

    shop.before_request = sync_next_pod
    assert shop.explain("svc/web", *service()) == UP_TO_DATE


def test_refusal_from_a_deleted_pod_is_not_a_failure(shop: Shop) -> None:
    shop.connect = refusing("10.64.1.2")
    roll_out(shop, *ROLLED_OUT)
    verdict, status = shop.explain("svc/web --connect", *service())
    assert (verdict.startswith(ROLLOUT), status) == (True, 0)


@pytest.mark.parametrize("is_still_in_rules", [True, False])
def test_an_endpoint_that_only_the_second_round_meets_is_not_foreign(
    shop: Shop, *, is_still_in_rules: bool
) -> None:
    """web-2 refuses, web-3 replaces it, and web-4 replaces that before the objects are read."""

    def replace_pods(_node: str, request: NodeRequest) -> None:
        if request.delay is not None:
            shop.sync(*service(server(3)))
            shop.change(*service(server(4)))
            shop.report_fields = {} if is_still_in_rules else {"node-1": {"rules": {}}}

    shop.connect = refusing("10.64.1.2")
    shop.before_request = replace_pods
    verdict, status = shop.explain(CONNECTING, *service(server(2)))
    assert (verdict.startswith(ROLLOUT), status) == (True, 0), shop.output


def test_a_pod_that_stops_before_the_slices_show_it_is_not_a_failure(shop: Shop) -> None:
    stopping = server(2)
    stopping["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    shop.connect = refusing("10.64.1.2")
    assert shop.explain("svc/web --connect", *service(server(1), stopping))[1] == 0


def test_a_sample_pod_that_is_deleted_in_mid_run_is_not_a_failure(shop: Shop) -> None:
    """Without --from, web-2 is the only pod on node-2, so that node's probes are sent as it."""
    shop.firewall = lambda path, _: DROPPED if path.source.ip == "10.64.1.2" else None
    roll_out(shop, *ROLLED_OUT)
    assert shop.explain("svc/web --connect", *service())[1] == 0


def test_refusal_that_does_not_recur_is_only_a_caveat(shop: Shop) -> None:
    def restart(_node: str, request: NodeRequest) -> None:
        shop.connect = refusing("10.64.1.2") if request.delay is None else refusing()

    shop.before_request = restart
    assert shop.explain("svc/web --connect", *service()) == CONNECTIONS_PASS
    assert "A failure did not recur" in shop.output


def test_refusal_from_an_unchanged_pod_is_reported_during_a_rollout(shop: Shop) -> None:
    shop.connect = refusing("10.64.0.1")
    roll_out(shop, *ROLLED_OUT)
    verdict = "nothing listens on 8080/TCP in pod web-1"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 1)


def test_refusals_are_reported_even_if_all_tested_pods_are_replaced(shop: Shop) -> None:
    shop.connect = refusing("10.64.1.2:8080", "10.64.1.3:8080")
    roll_out(shop, *service(server(3)))
    verdict = "connections fail on all 2 nodes: refused by pod web-3"
    assert shop.explain("svc/web --connect", *service(server(2))) == (verdict, 1)


def test_broken_network_is_found_even_if_the_tested_pod_is_replaced(shop: Shop) -> None:
    shop.connect = accepts_only_from_own_node
    roll_out(shop, *service(server(3)))
    verdict = "connections fail on node-1: no reply from pod web-3"
    assert shop.explain("svc/web --connect", *service(server(2))) == (verdict, 1)


def test_unanswered_query_to_a_deleted_dns_pod_is_not_reported(shop: Shop) -> None:
    def replace_server(_node: str, request: NodeRequest) -> None:
        shop.dns = dns_service(server(254, "kube-system"))
        shop.change(*service())
        if request.delay is not None:
            shop.sync(*service())

    shop.answer = None
    shop.before_request = replace_server
    assert shop.explain(CONNECTING, *service()) == ("connections pass on node-1", 0)


def test_problem_fixed_during_the_run_is_reported_as_past(shop: Shop) -> None:
    def correct(*_: object) -> None:
        shop.change(*service())
        shop.sync(*service())

    shop.before_request = correct
    past = "until a moment ago, no pod matches the selector app=web"
    result = shop.explain("svc/web --connect", *service()[:1])
    assert result == (f"{past}; otherwise connections pass", 0)


def test_a_service_that_is_recreated_with_another_ip_is_checked_again(shop: Shop) -> None:
    """The probes that were planned for the old IP find no rules."""

    def recreate(*_: object) -> None:
        shop.change(*service(ip="10.96.0.2"))
        shop.sync(*service(ip="10.96.0.2"))

    shop.before_request = recreate
    assert shop.explain("svc/web --connect", *service()) == (
        f"{CHANGED}; otherwise connections pass",
        0,
    )


def test_the_network_is_not_blamed_for_a_policy_that_is_deleted_at_the_end(shop: Shop) -> None:
    def delete_policy(_node: str, request: NodeRequest) -> None:
        if request.delay is not None:
            shop.change(*service())
        elif any(earlier.delay is not None for _, earlier in shop.requests):
            shop.connect = refusing()

    shop.connect = accepts_only_from_own_node
    shop.before_request = delete_policy
    result = shop.explain(CONNECTING, *service(), policy({}))
    assert result == (f"{CHANGED}; otherwise connections pass", 0)


def test_a_service_that_keeps_changing_is_untested(shop: Shop) -> None:
    def recreate(*_: object) -> None:
        web = service(ip=f"10.96.1.{len(shop.requests)}")
        shop.change(*web)
        shop.sync(*web)

    shop.before_request = recreate
    assert shop.explain("svc/web --connect", *service()) == (CHANGED, 2)


def test_a_pod_that_restarts_during_the_run_is_not_taken_for_misconfigured(shop: Shop) -> None:
    """It is listening again by the time of the port-forward to its localhost."""
    restarted = server(1)
    restarted["status"]["containerStatuses"] = [{"name": "main", "ready": True, "restartCount": 1}]
    shop.connect, shop.at_localhost = refusing("10.64.0.1:"), True
    shop.before_request = lambda *_: shop.change(*service(restarted))

    verdict = "pod web-1 refused connections while it was restarting"
    assert shop.explain("svc/web --connect", *service(server(1))) == (verdict, 1)


def test_node_that_gains_a_local_endpoint_is_checked_again(shop: Shop) -> None:
    """The first check sees node-1's rules from before its only local pod, web-1, started."""
    before = service(server(2), internalTrafficPolicy="Local")
    after = service(internalTrafficPolicy="Local")
    versions = [before]

    def start_pod(*_: object) -> None:
        shop.change(*after)
        shop.sync(*(versions.pop() if versions else after))

    shop.before_request = start_pod
    verdict = "the rules are up to date on node-1"
    assert shop.explain("svc/web --node=node-1 --from=node", *before) == (verdict, 0)


@pytest.mark.parametrize(("period", "seconds"), [(0, 2), (-5, 2), (10, 12), (1e9, 17)])
def test_pause_before_the_second_round_follows_min_sync_period_within_limits(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, period: float, seconds: float
) -> None:
    """The pause is 2 s plus the agent's ``minSyncPeriod``, which is clamped to 0-15 s."""
    monkeypatch.setattr("agent.diagnostics.probe.plan.REPEAT_DELAY_SECONDS", 2)
    shop.report_fields = {"node-1": {"min_sync_period": period}}
    shop.before_request = lambda *_: shop.sync(*ROLLED_OUT)
    shop.explain("svc/web --node=node-1", *service())
    assert [request.delay for _, request in shop.requests] == [None, seconds]


def test_the_rules_are_not_blamed_if_the_refusing_pods_are_replaced_at_the_end(shop: Shop) -> None:
    def replace_pods(_node: str, request: NodeRequest) -> None:
        if request.delay is not None:
            shop.change(*service(server(3)))

    shop.connect = lambda *_: "refused"
    shop.before_request = replace_pods
    verdict = "connections fail on all 2 nodes: refused by the pods"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 1)
