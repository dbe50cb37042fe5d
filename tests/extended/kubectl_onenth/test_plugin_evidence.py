"""Test that the plugin reports a failure only with evidence, and never puts a note before it.

``shop.explain`` returns the *verdict* (the first line of output) and the exit code.
"""

import pytest

from agent.diagnostics.probe.model import Fate, Origin, Outcome, ProbeReport
from tests.support.kubectl_onenth.inspected_node import DROPPED
from tests.support.kubectl_onenth.shop import (
    BALANCER,
    CONNECTING,
    NODE_PORT,
    Shop,
    accepts_only_from_own_node,
    headless,
    server,
    service,
)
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
    accepted = Fate(Outcome.ACCEPTED, "accepted")
    shop.connect = accepts_only_from_own_node
    shop.firewall = lambda path, _: DROPPED if path.source.origin is Origin.NODE else accepted
    assert shop.explain(CONNECTING, *service())[1] == 0


@pytest.mark.parametrize(
    ("policy", "arguments", "beginning", "status"),
    [
        ("external", "svc/web", "connections are dropped on node-1", 0),
        ("external", "svc/web --from=outside", "connections are dropped on node-1", 0),
        ("external", "10.200.0.5:80", "connections are dropped on node-1", 0),
        ("internal", "svc/web", "connections are dropped on node-1", 0),
        ("internal", "svc/web --from=node", "connections fail on node-1", 1),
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


@pytest.mark.parametrize("name", ["web-1.web.shop", "web-1.web.shop.svc.cluster.local:8080"])
def test_dns_name_of_a_pod_is_not_reported_as_a_missing_service(shop: Shop, name: str) -> None:
    _, status = shop.explain(name, *headless())
    assert ("headless" in shop.output, status) == (True, 2)


def test_proxying_load_balancer_needs_no_rules_for_its_ip(shop: Shop) -> None:
    web, *others = service(**BALANCER)
    web["status"]["loadBalancer"]["ingress"][0]["ipMode"] = "Proxy"
    verdict, status = shop.explain("10.200.0.5:80", web, *others)
    assert ("proxies to the Service shop/web" in verdict, status) == (True, 2)


def test_a_pods_path_is_not_called_healthy_if_no_probe_could_be_sent(shop: Shop) -> None:
    shop.report_fields = {"node-1": {"probes": ProbeReport(skipped=("No probes were traced.",))}}
    verdict = "pod client could not be tested: no probes were traced"
    assert shop.explain(CONNECTING, *service()) == (verdict, 2)
    assert "On node-1: No probes were traced." in shop.lines


def test_a_pods_path_is_not_called_healthy_if_netfilter_never_saw_its_probes(shop: Shop) -> None:
    shop.firewall = lambda *_: Fate(Outcome.UNSEEN, "taken by eBPF")
    verdict, status = shop.explain(CONNECTING, *service())
    assert (verdict, status) == ("pod client could not be tested: taken by eBPF", 2)
