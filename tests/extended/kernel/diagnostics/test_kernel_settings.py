"""Test that ``verify`` and ``explain`` report kernel settings and routes that break Services.

A typical test breaks the node, confirms that real connections fail, and then checks that the
suggested fix makes them work again. A *finding* is a problem that ``verify`` reports.
"""

import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from agent.diagnostics.testbed.testbed import NODE_IPS, Testbed
from tests.support import objects
from tests.support.netns.node_with_rules import FLAGS, Node
from tests.support.netns.running import RunningAgent

VIP, NODE_PORT = "10.96.0.1", 30080


@pytest.fixture(name="node")
def _node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node with iptables rules for the NodePort Service ``web``, and its two serving pods."""
    with Testbed(pods=2) as testbed:
        testbed.serve()
        yield Node(testbed, "nft", tmp_path_factory.mktemp("node"))


def is_reachable(node: Node, address: str = NODE_IPS[0]) -> bool:
    """Return whether three connections from outside the cluster to the node port all succeed."""
    return not node.testbed.connect(node.testbed.client, address, NODE_PORT, count=3).failures


def is_unreachable(node: Node, address: str = NODE_IPS[0]) -> bool:
    """Return whether three external connections to the node port all fail, with a 1 s timeout."""
    return not node.testbed.connect(
        node.testbed.client, address, NODE_PORT, count=3, timeout=1
    ).answers


def verify(node: Node, status: int) -> dict[str, Any]:
    """Run ``onenth verify`` with a new agent, assert its exit status, and return its report."""
    directory = node.manifests.parent
    agent = RunningAgent(node.namespace, directory, node.manifests, *FLAGS, "--failover=none")
    with contextlib.closing(agent):
        agent.start()
        report: dict[str, Any] = json.loads(node.onenth("verify", "-ojson", status=status).stdout)
    return report


def findings(node: Node, status: int = 1) -> list[dict[str, Any]]:
    return list(verify(node, status)["findings"])


def repair(node: Node, finding: dict[str, Any]) -> None:
    """Run the sysctl command that a finding suggests as the fix."""
    command = re.search("'(sysctl .*)'", finding["expected"])
    assert command is not None
    node.namespace.run(command[1].split())


@pytest.mark.parametrize("name", ["net/ipv4/ip_forward", "net/ipv4/conf/cbr0/forwarding"])
def test_verify_and_explain_report_disabled_forwarding(node: Node, name: str) -> None:
    assert is_reachable(node)
    node.namespace.write_sysctl(name, 0)
    assert is_unreachable(node)

    (finding,) = findings(node)
    assert (finding["kind"], finding["family"]) == ("kernel-setting", "IPv4")
    assert f"{name} is 0" in finding["text"]
    explained = " ".join(node.onenth("explain", "default/web", status=1).stdout.split())
    assert f"{name} is 0" in explained

    repair(node, finding)
    assert is_reachable(node)
    assert findings(node, status=0) == []


def test_verify_reports_disabled_ipv6_forwarding(node: Node) -> None:
    node.namespace.write_sysctl("net/ipv6/conf/all/forwarding", 0)
    assert is_unreachable(node, NODE_IPS[1])

    (finding,) = findings(node)
    assert (finding["kind"], finding["family"]) == ("kernel-setting", "IPv6")

    repair(node, finding)
    assert is_reachable(node, NODE_IPS[1])
    assert findings(node, status=0) == []


def test_verify_reports_a_strict_reverse_path_filter_with_an_asymmetric_route(node: Node) -> None:
    """Strict ``rp_filter`` is harmless with symmetric routes, so it isn't reported on its own."""
    node.namespace.write_sysctl("net/ipv4/conf/all/rp_filter", 1)
    assert is_reachable(node)
    assert findings(node, status=0) == []

    # Route by packet mark, as the AWS VPC CNI does. The pods' replies are marked and leave through
    # eth0, while unmarked packets from pod IPs are routed to the pod bridge, cbr0. When a request
    # arrives on eth0, rp_filter looks up the reply's route without the mark. That route uses cbr0
    # instead of eth0, so the request is dropped.
    mark = ["PREROUTING", "-i", "cbr0", "-j", "MARK", "--set-xmark", "0x80/0x80"]
    node.namespace.run(["iptables-nft", "-t", "mangle", "-A", *mark])
    node.namespace.run(["ip", "route", "add", "default", "dev", "cbr0", "table", "77"])
    node.namespace.run(["ip", "rule", "add", "from", "10.64.0.0/24", "table", "77"])
    node.namespace.run(["ip", "rule", "add", "fwmark", "0x80/0x80", "table", "main"])
    try:
        assert is_unreachable(node)
        (finding,) = findings(node)
        assert "net/ipv4/conf/eth0/rp_filter is 1" in finding["text"]
        repair(node, finding)
        assert is_reachable(node)
        assert findings(node, status=0) == []
    finally:
        node.namespace.run(["iptables-nft", "-t", "mangle", "-D", *mark])
        node.namespace.run(["ip", "rule", "delete", "fwmark", "0x80/0x80"])
        node.namespace.run(["ip", "rule", "delete", "table", "77"])
        node.namespace.run(["ip", "route", "flush", "table", "77"])
        node.namespace.write_sysctl("net/ipv4/conf/all/rp_filter", 0)
        node.namespace.write_sysctl("net/ipv4/conf/eth0/rp_filter", 0)


def test_verify_reports_a_missing_route_to_endpoints(node: Node) -> None:
    routes = [["unreachable", f"10.64.0.{number}"] for number in (11, 12)]
    for route in routes:
        node.namespace.run(["ip", "route", "add", *route])
    assert is_unreachable(node)
    (finding,) = findings(node)
    assert finding["kind"] == "route-missing"
    assert finding["text"] == "no route to 10.64.0.11 and 1 other endpoint"

    for route in routes:
        node.namespace.run(["ip", "route", "delete", *route])
    assert is_reachable(node)
    assert findings(node, status=0) == []


def test_verify_only_warns_of_pods_behind_the_default_route(node: Node) -> None:
    """A route to one node's pod CIDR suggests that the CNI plugin should add one for every node."""
    node.namespace.run(["ip", "route", "add", "10.64.1.0/24", "via", "192.168.0.3"])
    items = [objects.service("far", "10.96.0.2"), objects.endpoint_slice("far", "10.64.2.1")]
    (node.manifests / "far.json").write_text(json.dumps({"kind": "List", "items": items}), "utf-8")

    (warning,) = verify(node, status=0)["warnings"]

    assert warning.startswith("no route to 10.64.2.1 except the default route")


def test_verify_reports_bridged_pod_traffic_that_bypasses_netfilter(node: Node) -> None:
    """Put the pods on a shared subnet, as the ``bridge`` CNI plugin does.

    Replies between pods are then bridged instead of routed. With bridge-nf-call-iptables off, they
    bypass conntrack, so the DNAT is never reversed.
    """
    name = "net/bridge/bridge-nf-call-iptables"
    client, server = node.testbed.pods

    def failures(**options: float) -> int:
        return node.testbed.connect(client.namespace, VIP, 80, count=30, **options).failed

    assert failures() == 0
    for number in (1, 2):  # let each pod reach itself, like the CNI option ``hairpinMode``
        port = ["dev", f"veth{number}", "type", "bridge_slave"]
        node.namespace.run(["ip", "link", "set", *port, "hairpin", "on"])
    for pod in (client, server):
        pod.namespace.run(["ip", "address", "add", f"{pod.ips[0]}/24", "dev", "eth0"])
        pod.namespace.run(["ip", "address", "delete", f"{pod.ips[0]}/32", "dev", "eth0"])
        pod.namespace.run(["ip", "route", "replace", "default", "via", "10.64.0.1"])
    assert failures(timeout=1) > 0

    (finding,) = findings(node)
    assert f"{name} is 0" in finding["text"]
    explained = " ".join(node.onenth("explain", "default/web", status=1).stdout.split())
    assert f"{name} is 0" in explained

    repair(node, finding)
    assert failures() == 0
    assert findings(node, status=0) == []


@pytest.mark.parametrize(
    ("command", "is_faulty"),
    [
        ("ip link set veth2 type bridge_slave hairpin on", True),
        ("ip link set veth1 type bridge_slave hairpin on", False),
        ("sysctl -w net/bridge/bridge-nf-call-iptables=0", False),
        ("ip link set cbr0 promisc on", True),
    ],
    ids=["other-port", "hairpin", "routed", "promiscuous"],
)
def test_explain_reports_hairpin_mode_if_a_pod_cannot_reach_itself(
    node: Node, command: str, *, is_faulty: bool
) -> None:
    """The pod on veth1 is the only endpoint, so its connections to the Service loop back to it.

    If those packets are bridged, they can only leave through veth1 again if that bridge port is in
    hairpin mode. Connections from the second pod don't need hairpin mode.
    """
    node.write(1)
    node.hold("IPv4")
    node.namespace.write_sysctl("net/bridge/bridge-nf-call-iptables", 1)
    node.namespace.run(command.split())
    endpoint, other = node.testbed.pods

    tally = node.testbed.connect(endpoint.namespace, VIP, 80, count=1, timeout=2)
    output = node.onenth("explain", "web", "--from", endpoint.ips[0], status=is_faulty).stdout

    assert bool(tally.failed) == is_faulty
    assert ("hairpin mode is off on port veth1 of cbr0" in output) == is_faulty
    node.onenth("explain", "web", "--from", other.ips[0], status=0)


def test_verify_reports_a_direct_route_between_pods_that_bypasses_netfilter(node: Node) -> None:
    """An on-link route lets the pods reach each other directly over the bridge.

    The pods have /32 addresses, which suggest that all their traffic is routed through the node.
    ``verify`` has to read the pods' routes to see that traffic between them is bridged.
    """
    for pod in node.testbed.pods:
        pod.namespace.run(["ip", "route", "add", "10.64.0.0/24", "dev", "eth0", "scope", "link"])

    (finding,) = findings(node)

    assert "bridge-nf-call-iptables is 0" in finding["text"]
