"""Test that the agent and ``onenth verify`` report node problems that affect Service traffic.

The problems lie outside the Service rules: sysctls, missing routes, kernel limits and Cilium.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.diagnostics.testbed.testbed import CLIENT_IPS, Testbed
from tests.support import objects
from tests.support.netns.connections import DialTarget, dial
from tests.support.netns.node_with_rules import FLAGS, VIPS, Node
from tests.support.netns.running import HOST_IPS, NFTABLES, Host, RunningAgent
from tests.support.wait import stays, until

MISSING_FAMILY = "clusterCIDR lacks an IP family that Services use"


@pytest.fixture(name="node")
def _node(tmp_path: Path) -> Iterator[Node]:
    """Yield a node that has the iptables rules for one dual-stack Service, but no running agent."""
    with Testbed(pods=1) as testbed:
        yield Node(testbed, "nft", tmp_path)


def findings(node: Node) -> list[dict[str, Any]]:
    """Run ``onenth verify``, assert that it exits with 1, and return the problems that it found."""
    reported: list[dict[str, Any]] = json.loads(
        node.onenth("verify", "-o", "json", status=1).stdout
    )["findings"]
    return reported


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_agent_reports_disabled_forwarding_in_log_and_status(
    node: Node, tmp_path: Path, backend: str
) -> None:
    """The log and ``onenth status`` show the same message, and ``verify`` reports a problem too."""
    node.namespace.write_sysctl("net/ipv4/ip_forward", 0)
    agent = RunningAgent(node.namespace, tmp_path, node.manifests, *FLAGS, backend=backend).start()
    try:
        line = agent.wait_logged("kernel setting or missing route affects connections")
        assert "net/ipv4/ip_forward is 0" in line["problem"]
        assert line["problem"] in " ".join(node.onenth("status").stdout.split())
        reported = findings(node)
        assert "kernel-setting" in {finding["kind"] for finding in reported}
    finally:
        agent.stop()


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_cluster_ips_without_a_route_are_reported(node: Node, tmp_path: Path, backend: str) -> None:
    """Without a route, the node's own connections to a cluster IP fail before they reach DNAT.

    The log, ``onenth status``, a metric and ``verify`` all report this. Adding routes for the
    Service CIDRs, which is the suggested fix, makes both the connections and ``verify`` succeed.
    """
    node.testbed.serve()
    for gateway in CLIENT_IPS:
        node.namespace.run(["ip", "route", "delete", "default", "via", gateway])
    targets = {address: DialTarget(address, 80) for address in VIPS}
    messages = [f"the host network has no route to the cluster IP {address}" for address in VIPS]
    flags = (*FLAGS, "--nodeport-addresses", "all")
    agent = RunningAgent(node.namespace, tmp_path, node.manifests, *flags, backend=backend).start()
    try:
        assert set(dial(node.namespace, targets).values()) == {"ENETUNREACH"}
        line = agent.wait_logged("kernel setting or missing route affects connections")
        assert line["problem"].startswith(messages[0])
        assert messages[0] in " ".join(node.onenth("status").stdout.split())
        assert agent.metric("onenth_kernel_problems", ip_family="IPv4") == 1
        reported = [(finding["kind"], finding["text"]) for finding in findings(node)]
        assert reported == [("cluster-ip-unroutable", text) for text in messages]

        for cidr in ("10.96.0.0/16", "fd00:96::/112"):
            node.namespace.run(["ip", "route", "add", cidr, "dev", "eth0"])
        assert {answer.split()[0] for answer in dial(node.namespace, targets).values()} == {"pod-1"}
        node.onenth("verify")
    finally:
        agent.stop()


def test_closed_node_ports_are_reported_for_the_family_without_an_address(host: Host) -> None:
    ports = [objects.port(node_port=30080)]
    host.api.put(objects.node(HOST_IPS[0]))
    host.api.put(objects.service("web", *VIPS, type="NodePort", ports=ports))

    agent = host.agent(backend=NFTABLES).start()

    def closed() -> list[str]:
        lines = agent.logged("kernel setting or missing route affects connections")
        return [line["family"] for line in lines if "node ports are closed" in line["problem"]]

    assert until(closed, what=agent.recent_log) == ["IPv6"]


def test_a_family_that_cluster_cidr_lacks_is_logged(host: Host) -> None:
    host.api.put(objects.service("web", *VIPS))

    agent = host.agent("--cluster-cidr=10.64.0.0/16").start()

    assert agent.wait_logged(MISSING_FAMILY)["family"] == "IPv6"


def test_a_family_without_services_needs_no_cluster_cidr(host: Host) -> None:
    host.api.put(objects.service("web", VIPS[0]))

    agent = host.agent("--cluster-cidr=10.64.0.0/16").start()

    assert stays(lambda: not agent.logged(MISSING_FAMILY), 1)


def test_verify_reports_a_full_session_affinity_list(node: Node, tmp_path: Path) -> None:
    """Without NET_RAW, session affinity has only xt_recent, which remembers 100 clients.

    ``verify`` must pass quietly with 99 clients in the list, and with a warning with 100.
    """
    service = objects.service("web", VIPS[0], sessionAffinity="ClientIP")
    items = [service, objects.endpoint_slice("web", objects.endpoint("10.64.0.11"))]
    text = json.dumps({"kind": "List", "items": items})
    (node.manifests / "all.json").write_text(text, "utf-8")
    prefix = ("setpriv", "--bounding-set", "-net_raw")
    agent = RunningAgent(node.namespace, tmp_path, node.manifests, *FLAGS, prefix=prefix).start()
    try:
        node.namespace.call(remember_clients, 99)
        assert "affinity" not in node.onenth("verify").stderr
        node.namespace.call(remember_clients, 100)

        warning, *limitations = json.loads(node.onenth("verify", "-ojson").stdout)["warnings"]
    finally:
        agent.stop()
    assert warning.startswith("default/web: ")
    assert "the kernel remembers only 100 clients" in warning
    assert all("failover is limited" in text for text in limitations)  # resets need NET_RAW too


def remember_clients(count: int) -> None:
    """Fill the namespace's only xt_recent list to ``count`` client IPs, as connections would."""
    (path,) = Path("/proc/thread-self/net/xt_recent").iterdir()
    for number in range(count):
        path.write_text(f"+192.0.2.{number}\n", "ascii")


def test_log_and_status_report_that_cilium_bypasses_service_rules(
    node: Node, tmp_path: Path
) -> None:
    """The agent detects Cilium by its network interface, so a veth pair is enough to fake it."""
    node.namespace.run(
        ["ip", "link", "add", "cilium_host", "type", "veth", "peer", "name", "cilium_net"]
    )
    agent = RunningAgent(node.namespace, tmp_path, node.manifests, *FLAGS, backend="nft").start()
    try:
        line = agent.wait_logged("Cilium bypasses Service rules")
        assert f"Cilium {line['effect']}" in " ".join(node.onenth("status").stdout.split())
    finally:
        agent.stop()


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_status_names_a_configured_sysctl_that_is_not_in_effect(host: Host, backend: str) -> None:
    name = "net/netfilter/nf_conntrack_tcp_be_liberal"
    host.api.stall()  # the first check waits for the Services
    agent = host.agent("--conntrack-tcp-be-liberal", backend=backend).launch()
    agent.wait_logged("kernel setting changed", name=name)
    host.namespace.write_sysctl(name, 0)
    host.api.resume()

    until(lambda: f"not in effect: {name} is 0" in agent.get("/statusz", 10249).body)
