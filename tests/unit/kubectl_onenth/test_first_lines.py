"""Test the first line of the plugin's ``status`` and ``verify`` in incidents.

The cluster has the nodes a, b and c. A pod's IP is 10.1.N.x, where N is 1 to 3 for those nodes.
"""

import msgspec
import pytest
from msgspec.structs import replace

from agent.errors import InspectionError
from agent.first_line import MAX_CHARS
from agent.report.checks.findings import Finding, FindingKind
from agent.report.conditions import FailoverCondition, ProxyCondition
from agent.report.status.document import POLICY_HINT, OtherNodes, UnservedPart
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.objects.pod_object import PodObject
from kubectl_onenth.reports.pod_names import PodNames
from kubectl_onenth.reports.responses import NoResponse, NoResponseCause, timed_out
from kubectl_onenth.reports.status_report import status_report
from kubectl_onenth.reports.verify_report import NodeVerification, verify_report
from tests.support.kubectl_onenth.exec_cluster import pod
from tests.support.kubectl_onenth.plugin import agent_status, synced_family
from tests.support.report.conditions import active
from tests.support.report.failures import failing

SILENT = timed_out(8)
FORWARDING = Finding(
    kind=FindingKind.KERNEL_SETTING,
    text="packets are not forwarded: net/ipv4/ip_forward is 0",
    expected="1",
)
PODS = [
    msgspec.convert(pod(f"pod-{node}{index}", node, f"10.1.{number}.{index}"), PodObject)
    for number, node in enumerate("abc", 1)
    for index in range(10)
]


def agent(*failures, ejected=(), conditions=(), avoided=None):
    """Return the status of an agent that has ejected nodes, and with them ``avoided`` IPs."""
    if ejected:
        conditions += active(FailoverCondition.NODES_EJECTED, nodes=", ".join(ejected))
    status = agent_status(synced_family(ejected=avoided or {}), conditions=conditions)
    return replace(status, failing_services=failures, other_nodes=OtherNodes(ejected=(*ejected,)))


def status(*, not_ready="", list_pods=lambda *_, **__: PODS, **responses):
    responses = dict.fromkeys("abc", agent()) | responses
    nodes = {ClusterNode(name=n, is_ready=n != not_ready): each for n, each in responses.items()}
    return status_report(nodes, PodNames(list_pods), {})


def verify(namespace, **responses):
    nodes = {ClusterNode(name=name): each for name, each in responses.items()}
    return verify_report(nodes, namespace, PodNames(lambda *_, **__: PODS), lambda _: False)


def unanswered(index, source, host, **fields):
    """Return a failure of its own Service, from a pod on the node ``source`` to one on ``host``."""
    client, endpoint = (f"10.1.{'abc'.index(node) + 1}.{index}" for node in (source, host))
    fields = {"clients": (client,), "endpoints": (endpoint,)} | fields
    return failing(f"shop/s{index}", "unanswered", **fields)


def forbidden(*_, **__):
    raise InspectionError("pods is forbidden")


@pytest.mark.parametrize(
    ("failure", "line"),
    [
        pytest.param(
            failing("shop/web"),
            "connections fail to shop/web: no ready endpoints",
            id="a readiness probe never passes, or a named port is renamed",
        ),
        pytest.param(
            failing("shop/web", "no_local_endpoints"),
            "connections fail to shop/web: the traffic policy is Local, and the pods are on other"
            " nodes",
            id="no local pod",
        ),
        pytest.param(
            failing("shop/web", "refused"),
            "connections fail to shop/web: they are refused",
            id="a TCP Service for a UDP server, or the selector also matches a worker",
        ),
        pytest.param(
            failing("shop/web", "refused", age=50, idle=25),
            "30 connections to shop/web failed, the last 25s ago",
            id="between two OOM kills",
        ),
        pytest.param(
            failing("10.96.0.9", "unallocated_ip", age=45),
            "nothing serves calls to 10.96.0.9 80/TCP (no such Service)",
            id="a Service is deleted",
        ),
        pytest.param(
            failing("10.96.0.9", "unallocated_ip", age=600, idle=20),
            "calls to 10.96.0.9 80/TCP failed 20s ago (no such Service)",
            id="a deleted Service is called every 30 s",
        ),
        pytest.param(
            failing("kube-system/kube-dns", "unanswered", port="53/UDP", hint=POLICY_HINT),
            "connections fail to kube-system/kube-dns: no reply",
            id="UDP is dropped between the nodes",
        ),
        pytest.param(
            unanswered(1, "a", "b"),
            "connections fail to shop/s1: no reply from shop/pod-b1",
            id="a pod is frozen",
        ),
        pytest.param(
            unanswered(1, "a", "b", hint=POLICY_HINT),
            "connections fail to shop/s1: no reply",
            id="a NetworkPolicy denies one client",
        ),
        pytest.param(
            failing("shop/web", "refused", connections=1, age=2, idle=2),
            "1 connection to shop/web failed 2s ago",
            id="a client starts before its server",
        ),
        pytest.param(
            failing("shop/web", "wrong_port", connections=1),
            "healthy on all 3 nodes",
            id="one stray call",
        ),
        pytest.param(failing("shop/web", "recovered"), "healthy on all 3 nodes", id="retries"),
    ],
)
def test_a_single_failure_is_described_as_what_it_is(failure, line):
    assert status(a=agent(failure)).verdict == line


def test_the_clusters_dns_comes_before_busier_services():
    dns = failing("kube-system/kube-dns", port="53/UDP", connections=4)
    line = status(a=agent(failing("shop/web", "refused"), dns)).verdict
    assert line == "connections fail to kube-system/kube-dns and shop/web"


def test_an_outage_that_has_ended_leaves_the_cluster_healthy():
    past = replace(agent(), past_failures=(failing("shop/web", age=900, idle=300),))
    assert status(a=past).verdict == "healthy on all 3 nodes"


def test_fifty_failing_services_are_counted():
    line = status(a=agent(*(failing(f"shop/s{n}") for n in range(50)))).verdict
    assert line == "connections fail to shop/s0, shop/s1, shop/s2 and 47 more: no ready endpoints"


def test_the_count_is_a_lower_bound_if_a_node_could_not_list_every_service():
    failures = failing("shop/*", connections=900), *(failing(f"shop/s{n}") for n in range(20))
    line = status(a=agent(*failures)).verdict
    assert line.startswith("connections fail to at least shop/s0, shop/s1, shop/s2 and 18 more")


def test_disabled_forwarding_comes_before_the_failures_that_it_causes():
    conditions = active(ProxyCondition.KERNEL_PROBLEM, problem=FORWARDING.message)
    failures = [unanswered(index, "a", "b") for index in range(5)]
    line = status(a=agent(*failures), b=agent(conditions=conditions)).verdict
    assert (
        line == f"{FORWARDING.text} on b; connections fail to shop/s0, shop/s1, shop/s2 and 2 more"
    )


def test_a_removed_role_is_one_problem_however_long_each_agent_has_had_it():
    agents = {
        name: agent(conditions=active(ProxyCondition.WATCH_FAILING, seconds=age, error="403"))
        for age, name in enumerate("abc", 9)
    }
    assert status(**agents).verdict == "no updates from the API server on all 3 nodes: 403"


def test_a_problem_of_both_ip_families_is_stated_once():
    (ipv4,) = active(ProxyCondition.SYNC_FAILING)
    line = status(a=agent(conditions=(ipv4, replace(ipv4, family="IPv6")))).verdict
    assert line == "syncs are failing on a: rules are out of date"


def test_the_line_does_not_say_that_services_work_while_one_fails():
    conditions = active(FailoverCondition.UNAVAILABLE)
    line = status(a=agent(failing("shop/web", "refused"), conditions=conditions)).verdict
    assert line == "connections fail to shop/web: they are refused; failover is unavailable on a"


def test_a_node_without_an_agent_is_named():
    missing = NoResponse(NoResponseCause.NO_AGENT, "no agent pod found")
    assert status(b=missing).verdict == "there is no agent on b"


def test_a_ready_node_that_does_not_respond_is_not_called_down():
    assert status(b=SILENT).verdict == "no response from b"


def test_a_dead_node_is_still_named_after_kubernetes_has_removed_its_endpoints():
    assert status(b=SILENT, not_ready="b").verdict == "b is unresponsive and NotReady"


def after_docker_kill():
    failures = (
        failing("default/web-without-failover", "unanswered", connections=221, age=6, idle=1),
        failing("shop/redis", "unanswered", connections=4, age=1, idle=1),
        failing("default/web-without-failover", "refused", connections=4, age=11, idle=11),
        failing("default/web", connections=2, age=16, idle=16),
        failing("default/web", "recovered", connections=3, age=11, idle=11),
    )
    return status(a=agent(ejected="b"), b=SILENT, c=agent(*failures, ejected="b"))


def test_a_dead_node_is_followed_by_the_services_that_still_fail():
    line = after_docker_kill().verdict
    assert line == "b is down; connections fail to default/web-without-failover and shop/redis"


def test_each_service_port_has_one_row_before_the_nodes_of_which_only_the_dead_one_is_blamed():
    lines = [line.text.split() for line in after_docker_kill().details(wide=False)]
    assert [line[:4] for line in lines[1:10]] == [
        ["SERVICE", "PORT", "REASON", "CONNECTIONS"],
        ["default/web-without-failover", "80/TCP", "unanswered,", "refused"],
        ["shop/redis", "80/TCP", "unanswered", "4"],
        ["default/web", "80/TCP", "no_endpoints", "2"],
        [],
        ["NODE", "MODE", "VERSION", "HEALTH"],
        ["b", "-", "-", "Down"],
        ["a", "iptables", "-", "Healthy"],
        ["c", "iptables", "-", "Healthy"],
    ]


def test_nodes_that_eject_are_degraded_in_json():
    report = msgspec.to_builtins(after_docker_kill())
    health = {row["node"]: row["health"] for row in report["nodes"]}
    assert (report["result"], health) == (
        "faulty",
        {"a": "Degraded", "b": "Timeout", "c": "Degraded"},
    )


def test_a_service_whose_silent_endpoints_are_ejected_no_longer_fails():
    saved = agent(unanswered(1, "a", "b"), ejected="b", avoided={"shop/s1": ("10.1.2.1",)})
    assert status(a=saved, b=SILENT).verdict == "b is down"


def test_two_dead_nodes_are_both_named():
    assert status(a=agent(ejected="bc"), b=SILENT, c=SILENT).verdict == "b and c are down"


def test_a_node_that_is_cut_off_is_blamed_rather_than_those_that_it_ejects():
    line = status(a=agent(ejected="b"), b=agent(ejected="ac"), c=agent(ejected="b")).verdict
    assert line == "b is unreachable from 2 nodes: a, c"


def test_a_dead_node_among_a_thousand_with_long_names_fits_in_the_line():
    dead, *others = (f"gke-{'x' * 50}-{number}" for number in range(1000))
    survivor = agent(failing(f"{'n' * 63}/{'s' * 63}"), ejected=[dead])
    line = status(**dict.fromkeys(others, survivor), **{dead: SILENT}).verdict
    assert line == f"{dead} is down; connections fail to 1 Service"
    assert len(line) <= MAX_CHARS


def test_a_node_whose_firewall_drops_forwarding_is_named():
    line = status(
        a=agent(unanswered(1, "a", "b"), unanswered(2, "a", "b")),
        b=agent(unanswered(3, "b", "c")),
    ).verdict
    assert line == "connections to 3 Services fail at and from b: shop/s1, shop/s2, shop/s3"


def test_an_unrelated_outage_follows_a_nodes_failures():
    line = status(
        a=agent(unanswered(1, "a", "b"), unanswered(2, "a", "b"), failing("shop/db")),
        c=agent(unanswered(3, "c", "b")),
    ).verdict
    assert line == (
        "connections to 3 Services fail at b: shop/s1, shop/s2, shop/s3;"
        " connections fail to shop/db"
    )


@pytest.mark.parametrize(
    "failures",
    [
        pytest.param([unanswered(1, "a", "b"), unanswered(2, "a", "c")], id="two Services"),
        pytest.param([unanswered(n, "a", "b") for n in range(3)], id="either end"),
        pytest.param(
            [unanswered(n, "a", "abc"[n], clients=("10.1.1.9",)) for n in range(3)], id="one client"
        ),
        pytest.param(
            [unanswered(n, "a", "a", endpoints=("10.1.1.9",)) for n in range(3)], id="one pod"
        ),
        pytest.param(
            [unanswered(n, "a", "abc"[n], hint=POLICY_HINT) for n in range(3)], id="a policy"
        ),
        pytest.param(
            [failing(f"shop/s{n}", "refused", clients=(f"10.1.1.{n}",)) for n in range(3)],
            id="one namespace's servers refuse",
        ),
        pytest.param(
            [unanswered(n, "a", "abc"[n]) for n in range(3)]
            + [failing(f"shop/s{n}") for n in range(3)],
            id="the pods keep crashing",
        ),
    ],
)
def test_no_node_is_named_if_something_else_explains_the_failures(failures):
    assert status(a=agent(*failures)).verdict.startswith("connections fail to shop/s")


def test_one_silent_pod_with_two_ips_is_not_blamed_on_its_node():
    ips = "10.1.2.50", "fd00::50"
    pods = [msgspec.convert(pod("gateway", "b", *ips), PodObject)]
    a, c = (agent(*(unanswered(n, x, "b", endpoints=ips) for n in range(3))) for x in "ac")
    line = status(a=a, c=c, list_pods=lambda *_, **__: pods).verdict
    assert line.startswith("connections fail to shop/s0")


def test_without_permission_to_list_pods_the_clients_node_is_not_blamed():
    a = agent(*(unanswered(n, "a", "b") for n in range(3)))
    assert status(a=a, list_pods=forbidden).verdict.startswith("connections fail to shop/s0")


def test_without_permission_to_list_pods_the_failures_keep_their_ips():
    report = status(a=agent(unanswered(1, "a", "b")), list_pods=forbidden)
    assert report.verdict == "connections fail to shop/s1: no reply from 10.1.2.1"


@pytest.mark.parametrize(
    ("namespace", "line"),
    [
        ("shop", "namespace shop: connections fail to shop/web: no ready endpoints"),
        ("bank", "namespace bank: no problems found on a"),
        ("", "connections fail to shop/web: no ready endpoints"),
    ],
)
def test_verify_names_the_failing_services_in_its_scope_and_is_still_ok(namespace, line):
    report = verify(namespace, a=NodeVerification((), failing_services=(failing("shop/web"),)))
    assert (report.verdict, report.result.value) == (line, "ok")


def test_verify_puts_a_finding_before_the_failures():
    a = NodeVerification((), failing_services=(failing("shop/web"),))
    line = verify("", a=a, b=NodeVerification((FORWARDING,))).verdict
    assert line == f"{FORWARDING.text} on b; connections fail to shop/web"


def test_verify_names_a_dead_node():
    assert verify("", a=NodeVerification((), ejected_nodes=("b",)), b=SILENT).verdict == "b is down"


def test_verify_does_not_pass_an_agent_whose_problem_is_only_a_warning():
    a = NodeVerification((), conditions=active(ProxyCondition.CHANGES_OVERDUE))
    assert verify("", a=a).verdict.startswith("changes have been pending for too long on a")


def test_a_current_problem_comes_before_failures_that_have_stopped():
    part = UnservedPart(object="shop/edge", subject="198.51.100.7", reason="it isn't allowed")
    node = replace(agent(failing("shop/web", "refused", age=50, idle=25)), unserved=(part,))

    assert status(a=node).verdict == (
        "not served: 198.51.100.7 of shop/edge; 30 connections to shop/web failed, the last 25s ago"
    )
