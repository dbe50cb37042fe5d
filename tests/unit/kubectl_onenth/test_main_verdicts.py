"""One quick case for each main verdict of ``kubectl onenth explain``, on simulated nodes.

``shop.explain`` returns the first line of output and the exit code. tests/extended/plugin has the
variations.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.support.fakes.exec_cluster import ExecCluster
from tests.support.shop import BALANCER, Shop, policy, service

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.support.objects import Object

PENDING_BALANCER: Object = {**BALANCER, "ingress": []}


@pytest.fixture(name="shop")
def _shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setattr("agent.diagnostics.checks.stability.SETTLE_SECONDS", 0)
    with ExecCluster(tmp_path) as cluster:
        yield Shop(cluster)


def test_healthy_service_passes(shop: Shop) -> None:
    assert shop.explain("svc/web --connect", *service()) == ("connections pass on all 2 nodes", 0)


def test_pending_load_balancer_is_only_a_note(shop: Shop) -> None:
    verdict = "the Service's load balancer has no address yet; otherwise connections pass"
    assert shop.explain("svc/web --connect", *service(**PENDING_BALANCER)) == (verdict, 0)


def test_unmatched_selector_comes_before_a_note(shop: Shop) -> None:
    web, *_ = service(**PENDING_BALANCER)
    assert shop.explain("svc/web", web) == ("no pod matches the selector app=web", 1)


def test_closed_port_fails(shop: Shop) -> None:
    shop.connect = lambda *_: {"result": "refused"}
    verdict = "nothing listens on 8080/TCP in pods web-1, web-2"
    assert shop.explain("svc/web --connect", *service()) == (verdict, 1)


def test_firewall_fails(shop: Shop) -> None:
    shop.firewall = "-j DROP"
    verdict = "connections fail on all 2 nodes: dropped by filter FORWARD rule 1"
    assert shop.explain("svc/web", *service()) == (verdict, 1)


def test_default_deny_policy_fails(shop: Shop) -> None:
    verdict = "NetworkPolicy shop/p allows no client on 8080/TCP"
    assert shop.explain("svc/web", *service(), policy({})) == (verdict, 1)
