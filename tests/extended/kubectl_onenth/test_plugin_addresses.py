"""Test what the plugin says about addresses and endpoints that the nodes leave out on purpose."""

from unittest import mock

from agent.proxy.state import limits
from agent.proxy.state.external_addresses import EXTERNAL_IP, LOAD_BALANCER_IP, IgnoredAddress
from tests.support.kubectl_onenth.shop import BALANCER, UP_TO_DATE, Shop, server, service


def test_the_verdict_names_the_setting_for_the_kind_of_address(shop: Shop) -> None:
    ip = BALANCER["ingress"][0]
    ignored = tuple(
        IgnoredAddress.not_allowed(what, ip) for what in (EXTERNAL_IP, LOAD_BALANCER_IP)
    )
    fields = {"ignored": ignored, "rules": {}}
    shop.report_fields = {"node-1": fields, "node-2": fields}

    assert shop.explain("svc/web", *service(**BALANCER)) == (
        (
            f"load balancer IP {ip} is ignored: not in allowedLoadBalancerIPs"
            " (ONENTH_ALLOWED_LOAD_BALANCER_IPS)"
        ),
        1,
    )


def test_a_load_balancer_that_denies_everyone_is_a_fault(shop: Shop) -> None:
    objects = service(**BALANCER, loadBalancerSourceRanges=["fd00::/64"])
    verdict, status = shop.explain("svc/web", *objects)

    assert (verdict.startswith("loadBalancerSourceRanges has no IPv4 range"), status) == (True, 1)


def test_a_service_in_another_namespace_is_not_named(shop: Shop) -> None:
    secret = service(server(7, "bank"), name="secret", ip="10.96.0.7")
    verdict, _ = shop.explain("svc/web", *service(externalIPs=["10.96.0.7"]), *secret)

    assert "a Service in another namespace" in verdict
    assert "secret" not in "".join(shop.lines)


def test_nodes_that_keep_different_endpoints_past_the_limit_are_up_to_date(shop: Shop) -> None:
    with mock.patch.object(limits, "MAX_SERVICE_ENDPOINTS", 3):
        assert shop.explain("svc/web", *service(*map(server, range(1, 9)))) == UP_TO_DATE
