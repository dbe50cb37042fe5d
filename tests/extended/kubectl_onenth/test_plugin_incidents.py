"""Test the first line of ``kubectl onenth explain`` in common incidents, and what follows it.

The line alone must be enough for the next step. The pods web-1 and ``client`` are on node-1, and
web-2 is on node-2.
"""

import email.utils
import time

import pytest

from agent.addresses import Family
from agent.diagnostics.probe.model import Fate, Outcome
from agent.first_line import MAX_CHARS
from agent.report.checks.findings import Finding, FindingKind
from agent.report.status.document import FailingService, rfc3339
from tests.support.kubectl_onenth.exec_cluster import warning
from tests.support.kubectl_onenth.inspected_node import DROPPED
from tests.support.kubectl_onenth.shop import (
    BALANCER,
    CONNECTING,
    CONNECTIONS_PASS,
    FROM_CLIENT,
    KUBELET,
    UP_TO_DATE,
    Shop,
    accepts_only_from_own_node,
    dns_service,
    refusing,
    server,
    service,
)
from tests.support.objects import Object

CONNECT = "svc/web --connect"
EXCLUDED = "node.kubernetes.io/exclude-from-external-load-balancers"
TOO_LARGE = Fate(Outcome.TOO_LARGE, "1500-byte packets are lost")


def with_container(**status: object) -> Object:
    """Return the pod web-1, with these fields in its container's status."""
    pod = server(1)
    pod["spec"]["containers"] = [{"name": "main"}]
    pod["status"]["containerStatuses"] = [{"name": "main", "state": {"running": {}}, **status}]
    return pod


def oom_killed(seconds_ago: int, **status: object) -> Object:
    exited = {
        "exitCode": 137,
        "reason": "OOMKilled",
        "finishedAt": rfc3339(time.time() - seconds_ago),
    }
    return with_container(restartCount=3, lastState={"terminated": exited}, **status)


def count_failures(shop: Shop, reason: str, idle: int, target: str = "shop/web:http") -> None:
    """Have node-1 report 40 failed connections from the client pod."""
    name, now = target.partition(":")[0], time.time()
    shop.client["metadata"]["creationTimestamp"] = rfc3339(now - 86_400)
    failure = FailingService(
        *(name, "80/TCP", reason, 40, idle + 20, idle, ("10.64.0.77",)),
        target=target,
        since=rfc3339(now - idle - 20),
        until=rfc3339(now - idle) if idle > 60 else "",
    )
    shop.report_fields = {"node-1": {"failures": (failure,)}}


def test_a_readiness_probe_that_never_passes(shop: Shop) -> None:
    url, error = (
        "http://10.64.0.1:8081/ready",
        "dial tcp 10.64.0.1:8081: connect: connection refused",
    )
    event = warning("web-1", "Unhealthy", f'Readiness probe failed: Get "{url}": {error}')

    verdict, _ = shop.explain("svc/web", service()[0], with_container(), event)

    assert verdict == f"no pod is ready: Readiness probe failed: {error}"


def test_a_renamed_port(shop: Shop) -> None:
    web = service()[0]
    web["spec"]["ports"][0]["targetPort"] = "http"

    verdict, _ = shop.explain("svc/web", web, server(1))

    assert verdict == "targetPort is http, but no pod has a TCP port with this name"


def test_a_local_policy_without_a_local_pod(shop: Shop) -> None:
    web = service(server(2), internalTrafficPolicy="Local")

    verdict, _ = shop.explain(f"svc/web {FROM_CLIENT}", *web)

    cause = "no local endpoints, and internalTrafficPolicy is Local"
    assert verdict == f"connections fail on node-1: {cause}"


def test_coredns_is_scaled_to_zero(shop: Shop) -> None:
    shop.dns, shop.kubelet = dns_service()[:1], KUBELET

    verdict, _ = shop.explain("svc/web", *service())

    assert verdict == (
        "the cluster's DNS kube-system/kube-dns has no ready endpoint: no pod matches the selector"
        " app=web"
    )


def test_ip_forward_is_off(shop: Shop) -> None:
    text = "packets are not forwarded: net/ipv4/ip_forward is 0"
    finding = Finding(kind=FindingKind.KERNEL_SETTING, family=Family.V4, text=text)
    shop.report_fields = {"node-2": {"findings": (finding,)}}

    assert shop.explain("svc/web", *service()) == (f"connections fail on node-2: {text}", 1)


def test_the_agents_can_no_longer_watch_the_endpoints(shop: Shop) -> None:
    shop.before_request = lambda *_: shop.sync(*service())

    verdict, _ = shop.explain("svc/web", *service(server(1)))

    cause = "the rules have 10.64.1.2:8080, but the EndpointSlices don't"
    assert verdict == f"connections fail on all 2 nodes: {cause}"


def test_a_node_loses_its_agent(shop: Shop) -> None:
    shop.nodes[1].run = None

    verdict = "on node-2, no agent pod found; otherwise the rules are up to date"
    assert shop.explain("svc/web", *service()) == (verdict, 2)


def test_a_firewall_drops_forwarded_packets(shop: Shop) -> None:
    shop.firewall = lambda path, _: DROPPED if path.source.ip == "10.64.1.2" else None

    verdict = "connections fail on node-2: dropped by filter FORWARD rule 1"
    assert shop.explain(CONNECT, *service()) == (verdict, 1)


def test_a_pod_is_down_after_an_oom_kill(shop: Shop) -> None:
    pod = oom_killed(5, state={"waiting": {"reason": "CrashLoopBackOff"}})

    verdict, _ = shop.explain(CONNECT, service()[0], pod)

    cause = "container main exited with code 137, OOMKilled (CrashLoopBackOff)"
    assert verdict == f"no pod is ready: {cause}"


def test_a_pod_is_back_after_an_oom_kill(shop: Shop) -> None:
    count_failures(shop, "refused", idle=19)

    verdict, status = shop.explain(CONNECT, *service(oom_killed(150, ready=True)))

    restart = "pod web-1 restarted 2m ago (OOMKilled)"
    assert verdict == f"{restart}; 40 connections failed, the last 19s ago (refused)"
    assert status == 0


def test_an_old_restart_is_not_mentioned(shop: Shop) -> None:
    assert shop.explain(CONNECT, *service(oom_killed(3600, ready=True))) == CONNECTIONS_PASS


def test_the_selector_also_matches_a_worker(shop: Shop) -> None:
    shop.connect = refusing("10.64.1.2:")

    verdict, _ = shop.explain(CONNECT, *service(server(1, role="api"), server(2, role="worker")))

    assert verdict == "the selector also matches pod web-2, where nothing listens on 8080/TCP"


def test_the_callers_of_a_deleted_service_are_listed(shop: Shop) -> None:
    count_failures(shop, "unallocated_ip", idle=1, target="10.96.0.1")

    assert shop.explain("10.96.0.1:80") == ("no Service has this address and port", 1)
    assert "from shop/client" in shop.output


def test_an_mtu_black_hole(shop: Shop) -> None:
    shop.firewall = lambda path, _: TOO_LARGE if path.source.ip == "10.64.0.77" else None

    result = shop.explain(CONNECT, *service(server(2)))

    assert result == ("1500-byte packets are lost on the way to node-2; check the MTU", 2)
    assert "However, MSS clamping or path MTU discovery may keep" in shop.output


def test_a_hung_server_is_not_said_to_work_without_connect(shop: Shop) -> None:
    shop.connect = lambda *_: "no answer"

    assert shop.explain("svc/web", *service()) == UP_TO_DATE
    assert "Nothing was sent. Add --connect" in shop.output


def test_a_hung_server(shop: Shop) -> None:
    shop.connect = lambda *_: "no answer"

    verdict, _ = shop.explain(CONNECT, *service(server(1)))

    pod = "10.64.0.1:8080 (pod web-1)"
    assert verdict == f"connections to {pod} fail even from its own node: no answer"


def test_a_dead_node_is_named_instead_of_the_nodes_that_call_it(shop: Shop) -> None:
    shop.nodes[1].fault = "handshake"
    shop.connect = accepts_only_from_own_node
    shop.dns = dns_service(server(1, "kube-system"))

    verdict, _ = shop.explain(f"{CONNECTING} --request-timeout=2s", *service(server(2)))

    assert verdict == "no response from node-2, and connections to the pods there fail"


def test_source_ranges_deny_the_named_pod(shop: Shop) -> None:
    web = service(**BALANCER, loadBalancerSourceRanges=["198.51.100.0/24"])

    denial = "loadBalancerSourceRanges denies pod client at 10.200.0.5"
    assert shop.explain(CONNECTING, *web) == (f"{denial}; otherwise connections pass", 0)


def test_source_ranges_that_admit_the_named_pod_are_not_mentioned(shop: Shop) -> None:
    web = service(**BALANCER, loadBalancerSourceRanges=["10.64.0.0/16"])

    assert shop.explain(CONNECTING, *web) == ("connections pass on node-1", 0)


@pytest.mark.parametrize(
    ("excluded", "policy", "verdict"),
    [
        ([0, 1], "Cluster", f"all nodes are labeled {EXCLUDED}"),
        ([1], "Local", f"its pods' nodes are labeled {EXCLUDED}"),
        ([1], "Cluster", UP_TO_DATE[0]),
    ],
)
def test_a_load_balancer_is_noted_only_if_it_has_no_node_to_use(
    shop: Shop, excluded: list[int], policy: str, verdict: str
) -> None:
    for index in excluded:
        shop.nodes[index].labels = {EXCLUDED: ""}

    web = service(server(2), **BALANCER, externalTrafficPolicy=policy)

    assert shop.explain("svc/web", *web) == (verdict, 0)


def test_probes_that_pass_do_not_hide_clients_that_fail(shop: Shop) -> None:
    count_failures(shop, "unanswered", idle=1)

    verdict, _ = shop.explain(CONNECT, *service())

    assert verdict == "40 connections failed, the last 1s ago (unanswered); probes get through now"
    assert "from shop/client" in shop.output


@pytest.mark.parametrize(
    ("reason", "idle"), [("recovered", 1), ("wrong_node", 1), ("refused", 300)]
)
def test_harmless_and_ended_failures_are_only_listed(shop: Shop, reason: str, idle: int) -> None:
    count_failures(shop, reason, idle)

    assert shop.explain(CONNECT, *service()) == CONNECTIONS_PASS
    assert f"80/TCP {reason} 40" in shop.output


def test_long_pod_names_are_counted_to_keep_the_line_short(shop: Shop) -> None:
    pods = [server(number) for number in range(1, 6)]
    for number, pod in enumerate(pods):
        pod["metadata"]["name"] = f"checkout-frontend-79676fcbf9-p77h{number}"
    shop.connect = lambda *_: "refused"

    verdict, _ = shop.explain(CONNECT, *service(*pods))

    assert verdict.startswith("nothing listens on 8080/TCP in pods checkout-frontend-79676fcbf9-")
    assert verdict.endswith(" and 4 more")
    assert len(shop.lines[0]) <= MAX_CHARS


def test_the_probes_are_not_listed_by_default(shop: Shop) -> None:
    shop.firewall = lambda path, _: TOO_LARGE if path.source.ip == "10.64.0.77" else None

    shop.explain(CONNECT, *service(server(2)))

    assert "Probes from" not in shop.output


def test_wide_output_names_the_paths_of_a_node_with_mixed_results(shop: Shop) -> None:
    shop.firewall = lambda path, _: TOO_LARGE if path.source.ip == "10.64.0.77" else None

    shop.explain(f"{CONNECT} -o wide", *service(server(2)))

    assert "node-1: from pod client to 10.96.0.1:80/tcp: 1500-byte packets are lost" in shop.output
    assert "node-1: from the node to 10.96.0.1:80/tcp: accepted" in shop.output


def test_a_restart_does_not_hide_that_a_node_drops_connections(shop: Shop) -> None:
    web = service(oom_killed(150, ready=True), internalTrafficPolicy="Local")

    verdict, _ = shop.explain(CONNECT, *web)

    assert verdict.startswith("connections are dropped on node-2: no local endpoints")


def test_a_restart_is_dated_by_the_clusters_clock(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster's clock is two hours ahead of the user's, and the restart was an hour ago."""
    date = email.utils.formatdate(time.time() + 7200, usegmt=True)
    monkeypatch.setattr("aiohttp.web_response.rfc822_formatted_time", lambda: date)

    assert shop.explain(CONNECT, *service(oom_killed(-3600, ready=True))) == CONNECTIONS_PASS


def test_an_ejected_node_that_responds_is_unreachable_only_from_some_nodes(shop: Shop) -> None:
    shop.report_fields = {"node-1": {"ejected": {"10.96.0.1": ["10.64.1.2"]}}}

    verdict, _ = shop.explain("svc/web", *service())

    assert verdict.startswith("node-2 is unreachable from node-1, so connections go to the other")
