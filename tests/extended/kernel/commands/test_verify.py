"""Tests ``onenth verify`` and ``explain`` against the kernel, in both iptables backends.

The ``node`` fixture has the rules for default/web, a dual-stack NodePort Service with three
endpoints, and the manifests they were rendered from. No agent is running. The tests share the node,
so each must undo its changes. A *finding* is a problem that ``verify`` reports.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys

import pytest

from agent.diagnostics.commands import actual_state
from agent.kernel.kube_proxy_mode import KubeProxy
from agent.testbed.testbed import Testbed
from tests.support import programs
from tests.support.commands import onenth
from tests.support.netns.forked import run_onenth
from tests.support.netns.node_with_rules import FLAGS, VIPS, Node
from tests.support.paths import ROOT


def test_correct_rules_pass_and_read_only_commands_change_nothing(node: Node) -> None:
    """``verify`` passes with or without manifests, and neither iptables backend is modified."""
    before = node.state()
    alone = json.loads(node.onenth("verify", "-o", "json").stdout)
    compared = node.onenth("verify", "--manifests", str(node.manifests), *FLAGS).stdout
    node.onenth("explain", "default/web", "--from", "outside")
    node.onenth("top", "--once", "--interval", "0.1")

    assert alone["ok"]
    assert {family["where"].rpartition("-")[2] for family in alone["families"]} == {node.backend}
    assert all(family["has_proxy_rules"] for family in alone["families"])
    assert (alone["families"][0]["family"], alone["families"][0]["path"]) == ("IPv4", "")
    assert compared.splitlines()[-1] == "no problems found"
    assert node.state() == before


def test_verify_reports_a_deleted_rule(node: Node) -> None:
    """After an IPv6 rule is deleted, ``verify`` exits with 1 and flags only IPv6."""
    chain = "KUBE-POSTROUTING"
    tool = node.tool("IPv6", "")
    node.namespace.run([tool, "-t", "nat", "-D", chain, "1"])
    try:
        findings = json.loads(node.onenth("verify", "-o", "json", status=1).stdout)["findings"]
        assert [(finding["kind"], finding["family"], finding["chain"]) for finding in findings] == [
            ("rule-missing", "IPv6", chain)
        ]
    finally:
        node.hold("IPv6")


def test_verify_reports_the_ctstate_invalid_rule_if_tcp_be_liberal_is_set(node: Node) -> None:
    """The proxy drops INVALID packets only if ``nf_conntrack_tcp_be_liberal`` is 0.

    Once the sysctl is set to 1, ``verify`` must report the existing DROP rule as unexpected.
    """
    sysctl = "net/netfilter/nf_conntrack_tcp_be_liberal"
    node.namespace.write_sysctl(sysctl, 1)
    try:
        findings = json.loads(node.onenth("verify", "-o", "json", status=1).stdout)["findings"]
        assert {finding["kind"] for finding in findings} == {"rule-unexpected"}
    finally:
        node.namespace.write_sysctl(sysctl, 0)


def test_verify_reports_service_rules_in_both_backends(node: Node) -> None:
    """``verify`` is told to check one backend, but still reports stray rules in the other."""
    other = "legacy" if node.backend == "nft" else "nft"
    text = "*nat\n:KUBE-SERVICES - [0:0]\nCOMMIT\n"
    clean = "*nat\n-X KUBE-SERVICES\nCOMMIT\n"
    restore = [f"iptables-{other}-restore", "--noflush"]
    node.namespace.run(restore, stdin=text)
    try:
        flags = ["--backend", node.backend, "-o", "json"]
        findings = json.loads(node.onenth("verify", *flags, status=1).stdout)["findings"]
        assert [finding["kind"] for finding in findings] == ["both-backends"]
        assert f"iptables-{other}" in findings[0]["text"]
    finally:
        node.namespace.run(restore, stdin=clean)


def test_verify_reports_a_stale_endpoint(node: Node) -> None:
    """One of the three pods is removed from the manifests, but the rules still send it traffic."""
    node.write(2)
    try:
        flags = ["--manifests", str(node.manifests), *FLAGS]
        report = json.loads(node.onenth("verify", *flags, "-o", "json", status=1).stdout)
    finally:
        node.write(3)

    stale = [finding for finding in report["findings"] if finding["kind"] == "endpoint-stale"]
    assert {finding["family"] for finding in stale} == {"IPv4", "IPv6"}
    assert {finding["service"] for finding in stale} == {"default/web:http"}
    assert len(report["findings"]) == 2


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


def test_verify_without_privileges_exits_with_2(node: Node) -> None:
    """Rules that can't be read must not be reported as correct."""
    argv = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", sys.executable]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"}
    process = node.namespace.popen(
        [*argv, "-m", "agent", "verify", "--backend", node.backend],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment,
    )
    _, err = process.communicate(timeout=60)
    if "No module named" in err or "Permission denied: '" in err:
        pytest.skip("the interpreter cannot be read by another user here")

    assert process.returncode == 2
    assert "cannot inspect the rules" in err


@pytest.mark.parametrize("node", ["nft"], indirect=True)
def test_verify_and_explain_warn_about_nat_rules_in_iptables_legacy(node: Node) -> None:
    """Packets traverse both backends' nat tables, but the commands analyze only the one in use."""
    rule = ["OUTPUT", "-t", "nat", "-d", "192.0.2.99", "-j", "RETURN"]
    node.namespace.run(["iptables-legacy", "-A", *rule])
    try:
        verified = node.onenth("verify").stdout
        explained = node.onenth("explain", "default/web", "--from", "outside").stderr
    finally:
        node.namespace.run(["iptables-legacy", "-D", *rule])

    for text in (verified, explained):
        assert "iptables-legacy also has 1 nat rule" in " ".join(text.split())


@pytest.mark.parametrize("node", ["nft"], indirect=True)
def test_a_rule_that_iptables_cannot_print_is_listed_as_not_checked(node: Node) -> None:
    """``verify`` warns about a native nft rule in the nat table, and still checks the rest."""
    nft = programs.require("nft")
    added = node.namespace.run(
        [nft, "-e", "-a", "add rule ip nat PREROUTING meta mark set numgen inc mod 2"],
        check=False,
    )
    if added.returncode != 0:
        pytest.skip("needs the expression numgen: run `sudo modprobe nft_numgen`")
    handle = added.stdout.rpartition("# handle ")[2].strip()
    try:
        result = node.onenth("verify", "--backend", "nft")
        warning = " ".join(result.stdout.split())
        assert "rules that another program wrote with nft are not checked" in warning
        assert "They are in PREROUTING in table nat" in warning
        assert "IPv4, iptables-nft: 23 rules, 1 Service port" in result.stdout
    finally:
        node.namespace.run(["nft", "delete", "rule", "ip", "nat", "PREROUTING", "handle", handle])


@pytest.mark.parametrize("command", ["verify", "explain default/web"])
def test_kube_proxy_in_ipvs_mode_is_unsupported_rather_than_broken(
    node: Node, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    kube_proxy = KubeProxy(is_running=True, mode="ipvs")
    monkeypatch.setattr(actual_state, "detect_kube_proxy", lambda: kube_proxy)

    result = node.namespace.call(onenth, *command.split())

    assert result.exit_code == 2
    assert "kube-proxy runs in ipvs mode" in result.stderr
