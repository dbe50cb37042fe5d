"""Test what ``kubectl onenth explain --connect`` says about what it could not test."""

import json

import pytest

from tests.support import objects
from tests.support.kubectl_onenth.shop import BALANCER, CONNECTING, Shop, server, service


def test_a_client_whose_agent_is_down_is_untested(shop: Shop) -> None:
    shop.nodes[0].state = "CrashLoopBackOff"

    verdict, status = shop.explain(CONNECTING, *service())

    cause = "on node-1, the agent is not running: CrashLoopBackOff"
    assert (verdict, status) == (f"pod client could not be tested: {cause}", 2)


def test_source_ranges_leave_no_path_for_a_made_up_client(shop: Shop) -> None:
    balancer = service(**BALANCER, loadBalancerSourceRanges=["198.51.100.0/24"])

    verdict, status = shop.explain("10.200.0.5:80 --connect", *balancer)

    assert verdict.startswith("no path could be tested: loadBalancerSourceRanges admits only")
    assert status == 2


def test_an_untested_service_is_incomplete_in_json(shop: Shop) -> None:
    sctp = service(ports=[objects.port(name="signal", protocol="SCTP")])

    _, status = shop.explain("svc/web --connect --output=json", *sctp)

    report = json.loads(shop.output)
    assert (report["result"], report["conclusions"][0]["severity"]) == ("incomplete", "untested")
    assert ("SCTP can't be probed" in report["verdict"], status) == (True, 2)


def test_pods_are_not_blamed_if_their_node_does_not_respond_either(shop: Shop) -> None:
    shop.nodes[1].refusal = 500, "error dialing backend: no route to host"
    shop.connect = lambda *_: "no answer"

    verdict, status = shop.explain("svc/web --connect --node=node-1", *service(server(2)))

    assert ("the pods on node-2, which could not be checked" in verdict, status) == (True, 1)


@pytest.mark.parametrize(
    "status", ["", "{}", '[{"gateway": 1}]', "[" * 5000], ids=["empty", "object", "type", "nested"]
)
def test_a_malformed_multus_annotation_is_ignored(shop: Shop, status: str) -> None:
    shop.client["metadata"]["annotations"] = {"k8s.v1.cni.cncf.io/network-status": status}

    assert shop.explain(CONNECTING, *service()) == ("connections pass on node-1", 0)
