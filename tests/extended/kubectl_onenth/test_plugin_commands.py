"""Test how the kubectl plugin's ``verify``, ``status`` and ``top`` combine results from nodes.

Each command runs ``onenth`` on fake nodes and merges the output. The kubeconfig's default namespace
is ``shop``. A *finding* is a problem that ``verify`` reports.
"""

import json
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agent.addresses import Family
from agent.build import build_version
from agent.diagnostics.plugin_format import format_digest
from agent.diagnostics.top.statistics import EndpointRow, Row
from agent.report.checks.findings import Finding, FindingKind
from agent.report.conditions import FailoverCondition, ProxyCondition
from agent.report.status.document import OtherNodes, QuarantinedService, UnprotectedNodes
from kubectl_onenth.reports.responses import CommandOutput
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, namespace_object
from tests.support.kubectl_onenth.plugin import (
    agent_status,
    connections,
    healthy_nodes,
    kubectl_onenth,
    printing,
    synced_family,
    web_objects,
    with_rules,
)
from tests.support.report.conditions import active

#: A fake agent that has found and repaired a change to one of shop/web's chains.
DRIFT = Finding(
    kind=FindingKind.DRIFT_REPAIRED,
    family=Family.V4,
    table="nat",
    chain="KUBE-SVC-67NZLRHBNDSAWJRO",
    service="shop/web",
    text="it was missing",
)
DRIFTED = printing({"findings": [DRIFT]})


def node_with_stats(name: str, *rows: Row) -> FakeNode:
    """Return a fake node on which ``onenth top`` reports ``rows``."""
    return FakeNode(name, printing({"rows": rows}))


def endpoint_row(ip: str, per_second: float, total: int = 0, **fields: Any) -> EndpointRow:
    """Return the ``onenth top`` connection statistics for the endpoint ``<ip>:8080``."""
    return EndpointRow(f"{ip}:8080", per_second, total, None, **{"established": 0, **fields})


def table_rows(output: str) -> list[list[str]]:
    """Return the rows of the table of nodes, split on whitespace and without the header."""
    table = output.partition("\nNODE ")[2].partition("\n\n")[0]
    return [line.split() for line in table.splitlines()[1:]]


def test_verify_lists_a_finding_once_with_its_nodes(cluster: ExecCluster) -> None:
    cluster.reset([FakeNode("a", DRIFTED), FakeNode("b", with_rules()), FakeNode("c", DRIFTED)])

    result = kubectl_onenth(cluster, "verify")

    assert result.stdout.splitlines()[:4] == [
        "namespace shop: the agent had to repair changed rules on a and c: shop/web",
        "",
        "shop/web: IPv4 nat KUBE-SVC-67NZLRHBNDSAWJRO [drift-repaired]",
        "  a, c: it was missing",
    ]
    assert result.exit_code == 1


@pytest.mark.parametrize(("option", "shown", "hidden"), [("-nother", 0, 1), ("-A", 1, 0)])
def test_verify_counts_but_hides_findings_in_other_namespaces(
    cluster: ExecCluster, option: str, shown: int, hidden: int
) -> None:
    """The only finding is in the namespace shop, so ``-n other`` hides it and ``-A`` shows it."""
    cluster.reset([FakeNode("a", DRIFTED)], namespace_object("other"))

    report = json.loads(kubectl_onenth(cluster, "verify", option, "-o", "json").stdout)

    assert (len(report["findings"]), report["other_namespaces"]) == (shown, hidden)


def test_verify_reports_a_node_wide_finding_in_every_namespace(cluster: ExecCluster) -> None:
    finding = Finding(kind=FindingKind.WATCH_FAILING, text="no updates")
    cluster.reset([FakeNode("a", printing({"findings": [finding]}))], namespace_object("other"))

    assert kubectl_onenth(cluster, "verify", "-n", "other").exit_code == 1


def test_verify_does_not_count_an_unchecked_node_as_healthy(cluster: ExecCluster) -> None:
    """One node has no agent, so the summary and exit code 2 mark the check as incomplete."""
    cluster.reset([*healthy_nodes(2), FakeNode("other", None)])

    result = kubectl_onenth(cluster, "verify", "-A")

    assert result.stdout.startswith("there is no agent on other\n")
    assert result.exit_code == 2


def test_status_reports_an_oversized_service_as_not_quarantined(cluster: ExecCluster) -> None:
    oversized = active(ProxyCondition.SERVICES_OVERSIZED, "shop/big")
    status = agent_status(synced_family(), conditions=oversized)
    cluster.reset([FakeNode("node-1", printing(status))])

    (row,) = json.loads(kubectl_onenth(cluster, "status", "-o", "json").stdout)["nodes"]

    assert row["quarantined"] == 0
    assert row["problems"][1:] == ["oversized: shop/big"]


def test_status_lists_every_node_with_the_healthy_ones_last(cluster: ExecCluster) -> None:
    """node-1 has quarantined shop/big (left it without rules) in both IP families.

    Its row must count that as one Service, not two.
    """
    quarantined = (QuarantinedService("shop/big", "rejected", ""),)
    degraded = agent_status(
        synced_family(quarantined=quarantined),
        synced_family("IPv6", quarantined=quarantined),
        mode="nftables",
        conditions=active(ProxyCondition.SERVICES_QUARANTINED, "shop/big"),
        Service=2,
        EndpointSlice=1,
    )
    degraded = replace(degraded, other_nodes=OtherNodes(ejected=("node-2", "node-3")))
    old = agent_status(synced_family(last_sync="2026-01-31T09:00:00Z"))
    nodes = [
        FakeNode("node-10", printing(old)),
        FakeNode("node-9", printing(agent_status()), version="0.3.0+0a1b", format=format_digest()),
        FakeNode("node-1", printing(degraded)),
        FakeNode("node-2", None),
        FakeNode("node-3", printing(None), state="CrashLoopBackOff", is_ready=False),
        FakeNode("node-4", printing(agent_status()), is_ready=False),
        FakeNode("node-5", printing(agent_status()), version="9.9.9"),
    ]
    cluster.reset(nodes)

    result = kubectl_onenth(cluster, "status")

    assert table_rows(result.stdout) == [
        ["node-1", "nftables", build_version(), "Degraded", "12s", "3", "1"],
        ["node-2", "-", "-", "NoAgent", "-", "-", "-"],
        ["node-3", "-", "-", "NotRunning", "-", "-", "-"],
        ["node-4", "iptables", build_version(), "NotReady", "12s", "0", "0"],
        ["node-5", "-", "9.9.9", "OtherVersion", "-", "-", "-"],
        ["node-9", "iptables", "0.3.0+0a1b", "Healthy", "12s", "0", "0"],
        ["node-10", "iptables", build_version(), "Healthy", "3h", "0", "0"],
    ]
    assert result.exit_code == 2


def test_status_names_ejected_and_unanswered_nodes(cluster: ExecCluster) -> None:
    """Agents probe other nodes, and ``status`` names those that don't reply.

    An *ejected* node has stopped replying and is considered dead, so agents avoid its endpoints.
    An *unanswered* node has never replied, or a firewall now drops the probes. Such a node may well
    be healthy, so ``status`` lists it as a note rather than a problem.
    """
    others = OtherNodes(ejected=("dead",), unanswered=1, unanswered_names=("hidden",))
    ejected = active(FailoverCondition.NODES_EJECTED, nodes="dead")
    status = replace(agent_status(conditions=ejected), other_nodes=others)
    cluster.reset([FakeNode(name, printing(status)) for name in "ab"])

    output = kubectl_onenth(cluster, "status").stdout

    assert output.splitlines()[0] == "dead is unreachable from 2 nodes: a, b"
    assert "a, b: ejected unreachable nodes: dead\n" in output
    assert "\n  a, b: no reply to probes from hidden: " in output


def test_status_names_unprotected_nodes(cluster: ExecCluster) -> None:
    """A node is *unprotected* if agents have no IP at which to check whether it is still alive."""
    others = OtherNodes(unprotected=(UnprotectedNodes(1, ("twin",), "no address"),))
    cluster.reset([FakeNode("a", printing(replace(agent_status(), other_nodes=others)))])

    output = kubectl_onenth(cluster, "status").stdout

    assert "a: failover leaves twin unprotected: no address" in output


def test_status_counts_the_nodes_that_an_agent_has_no_room_to_name(cluster: ExecCluster) -> None:
    names = tuple(f"n{number}" for number in range(100))
    unprotected = (UnprotectedNodes(503, names, "no address"),)
    others = OtherNodes(unanswered=403, unanswered_names=names, unprotected=unprotected)
    cluster.reset([FakeNode("a", printing(replace(agent_status(), other_nodes=others)))])

    output = kubectl_onenth(cluster, "status").stdout

    assert "no reply to probes from n0, n1, n2 and 400 more: " in output
    assert "failover leaves n0, n1, n2 and 500 more unprotected: " in output


def test_status_succeeds_even_if_agents_report_problems(cluster: ExecCluster) -> None:
    """The exit code is 0, as with ``onenth status``. A problem that nodes share is listed once."""
    status = agent_status(conditions=active(ProxyCondition.SYNC_FAILING, error="locked"))
    cluster.reset([FakeNode(name, printing(status)) for name in "ab"])

    result = kubectl_onenth(cluster, "status")

    problems = "Problems\n  a, b: Syncs are failing: rules are out of date\n  a, b: locked"
    assert result.stdout.split("\n\n")[1] == problems
    assert result.exit_code == 0


@pytest.mark.parametrize(("output", "is_shown"), [("text", False), ("wide", True)])
def test_the_counts_of_healthy_nodes_need_wide(
    cluster: ExecCluster, output: str, *, is_shown: bool
) -> None:
    cluster.reset([FakeNode("a", printing(agent_status(Service=1)))])

    text = kubectl_onenth(cluster, "status", "-o", output).stdout

    assert {column in text for column in ("SYNCED", "PENDING", "QUARANTINED")} == {is_shown}


def test_a_pending_change_is_healthy(cluster: ExecCluster) -> None:
    """Even a healthy agent takes a moment to apply each change."""
    cluster.reset([FakeNode("a", printing(agent_status(synced_family(pending_seconds=0.2))))])

    assert kubectl_onenth(cluster, "status").stdout.startswith("healthy on a\n")


def test_an_overdue_change_is_a_problem(cluster: ExecCluster) -> None:
    """The plugin relies on the agent's condition rather than on a threshold of its own."""
    status = agent_status(conditions=active(ProxyCondition.CHANGES_OVERDUE))
    cluster.reset([FakeNode("a", printing(status))])

    assert "  a: Changes have been pending for too long" in kubectl_onenth(cluster, "status").stdout


@pytest.mark.parametrize("command", ["verify", "status", "top"])
def test_observe_mode_supports_only_explain(cluster: ExecCluster, command: str) -> None:
    cluster.reset([FakeNode("a", DRIFTED, args=("observe",))], *web_objects())

    result = kubectl_onenth(cluster, command)

    assert "a: onenth is in observe mode, so no agent is running" in result.stdout
    assert result.exit_code == 2


def test_top_sums_each_endpoint_over_the_nodes(cluster: ExecCluster) -> None:
    """The totals must omit shop/web2, which a node reports because it filters by substring."""
    first = connections(
        endpoint_row("10.64.0.1", 1.0, 10, established=2), endpoint_row("10.64.0.2", 1, 5)
    )
    second = connections(endpoint_row("10.64.0.1", 2.0, 20, established=3))
    other = connections(endpoint_row("10.64.0.9", 50), service="shop/web2:http")
    cluster.reset(
        [node_with_stats("a", first, other), node_with_stats("b", second)], *web_objects()
    )

    result = kubectl_onenth(cluster, "top", "svc/web")

    assert result.stdout.splitlines() == [
        "shop/web: 4.0 new connections per second on all 2 nodes",
        "",
        "SERVICE           NEW/S  SHARE  TOTAL  EST  UNANS  STATE",
        "shop/web:http     4.0           35     5    0",
        "  10.64.0.1:8080  3.0    75%    30     5    0",
        "  10.64.0.2:8080  1.0    25%    5      0    0",
    ]
    assert result.exit_code == 0


def test_top_marks_a_sum_as_a_lower_bound_if_any_node_does(cluster: ExecCluster) -> None:
    exact = connections(endpoint_row("10.64.0.1", 1.0, 10))
    bounded = msgspec.structs.replace(exact, lower_bounds=("per_second", "total"))
    cluster.reset([node_with_stats("a", bounded), node_with_stats("b", exact)], *web_objects())

    first, *_, last = kubectl_onenth(cluster, "top", "svc/web").stdout.splitlines()

    assert first == "shop/web: at least 2.0 new connections per second on all 2 nodes"
    assert last.split()[:4] == ["10.64.0.1:8080", "≥2.0", "100%", "≥20"]


def test_top_does_not_claim_that_a_headless_service_has_no_endpoints(cluster: ExecCluster) -> None:
    cluster.reset([node_with_stats("a")], *web_objects(clusterIP="None", clusterIPs=["None"]))

    assert "has no cluster IP" in kubectl_onenth(cluster, "top", "svc/web").stdout


def test_top_names_a_failing_endpoints_pod_and_the_nodes_reporting_it(cluster: ExecCluster) -> None:
    row = connections(endpoint_row("10.64.0.1", 1), endpoint_row("10.64.1.3", 1, refusing=True))
    cluster.reset([node_with_stats("a", row), node_with_stats("b", row)], *web_objects())

    lines = kubectl_onenth(cluster, "top", "svc/web").stdout.splitlines()

    assert (lines[0], lines[-1]) == (
        "shop/web: 1 endpoint is failing",
        "  10.64.1.3:8080 (pod web-3 on node-2) refuses connections from a, b",
    )


def test_top_lists_a_failing_endpoint_of_two_services_once(cluster: ExecCluster) -> None:
    refusing = endpoint_row("10.64.1.3", 1, refusing=True)
    other = connections(refusing, service="shop/cart")
    cluster.reset([node_with_stats("a", connections(refusing)), node_with_stats("b", other)])

    lines = kubectl_onenth(cluster, "top").stdout.splitlines()

    assert lines[-2:] == ["Failing endpoints", "  10.64.1.3:8080 refuses connections from a, b"]


@pytest.mark.parametrize(
    ("argv", "services"),
    [((), ["shop/web:http"]), (("-A",), ["shop/web:http", "shopping/cart"])],
)
def test_top_without_a_service_shows_the_selected_namespaces(
    cluster: ExecCluster, argv: tuple[str, ...], services: list[str]
) -> None:
    """The default namespace is shop, which must not match shopping as a prefix."""
    cluster.reset([node_with_stats("a", connections(), connections(service="shopping/cart"))])

    report = json.loads(kubectl_onenth(cluster, "top", *argv, "-o", "json").stdout)

    assert [port["service"] for port in report["ports"]] == services


@pytest.mark.parametrize("command", ["verify", "top"])
def test_unknown_namespace_is_an_error(cluster: ExecCluster, command: str) -> None:
    result = kubectl_onenth(cluster, command, "-n", "typo")

    assert ("there is no namespace typo" in result.stderr, result.exit_code) == (True, 2)


@pytest.mark.parametrize("forbidden", [set(), {"namespaces"}])
def test_namespace_without_services_is_verified(cluster: ExecCluster, forbidden: set[str]) -> None:
    cluster.set_objects(namespace_object("empty"))
    cluster.forbidden = forbidden

    assert kubectl_onenth(cluster, "verify", "-n", "empty").exit_code == 0


def test_a_new_node_on_which_the_command_fails_is_not_called_unresponsive(
    cluster: ExecCluster,
) -> None:
    output = CommandOutput(2, stderr=b"Error: the agent is not listening")
    cluster.reset([FakeNode("new", lambda _: output, is_node_ready=False)])

    line = kubectl_onenth(cluster, "status").stdout.splitlines()[0]

    assert line == "could not check new: the command failed: the agent is not listening"
