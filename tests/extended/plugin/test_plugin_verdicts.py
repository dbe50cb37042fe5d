"""Check that ``kubectl onenth explain`` claims no more and no less than its evidence supports.

The ``shop`` fixture simulates two nodes whose rules are generated from each test's objects. With
``--connect``, the plugin makes test connections and DNS queries, from nodes rather than from pods.
Tests set their results in ``shop.connect`` and ``shop.query``. An *alias* is an ExternalName
Service.

``shop.explain`` returns the *verdict* (the first line of output) and the exit code: 0 for success,
possibly with a note, 1 for a failure, and 2 for an incomplete check.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.support import objects
from tests.support.shop import (
    BALANCER,
    CONNECTING,
    FROM_CLIENT,
    KUBELET,
    NO_ANSWER,
    NODE_PORT,
    Shop,
    accepts_only_from_own_node,
    alias,
    allowing,
    answering,
    dns_service,
    headless,
    policy,
    server,
    service,
)

if TYPE_CHECKING:
    from tests.support.objects import Object


@pytest.mark.parametrize("policies", [[], [policy({"app": "client"}, egress=[{}])]])
def test_unresponsive_dns_fails_even_if_the_cluster_domain_is_unknown(
    shop: Shop, policies: list[Object]
) -> None:
    shop.query = NO_ANSWER
    verdict = "DNS does not respond to queries for web.shop.svc.cluster.local"
    assert shop.explain(CONNECTING, *service(), *policies) == (verdict, 1)


def test_unresponsive_dns_fails_for_an_alias(shop: Shop) -> None:
    shop.query = NO_ANSWER
    verdict = "DNS does not respond to queries for db.example.org"
    assert shop.explain("svc/db --connect", alias("db.example.org")) == (verdict, 1)


def test_unresponsive_dns_is_only_a_note_if_a_policy_allows_only_pods(shop: Shop) -> None:
    """The test query comes from a node, so DNS may still work for pods."""
    shop.query = NO_ANSWER
    only_pods = policy({}, "kube-system", ingress=[{"from": [{"namespaceSelector": {}}]}])
    verdict, status = shop.explain(CONNECTING, *service(), only_pods)
    assert ("but a policy may deny nodes" in verdict, status) == (True, 0)


def test_name_that_resolves_to_the_wrong_ip_fails(shop: Shop) -> None:
    shop.query, shop.kubelet = answering("203.0.113.9"), KUBELET
    verdict = "DNS returns 203.0.113.9 instead of the cluster IP for web.shop.svc.cluster.local"
    assert shop.explain(CONNECTING, *service()) == (verdict, 1)


def test_nfqueue_rule_on_the_path_to_dns_is_reported(shop: Shop) -> None:
    shop.firewall = "-p udp -m udp --dport 53 -j NFQUEUE --queue-num 3"
    shop.explain(f"svc/web {FROM_CLIENT}", *service())
    assert "A userspace program can drop connections queued by filter FORWARD" in shop.output


def test_alias_is_looked_up_in_dns_if_the_cluster_domain_is_unknown(shop: Shop) -> None:
    shop.query = answering()
    name = "web.shop.svc.cluster.local"
    verdict = f"an alias for shop/web: DNS returns no address for {name}"
    assert shop.explain("svc/db --connect", *service(), alias(name)) == (verdict, 1)


def test_alias_for_a_cluster_ip_says_what_was_not_checked(shop: Shop) -> None:
    verdict, _ = shop.explain("svc/db --connect", *service(), alias("web.shop.svc.k8s.example"))
    assert "it points to shop/web:http, whose pods and policies were not checked" in verdict


def test_services_in_other_namespaces_need_not_be_readable(shop: Shop) -> None:
    shop.forbidden = {"kube-system/services"}
    assert shop.explain(f"svc/web {FROM_CLIENT}", *service())[1] == 0


def test_policy_that_allows_all_ips_does_not_excuse_a_broken_network(shop: Shop) -> None:
    shop.connect = accepts_only_from_own_node
    verdict = "pod web-2 is reachable from its own node, but not from node-1"
    assert shop.explain(CONNECTING, *service(), allowing("0.0.0.0/0")) == (verdict, 1)


def test_failed_connection_is_reported_with_its_outgoing_interface(shop: Shop) -> None:
    shop.connect = accepts_only_from_own_node
    shop.explain(CONNECTING, *service())
    assert "(pod web-2) on node-2, routed through tun0: no answer" in shop.output


def test_verdict_covers_only_the_rules_if_a_policy_may_have_denied_the_node(shop: Shop) -> None:
    """The policy allows only the client pod, so a failed connection from a node proves nothing."""
    shop.connect = accepts_only_from_own_node
    verdict = "the rules let connections pass on all 2 nodes"
    assert shop.explain(CONNECTING, *service(), allowing(app="client")) == (verdict, 0)


def test_verdict_covers_only_the_rules_for_udp(shop: Shop) -> None:
    udp = service(ports=[objects.port(name="stats", protocol="UDP")])
    verdict = "the rules let connections pass on all 2 nodes"
    assert shop.explain("svc/web --connect", *udp) == (verdict, 0)


def test_ip_block_that_covers_the_pods_can_also_allow_external_clients(shop: Shop) -> None:
    local = service(server(1), **BALANCER)
    verdict, status = shop.explain("10.200.0.5:80 --node=node-1", *local, allowing("10.0.0.0/8"))
    assert ("allows only some external clients" in verdict, status) == (True, 0)


def test_ip_block_of_the_other_ip_family_does_not_imply_external_clients(shop: Shop) -> None:
    """A policy that allows only the pod CIDRs blocks external clients, which isn't a failure.

    If an ipBlock doesn't contain the endpoint's IP, the plugin assumes that the block lies outside
    the pod network and is meant to admit external clients. This heuristic must skip the IPv6 pod
    CIDR, which could never contain the IPv4 endpoint.
    """
    pod_ranges = allowing("10.64.0.0/16", "fd00:64::/56")
    assert shop.explain("svc/web", *service(**NODE_PORT), pod_ranges)[1] == 0


def test_masquerading_that_hides_allowed_source_ranges_from_a_policy_fails(shop: Shop) -> None:
    limited = service(**BALANCER, loadBalancerSourceRanges=["172.16.0.0/12"])
    verdict, status = shop.explain("svc/web", *limited, allowing("172.16.0.0/12", app="client"))
    assert (verdict.endswith("because that node masquerades"), status) == (True, 1)


def test_egress_rule_for_all_ips_may_match_a_service_port_by_coincidence(shop: Shop) -> None:
    """A policy that allows a Service's port (443) but not its targetPort (8443) is often a mistake.

    Here, however, the rule allows egress to port 443 on any IP. That is a common way to allow HTTPS
    in general, so it isn't reported as a failure.
    """
    ports = [objects.port(name="http"), objects.port(443, name="admin", target=8443)]
    allowed = [{"port": 53, "protocol": "UDP"}, {"port": 8080}, {"port": 443}]
    egress = policy({"app": "client"}, egress=[{"ports": allowed}])
    assert shop.explain(f"svc/web {FROM_CLIENT}", *service(ports=ports), egress)[1] == 0


def test_last_of_twelve_pods_of_a_headless_service_is_checked(shop: Shop) -> None:
    shop.firewall = "-d 10.64.1.99/32 -j DROP"
    assert shop.explain("svc/web", *headless(*map(server, range(88, 100))))[1] == 1


def test_verdict_says_if_only_part_of_a_headless_service_was_checked(shop: Shop) -> None:
    verdict, _ = shop.explain("svc/web", *headless(*map(server, range(1, 62))))
    assert "only 60 of 61 addresses and ports were checked" in verdict


def test_verdict_says_if_policies_were_checked_for_only_some_endpoints(shop: Shop) -> None:
    large = service(*map(server, range(1, 202)))
    verdict, _ = shop.explain("svc/web", *large, policy({"track": "canary"}))
    assert verdict.startswith("NetworkPolicies were checked for only 200 endpoints")


def test_selector_is_not_blamed_if_pods_differ_only_in_their_zone_label(shop: Shop) -> None:
    """Replicas can have different zone labels and still belong to the same workload.

    One of the two pods refuses connections. If the pods differed in other labels, the plugin would
    suspect that the Service's selector also matches an unrelated workload.
    """

    def connect(_node: str, endpoint: str) -> Object:
        return {"result": "refused" if endpoint.startswith("10.64.1.") else "accepted"}

    shop.connect = connect
    pods = (server(n, "shop", **{"topology.kubernetes.io/zone": f"zone-{n}"}) for n in (1, 2))
    verdict = "nothing listens on 8080/TCP in pod web-2"
    assert shop.explain("svc/web --connect", *service(*pods)) == (verdict, 1)


def test_pod_ip_as_the_target_is_identified_but_not_checked(shop: Shop) -> None:
    verdict, status = shop.explain("10.64.1.2:8080", *service())
    assert (verdict.startswith("10.64.1.2 is the address of pod shop/web-2"), status) == (True, 2)


def test_ip_without_a_service_is_not_reported_as_failing(shop: Shop) -> None:
    verdict, _ = shop.explain("203.0.113.7:443", *service())
    assert verdict == "No Service has a rule for 203.0.113.7:443/tcp"


@pytest.mark.parametrize("name", ["kube-dns", "rke2-coredns"])
def test_dns_without_endpoints_fails_even_if_no_client_is_given(shop: Shop, name: str) -> None:
    shop.dns, shop.kubelet = dns_service(name=name)[:1], KUBELET
    verdict, status = shop.explain("svc/web", *service())
    assert verdict.startswith(f"the cluster's DNS kube-system/{name} has no ready endpoint: no pod")
    assert status == 1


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
    assert shop.explain("svc/web --connect", *service()) == ("connections pass on all 2 nodes", 0)


@pytest.mark.parametrize(("server_ip", "status"), [("203.0.113.53", 1), ("127.0.0.1", 0)])
def test_failed_query_counts_unless_the_dns_server_is_inside_the_pod(
    shop: Shop, server_ip: str, status: int
) -> None:
    shop.query = NO_ANSWER
    shop.client["spec"] |= {"dnsPolicy": "None", "dnsConfig": {"nameservers": [server_ip]}}
    assert shop.explain(CONNECTING, *service())[1] == status


def test_hairpin_connection_under_a_policy_depends_on_the_cni_plugin(shop: Shop) -> None:
    verdict = (
        "the result depends on the CNI plugin: NetworkPolicy shop/p denies ingress from pod web-1"
        " to 8080/TCP"
    )
    others = *service(server(1)), allowing(app="client")
    assert shop.explain("svc/web --from=pod/web-1", *others) == (verdict, 0)


@pytest.mark.parametrize(
    ("cidrs", "beginning"),
    [
        (["192.0.2.0/24"], "the rules let connections pass"),
        (["10.9.0.0/16"], "the result depends on the CNI plugin: NetworkPolicy shop/p sees a node"),
        (["172.16.0.0/12"], "NetworkPolicy shop/p denies ingress"),
    ],
)
def test_masqueraded_pod_fails_only_if_a_policy_denies_both_of_its_ips(
    shop: Shop, cidrs: list[str], beginning: str
) -> None:
    """The client's IP is outside the pod CIDR, so its node masquerades it to 192.0.2.1."""
    shop.client["status"]["podIPs"] = [{"ip": "10.9.9.9"}]
    verdict, _ = shop.explain(f"svc/web {FROM_CLIENT}", *service(server(2)), allowing(*cidrs))
    assert verdict.startswith(beginning)


@pytest.mark.parametrize(
    ("allow", "cause"),
    [
        (policy({}, ingress=[{"ports": [{"port": 80}]}]), "allows the Service's port 80"),
        (allowing(app="client"), "allows only pods with app=client"),
    ],
)
def test_hint_names_only_the_policy_that_has_the_rule(
    shop: Shop, allow: Object, cause: str
) -> None:
    deny_all = policy({})
    deny_all["metadata"]["name"] = "deny-all"
    verdict, _ = shop.explain("svc/web", *service(), deny_all, allow)
    assert verdict.startswith(f"NetworkPolicy shop/p {cause}")


def test_policy_sees_a_node_ip_when_a_pod_uses_a_node_port(shop: Shop) -> None:
    verdict, _ = shop.explain("30080 --from=pod", *service(**NODE_PORT), allowing(app="client"))
    assert verdict.endswith("instead of the client's, because that node masquerades")


def test_ip_block_that_covers_the_endpoint_gets_no_cluster_ip_hint(shop: Shop) -> None:
    """The ipBlock covers both the cluster IP and the endpoint's IP. Only the port is denied.

    If the ipBlock covered just the cluster IP, the plugin would add a hint that NetworkPolicies
    apply after DNAT. Here, that hint would be misleading.
    """
    rule = {"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": 22}]}
    _, status = shop.explain(f"svc/web {FROM_CLIENT}", *service(), policy({}, egress=[rule]))
    assert ("see the address of the endpoint" in shop.output, status) == (False, 1)


def test_healthy_service_shows_two_lines_of_caveats_unless_output_is_wide(shop: Shop) -> None:
    shop.firewall = "-j NFQUEUE --queue-num 3"
    others = *service(), allowing(app="client")

    shop.explain(f"svc/web {FROM_CLIENT}", *others)
    assert shop.lines[0] == "shop/web: the rules let connections pass on all 2 nodes"
    assert shop.lines[-3:] == [
        "",
        "The result assumes that the CNI plugin enforces NetworkPolicies.",
        "Not checked: servers (--connect), return routes, MTU; see -o wide.",
    ]
    shop.explain(f"svc/web {FROM_CLIENT} -o wide", *others)
    assert shop.output.count("program can drop") == 1


def test_image_pull_error_is_shown_once_and_abbreviated(shop: Shop) -> None:
    unready = server(1)
    message = 'Back-off pulling image "wbe:1": ErrImagePull: failed to pull: lookup: no such host'
    state = {"waiting": {"reason": "ImagePullBackOff", "message": message}}
    unready["status"]["containerStatuses"] = [{"name": "main", "state": state}]

    shop.explain("svc/web", service()[0], unready)

    assert shop.lines[:3] == [
        "shop/web: no pod is ready: container main is waiting: ImagePullBackOff",
        "  This affects pod web-1.",
        '  Back-off pulling image "wbe:1": ...: lookup: no such host',
    ]


def test_caveat_counts_only_nodes_where_failover_is_off_entirely(shop: Shop) -> None:
    """The output says how many nodes lack failover, which steers traffic away from dead endpoints.

    Each node reports the failover setting for the Service (``level``) and for the node as a whole
    (``node_level``). node-1 has it off only for the Service, so only node-2 is counted.
    """
    shop.trace_fields = {
        "node-1": {"failover": {"level": "none", "node_level": "eject"}},
        "node-2": {"failover": {"level": "none", "node_level": "none"}},
    }
    verdict = "the rules let connections pass on all 2 nodes"
    caveat = "Failover is off or unavailable on 1 node; see 'kubectl onenth status'."
    assert shop.explain("svc/web", *service(**NODE_PORT)) == (verdict, 0)
    assert shop.lines[-3:-1] == ["", caveat]


def test_firewall_ban_list_is_not_mistaken_for_session_affinity(shop: Shop) -> None:
    """Ban lists and session affinity both use the iptables ``recent`` match."""
    shop.firewall = (
        "-m recent --rcheck --seconds 60 --reap --name ban --mask 255.255.255.255 --rsource -j DROP"
    )
    assert "depending on the recent match" in shop.explain("svc/web", *service())[0]


def node_backed_service(**fields: Object) -> list[Object]:
    """Return a selectorless Service and its EndpointSlice, whose only endpoint is node-2's IP."""
    web, endpoint_slice, *_ = service(selector={})
    endpoint_slice["endpoints"] = [{"addresses": ["192.0.2.2"], "nodeName": "node-2", **fields}]
    return [web, endpoint_slice]


@pytest.mark.parametrize("fields", [{}, {"targetRef": {"kind": "Node", "name": "node-2"}}])
def test_denied_node_endpoint_is_not_called_a_pod(shop: Shop, fields: Object) -> None:
    shop.explain(f"svc/web {FROM_CLIENT}", *node_backed_service(**fields), policy({}, egress=[]))
    assert "  This affects 192.0.2.2." in shop.lines


def test_refusing_node_endpoint_is_not_called_a_pod(shop: Shop) -> None:
    shop.connect = lambda *_: {"result": "refused"}
    verdict = "nothing listens on 8080/TCP in 192.0.2.2"
    assert shop.explain(CONNECTING, *node_backed_service()) == (verdict, 1)


def test_probabilities_of_paths_dropped_by_the_same_rule_are_summed(shop: Shop) -> None:
    shop.firewall = "-d 10.64.1.0/24 -j DROP\n-A FORWARD -j REJECT"
    shop.explain("svc/web", *service(server(1), server(2), server(3)))
    assert "probability 2/3 FORWARD rule 1: drop" in shop.output


@pytest.mark.parametrize(
    ("output", "end"), [("text", "hint-5 ... and 3 more"), ("wide", "hint-7 hint-8")]
)
def test_no_note_is_dropped_silently(shop: Shop, output: str, end: str) -> None:
    shop.trace_fields = {"node-1": {"hints": [f"hint-{number}" for number in range(1, 9)]}}
    shop.explain(f"svc/web -o {output}", *service())
    assert end in shop.output


def test_accepted_connections_say_that_no_request_was_sent(shop: Shop) -> None:
    shop.explain("svc/web --connect", *service())
    caveat = "Not checked: responses (no request was sent), clients (--from); see -o wide."
    assert shop.lines[-1] == caveat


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
    verdict = "the rules let connections pass on all 2 nodes"
    assert shop.explain(target, *service(server(1, namespace), name=name)) == (verdict, 0)
