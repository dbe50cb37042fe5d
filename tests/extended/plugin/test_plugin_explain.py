"""Test how ``kubectl onenth explain`` combines the results from all nodes.

Each fake node runs the real ``onenth explain`` on an iptables dump and returns a *trace*, the
simulated path of a packet through its rules. The plugin groups nodes with the same result, and
prints a one-line *verdict* first. Some groups differ on purpose, for example because of a Local
traffic policy. The group's *intent* then names that setting. The exit code is 0 for success, 1 for
a problem and 2 for an incomplete check.

The default dump (the *sample rules*) includes the Service shop/web. Of its three endpoints
(``IPS``), the first two are on node-1 and the third is on node-2.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
import yaml

from kubectl_onenth.api.agent_runner import MAX_PARALLEL
from kubectl_onenth.reports.responses import CommandOutput
from tests.support import objects
from tests.support.commands import VALID_DUMP
from tests.support.fakes.dumps import IPS, rules_for, sample_store, saved
from tests.support.fakes.exec_cluster import FakeNode, pod
from tests.support.plugin import (
    healthy_nodes,
    kubectl_onenth,
    large_cluster,
    web_objects,
    with_firewall,
    with_rules,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.support.fakes.exec_cluster import ExecCluster, RunCommand
    from tests.support.objects import Object


def with_endpoints(*ips: str) -> RunCommand:
    """Return a fake agent whose rules send shop/web to exactly these endpoint IPs."""
    return with_rules(saved(rules_for(sample_store(endpoints=ips))))


def with_fields(run: RunCommand, **fields: Any) -> RunCommand:
    """Wrap a fake agent so that it overrides ``fields`` in its JSON output and exits with 1.

    This simulates results that can't be derived from a dump, such as a missing route.
    """

    def changed(arguments: Sequence[str]) -> CommandOutput:
        explanations = json.loads(run(arguments).stdout)
        return CommandOutput(1, json.dumps([each | fields for each in explanations]).encode())

    return changed


def api_objects() -> list[Object]:
    """Return the Service shop/api (``externalTrafficPolicy: Local``) and its EndpointSlice.

    In the sample rules, it has node port 30081 and health check node port 32000.
    """
    service, endpoint_slice = web_objects(type="NodePort", externalTrafficPolicy="Local")
    service["metadata"]["name"] = "api"
    service["spec"]["ports"][0]["nodePort"] = 30081
    endpoint_slice["metadata"]["labels"] = {"kubernetes.io/service-name": "api"}
    return [service, endpoint_slice]


def groups(cluster: ExecCluster, *argv: str) -> list[tuple[list[str], dict[str, Any]]]:
    """Run ``explain``, and return each group's ``(node names, diagnosis)``.

    The diagnosis says what those nodes do with a connection. Only the first address and port in the
    output is considered.
    """
    report = json.loads(kubectl_onenth(cluster, "explain", *argv, "-o", "json").stdout)
    return [(group["nodes"], group["diagnosis"]) for group in report["destinations"][0]["groups"]]


def web_summaries(cluster: ExecCluster, *argv: str) -> list[tuple[list[str], str, str]]:
    """Explain shop/web, and return ``(node names, diagnosis text, intent)`` for each group."""
    return [(nodes, d["text"], d["intent"]) for nodes, d in groups(cluster, "svc/web", *argv)]


def test_nodes_with_the_same_result_share_one_line(cluster: ExecCluster) -> None:
    cluster.reset(healthy_nodes(4), *web_objects())

    result = kubectl_onenth(cluster, "explain", "svc/web")

    assert result.stdout.splitlines()[:5] == [
        "shop/web: the rules let connections pass on all 4 nodes",
        "",
        "shop/web:http = 10.96.0.1:80/tcp, from a pod",
        "  4 nodes: 1/3 to each of 3 endpoints",
        "",
    ]
    assert result.exit_code == 0


def test_500_nodes_fit_on_one_screen_and_are_queried_with_bounded_concurrency(
    cluster: ExecCluster,
) -> None:
    """Only the failing node's trace is shown, trimmed to the part that drops the packet."""
    cluster.reset(large_cluster(500, delay=0.01), *web_objects())

    result = kubectl_onenth(cluster, "explain", "svc/web", "--request-timeout=0")

    lines = result.stdout.splitlines()
    assert lines[:10] == [
        (
            "shop/web: connections fail on node-7: dropped by filter FORWARD rule 1; 1 node not"
            " checked"
        ),
        "",
        "shop/web:http = 10.96.0.1:80/tcp, from a pod",
        "  498 nodes: 1/3 to each of 3 endpoints",
        "  node-7: dropped by filter FORWARD rule 1",
        "      FORWARD, table filter",
        "        FORWARD rule 1: drop",
        "",
        "Not checked",
        "  node-9: no agent pod found",
    ]
    assert len(lines) <= 24
    assert max(map(len, lines[1:])) <= 80
    assert cluster.peak_concurrency <= MAX_PARALLEL
    assert result.exit_code == 1


def test_a_rule_that_blocks_one_endpoint_is_reported_with_its_address(cluster: ExecCluster) -> None:
    cluster.reset([FakeNode("a", with_firewall("-d 10.64.1.3/32 -j DROP"))], *web_objects())

    text = "1/3 to each of 2 endpoints; 1/3 dropped by filter FORWARD rule 1 (to 10.64.1.3:8080)"
    assert web_summaries(cluster) == [(["a"], text, "")]


def test_an_unknown_match_makes_the_verdict_uncertain(cluster: ExecCluster) -> None:
    """A DROP rule uses an ipset whose members aren't in the dump, so it may or may not match."""
    node = FakeNode("a", with_firewall("-m set --match-set blocked src -j DROP"))
    cluster.reset([node], *web_objects())

    result = kubectl_onenth(cluster, "explain", "svc/web")

    assert result.stdout.startswith("shop/web: connections may fail on a: rules filter by client")
    assert result.exit_code == 0


def test_the_verdict_counts_nodes_that_fail_for_other_reasons(cluster: ExecCluster) -> None:
    rejecting = FakeNode("b", with_firewall("-j REJECT"))
    cluster.reset([FakeNode("a", with_firewall()), rejecting], *web_objects())

    verdict = kubectl_onenth(cluster, "explain", "svc/web").stdout.splitlines()[0]

    assert verdict.endswith("a: dropped by filter FORWARD rule 1; they also fail on 1 other node")


def test_a_missing_route_is_reported_even_if_the_rules_pass(cluster: ExecCluster) -> None:
    fault = {"kind": "route-missing", "family": "IPv4", "text": "no route to 10.64.1.3"}
    run = with_fields(with_rules(), result="kernel", faults=[fault])
    cluster.reset([FakeNode("a", run)], *web_objects())

    assert web_summaries(cluster) == [
        (["a"], "1/3 to each of 3 endpoints, but no route to 10.64.1.3", "")
    ]


def test_a_stale_endpoint_outranks_its_doubtful_route(cluster: ExecCluster) -> None:
    """A deleted pod takes its route with it, which leaves its IP with the default route."""
    fault = {"kind": "route-missing", "family": "IPv4", "text": "no route", "example_route": "x"}
    run = with_fields(with_endpoints(*IPS, "10.64.9.9"), result="depends", faults=[fault])
    cluster.reset([FakeNode("a", run)], *web_objects())

    result = kubectl_onenth(cluster, "explain", "svc/web")

    assert result.stdout.startswith("shop/web: connections fail on a: the rules have 10.64.9.9")


def test_a_node_with_a_stale_endpoint_fails(cluster: ExecCluster) -> None:
    """The node's trace looks healthy until the plugin compares it with the EndpointSlices."""
    cluster.reset(
        [*healthy_nodes(1), FakeNode("old", with_endpoints(*IPS[:2], "10.64.9.9"))], *web_objects()
    )

    result = kubectl_onenth(cluster, "explain", "svc/web")

    assert result.stdout.splitlines() == [
        (
            "shop/web: connections fail on old: the rules have 10.64.9.9:8080, but the"
            " EndpointSlices don't"
        ),
        "",
        "shop/web:http = 10.96.0.1:80/tcp, from a pod",
        "  node-1: 1/3 to each of 3 endpoints",
        "  old: 1/3 to each of 3 endpoints",
        "      the rules have 10.64.9.9:8080, but the EndpointSlices don't",
        "      the rules lack 10.64.1.3:8080 from the EndpointSlices",
    ]
    assert result.exit_code == 1


@pytest.mark.parametrize(
    "fields",
    [
        {"failover": {"level": "eject", "node_level": "eject", "ejected": IPS[1:]}},
        {
            "algorithm": "source-hash",
            "sender": {"label": "", "source": "10.64.0.77", "interface": None, "is_example": False},
        },
    ],
    ids=["ejected", "source-hash"],
)
def test_deliberately_omitted_endpoints_do_not_make_the_rules_outdated(
    cluster: ExecCluster, fields: dict[str, Any]
) -> None:
    """There are two valid reasons for the trace to reach only one of the three endpoints.

    The agent may have *ejected* the other two, meaning that it avoids them because their nodes are
    unreachable. Or source hashing may pin the given client IP to one endpoint.
    """
    cluster.reset([FakeNode("a", with_fields(with_endpoints(IPS[0]), **fields))], *web_objects())

    assert [diagnosis["is_outdated"] for _, diagnosis in groups(cluster, "svc/web")] == [False]


def test_source_hash_without_a_client_ip_must_reach_all_endpoints(cluster: ExecCluster) -> None:
    """Source hashing pins each client IP to one endpoint, but no client IP is given here.

    The trace then covers all client pods, so reaching only one endpoint means outdated rules.
    """
    run = with_fields(with_endpoints(IPS[0]), algorithm="source-hash")
    cluster.reset([FakeNode("a", run)], *web_objects())

    assert [diagnosis["is_outdated"] for _, diagnosis in groups(cluster, "svc/web")] == [True]


def test_a_node_without_rules_for_the_service_is_reported(cluster: ExecCluster) -> None:
    without = with_rules(saved(rules_for(sample_store("web"))))
    cluster.reset([*healthy_nodes(1), FakeNode("new", without)], *web_objects())

    assert web_summaries(cluster)[1] == (["new"], "no rules found for shop/web", "")


@pytest.mark.parametrize(
    ("target", "note"),
    [("web", "shop/web:http should have IPv4 rules"), ("wib", "Did you mean shop/wab:http")],
)
def test_similar_names_are_suggested_only_if_the_service_does_not_exist(
    cluster: ExecCluster, target: str, note: str
) -> None:
    node = FakeNode("a", with_rules(VALID_DUMP.replace("shop/web", "shop/wab")))
    cluster.reset([node], *web_objects())

    ((_, diagnosis),) = groups(cluster, f"{target}:http")

    assert [text[: len(note)] for text in diagnosis["notes"]] == [note]


def test_missing_rules_for_a_contested_address_are_attributed_to_its_rightful_owner(
    cluster: ExecCluster,
) -> None:
    """A tenant's Service lists the cluster IP of shop/web as an external IP."""
    thief = objects.service("thief", "10.96.7.7", externalIPs=["10.96.0.1"])
    without = with_rules(saved(rules_for(sample_store("web"))))
    cluster.reset([FakeNode("a", without)], *web_objects(), thief)

    ((_, diagnosis),) = groups(cluster, "10.96.0.1:80")

    assert "shop/web:http should have IPv4 rules" in diagnosis["notes"][-1]


@pytest.mark.parametrize(
    ("target", "is_listed"), [("web", False), ("10.96.0.1:80", False), ("10.96.9.9:80", True)]
)
def test_all_services_are_listed_only_if_the_rules_do_not_lead_to_the_owner(
    cluster: ExecCluster, target: str, *, is_listed: bool
) -> None:
    """An invalid Service in another namespace causes a warning if it is listed."""
    invalid = objects.service("odd", "10.96.7.7", namespace="other", externalIPs=7)
    cluster.reset(healthy_nodes(1), *web_objects(), invalid)

    assert ("other/odd" in kubectl_onenth(cluster, "explain", target).stderr) == is_listed


def test_a_node_without_pods_simulates_a_client_in_its_pod_cidr(cluster: ExecCluster) -> None:
    """The firewall only forwards packets from this node's part of the cluster CIDR."""
    run = with_firewall("! -s 10.64.5.0/24 -j DROP")
    cluster.reset([FakeNode("a", run, pod_cidrs=["fd00::/64", "10.64.5.0/24"])], *web_objects())

    assert web_summaries(cluster) == [(["a"], "1/3 to each of 3 endpoints", "")]


def test_a_port_beyond_the_size_limit_is_blamed_on_the_limit(cluster: ExecCluster) -> None:
    ports = [objects.port(number, name=f"p{number}") for number in range(1, 1002)]
    huge = objects.service("huge", "10.96.7.7", namespace="shop", ports=ports)
    cluster.reset(healthy_nodes(1), huge)

    assert "it is too large" in kubectl_onenth(cluster, "explain", "huge:p1001").stdout


def test_a_headless_service_passes_without_rules(cluster: ExecCluster) -> None:
    """Clients of a headless Service connect directly to pod IPs."""
    without = with_rules(saved(rules_for(sample_store("web"))))
    cluster.reset([FakeNode("a", without)], *web_objects(clusterIP="None", clusterIPs=["None"]))

    assert kubectl_onenth(cluster, "explain", "web", "--node=a").exit_code == 0


def test_nodes_that_reject_a_service_without_endpoints_form_one_group(
    cluster: ExecCluster,
) -> None:
    """The nodes are grouped together even though their REJECT rules have different rule numbers.

    The numbers differ because node b has one Service fewer.
    """
    service, _ = web_objects()
    fewer_rules = with_rules(saved(rules_for(sample_store("empty", endpoints=()))))
    cluster.reset([FakeNode("a", with_endpoints()), FakeNode("b", fewer_rules)], service)

    assert web_summaries(cluster) == [(["a", "b"], "the Service has no endpoints", "")]


def test_a_stale_cluster_ip_is_blamed_only_on_the_node_that_has_it(cluster: ExecCluster) -> None:
    """Node "old" still has the former cluster IP 10.96.0.99, which node-1 correctly lacks."""
    old = with_rules(saved(rules_for(sample_store())).replace("10.96.0.1/", "10.96.0.99/"))
    cluster.reset([*healthy_nodes(1), FakeNode("old", old)], *web_objects())

    assert kubectl_onenth(cluster, "explain", "svc/web").stdout.splitlines()[2:] == [
        "shop/web:http = 10.96.0.1:80/tcp, from a pod",
        "  node-1: 1/3 to each of 3 endpoints",
        "  old: no rule matches this address and port",
    ]


def test_differences_caused_by_a_local_traffic_policy_are_labeled_as_intended(
    cluster: ExecCluster,
) -> None:
    """Each node's rules contain exactly its local endpoints, as the traffic policy requires."""
    nodes = [
        FakeNode("node-1", with_endpoints(*IPS[:2])),
        FakeNode("node-2", with_endpoints(IPS[2])),
        FakeNode("node-3", with_endpoints()),
    ]
    cluster.reset(nodes, *web_objects(internalTrafficPolicy="Local"))

    assert kubectl_onenth(cluster, "explain", "svc/web").stdout.splitlines()[:7] == [
        (
            "shop/web: connections are dropped on node-3: no local endpoints, and"
            " internalTrafficPolicy is Local; otherwise the rules let connections pass"
        ),
        "",
        "shop/web:http = 10.96.0.1:80/tcp, from a pod",
        "  node-1: 1/2 to each of 2 endpoints [intended: internalTrafficPolicy is Local]",
        "  node-2: all to 1 endpoint [intended: internalTrafficPolicy is Local]",
        "  node-3: dropped: no endpoints on the node [intended: internalTrafficPolicy is",
        "    Local]",
    ]


def test_a_local_traffic_policy_does_not_excuse_a_firewall_or_a_remote_endpoint(
    cluster: ExecCluster,
) -> None:
    """Both nodes wrongly have rules for all three endpoints, and node-1 also has a DROP rule."""
    nodes = [FakeNode("node-1", with_firewall()), FakeNode("node-2", with_rules())]
    cluster.reset(nodes, *web_objects(internalTrafficPolicy="Local"))

    assert [intent for _, _, intent in web_summaries(cluster)] == ["", ""]


@pytest.mark.parametrize(("sender", "intent"), [("outside", True), ("pod", False)])
def test_external_traffic_policy_applies_only_to_external_clients(
    cluster: ExecCluster, sender: str, *, intent: bool
) -> None:
    """On shop/api's node port, external clients reach only the two local endpoints.

    Pods are exempt from ``externalTrafficPolicy: Local``, and reach all three endpoints.
    """
    cluster.reset(healthy_nodes(1), *api_objects())

    ((_, diagnosis),) = groups(cluster, "30081", "--from", sender)

    assert (bool(diagnosis["intent"]), diagnosis["is_outdated"]) == (intent, False)


@pytest.mark.parametrize("target", ["shop/web", "10.96.0.1:80", "30080"])
def test_a_deleted_service_whose_rules_remain_does_not_pass(
    cluster: ExecCluster, target: str
) -> None:
    """The Service is gone from the API server, but only one of two nodes has removed its rules."""
    cluster.reset([*healthy_nodes(1), FakeNode("up-to-date", with_rules("*nat\nCOMMIT\n"))])

    result = kubectl_onenth(cluster, "explain", target)

    assert result.stdout.startswith(f"{target}: the rules of a deleted Service remain on node-1\n")
    assert "node-1: the Service does not exist, but its rules remain" in result.stdout
    assert result.exit_code == 1


def test_a_health_check_port_needs_no_endpoint(cluster: ExecCluster) -> None:
    """The agent serves the health check node port itself, even on a node without endpoints."""
    cluster.reset([FakeNode("node-3", with_rules())], *api_objects())

    ((_, diagnosis),) = groups(cluster, "32000")

    assert (diagnosis["result"], diagnosis["intent"]) == ("passes", "")


def test_a_blocked_health_check_port_is_not_labeled_as_intended(cluster: ExecCluster) -> None:
    """A node without endpoints must still respond to the load balancer's health checks.

    ``externalTrafficPolicy: Local`` makes such a node drop the Service's external traffic, but that
    is no excuse for dropping packets to the health check node port.
    """
    rules = VALID_DUMP.replace("-A INPUT ", "-A INPUT -p tcp --dport 32000 -j DROP\n-A INPUT ", 1)
    cluster.reset([FakeNode("node-3", with_rules(rules))], *api_objects())

    ((_, diagnosis),) = groups(cluster, "32000")

    assert (diagnosis["text"], diagnosis["intent"]) == ("dropped by filter INPUT rule 1", "")


def test_differences_caused_by_topology_hints_are_labeled_as_intended(cluster: ExecCluster) -> None:
    """Each node's rules contain exactly the endpoints that are hinted for its zone."""
    service, endpoint_slice = web_objects()
    for endpoint, zone in zip(endpoint_slice["endpoints"], "aab", strict=True):
        endpoint["hints"] = {"forZones": [{"name": zone}]}
    nodes = [
        FakeNode(f"in-{zone}", with_endpoints(*ips), labels={"topology.kubernetes.io/zone": zone})
        for zone, ips in (("a", IPS[:2]), ("b", IPS[2:]))
    ]
    cluster.reset(nodes, service, endpoint_slice)

    assert web_summaries(cluster) == [
        (["in-a"], "1/2 to each of 2 endpoints", "topology hints select the same zone"),
        (["in-b"], "all to 1 endpoint", "topology hints select the same zone"),
    ]


def test_a_pod_client_is_traced_on_its_node_and_then_on_the_endpoint_nodes(
    cluster: ExecCluster,
) -> None:
    """The client is on node-1, so only the endpoint on node-2 needs a second trace.

    node-3 hosts neither the client nor an endpoint, so nothing is traced there.
    """
    nodes = healthy_nodes(3)
    nodes[1].run = with_firewall()
    cluster.reset(nodes, *web_objects(), pod("client", "node-1", "10.64.0.77", "fd00::77"))

    result = kubectl_onenth(cluster, "explain", "svc/web", "--from", "pod/client")

    assert result.stdout.splitlines()[:10] == [
        "shop/web: connections fail on node-2: dropped by filter FORWARD rule 1",
        "",
        "On the endpoints' nodes, from 10.64.0.77",
        "  node-2: dropped by filter FORWARD rule 1",
        "      affects 10.64.1.3:8080/tcp (pod web-3)",
        "      FORWARD, table filter",
        "        FORWARD rule 1: drop",
        "",
        "shop/web:http = 10.96.0.1:80/tcp, from pod client (10.64.0.77)",
        "  node-1: 1/3 to each of 3 endpoints",
    ]
    assert [(node, argv[-3:]) for node, argv in cluster.commands if argv != ["--version"]] == [
        ("node-1", ["--from=10.64.0.77", "--", "shop/web"]),
        ("node-2", ["--from=10.64.0.77", "--", "10.64.1.3:8080/tcp"]),
    ]


def test_a_masqueraded_packet_arrives_from_the_ip_of_the_client_node(
    cluster: ExecCluster,
) -> None:
    """The client's IP is outside the cluster CIDR 10.64.0.0/16, so node-1 masquerades it."""
    nodes = [FakeNode("node-1", with_rules(), ip="192.0.2.1"), FakeNode("node-2", with_rules())]
    cluster.reset(nodes, *web_objects(), pod("client", "node-1", "10.9.9.9", namespace="other"))

    result = kubectl_onenth(cluster, "explain", "svc/web", "--from", "pod/other/client")

    assert "from 192.0.2.1\n  node-2: forwarded to the endpoint\n" in result.stdout
    assert result.exit_code == 0


def test_an_endpoint_node_without_an_agent_leaves_the_check_incomplete(
    cluster: ExecCluster,
) -> None:
    client = pod("client", "node-1", "10.64.0.77")
    cluster.reset([*healthy_nodes(1), FakeNode("node-2", None)], *web_objects(), client)

    result = kubectl_onenth(cluster, "explain", "svc/web", "--from", "pod/client")

    assert result.stdout.startswith(
        "shop/web: the rules let connections pass on 1 of 2 nodes; 1 node not checked"
    )
    assert result.exit_code == 2


def test_wide_shows_the_whole_trace_of_a_node_that_differs(cluster: ExecCluster) -> None:
    """Only the failing node's trace is printed in full, so the nat table appears exactly once."""
    cluster.reset([*healthy_nodes(1), FakeNode("b", with_firewall())], *web_objects())

    output = kubectl_onenth(cluster, "explain", "svc/web", "-o", "wide").stdout

    assert output.count("PREROUTING, table nat") == 1


def test_yaml_and_json_have_the_same_content(cluster: ExecCluster) -> None:
    as_json, as_yaml = (
        kubectl_onenth(cluster, "explain", "svc/web", "--node", "node-1", "-o", output).stdout
        for output in ("json", "yaml")
    )

    assert json.loads(as_json) == yaml.safe_load(as_yaml)
    assert as_yaml.startswith(
        "verdict: 'shop/web: the rules let connections pass on node-1'\nresult: ok\n"
    )


def test_a_namespace_can_be_named_services(cluster: ExecCluster) -> None:
    """The plugin must write ``svc/services/web`` in the commands that it runs or suggests.

    In plain ``services/web``, the namespace would be mistaken for a resource type.
    """
    moved = web_objects()
    for each in moved:
        each["metadata"]["namespace"] = "services"
    cluster.reset([FakeNode("a", with_rules(VALID_DUMP.replace("shop/", "services/")))], *moved)

    output = kubectl_onenth(cluster, "explain", "svc/web", "-n", "services", "-o=wide").stdout

    assert output.startswith("services/web: the rules let connections pass on a\n")
    assert "'kubectl onenth top svc/services/web'" in " ".join(output.split())


@pytest.mark.parametrize(
    ("target", "verdict"), [("web", "fail"), ("web:http", "pass"), ("web --proto tcp", "pass")]
)
def test_a_port_missing_from_all_nodes_fails_if_the_target_includes_it(
    cluster: ExecCluster, target: str, verdict: str
) -> None:
    """The Service has gained a UDP port that no node has rules for. Its TCP port still works."""
    service, endpoint_slice = web_objects()
    service["spec"]["ports"].append({"name": "quic", "port": 80, "protocol": "UDP"})
    endpoint_slice["ports"].append({"name": "quic", "port": 8080, "protocol": "UDP"})
    cluster.reset(healthy_nodes(2), service, endpoint_slice)

    output = kubectl_onenth(cluster, "explain", *target.split()).stdout

    assert f"connections {verdict} on all 2 nodes" in output.splitlines()[0]


def test_an_endpoint_that_is_a_cluster_ip_does_not_pass(cluster: ExecCluster) -> None:
    """A packet is only DNATed once, so a Service can't forward it to another cluster IP's pods."""
    service, endpoint_slice = web_objects()
    endpoint_slice["endpoints"] = [{"addresses": ["10.96.0.2"]}]
    cluster.reset([FakeNode("node-1", with_endpoints("10.96.0.2"))], service, endpoint_slice)

    ((_, diagnosis),) = groups(cluster, "svc/web")

    assert diagnosis["result"] == "fails"
    assert diagnosis["notes"][0].startswith("The endpoint 10.96.0.2 is a cluster IP, but")


def test_the_cluster_ip_of_another_proxy_needs_no_rules(cluster: ExecCluster) -> None:
    service, *others = web_objects(clusterIP="10.96.7.7", clusterIPs=["10.96.7.7"])
    service["metadata"]["labels"] = {"service.kubernetes.io/service-proxy-name": "other"}
    cluster.reset(healthy_nodes(1), service, *others)

    result = kubectl_onenth(cluster, "explain", "10.96.7.7:80")

    assert "shop/web, which uses another proxy" in " ".join(result.output.split())
    assert result.exit_code == 2
