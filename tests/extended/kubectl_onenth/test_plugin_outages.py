"""Test that ``--connect`` neither passes an outage nor blames a denial on something else."""

import json

import pytest

from agent.diagnostics.probe.model import Fate, Outcome
from kubectl_onenth.reports.responses import CommandOutput
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode
from tests.support.kubectl_onenth.inspected_node import DENIED, DROPPED
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.shop import (
    BALANCER,
    CONNECTING,
    NODE_PORT,
    Shop,
    policy,
    refusing,
    server,
    service,
)

TOO_LARGE = Fate(Outcome.TOO_LARGE, "1450-byte packets are lost")
UNLISTED = Fate(Outcome.STOPPED, "dropped", rule="-A PREROUTING ! -s 172.20.0.0/24 -j DROP")
SILENT = Fate(Outcome.NO_REPLY, "no reply came")
RESTRICTED = {**BALANCER, "loadBalancerSourceRanges": ["198.51.100.0/24"]}


@pytest.mark.parametrize(
    ("fate", "status"),
    [(DROPPED, 2), (DENIED, 0), (UNLISTED, 0)],
    ids=["drop", "policy", "allowlist"],
)
def test_a_node_port_that_stops_every_probe_is_incomplete_unless_that_is_intended(
    shop: Shop, fate: Fate, status: int
) -> None:
    shop.firewall = lambda path, _: fate if path.destination.is_external else None

    assert shop.explain("svc/web --connect -o json", *service(**NODE_PORT))[1] == status
    assert json.loads(shop.output)["result"] == ("incomplete" if status else "ok")


def test_silence_from_pods_that_a_policy_selects_is_ok(shop: Shop) -> None:
    shop.firewall = lambda *_: SILENT

    assert shop.explain("svc/web --connect", *service(), policy({"app": "web"}))[1] == 0


def test_losing_full_size_packets_to_one_endpoint_is_incomplete(shop: Shop) -> None:
    shop.firewall = lambda _, endpoint: TOO_LARGE if endpoint.startswith("10.64.1.2:") else None

    assert shop.explain("svc/web --connect", *service())[1] == 2


@pytest.mark.parametrize(
    ("is_silent", "has_policy", "status"), [(True, False, 2), (True, True, 0), (False, True, 2)]
)
def test_verify_is_incomplete_if_an_address_fails_that_no_policy_explains(
    cluster: ExecCluster, *, is_silent: bool, has_policy: bool, status: int
) -> None:
    suspect = {"service": "shop/web:http", "address": "10.96.0.1:80/tcp", "is_silent": is_silent}
    result = {"findings": [], "inconclusive": ["no reply came"], "suspects": [suspect]}
    node = FakeNode("node-1", lambda _: CommandOutput(2, json.dumps(result).encode()))
    cluster.reset([node], *service(), policy({"app": "web" if has_policy else "db"}))

    verified = kubectl_onenth(cluster, "verify", "--connect")

    assert verified.exit_code == status
    assert ("connections to 10.96.0.1:80/tcp may fail" in verified.stdout) == bool(status)


def test_the_last_of_24_pods_is_named_if_it_refuses(shop: Shop) -> None:
    shop.connect = refusing("10.64.1.24:")

    verdict, status = shop.explain("svc/web --connect", *service(*map(server, range(1, 25))))

    assert (verdict, status) == ("nothing listens on 8080/TCP in pod web-24", 1)


def test_more_endpoints_than_can_be_tested_are_counted(shop: Shop) -> None:
    shop.explain("svc/web --connect", *service(*map(server, range(1, 253))))

    assert "Only 250 of 252 endpoints got a plain connection." in shop.output


def test_the_external_addresses_that_a_named_pod_skips_are_listed(shop: Shop) -> None:
    shop.explain(CONNECTING, *service(**BALANCER))

    assert "Not checked for this client: node port 30080/tcp, 10.200.0.5:80/tcp." in shop.output


def test_source_ranges_come_before_other_faults_for_a_client_that_they_deny(shop: Shop) -> None:
    spec, _, *pods = service(**RESTRICTED)

    verdict, _ = shop.explain("10.200.0.5:80 --from 203.0.113.9", spec, *pods)

    assert verdict.startswith(
        "loadBalancerSourceRanges allows only 198.51.100.0/24, not 203.0.113.9"
    )
