"""Test that the plugin reports a failure only with evidence, and never puts a note before it.

``shop.explain`` returns the *verdict* (the first line of output) and the exit code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.support.shop import (
    BALANCER,
    CONNECTING,
    NO_ANSWER,
    NODE_PORT,
    Shop,
    accepts_only_from_own_node,
    headless,
    server,
    service,
)

if TYPE_CHECKING:
    from tests.support.objects import Object

PENDING: Object = {**NODE_PORT, "type": "LoadBalancer"}


@pytest.mark.parametrize("forbidden", [set(), {"networkpolicies"}])
def test_suspicious_setting_comes_before_routine_notes(shop: Shop, forbidden: set[str]) -> None:
    shop.forbidden = forbidden
    shop.dns = shop.dns[:1]
    assert shop.explain("svc/web", *service(**PENDING))[0].startswith("the cluster's DNS")


def test_service_of_another_proxy_needs_no_rules(shop: Shop) -> None:
    web, *others = service()
    web["metadata"]["labels"] = {"service.kubernetes.io/service-proxy-name": "other"}
    verdict, status = shop.explain("svc/web", web, *others)
    assert (verdict.startswith("onenth ignores the Service"), status) == (True, 0)


def test_load_balancer_that_targets_pods_needs_no_node_port(shop: Shop) -> None:
    web, *others = service(type="LoadBalancer")
    web["status"] = {"loadBalancer": {"ingress": [{"hostname": "web.example.org"}]}}
    assert shop.explain("svc/web --from=outside", web, *others)[1] == 0


def test_firewall_for_a_nodes_own_connections_is_no_evidence_about_pods(shop: Shop) -> None:
    rule = {"rule": "filter OUTPUT rule 1"}
    shop.connect = lambda node, endpoint: accepts_only_from_own_node(node, endpoint) | rule
    assert shop.explain(CONNECTING, *service())[1] == 0


@pytest.mark.parametrize(
    ("policy", "arguments", "beginning", "status"),
    [
        ("external", "svc/web", "the rules let connections pass", 0),
        ("external", "svc/web --from=outside", "connections to node port 30080/tcp are dropped", 0),
        ("external", "10.200.0.5:80", "connections to 10.200.0.5:80/tcp are dropped", 0),
        ("internal", "svc/web", "connections are dropped on node-1", 0),
        ("internal", "svc/web --from=pod", "connections fail on node-1", 1),
    ],
)
def test_local_policy_fails_on_a_selected_node_only_for_clients_tied_to_it(
    shop: Shop, policy: str, arguments: str, beginning: str, status: int
) -> None:
    spec: Object = {**BALANCER, f"{policy}TrafficPolicy": "Local"}
    verdict, code = shop.explain(f"{arguments} --node=node-1", *service(server(2), **spec))
    assert (verdict[: len(beginning)], code) == (beginning, status)


def test_local_policy_fails_if_no_node_has_an_endpoint(shop: Shop) -> None:
    web, endpoint_slice, pod = service(server(2), internalTrafficPolicy="Local")
    del endpoint_slice["endpoints"][0]["nodeName"]
    assert shop.explain("svc/web", web, endpoint_slice, pod)[1] == 1


def without_its_pod(namespace: str = "shop") -> list[Object]:
    """Return a selectorless Service, and a slice that refers to a missing pod in ``namespace``."""
    web, endpoint_slice, _ = service(server(2), selector={})
    endpoint_slice["endpoints"][0]["targetRef"] |= {"kind": "Pod", "namespace": namespace}
    return [web, endpoint_slice]


@pytest.mark.parametrize(
    ("option", "unrouted_ip", "status"), [("", "", 0), ("", "10.64.1.2", 1), ("--connect", "", 1)]
)
def test_deleted_pod_comes_before_its_symptoms(
    shop: Shop, option: str, unrouted_ip: str, status: int
) -> None:
    shop.connect = lambda *_: NO_ANSWER
    shop.without_route = {"node-2": unrouted_ip}
    verdict, code = shop.explain(f"svc/web {option}", *without_its_pod())
    cause = "the EndpointSlices look stale: found no pod web-2 at 10.64.1.2"
    assert (verdict.partition(";")[0], code) == (cause, status)


@pytest.mark.parametrize(("option", "namespace"), [("--connect", "shop"), ("", "other")])
def test_pod_that_exists_elsewhere_is_not_called_stale(
    shop: Shop, option: str, namespace: str
) -> None:
    verdict, _ = shop.explain(f"svc/web {option}", *without_its_pod(namespace))
    assert verdict.endswith("connections pass on all 2 nodes")


@pytest.mark.parametrize("subdomain", ["", "web", "peers", "typo"])
def test_subdomain_is_noted_only_if_no_service_has_that_name(shop: Shop, subdomain: str) -> None:
    pod = server(1)
    pod["spec"]["subdomain"] = subdomain
    peers = service(pod, name="peers", ip="10.96.0.2")[0]
    verdict, status = shop.explain("svc/web", *headless(pod), peers)
    assert (f"subdomain is {subdomain}," in verdict, status) == (subdomain == "typo", 0)


def test_hint_about_a_broad_selector_shows_the_values_that_differ(shop: Shop) -> None:
    key = "app.kubernetes.io/component"
    pods = server(1, "shop", **{key: "storefront"}), server(2, "shop", **{key: "admin"})
    shop.explain("svc/web", *service(*pods))
    assert f"pods that differ in {key} (storefront, admin)." in shop.output


@pytest.mark.parametrize("name", ["web-1.web", "web-1.web.shop.svc.cluster.local:8080"])
def test_dns_name_of_a_pod_is_not_reported_as_a_missing_service(shop: Shop, name: str) -> None:
    _, status = shop.explain(name, *headless())
    assert ("headless" in shop.output, status) == (True, 2)


def test_proxying_load_balancer_needs_no_rules_for_its_ip(shop: Shop) -> None:
    web, *others = service(**BALANCER)
    web["status"]["loadBalancer"]["ingress"][0]["ipMode"] = "Proxy"
    verdict, status = shop.explain("10.200.0.5:80", web, *others)
    assert ("proxies to the Service shop/web" in verdict, status) == (True, 2)


def test_process_on_a_node_needs_no_rules(shop: Shop) -> None:
    shop.trace_fields = {"node-1": {"has_listener": True}}
    verdict, status = shop.explain("192.0.2.1:443", *service())
    assert ("served by a process on the node" in verdict, status) == (True, 2)
