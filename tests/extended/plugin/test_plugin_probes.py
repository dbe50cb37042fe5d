"""Tests for the first line of ``explain --connect`` when few probes must cover a lot."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from agent.diagnostics.probe.model import Fate, Origin, Outcome
from tests.support import objects
from tests.support.fakes.inspected_node import DENIED, DROPPED
from tests.support.shop import (
    BALANCER,
    CONNECTING,
    accepts_only_from_own_node,
    alias,
    answering,
    policy,
    refusing,
    server,
    service,
)

if TYPE_CHECKING:
    from agent.diagnostics.probe.model import Probe
    from tests.support.objects import Object
    from tests.support.shop import Shop

SILENCE = Fate(Outcome.NO_REPLY, "no reply came", met_policy=True)


def ports(count: int) -> list[Object]:
    return [objects.port(80 + n, name=f"p{n}", target=8080 + n) for n in range(count)]


@pytest.mark.parametrize("count", [1, 2])
def test_a_fault_that_spares_direct_connections_is_reported(shop: Shop, count: int) -> None:
    def firewall(probe: Probe, _: str) -> Fate | None:
        is_translated = probe.destination.has_rules and probe.destination.protocol == "tcp"
        return SILENCE if is_translated else None

    shop.firewall = firewall

    verdict = "connections fail on node-1: no reply from the pods"
    assert shop.explain(CONNECTING, *service(ports=ports(count))) == (verdict, 1)


@pytest.mark.parametrize("arguments", [CONNECTING, "svc/web --connect --node=node-1"])
def test_a_rule_that_blocks_one_endpoint_of_ten_is_named(shop: Shop, arguments: str) -> None:
    blocked = "10.64.1.9:8080"
    shop.connect = lambda *path: "no answer" if path == ("node-1", blocked) else "accepted"
    shop.firewall = lambda _, endpoint: DROPPED if endpoint == blocked else None

    verdict = "connections fail on node-1: dropped by filter FORWARD rule 1"
    assert shop.explain(arguments, *service(*map(server, range(1, 11)))) == (verdict, 1)


def test_a_port_that_no_probe_tested_is_named_if_a_policy_applies(shop: Shop) -> None:
    accepted = Fate(Outcome.ACCEPTED, "accepted")
    shop.connect = accepts_only_from_own_node
    shop.firewall = lambda probe, _: accepted if probe.source.origin is Origin.POD else DENIED

    verdict, _ = shop.explain(CONNECTING, *service(server(2), ports=ports(3)), policy({}))

    assert verdict.startswith("a NetworkPolicy may deny 10.96.0.1:82/tcp, which no probe tested")


def test_an_unreachable_endpoint_is_named_if_the_pod_has_no_probe_left_for_it(shop: Shop) -> None:
    """The pod's last probe goes to web-8, which only the node can't reach."""
    lost = Fate(Outcome.LOST, "lost, because there is no route")

    def firewall(probe: Probe, endpoint: str) -> Fate | None:
        if endpoint.startswith("10.64.1.8:") and probe.source.origin is Origin.POD:
            return Fate(Outcome.ACCEPTED, "accepted")
        return lost if endpoint in unreachable else None

    unreachable = "10.64.1.8:8080", "10.64.1.9:8080"
    shop.connect = lambda node, to: (
        "no answer" if node == "node-1" and to in unreachable else "accepted"
    )
    shop.firewall = firewall

    verdict, _ = shop.explain(CONNECTING, *service(*map(server, (1, 2, 3, 8, 9)), ports=ports(2)))

    assert verdict.startswith("pod web-9 is reachable from its own node, but not from node-1")


def test_a_refusal_by_a_draining_local_endpoint_is_only_a_note(shop: Shop) -> None:
    old = server(1)
    old["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    web = service(
        old, server(2), **BALANCER, externalTrafficPolicy="Local", healthCheckNodePort=31000
    )
    web[1]["endpoints"][0]["conditions"] = {"ready": False, "serving": True, "terminating": True}
    shop.connect = refusing("10.64.0.1:")

    verdict, status = shop.explain("svc/web --connect", *web)

    assert ("10.64.0.1:8080, which is terminating" in verdict, status) == (True, 0)


def test_a_policy_is_not_blamed_for_a_host_beyond_the_reach_of_probes(shop: Shop) -> None:
    shop.answer = answering("93.184.216.34")
    shop.firewall = lambda _, endpoint: SILENCE if endpoint.startswith("93.") else None
    allow_all = policy({"app": "client"}, egress=[{}])

    arguments = "svc/db --connect --from=pod/client"
    assert shop.explain(arguments, alias("db.example.org"), allow_all)[1] == 0
