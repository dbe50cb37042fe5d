"""Test how ``kubectl onenth explain`` finds the cause of a problem with a Service.

The plugin compares the Service with its pods. With ``--connect``, it also has nodes send probes and
make test connections. The first output line is the *verdict*.

By default, the Service shop/web has targetPort 8080 and three endpoints: web-1 and web-2 on node-1,
and web-3 on node-2. The nodes are fakes; tests/extended/kernel/kubectl_onenth/test_common_faults.py
covers the common problems with real packets.
"""

import json
from collections.abc import Sequence

import pytest

from agent.diagnostics.probe.model import Connection, ConnectResult
from agent.diagnostics.target import ConnectTarget
from kubectl_onenth.reports.responses import CommandOutput
from tests.support import objects
from tests.support.fakes.dumps import rules_for, sample_store, saved
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, RunCommand, pod
from tests.support.kubectl_onenth.inspected_node import InspectedNode, parse_request
from tests.support.kubectl_onenth.plugin import (
    ENDPOINT_NODES,
    SAMPLE_RULES,
    connecting,
    healthy_nodes,
    kubectl_onenth,
    web_objects,
    with_rules,
)
from tests.support.kubectl_onenth.shop import NODE_PORT, Shop, refusing, server, service
from tests.support.objects import Object

SELECTOR = {"app": "web", "tier": "front"}
PASSES = "shop/web: the rules are up to date on all 2 nodes"
OTHERWISE = "otherwise the rules are up to date"


def web_pod(number: int, *ports: Object, labels: dict[str, str] = SELECTOR) -> Object:
    """Return the pod ``web-<number>`` (1 to 3), with one container that declares ``ports``."""
    ip, node = list(ENDPOINT_NODES.items())[number - 1]
    result = pod(f"web-{number}", node, ip)
    result["metadata"]["labels"] = labels
    result["spec"]["containers"] = [{"name": "main", "ports": list(ports)}]
    return result


def nodes(*runs: RunCommand | None) -> list[FakeNode]:
    """Return fake nodes named node-1, node-2 and so on, one per argument.

    Each argument is the function that handles the plugin's commands on that node, or None for a
    node without an agent.
    """
    return [FakeNode(f"node-{number}", run) for number, run in enumerate(runs, 1)]


def explain(cluster: ExecCluster, *options: str) -> list[str]:
    """Run ``kubectl onenth explain svc/web``, and return its output lines."""
    return kubectl_onenth(cluster, "explain", "svc/web", *options).stdout.splitlines()


def requested_connections(cluster: ExecCluster) -> list[tuple[str, str]]:
    """Return ``(node, "ip:port/protocol")`` for each test connection that the plugin requested."""
    requests = ((node, parse_request(argv)) for node, argv in cluster.commands if argv[1:])
    return [(node, str(each)) for node, request in requests for each in request.connections]


@pytest.mark.parametrize(
    ("ports", "verdict"),
    [
        ([], PASSES),
        ([{"containerPort": 8080}, {"containerPort": 9090}], PASSES),
        (
            [{"containerPort": 8080, "protocol": "UDP"}],
            f"shop/web: targetPort 8080 is not declared in pod web-1, only 8080/UDP; {OTHERWISE}",
        ),
    ],
    ids=["none", "declared", "protocol"],
)
def test_undeclared_target_port_is_noted_only_if_the_pod_declares_other_ports(
    cluster: ExecCluster, ports: list[Object], verdict: str
) -> None:
    """Declaring container ports is optional, so a pod that declares none isn't suspicious."""
    pods = web_pod(1, *ports), web_pod(2, {"containerPort": 8080})
    cluster.reset(healthy_nodes(2), *web_objects(selector=SELECTOR), *pods)

    assert explain(cluster)[0] == verdict


def test_udp_target_port_is_contrasted_with_a_declared_tcp_port(cluster: ExecCluster) -> None:
    web, endpoint_slice = web_objects(selector=SELECTOR)
    web["spec"]["ports"][0]["protocol"] = endpoint_slice["ports"][0]["protocol"] = "UDP"
    cluster.reset(healthy_nodes(2), web, endpoint_slice, web_pod(1, {"containerPort": 8080}))

    assert "8080/UDP is not declared in pod web-1, only 8080/TCP" in " ".join(explain(cluster))


@pytest.mark.parametrize(
    ("options", "verdict"),
    [
        ([], PASSES),
        (["--connect"], "shop/web: nothing listens on 8080/TCP in pods web-1, web-2, web-3"),
    ],
)
def test_target_port_is_not_blamed_if_only_a_sidecar_declares_ports(
    cluster: ExecCluster, options: list[str], verdict: str
) -> None:
    """The main container declares no ports, so it could be listening on any port."""
    meshed = web_pod(1)
    meshed["spec"]["containers"].append({"name": "proxy", "ports": [{"containerPort": 15090}]})
    runs = connecting("refused"), connecting("refused")
    cluster.reset(nodes(*runs), *web_objects(selector=SELECTOR), meshed)

    assert explain(cluster, *options)[0] == verdict


def test_a_terminating_pod_may_declare_the_old_port(cluster: ExecCluster) -> None:
    old = web_pod(1, {"containerPort": 80})
    old["metadata"]["deletionTimestamp"] = "2026-01-31T12:00:00Z"
    new = web_pod(2, {"containerPort": 8080})
    cluster.reset(healthy_nodes(2), *web_objects(selector=SELECTOR), old, new)

    assert explain(cluster)[0] == PASSES


def test_undeclared_target_port_is_not_noted_if_it_accepts_connections(
    cluster: ExecCluster,
) -> None:
    """The pod declares only its metrics port, 9090, but also listens on the targetPort."""
    others = (*web_objects(selector=SELECTOR), web_pod(1, {"containerPort": 9090}))
    cluster.reset(nodes(connecting(), connecting()), *others)

    verdict = "shop/web: connections pass on all 2 nodes"
    assert explain(cluster, "--connect")[0] == verdict


def test_target_port_is_not_blamed_if_only_one_pod_refuses_connections(
    cluster: ExecCluster,
) -> None:
    """web-3 refuses connections, but its replica web-1 accepts them, so the targetPort is right."""
    pods = (web_pod(number, {"containerPort": 9090}) for number in (1, 3))
    run = InspectedNode(SAMPLE_RULES, lambda to: "refused" if "10.64.1.3" in to else "accepted")
    cluster.reset(nodes(run, run), *web_objects(selector=SELECTOR), *pods)

    assert explain(cluster, "--connect")[0] == "shop/web: nothing listens on 8080/TCP in pod web-3"


@pytest.mark.parametrize(("policy", "is_named"), [("Always", True), ("", False)])
def test_named_target_port_can_belong_to_a_sidecar(
    cluster: ExecCluster, policy: str, *, is_named: bool
) -> None:
    """An init container's ports count only if ``restartPolicy: Always`` makes it a sidecar."""
    web, endpoint_slice = web_objects(selector=SELECTOR)
    web["spec"]["ports"][0]["targetPort"] = "proxy"
    with_sidecar = web_pod(1)
    ports = [{"name": "proxy", "containerPort": 8080}]
    with_sidecar["spec"]["initContainers"] = [{"restartPolicy": policy, "ports": ports}]
    cluster.reset(healthy_nodes(2), web, endpoint_slice | {"ports": []}, with_sidecar)

    assert ("no pod has a TCP port with this name" not in explain(cluster)[0]) == is_named


def test_only_pods_with_similar_labels_suggest_a_typo(cluster: ExecCluster) -> None:
    """Only web-2, whose label key is misspelled as "teir", is shown as a near match.

    web-1 has unrelated labels. web-3 matches the selector but has completed, so it is listed
    separately.
    """
    ended = web_pod(3)
    ended["status"]["phase"] = "Succeeded"
    near = web_pod(2, labels={"app": "web", "teir": "front", "hash": "5d8f"})
    web, _ = web_objects(selector=SELECTOR)
    cluster.reset(healthy_nodes(1), web, web_pod(1, labels={"app": "db"}), near, ended)

    assert explain(cluster)[:5] == [
        "shop/web: no running pod matches the selector app=web,tier=front; 1 more finding below",
        "  Matching, but completed or failed: pod web-3.",
        "  1 pod has app=web,teir=front: web-2",
        "  Its workload may be scaled to 0, or unable to create pods: see 'kubectl -n",
        "    shop get events --field-selector reason=FailedCreate'.",
    ]


def test_selector_matching_no_pods_is_fine_if_there_are_endpoints(cluster: ExecCluster) -> None:
    """The endpoints may come from a manually created EndpointSlice."""
    cluster.reset(healthy_nodes(2), *web_objects(selector=SELECTOR))

    assert explain(cluster)[0] == PASSES


def test_rules_are_checked_even_without_permission_to_list_pods(cluster: ExecCluster) -> None:
    """The user can list the agent pods, but not the pods in the Service's namespace."""
    cluster.reset(healthy_nodes(2), *web_objects(selector=SELECTOR))
    cluster.forbidden = {"shop/pods"}

    lines = explain(cluster)

    assert lines[0] == PASSES
    assert "The Service was not compared with its pods: cannot list" in " ".join(lines)
    assert "deploy/plugin-rbac.yaml" in " ".join(lines)


def aiming_nodes(cluster: ExecCluster) -> dict[str, set[str]]:
    """Map each node that was asked to aim probes to the endpoints that it aimed at."""
    requests = ((node, parse_request(argv)) for node, argv in cluster.commands if argv[1:])
    aims = {node: {p.path.aim for p in request.batch.probes} - {""} for node, request in requests}
    return {node: endpoints for node, endpoints in aims.items() if endpoints}


def test_endpoints_are_sampled_for_a_large_service_on_many_nodes(cluster: ExecCluster) -> None:
    """Five nodes aim at ten endpoints, and every endpoint gets a connection from its own node."""
    web, _ = web_objects()
    endpoints = (objects.endpoint(f"10.70.0.{n}", f"node-{n // 5 + 2}") for n in range(1, 240))
    ports = [{"name": "http", "port": 8080}]
    large = objects.endpoint_slice("web", *endpoints, namespace="shop", ports=ports)
    ips = [endpoint["addresses"][0] for endpoint in large["endpoints"]]
    run = with_rules(saved(rules_for(sample_store(endpoints=ips))))
    cluster.reset(nodes(*[run] * 50), web, large)

    lines = explain(cluster, "--connect")

    assert [len(endpoints) for endpoints in aiming_nodes(cluster).values()] == [10] * 5
    assert len(set(requested_connections(cluster))) == 239
    assert "but only 10 of 239 endpoints were probed" in lines[0]
    assert "each endpoint from more than 5 nodes" in " ".join(lines)


@pytest.mark.parametrize(
    ("policy", "arguments", "is_aimed"),
    [
        ("internalTrafficPolicy", "10.96.0.1", False),
        ("internalTrafficPolicy", "svc/web", True),
        ("internalTrafficPolicy", "30080", True),
        ("externalTrafficPolicy", "30080", False),
        ("externalTrafficPolicy", "30080 --from=node", True),
        ("externalTrafficPolicy", "svc/web", True),
    ],
)
def test_no_probe_is_aimed_past_a_local_traffic_policy(
    shop: Shop, policy: str, arguments: str, *, is_aimed: bool
) -> None:
    """Where a Local traffic policy applies, nodes don't need to reach each other's endpoints."""
    spec: Object = {**NODE_PORT, policy: "Local"}

    shop.explain(f"{arguments} --connect", *service(**spec))

    assert any(p.path.aim for _, request in shop.requests for p in request.batch.probes) == is_aimed


def test_hostile_node_cannot_choose_the_targets_of_probes_and_connections(
    cluster: ExecCluster,
) -> None:
    """The node claims that 192.0.2.66 is an endpoint, and that probes and connections to it fail.

    The plugin must take its targets from the API objects, and ignore unrequested connections.
    """
    unrequested = Connection(ConnectTarget("192.0.2.66:22"), ConnectResult.REFUSED)
    hostile = InspectedNode(
        SAMPLE_RULES.replace("10.64.1.3", "192.0.2.66"),
        connect=lambda _: "no answer",
        fields={"connections": [unrequested]},
    )
    cluster.reset(nodes(hostile, with_rules()), *web_objects())

    output = "\n".join(explain(cluster, "--connect", "-o", "wide"))

    requests = [parse_request(argv) for _, argv in cluster.commands if argv[1:]]
    assert "192.0.2.66" not in str(requests)
    assert ("192.0.2.66:8080" in output, "192.0.2.66:22" in output) == (True, False)


def test_endpoints_node_also_connects_even_if_not_selected(
    cluster: ExecCluster,
) -> None:
    """The user passes ``--node node-3``, and that node's probes get no reply.

    Connecting from the pods' own nodes as well shows that the problem is the network, not the pods.
    """
    cluster.reset(nodes(connecting(), connecting(), connecting("no answer")), *web_objects())

    lines = explain(cluster, "--connect", "--node", "node-3")

    assert lines[0] == (
        "shop/web: pods web-1, web-3, web-2 are reachable from their own nodes, but not from node-3"
    )
    connecting_nodes = [node for node, _ in sorted(requested_connections(cluster))]
    assert connecting_nodes == ["node-1", "node-1", "node-2"]


@pytest.mark.parametrize(
    ("own_node", "verdict"),
    [
        ("refused", "nothing listens on 8080/TCP in pod web-3"),
        (
            "no answer",
            "connections to 10.64.1.3:8080 (pod web-3) fail even from its own node: no answer",
        ),
        ("accepted", "pod web-3 is reachable from its own node, but not from node-1"),
        (None, "connections fail on node-1: refused by pod web-3"),
    ],
    ids=["closed", "silent", "accepted", "no-agent"],
)
def test_diagnosis_of_a_refusal_depends_on_the_result_from_the_endpoints_node(
    cluster: ExecCluster, own_node: str | None, verdict: str
) -> None:
    """node-1's probe for the only endpoint is always refused, but the verdict varies.

    It depends on what happens when the endpoint's own node, node-2, tries to connect.
    """
    web, endpoint_slice = web_objects()
    del endpoint_slice["endpoints"][:2]
    rules = saved(rules_for(sample_store(endpoints=["10.64.1.3"])))
    second = InspectedNode(rules, lambda _: own_node) if own_node else None
    cluster.reset(nodes(InspectedNode(rules, lambda _: "refused"), second), web, endpoint_slice)

    report = json.loads("\n".join(explain(cluster, "--connect", "-o", "json")))

    assert verdict in [conclusion["text"] for conclusion in report["conclusions"]]


def test_rules_for_an_endpoint_added_mid_run_are_not_a_problem(cluster: ExecCluster) -> None:
    """The third endpoint appears after the plugin has listed the EndpointSlices."""
    web, endpoint_slice = web_objects()
    third = endpoint_slice["endpoints"].pop()

    def node(arguments: Sequence[str]) -> CommandOutput:
        endpoint_slice["endpoints"][2:] = [third]
        return with_rules()(arguments)

    cluster.reset(nodes(node), web, endpoint_slice)

    assert explain(cluster)[0] == "shop/web: the rules are up to date on node-1"


def test_matching_pods_in_another_namespace_are_pointed_out(cluster: ExecCluster) -> None:
    elsewhere = web_pod(1)
    elsewhere["metadata"]["namespace"] = "default"
    cluster.reset(healthy_nodes(1), web_objects(selector=SELECTOR)[0], elsewhere)

    assert explain(cluster)[1].startswith("  Pods in default match, but a Service selects only")


def test_no_fix_is_suggested_for_a_refusal_if_port_forwarding_fails(cluster: ExecCluster) -> None:
    """A refused connection can mean that the server is down or listens only on localhost.

    The plugin needs a port-forward to tell which, so without one it can't choose a fix.
    """
    pods = (web_pod(number, {"containerPort": 8080}) for number in (1, 2, 3))
    runs = connecting("refused"), connecting("refused")
    cluster.reset(nodes(*runs), *web_objects(selector=SELECTOR), *pods)

    text = " ".join(" ".join(explain(cluster, "--connect")).split())

    assert "Could not port-forward to check" in text
    assert "Make the server" not in text


@pytest.mark.parametrize(
    ("at_localhost", "verdict"),
    [(True, "8080/TCP is reachable only on localhost"), (False, "nothing listens on 8080/TCP")],
)
def test_port_forward_tells_whether_a_server_is_bound_to_localhost(
    shop: Shop, verdict: str, *, at_localhost: bool
) -> None:
    shop.connect, shop.at_localhost = lambda *_: "refused", at_localhost

    assert shop.explain("svc/web --connect", *service())[0].startswith(verdict)


def test_handwritten_slice_is_told_which_label_it_needs(shop: Shop) -> None:
    web, endpoint_slice, *_ = service(selector={})
    endpoint_slice["metadata"] |= {"name": "web", "labels": {"app": "web"}}

    assert shop.explain("svc/web", web, endpoint_slice) == (
        (
            "the Service has no endpoints and no selector: no EndpointSlice has the label"
            " kubernetes.io/service-name=web"
        ),
        1,
    )


def test_a_wrong_target_port_is_named_with_the_port_that_is_open(shop: Shop) -> None:
    shop.connect = refusing("10.64.1.2:8080")

    verdict = "targetPort is 8080, but the pods listen on 80"
    assert shop.explain("svc/web --connect", *service(server(2))) == (verdict, 1)
