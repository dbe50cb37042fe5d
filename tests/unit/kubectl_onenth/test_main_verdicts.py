"""One quick case for each main verdict of ``kubectl onenth explain``, on simulated nodes.

``shop.explain`` returns the first line of output and the exit code. tests/extended/kubectl_onenth
has the variations.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.kubectl_onenth.exec_cluster import ExecCluster, pod
from tests.support.kubectl_onenth.inspected_node import DENIED, DROPPED
from tests.support.kubectl_onenth.shop import BALANCER, CONNECTING, Shop, policy, service
from tests.support.objects import Object

PENDING_BALANCER: Object = {**BALANCER, "ingress": []}


@pytest.fixture(name="shop")
def _shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setattr("agent.diagnostics.probe.plan.REPEAT_DELAY_SECONDS", 0)
    with ExecCluster(tmp_path) as cluster:
        yield Shop(cluster)


def test_healthy_service_passes(shop: Shop) -> None:
    verdict = "connections pass on all 2 nodes"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 0)


def test_pending_load_balancer_is_only_a_note(shop: Shop) -> None:
    verdict = "the Service's load balancer has no address yet; otherwise connections pass"
    assert shop.explain("svc/web --connect", *service(**PENDING_BALANCER)) == (verdict, 0)


def test_unmatched_selector_comes_before_a_note(shop: Shop) -> None:
    web, *_ = service(**PENDING_BALANCER)
    assert shop.explain("svc/web", web) == ("no pod matches the selector app=web", 1)


def test_closed_port_fails(shop: Shop) -> None:
    shop.connect = lambda *_: "refused"
    verdict = "nothing listens on 8080/TCP in pods web-1, web-2"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 1)


def test_firewall_fails(shop: Shop) -> None:
    shop.firewall = lambda *_: DROPPED
    verdict = "connections fail on all 2 nodes: dropped by filter FORWARD rule 1"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 1)


def test_a_rule_for_an_endpoint_that_the_rules_did_not_pick_fails_on_a_single_node(
    shop: Shop,
) -> None:
    pods = [pod(f"web-{number}", "node-1", f"10.64.0.{number}") for number in range(1, 6)]
    shop.connect = lambda _, endpoint: "no answer" if endpoint == "10.64.0.5:8080" else "accepted"
    shop.firewall = lambda _, endpoint: DROPPED if endpoint == "10.64.0.5:8080" else None
    verdict = "connections fail on node-1: dropped by filter FORWARD rule 1"
    assert shop.explain("svc/web --connect --node node-1", *service(*pods)) == (verdict, 1)


def test_denial_names_the_policy(shop: Shop) -> None:
    shop.firewall = lambda path, _: DENIED if path.destination.protocol == "tcp" else None
    verdict = "connections fail on node-1: denied by a NetworkPolicy; check shop/p"
    assert shop.explain(CONNECTING, *service(), policy({})) == (verdict, 1)


def test_nothing_is_sent_without_connect(shop: Shop) -> None:
    assert shop.explain("svc/web --from=pod/client", *service())[1] == 0
    ((_, request),) = shop.requests
    assert (request.batch.probes, request.connections, request.dns_servers) == ((), (), ())
    assert "Nothing was sent. Add --connect" in shop.output
