"""Check that ``kubectl onenth explain`` claims no more and no less than its evidence supports.

The ``shop`` fixture simulates two nodes whose rules are generated from each test's objects. With
``--connect``, they send probes, and make test connections and DNS queries. Tests set the results in
``shop.firewall``, ``shop.connect`` and ``shop.answer``. An *alias* is an ExternalName Service.

``shop.explain`` returns the *verdict* (the first line of output) and the exit code: 0 for success,
possibly with a note, 1 for a failure, and 2 for an incomplete check.
"""

import pytest

from agent.addresses import Family
from agent.report.checks.findings import missing_route
from tests.support import objects
from tests.support.kubectl_onenth.inspected_node import DROPPED
from tests.support.kubectl_onenth.shop import (
    CONNECTING,
    CONNECTIONS_PASS,
    FROM_CLIENT,
    KUBELET,
    UP_TO_DATE,
    Shop,
    accepts_only_from_own_node,
    alias,
    answering,
    dns_service,
    headless,
    policy,
    refusing,
    server,
    service,
)
from tests.support.objects import Object


@pytest.mark.parametrize("policies", [[], [policy({"app": "client"}, egress=[{}])]])
def test_unresponsive_dns_fails_even_if_the_cluster_domain_is_unknown(
    shop: Shop, policies: list[Object]
) -> None:
    shop.answer = None
    verdict = "DNS does not respond to queries for web.shop.svc.cluster.local"
    assert shop.explain(CONNECTING, *service(), *policies) == (verdict, 1)


def test_unresponsive_dns_fails_for_an_alias(shop: Shop) -> None:
    shop.answer = None
    verdict = "DNS does not respond to queries for db.example.org"
    assert shop.explain("svc/db --connect", alias("db.example.org")) == (verdict, 1)


def test_unresponsive_dns_is_only_a_note_if_a_policy_allows_only_pods(shop: Shop) -> None:
    """The test query comes from a node, so DNS may still work for pods."""
    shop.answer = None
    only_pods = policy({}, "kube-system", ingress=[{"from": [{"namespaceSelector": {}}]}])
    verdict, status = shop.explain(CONNECTING, *service(), only_pods)
    assert ("but a policy may deny nodes" in verdict, status) == (True, 0)


def test_name_that_resolves_to_the_wrong_ip_fails(shop: Shop) -> None:
    shop.answer, shop.kubelet = answering("203.0.113.9"), KUBELET
    verdict = "DNS returns 203.0.113.9 instead of the cluster IP for web.shop.svc.cluster.local"
    assert shop.explain(CONNECTING, *service()) == (verdict, 1)


def test_services_in_other_namespaces_need_not_be_readable(shop: Shop) -> None:
    shop.forbidden = {"kube-system/services"}
    assert shop.explain(f"svc/web {FROM_CLIENT}", *service())[1] == 0


def test_failed_connection_is_reported_with_its_outgoing_interface(shop: Shop) -> None:
    shop.connect = accepts_only_from_own_node
    shop.explain(CONNECTING, *service())
    assert "sent out on tun0, but no reply came" in shop.output


def test_a_udp_service_passes_in_one_round_if_its_pods_node_sees_the_probes(shop: Shop) -> None:
    udp = service(server(2), ports=[objects.port(name="stats", protocol="UDP")])
    assert shop.explain("svc/web --connect", *udp) == ("datagrams arrive on all 2 nodes", 0)
    assert [request.delay for _, request in shop.requests] == [None, None]


def test_last_of_twelve_pods_of_a_headless_service_is_checked(shop: Shop) -> None:
    shop.firewall = lambda _, endpoint: DROPPED if endpoint == "10.64.1.99:8080" else None
    assert shop.explain("svc/web --connect", *headless(*map(server, range(88, 100))))[1] == 1


def test_a_huge_headless_service_is_sampled_and_the_output_says_so(shop: Shop) -> None:
    shop.explain("svc/web --connect -o wide", *headless(*map(server, range(1, 251))))
    assert "Only 60 of 250 addresses and ports were checked" in shop.output
    assert max(len(request.batch.probes) for _, request in shop.requests) <= 48


def test_a_service_with_hundreds_of_ports_is_sampled_and_the_output_says_so(shop: Shop) -> None:
    ports = [objects.port(number, name=f"p{number}", target=number) for number in range(1, 301)]
    assert shop.explain("svc/web --connect", *service(ports=ports))[1] == 0
    assert "Only 100 of 300 ports were checked" in shop.output
    assert max(len(request.batch.probes) for _, request in shop.requests) <= 48


def test_selector_is_not_blamed_if_pods_differ_only_in_their_zone_label(shop: Shop) -> None:
    """Replicas can have different zone labels and still belong to the same workload.

    One of the two pods refuses connections. If the pods differed in other labels, the plugin would
    suspect that the Service's selector also matches an unrelated workload.
    """
    shop.connect = refusing("10.64.1.")
    pods = (server(n, "shop", **{"topology.kubernetes.io/zone": f"zone-{n}"}) for n in (1, 2))
    verdict = "nothing listens on 8080/TCP in pod web-2"
    assert shop.explain("svc/web --connect", *service(*pods)) == (verdict, 1)


def test_pod_ip_as_the_target_is_identified_but_not_checked(shop: Shop) -> None:
    verdict, status = shop.explain("10.64.1.2:8080", *service())
    assert (verdict.startswith("10.64.1.2 is the address of pod shop/web-2"), status) == (True, 2)


def test_ip_without_a_service_is_not_reported_as_failing(shop: Shop) -> None:
    verdict, _ = shop.explain("203.0.113.7:443", *service())
    assert verdict == "no Service has this address and port"


@pytest.mark.parametrize("name", ["kube-dns", "rke2-coredns"])
def test_dns_without_endpoints_fails_even_if_no_client_is_given(shop: Shop, name: str) -> None:
    shop.dns, shop.kubelet = dns_service(name=name)[:1], KUBELET
    verdict, status = shop.explain("svc/web", *service())
    assert verdict.startswith(f"the cluster's DNS kube-system/{name} has no ready endpoint: no pod")
    assert status == 1


def test_an_ejected_dns_pod_is_not_taken_for_an_endpoint_of_the_service(shop: Shop) -> None:
    shop.dns = dns_service(server(252, "kube-system"), server(253, "kube-system"))
    shop.report_fields = {"node-1": {"ejected": {"10.96.0.10": ["10.64.1.253"]}}}
    shop.explain(CONNECTING, *service())
    assert "node-2 is unreachable from node-1, so DNS queries go to the other" in shop.output


@pytest.mark.parametrize("arguments", ["10.96.0.1:80", "svc/web --from=node"])
def test_ip_targets_and_node_clients_need_no_dns(shop: Shop, arguments: str) -> None:
    shop.dns, shop.kubelet = dns_service()[:1], KUBELET
    assert shop.explain(arguments, *service())[1] == 0


@pytest.mark.parametrize("client", ["", FROM_CLIENT])
@pytest.mark.parametrize("kubelet", [None, {"clusterDNS": ["169.254.169.254"]}])
def test_dns_without_endpoints_is_only_a_note_if_pods_may_use_another_server(
    shop: Shop, kubelet: Object | None, client: str
) -> None:
    dns, _, pod = dns_service()
    pod["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
    shop.dns, shop.kubelet = [dns, pod], kubelet
    verdict, status = shop.explain(f"svc/web {client}", *service())
    assert ("no pod is ready" in verdict, status) == (True, 0)


def test_dns_service_that_was_replaced_and_scaled_to_zero_is_not_mentioned(shop: Shop) -> None:
    shop.dns, shop.kubelet = dns_service()[:1], {"clusterDNS": ["169.254.169.254"]}
    assert shop.explain("svc/web --connect", *service()) == CONNECTIONS_PASS


@pytest.mark.parametrize(("server_ip", "status"), [("203.0.113.53", 1), ("127.0.0.1", 0)])
def test_failed_query_counts_unless_the_dns_server_is_inside_the_pod(
    shop: Shop, server_ip: str, status: int
) -> None:
    shop.answer = None
    shop.client["spec"] |= {"dnsPolicy": "None", "dnsConfig": {"nameservers": [server_ip]}}
    assert shop.explain(CONNECTING, *service())[1] == status


def node_backed_service() -> list[Object]:
    """Return a selectorless Service and its EndpointSlice, whose only endpoint is node-2's IP."""
    web, endpoint_slice, *_ = service(selector={})
    endpoint_slice["endpoints"] = [{"addresses": ["192.0.2.2"], "nodeName": "node-2"}]
    return [web, endpoint_slice]


def test_refusing_node_endpoint_is_not_called_a_pod(shop: Shop) -> None:
    shop.connect = lambda *_: "refused"
    verdict = "nothing listens on 8080/TCP in 192.0.2.2"
    assert shop.explain(CONNECTING, *node_backed_service()) == (verdict, 1)


@pytest.mark.parametrize(("output", "is_cut"), [("text", True), ("wide", False)])
def test_no_conclusion_is_dropped_silently(shop: Shop, output: str, *, is_cut: bool) -> None:
    findings = [missing_route(Family.V4, [f"10.64.9.{number}"]) for number in range(1, 10)]
    shop.report_fields = {"node-1": {"findings": findings}}
    shop.explain(f"svc/web -o {output}", *service())
    assert ("... and 3 more" in shop.output, "10.64.9.9" in shop.output) == (is_cut, not is_cut)


def test_accepted_connections_say_that_no_request_was_sent(shop: Shop) -> None:
    shop.explain("svc/web --connect", *service())
    assert "Not checked: other pods and their DNS (--from pod/NAME), responses" in shop.output


def test_a_node_without_a_sample_pod_is_listed_as_unchecked(shop: Shop) -> None:
    shop.explain("svc/web --connect", *service(server(1)))
    assert "any client pod on node-2" in " ".join(shop.output.split())


@pytest.mark.parametrize(
    ("namespace", "name", "target"),
    [
        ("shop", "2fa", "2fa.shop.svc.cluster.local."),
        ("shop", "2048", "2048:80"),
        ("7", "2048", "2048.7:80"),
        ("443", "tcp", "tcp.443"),
    ],
)
def test_names_can_look_like_addresses_and_ports(
    shop: Shop, namespace: str, name: str, target: str
) -> None:
    assert shop.explain(target, *service(server(1, namespace), name=name)) == UP_TO_DATE
