"""Tests how ``onenth verify`` reports host firewalls that block Service traffic.

``verify`` distinguishes *findings*, which make it fail, from warnings, which don't.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest

from tests.support import objects
from tests.support.commands import onenth as invoke

if TYPE_CHECKING:
    from pathlib import Path

    from agent.testbed.namespaces import Namespace

NETWORK = """
link add eth0 up type veth peer name veth1
link set veth1 up
address add 192.168.0.2/24 dev eth0
address add 10.64.0.1/24 dev veth1
route add default dev eth0
"""
WEB = (
    objects.service(
        "web",
        "10.96.0.10",
        ports=[{"name": "http", "port": 80, "nodePort": 30080}],
        type="LoadBalancer",
        externalTrafficPolicy="Local",
        healthCheckNodePort=32000,
    ),
    {
        **objects.endpoint_slice("web"),
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": [{"addresses": [f"10.64.0.1{n}"], "nodeName": "node-1"} for n in (1, 2)],
    },
)
WITH_EXTERNAL_IP = (
    objects.service(
        "shop",
        "10.96.0.11",
        ports=[{"port": 80, "nodePort": 30081}],
        type="NodePort",
        externalIPs=["198.51.100.81"],
    ),
    objects.endpoint_slice("shop", "10.64.0.13"),
)
SETTINGS = ("--node-name=node-1", "--cluster-cidr=10.64.0.0/16")
LOAD_COMMANDS = {"iptables": ("iptables-nft-restore",), "nftables": ("nft", "-f", "-")}
CLUSTER_IP = "10.96.0.10:80/tcp (default/web:http)"
NODE_PORT = "from external clients to node port 30080/tcp (default/web:http)"
HEALTH = "from external clients to health check node port 32000/tcp (default/web"
#: Each case is a firewall's hook, its rules, and text that the finding must contain. The text is
#: empty if no finding is expected.
FIREWALLS = (
    ("prerouting priority -300", "tcp dport 30080 drop", NODE_PORT),
    ("input priority 0", "tcp dport 32000 reject", HEALTH),
    ("forward priority 0", 'iifname "veth*" drop', f"from pods to {CLUSTER_IP}"),
    ("forward priority 0", "ip saddr != 10.64.0.0/16 drop", NODE_PORT),
    ("output priority 0", "ip daddr 10.64.0.12 drop", f"from this node to {CLUSTER_IP}"),
    ("postrouting priority 0", "tcp dport 8080 drop", NODE_PORT),
    ("input priority 0", "tcp dport 22 drop", ""),
    ("input priority 0", "ip saddr 198.51.100.0/24 accept; tcp dport 32000 drop", ""),
    ("forward priority 0", "ip saddr 10.64.0.11 drop", ""),
    ("forward priority 0", "limit rate 10/second accept; drop", ""),
    ("forward priority 0", "jump cali-tw-1; }; chain cali-tw-1 { drop", ""),
)


class Node:
    """A namespace into which tests load one proxy mode's rules, without running an agent."""

    def __init__(self, namespace: Namespace, mode: str, manifests: Path) -> None:
        self._namespace = namespace
        self._mode = mode
        self._manifests = manifests
        self._flags = ("-4", f"--manifests={manifests}", "--node-ip=192.168.0.2", *SETTINGS)

    def serve(self, *items: objects.Object) -> None:
        """Load the Service rules for ``items``."""
        self._manifests.write_text(json.dumps({"kind": "List", "items": items}), "utf-8")
        rules = invoke("render", f"--proxy-mode={self._mode}", *self._flags).stdout
        self._namespace.run(LOAD_COMMANDS[self._mode], stdin=rules)

    def verify(self, hook: str, rules: str) -> tuple[list[str], list[str]]:
        """Run ``onenth verify`` with a temporary firewall that has ``rules`` in the given hook.

        Returns the messages of the firewall findings, and all warnings.
        """
        table = f"table inet other {{ chain c {{ type filter hook {hook}; {rules}; }}; }}"
        self._namespace.run(["nft", "-f", "-"], stdin=table)
        report = json.loads(self._namespace.call(invoke, "verify", "-ojson", *self._flags).stdout)
        self._namespace.run(["nft", "delete", "table", "inet", "other"])
        texts = [finding["text"] for finding in report["findings"] if finding["kind"] == "firewall"]
        return texts, report["warnings"]


@pytest.fixture(name="node", params=LOAD_COMMANDS)
def _node(
    request: pytest.FixtureRequest,
    namespace: Namespace,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Node:
    """Return a node with an uplink (eth0), a pod interface (veth1) and no rules yet."""
    monkeypatch.setattr("agent.diagnostics.checks.stability.SETTLE_SECONDS", 0)
    namespace.run(["ip", "-batch", "-"], stdin=NETWORK.strip())
    return Node(namespace, request.param, tmp_path / "web.json")


def with_ingress(ip_mode: str) -> tuple[objects.Object, ...]:
    """Return the ``WEB`` objects, adding a load balancer IP with the given ``ipMode``."""
    service, endpoints = WEB
    ingress = [{"ip": "198.51.100.80", "ipMode": ip_mode}]
    return service | {"status": {"loadBalancer": {"ingress": ingress}}}, endpoints


def test_verify_reports_only_rules_that_block_a_whole_class_of_clients(node: Node) -> None:
    """The three classes are pods, external clients and the node itself. Every hook is checked.

    Source restrictions, rate limits and NetworkPolicy chains are not reported.
    """
    node.serve(*WEB)

    for hook, rules, expected in FIREWALLS:
        texts, _ = node.verify(hook, rules)

        assert [expected in text for text in texts] == [True] * bool(expected), (rules, texts)


@pytest.mark.parametrize("node_of_pod", ["node-1", "node-2"])
def test_a_blocked_node_port_is_only_a_warning_if_the_load_balancer_ip_works(
    node: Node, node_of_pod: str
) -> None:
    """With ``ipMode: VIP``, traffic arrives at the load balancer IP, bypassing the node port."""
    service, endpoints = with_ingress("VIP")
    pod = {"addresses": ["10.64.0.11"], "nodeName": node_of_pod}
    node.serve(service, endpoints | {"endpoints": [pod]})

    findings, warnings = node.verify("prerouting priority -110", "tcp dport 30080 drop")

    assert findings == []
    (warning,) = [text for text in warnings if "blocks node port 30080/tcp" in text]
    assert "allocateLoadBalancerNodePorts: false" in warning


def test_a_blocked_node_port_is_a_finding_even_if_an_external_ip_works(node: Node) -> None:
    node.serve(*WITH_EXTERNAL_IP)

    (finding,), _ = node.verify("prerouting priority -110", "tcp dport 30081 drop")

    assert "node port 30081/tcp" in finding


@pytest.mark.parametrize(
    ("ip_mode", "rules", "expected"),
    [
        ("Proxy", "tcp dport 30080 drop", "node port 30080/tcp"),
        ("VIP", "tcp dport { 80, 30080 } drop", "node port 30080/tcp"),
        ("VIP", "tcp dport { 30080, 32000 } drop", HEALTH),
    ],
    ids=["no address on the node", "closed address", "health check"],
)
def test_a_blocked_port_that_a_load_balancer_needs_is_a_finding(
    node: Node, ip_mode: str, rules: str, expected: str
) -> None:
    node.serve(*with_ingress(ip_mode))

    (finding,), _ = node.verify("prerouting priority -110", rules)

    assert expected in finding


def test_allowing_one_source_clears_the_finding_for_a_health_check_node_port(node: Node) -> None:
    node.serve(*with_ingress("VIP"))
    closed = "ip daddr 192.168.0.2 ct state new drop"
    trusted = "ip saddr 192.168.0.0/24 tcp dport 32000 accept"

    (before,), _ = node.verify("prerouting priority -110", closed)
    after, _ = node.verify("prerouting priority -110", f"{trusted}; {closed}")

    assert HEALTH in before
    assert after == []


@pytest.mark.parametrize(
    "first", ["ip saddr 198.51.100.0/24 accept", "ip saddr vmap { 198.51.100.0/24 : accept }"]
)
def test_a_rule_that_no_source_can_reach_is_not_blamed(node: Node, first: str) -> None:
    node.serve(*WEB)

    _, warnings = node.verify(
        "forward priority 0", f"{first}; ip saddr != 198.51.100.0/24 accept; drop"
    )

    assert [text for text in warnings if "blocks" in text] == []


def huge_service() -> tuple[objects.Object, ...]:
    """Return a Service that in iptables mode has 5,000 paths to each of its 100 endpoints."""
    ranges = [f"198.18.{number // 100}.{number % 100 * 2}/32" for number in range(5000)]
    big = objects.service("big", "10.96.0.9", type="LoadBalancer", loadBalancerSourceRanges=ranges)
    big["status"] = {"loadBalancer": {"ingress": [{"ip": "198.51.100.9"}]}}
    pods = [f"10.64.1.{number}" for number in range(1, 101)]
    return big, objects.endpoint_slice("big", *pods)


def test_a_huge_service_does_not_hide_a_rule_that_blocks_another(node: Node) -> None:
    node.serve(*WEB, *huge_service())

    (finding,), _ = node.verify("prerouting priority -300", "tcp dport 30080 drop")

    assert NODE_PORT in finding


def test_explain_passes_a_service_with_thousands_of_source_ranges(
    node: Node, namespace: Namespace
) -> None:
    node.serve(*huge_service())
    namespace.write_sysctl("net/ipv4/ip_forward", 1)

    result = namespace.call(invoke, "explain", "default/big")

    assert result.exit_code == 0, result.output
