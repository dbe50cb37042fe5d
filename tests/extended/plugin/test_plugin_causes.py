"""Test how ``kubectl onenth explain`` finds the cause of a problem with a Service.

The plugin compares the Service with its pods, and has nodes *trace* a packet, which means
simulating its path through their rules. With ``--connect``, it also has nodes make test
connections. The first output line is the *verdict*.

By default, the Service shop/web has targetPort 8080 and three endpoints: web-1 and web-2 on node-1,
and web-3 on node-2. The nodes are fakes; tests/extended/kernel/commands/test_common_faults.py
covers the common problems with real packets.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from kubectl_onenth.reports.responses import CommandOutput
from tests.support import objects
from tests.support.fakes.dumps import rules_for, sample_store, saved
from tests.support.fakes.exec_cluster import FakeNode, pod
from tests.support.plugin import (
    ENDPOINT_NODES,
    connecting,
    healthy_nodes,
    kubectl_onenth,
    web_objects,
    with_firewall,
    with_rules,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.support.fakes.exec_cluster import ExecCluster, RunCommand
    from tests.support.objects import Object

SELECTOR = {"app": "web", "tier": "front"}
PASSES = "shop/web: the rules let connections pass on all 2 nodes"
OTHERWISE = "otherwise the rules let connections pass"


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
    commands = ((node, argv) for node, argv in cluster.commands if "--connect" in argv)
    return [(node, each) for node, argv in commands for each in argv[argv.index("--") + 1 :]]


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
    service, endpoint_slice = web_objects(selector=SELECTOR)
    service["spec"]["ports"][0]["protocol"] = endpoint_slice["ports"][0]["protocol"] = "UDP"
    cluster.reset(healthy_nodes(2), service, endpoint_slice, web_pod(1, {"containerPort": 8080}))

    assert "8080/UDP is not declared in pod web-1, only 8080/TCP" in " ".join(explain(cluster))


@pytest.mark.parametrize(
    ("options", "verdict"),
    [
        ([], PASSES),
        (["--connect"], "shop/web: nothing listens on 8080/TCP in pods web-1, web-2"),
    ],
)
def test_target_port_is_not_blamed_if_only_a_sidecar_declares_ports(
    cluster: ExecCluster, options: list[str], verdict: str
) -> None:
    """The main container declares no ports, so it could be listening on any port."""
    meshed = web_pod(1)
    meshed["spec"]["containers"].append({"name": "proxy", "ports": [{"containerPort": 15090}]})
    runs = connecting("refused"), connecting("refused", rule="filter OUTPUT rule 1")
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

    assert explain(cluster, "--connect")[0] == "shop/web: connections pass on all 2 nodes"


def test_target_port_is_not_blamed_if_only_one_pod_refuses_connections(
    cluster: ExecCluster,
) -> None:
    """web-3 refuses connections, but its replica web-1 accepts them, so the targetPort is right."""
    pods = (web_pod(number, {"containerPort": 9090}) for number in (1, 3))
    runs = connecting(), connecting("refused", is_local=True)
    cluster.reset(nodes(*runs), *web_objects(selector=SELECTOR), *pods)

    assert explain(cluster, "--connect")[0] == "shop/web: nothing listens on 8080/TCP in pod web-3"


@pytest.mark.parametrize(("policy", "is_named"), [("Always", True), ("", False)])
def test_named_target_port_can_belong_to_a_sidecar(
    cluster: ExecCluster, policy: str, *, is_named: bool
) -> None:
    """An init container's ports count only if ``restartPolicy: Always`` makes it a sidecar."""
    service, endpoint_slice = web_objects(selector=SELECTOR)
    service["spec"]["ports"][0]["targetPort"] = "proxy"
    with_sidecar = web_pod(1)
    ports = [{"name": "proxy", "containerPort": 8080}]
    with_sidecar["spec"]["initContainers"] = [{"restartPolicy": policy, "ports": ports}]
    cluster.reset(healthy_nodes(2), service, endpoint_slice | {"ports": []}, with_sidecar)

    assert ("no pod has a TCP port with this name" not in explain(cluster)[0]) == is_named


def test_only_pods_with_similar_labels_suggest_a_typo(cluster: ExecCluster) -> None:
    """Only web-2, whose label key is misspelled as "teir", is shown as a near match.

    web-1 has unrelated labels. web-3 matches the selector but has completed, so it is listed
    separately.
    """
    ended = web_pod(3)
    ended["status"]["phase"] = "Succeeded"
    near = web_pod(2, labels={"app": "web", "teir": "front", "hash": "5d8f"})
    service, _ = web_objects(selector=SELECTOR)
    cluster.reset(healthy_nodes(1), service, web_pod(1, labels={"app": "db"}), near, ended)

    assert explain(cluster)[:4] == [
        "shop/web: no running pod matches the selector app=web,tier=front",
        "  Matching, but completed or failed: pod web-3.",
        "  1 pod has app=web,teir=front: web-2",
        "  Not checked: whether its workload is scaled to 0, or cannot create pods.",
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
    assert lines[5].startswith("The Service was not compared with all pods: cannot list")
    assert "deploy/plugin-rbac.yaml" in " ".join(lines)


def test_connections_are_sampled_for_a_large_service_on_many_nodes(cluster: ExecCluster) -> None:
    """At most 60 connections are made: to ten endpoints, each from its own node and five others."""
    service, _ = web_objects()
    endpoints = (objects.endpoint(f"10.70.0.{n}", f"node-{n // 5 + 2}") for n in range(1, 240))
    ports = [{"name": "http", "port": 8080}]
    large = objects.endpoint_slice("web", *endpoints, namespace="shop", ports=ports)
    cluster.reset(nodes(*[connecting()] * 50), service, large)

    lines = explain(cluster, "--connect")

    pairs = requested_connections(cluster)
    assert len(set(pairs)) == len(pairs) <= 60
    assert len({endpoint for _, endpoint in pairs}) == 10
    assert any(line.endswith(" of 50 nodes to 10 of 239 endpoints") for line in lines)


@pytest.mark.parametrize(
    ("policy", "arguments", "count"),
    [
        ("internalTrafficPolicy", ["10.96.0.1"], 3),
        ("internalTrafficPolicy", ["svc/web"], 9),
        ("internalTrafficPolicy", ["30080"], 9),
        ("externalTrafficPolicy", ["30080"], 3),
        ("externalTrafficPolicy", ["30080", "--from=pod"], 9),
        ("externalTrafficPolicy", ["svc/web"], 9),
    ],
)
def test_only_the_endpoints_node_connects_under_a_local_traffic_policy(
    cluster: ExecCluster, policy: str, arguments: list[str], count: int
) -> None:
    """Where a Local traffic policy applies, nodes don't need to reach each other's endpoints.

    With three nodes and three endpoints, that makes 3 test connections instead of 9.
    """
    cluster.reset(nodes(*[connecting()] * 3), *web_objects(type="NodePort", **{policy: "Local"}))

    result = kubectl_onenth(cluster, "explain", *arguments, "--connect")

    assert len(requested_connections(cluster)) == count
    assert "not checked" not in result.stdout


def test_hostile_node_cannot_choose_the_connection_targets(cluster: ExecCluster) -> None:
    """The node claims that 192.0.2.66 is an endpoint, and reports unrequested connections to it.

    The plugin must take its targets from the EndpointSlice, and discard those reports.
    """

    def hostile(arguments: Sequence[str]) -> CommandOutput:
        if "--connect" in arguments:
            return connecting("refused", endpoint="192.0.2.66:22")(arguments)
        output = with_rules()(arguments)
        return CommandOutput(0, output.stdout.replace(b"10.64.1.3", b"192.0.2.66"))

    cluster.reset(nodes(hostile), *web_objects())

    report = json.loads("\n".join(explain(cluster, "--connect", "-o", "json")))

    assert {each for _, each in requested_connections(cluster)} == {
        f"{ip}:8080/tcp" for ip in ENDPOINT_NODES
    }
    assert report["connections"]["attempts"] == []


def test_endpoints_node_also_connects_even_if_not_selected(
    cluster: ExecCluster,
) -> None:
    """The user passes ``--node node-3``, and that node's connection attempts get no reply.

    Connecting from the pods' own nodes as well shows that the problem is the network, not the pods.
    """
    cluster.reset(nodes(connecting(), connecting(), connecting("no answer")), *web_objects())

    lines = explain(cluster, "--connect", "--node", "node-3")

    assert lines[0] == "shop/web: pods are reachable from their own nodes, but not from node-3"
    assert [node for node, _ in sorted(requested_connections(cluster))] == [
        *("node-1", "node-1", "node-2"),
        *("node-3", "node-3", "node-3"),
    ]


@pytest.mark.parametrize(
    ("own_node", "verdict"),
    [
        (connecting("refused", is_local=True), "nothing listens on 8080/TCP in pod web-3"),
        (
            connecting("refused", is_local=True, rule="filter OUTPUT rule 1"),
            "connections to 10.64.1.3:8080 (pod web-3) fail even from its own node: refused",
        ),
        (connecting(), "pod web-3 is reachable from its own node, but not from node-1"),
        (None, "nodes cannot connect to 10.64.1.3:8080 (pod web-3): refused"),
    ],
    ids=["closed", "rule", "accepted", "no-agent"],
)
def test_diagnosis_of_a_refusal_depends_on_the_result_from_the_endpoints_node(
    cluster: ExecCluster, own_node: RunCommand | None, verdict: str
) -> None:
    """node-1's connection to the only endpoint is always refused, but the verdict varies.

    It depends on what happens when the endpoint's own node, node-2, tries to connect.
    """
    service, endpoint_slice = web_objects()
    del endpoint_slice["endpoints"][:2]
    cluster.reset(nodes(connecting("refused"), own_node), service, endpoint_slice)

    report = json.loads("\n".join(explain(cluster, "--connect", "-o", "json")))

    assert verdict in [conclusion["text"] for conclusion in report["conclusions"]]


def test_one_command_both_traces_the_last_hop_and_connects(cluster: ExecCluster) -> None:
    cluster.reset(nodes(connecting(), connecting()), *web_objects())

    explain(cluster, "--connect")

    commands = [argv for node, argv in cluster.commands if node == "node-1" and "explain" in argv]
    assert ["--connect" in argv for argv in commands] == [False, True]


def test_one_command_traces_all_endpoints_on_a_node(
    cluster: ExecCluster,
) -> None:
    """node-1 hosts two endpoints, and its firewall drops packets to only one of them."""
    runs = with_firewall("-d 10.64.0.2/32 -j DROP"), with_rules()
    cluster.reset(nodes(*runs), *web_objects(), pod("client", "node-2", "10.64.0.77"))

    lines = explain(cluster, "--from", "pod/client")

    assert [argv[6:] for node, argv in cluster.commands if node == "node-1" and argv[1:]] == [
        ["10.64.0.1:8080/tcp", "10.64.0.2:8080/tcp"]
    ]
    assert [line for line in lines if "affects" in line] == [
        "      affects 10.64.0.2:8080/tcp (pod web-2)"
    ]


@pytest.mark.parametrize(
    ("field", "pattern", "commands"), [("endpoint", "10.64.1.3:{}", 0), ("source", "10.64.9.{}", 1)]
)
def test_hostile_node_cannot_trigger_many_commands_on_another_node(
    cluster: ExecCluster, field: str, pattern: str, commands: int
) -> None:
    """A packet that leaves the client's node is traced again on the endpoint's node.

    Here, the client's node claims to send 200 different packets to node-2. If they go to ports that
    the EndpointSlice doesn't list, the plugin ignores them. If they differ only in their source IP,
    it runs a single command on node-2.
    """

    def hostile(arguments: Sequence[str]) -> CommandOutput:
        (explanation,) = json.loads(with_rules()(arguments).stdout)
        passed = {"end": "passed", "endpoint": "10.64.1.3:8080", "probability": "1/200"}
        outcomes = [passed | {field: pattern.format(number)} for number in range(1, 201)]
        explanation["trace"]["outcomes"] = outcomes
        return CommandOutput(0, json.dumps([explanation]).encode())

    client = pod("client", "node-1", "10.64.0.77")
    cluster.reset(nodes(hostile, with_rules()), *web_objects(), client)

    explain(cluster, "--from", "pod/client")

    assert (
        sum(node == "node-2" and "explain" in argv for node, argv in cluster.commands) == commands
    )


def test_only_a_sample_is_traced_on_a_node_with_many_endpoints(cluster: ExecCluster) -> None:
    """node-2 hosts 25 endpoints, but a command traces at most 20."""
    ips = [f"10.64.1.{number}" for number in range(1, 26)]
    service, endpoint_slice = web_objects()
    endpoint_slice["endpoints"] = [objects.endpoint(ip, "node-2") for ip in ips]
    run = with_rules(saved(rules_for(sample_store(endpoints=ips))))
    cluster.reset(nodes(run, run), service, endpoint_slice, pod("client", "node-1", "10.64.0.77"))

    lines = explain(cluster, "--from", "pod/client")

    assert "Only 20 of 25 endpoints were traced on their own nodes." in lines


def test_rules_for_an_endpoint_added_mid_run_are_not_a_problem(cluster: ExecCluster) -> None:
    """The third endpoint appears after the plugin lists the EndpointSlices but before the trace."""
    service, endpoint_slice = web_objects()
    third = endpoint_slice["endpoints"].pop()

    def node(arguments: Sequence[str]) -> CommandOutput:
        endpoint_slice["endpoints"][2:] = [third]
        return with_rules()(arguments)

    cluster.reset(nodes(node), service, endpoint_slice)

    assert explain(cluster)[0] == "shop/web: the rules let connections pass on node-1"


@pytest.mark.parametrize(
    ("status", "state"),
    [
        (
            {
                "conditions": [
                    {"type": "PodScheduled", "status": "False", "message": "no node fits"}
                ]
            },
            "not scheduled: no node fits",
        ),
        (
            {
                "containerStatuses": [
                    {"name": "main", "state": {"waiting": {"reason": "ErrImagePull"}}}
                ]
            },
            "container main is waiting: ErrImagePull",
        ),
        (
            {"initContainerStatuses": [{"name": "migrate", "state": {"running": {}}}]},
            "container migrate is running but has not finished starting",
        ),
        (
            {"conditions": [{"type": "Ready", "status": "False", "message": "a gate"}]},
            "the Ready condition is False. a gate",
        ),
    ],
)
def test_the_first_line_says_why_no_pod_is_ready(
    cluster: ExecCluster, status: Object, state: str
) -> None:
    unready = web_pod(1)
    unready["status"] |= status
    cluster.reset(healthy_nodes(1), web_objects(selector=SELECTOR)[0], unready)

    assert explain(cluster)[0] == f"shop/web: no pod is ready: {state}"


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
