"""Tests ``onenth explain`` against the kernel, in both iptables backends.

The ``node`` fixture has the rules for default/web, a dual-stack NodePort Service with three
endpoints, and the manifests they were rendered from. No agent is running. The tests share the node,
so each must undo its changes.
"""

from __future__ import annotations

import json
import re

import pytest

from agent.diagnostics.commands import actual_state
from agent.kernel.kube_proxy_mode import KubeProxy
from agent.testbed.testbed import Testbed
from tests.support.commands import onenth
from tests.support.netns.forked import run_onenth
from tests.support.netns.node_with_rules import VIPS, Node


def test_read_only_commands_change_nothing(node: Node) -> None:
    before = node.state()
    node.onenth("explain", "default/web", "--from", "outside")
    node.onenth("top", "--once", "--interval", "0.1")

    assert node.state() == before


def test_explain_uses_the_real_interfaces_and_addresses(node: Node) -> None:
    """On a live node, ``explain`` knows enough to evaluate every rule for a node port."""
    explanations = json.loads(node.onenth("explain", "30080", "-o", "json").stdout)

    assert len(explanations) == 2  # one per IP family
    for explanation in explanations:
        assert explanation["sender"]["interface"] == "eth0"
        outcomes = explanation["trace"]["outcomes"]
        assert [outcome["probability"] for outcome in outcomes] == ["1/3"] * 3
        assert all(outcome["masqueraded"] for outcome in outcomes)
    sent = node.onenth("explain", "30080", "--from", "203.0.113.7", "-o", "json")
    assert [explanation["sender"]["label"] for explanation in json.loads(sent.stdout)] == [
        "203.0.113.7"
    ]


def test_explain_gets_the_node_source_ip_from_the_routing_table(node: Node) -> None:
    """The node has a second IP, inside the pod CIDR, that the kernel wouldn't use as the source.

    If ``explain`` picked that IP, it would take the client for a pod, and wrongly report that the
    connection isn't masqueraded.
    """
    node.namespace.run(["ip", "address", "add", "10.64.77.1/32", "dev", "lo"])
    try:
        route = node.namespace.run(["ip", "-o", "route", "get", VIPS[0]]).stdout
        (kernel_source_ip,) = re.findall(r" src (\S+)", route)
        target = f"{VIPS[0]}:80"
        (sent,) = json.loads(node.onenth("explain", target, "--from", "node", "-o", "json").stdout)
    finally:
        node.namespace.run(["ip", "address", "del", "10.64.77.1/32", "dev", "lo"])

    assert kernel_source_ip != "10.64.77.1"
    assert sent["sender"]["label"] == f"this node ({kernel_source_ip})"
    assert sent["sender"]["assumed"] == ""
    assert [o["masqueraded"] for o in sent["trace"]["outcomes"]] == [True] * 3


def test_explain_reports_that_the_node_has_no_route_to_the_cluster_ip(node: Node) -> None:
    """Without a route, a connection from the node itself fails before it reaches any rule."""
    with Testbed(pods=1) as testbed:
        saved = node.namespace.run([node.tool("IPv4", "-save")]).stdout
        testbed.node.run([node.tool("IPv4", "-restore")], stdin=saved)
        testbed.node.run(["ip", "route", "flush", "table", "main"])
        out = run_onenth(testbed.node, "explain", f"{VIPS[0]}:80", "--from", "node").stdout

    assert "no route to 10.96.0.1" in " ".join(out.split())


@pytest.mark.parametrize("node", ["nft"], indirect=True)
def test_explain_warns_about_nat_rules_in_iptables_legacy(node: Node) -> None:
    """Packets traverse both backends' nat tables, but the commands analyze only the one in use."""
    rule = ["OUTPUT", "-t", "nat", "-d", "192.0.2.99", "-j", "RETURN"]
    node.namespace.run(["iptables-legacy", "-A", *rule])
    try:
        explained = node.onenth("explain", "default/web", "--from", "outside").stderr
    finally:
        node.namespace.run(["iptables-legacy", "-D", *rule])

    assert "iptables-legacy also has 1 nat rule" in " ".join(explained.split())


@pytest.mark.parametrize("command", ["explain default/web"])
def test_kube_proxy_in_ipvs_mode_is_unsupported_rather_than_broken(
    node: Node, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    kube_proxy = KubeProxy(is_running=True, mode="ipvs")
    monkeypatch.setattr(actual_state, "detect_kube_proxy", lambda: kube_proxy)

    result = node.namespace.call(onenth, *command.split())

    assert result.exit_code == 2
    assert "kube-proxy runs in ipvs mode" in result.stderr
