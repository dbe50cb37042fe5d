"""Test the agent and the CLI on a kernel without nf_tables, such as that of minikube's VMs.

With no backend configured, onenth must fall back to iptables-legacy by itself. Failover (retrying
failed connections on other endpoints) needs nftables, so it is unavailable.
"""

import dataclasses
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import NODE_IPS, Testbed
from tests.support import objects
from tests.support.netns.missing_features import without
from tests.support.netns.running import Host, RunningAgent, iptables
from tests.support.wait import until

CLUSTER_IP = "10.96.0.7"
CAUSE = "this kernel has no nf_tables"


@dataclasses.dataclass(frozen=True)
class Node:
    testbed: Testbed
    agent: RunningAgent
    manifests: Path


@pytest.fixture(scope="module", name="prefix")
def _prefix(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return a command prefix under which the kernel appears to have no nf_tables."""
    return without(tmp_path_factory.mktemp("kernel"), "nf_tables")


@pytest.fixture(scope="module", name="node")
def _node(tmp_path_factory: pytest.TempPathFactory, prefix: list[str]) -> Iterator[Node]:
    """Yield a node whose agent runs without nf_tables and serves one Service with two pods."""
    directory = tmp_path_factory.mktemp("node")
    manifests = directory / "web.yaml"
    with Testbed(pods=2) as testbed:
        testbed.serve()
        endpoints = objects.endpoint_slice("web", *(pod.ips[0] for pod in testbed.pods))
        cluster = objects.node(*NODE_IPS), objects.service("web", CLUSTER_IP), endpoints
        manifests.write_text(yaml.safe_dump_all(cluster))
        flags = "--iptables-sync-period", "1s"
        agent = RunningAgent(testbed.node, directory, manifests, *flags, backend="", prefix=prefix)
        testbed.callback(agent.close)
        yield Node(testbed, agent.start(), manifests)


def onenth(namespace: Namespace, prefix: list[str], line: str) -> subprocess.CompletedProcess[str]:
    """Run the CLI with the space-separated arguments in ``line``, without raising if it fails."""
    return namespace.run([*prefix, sys.executable, "-m", "agent", *line.split()], check=False)


def test_services_work(node: Node) -> None:
    tally = node.testbed.connect(node.testbed.client, CLUSTER_IP, 80, count=40)
    assert (tally.answered, sorted(tally.answers)) == (40, ["pod-1", "pod-2"])


def test_only_warning_explains_why_failover_is_unavailable(node: Node) -> None:
    """The agent logs exactly one warning, "failover unavailable", which gives the cause.

    Warnings about nfacct counters are ignored, because the test host may not support nfacct.
    """
    # Wait for the agent's first audit (periodic rule check), which could log warnings too.
    until(lambda: '"lastAudit":""' not in node.agent.get("/statusz", 10249).body.replace(" ", ""))
    warnings = [line for line in node.agent.logs() if line["level"] in {"warning", "error"}]
    (warning,) = (line for line in warnings if "nfacct" not in line["event"])
    assert warning["event"] == "failover unavailable"
    assert CAUSE in warning["error"]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("status", f"eject, but unavailable: {CAUSE}"),
        ("verify", "iptables-legacy"),
        ("explain default/web", "1/2"),
        ("top --once", "default/web"),
        ("cleanup --leftovers", "nothing to remove"),
        ("init --conntrack-max-per-core 0 --iptables-localhost-nodeports", "route_localnet"),
        ("version", "legacy"),
    ],
)
def test_command_works(node: Node, prefix: list[str], command: str, expected: str) -> None:
    """The kernel fails nftables requests with EINVAL, which must not leak into any output."""
    done = onenth(node.testbed.node, prefix, command)
    assert done.returncode == 0, done.stdout + done.stderr
    assert expected in " ".join(done.stdout.split())
    assert "Invalid argument" not in done.stdout + done.stderr


def test_cleanup_removes_the_rules(host: Host, prefix: list[str]) -> None:
    host.agent(backend="", prefix=prefix).start().stop()
    assert "KUBE-SERVICES" in iptables(host.namespace, "legacy", "save")
    done = onenth(host.namespace, prefix, "cleanup")
    assert done.returncode == 0, done.stderr
    assert "KUBE-SERVICES" not in iptables(host.namespace, "legacy", "save")


@pytest.mark.parametrize("flag", ["--iptables-backend=nft", "--proxy-mode=nftables"])
def test_setting_that_needs_nf_tables_fails_with_the_reason(
    host: Host, prefix: list[str], flag: str
) -> None:
    agent = host.agent(flag, backend="", prefix=prefix).launch()
    assert agent.wait() == 3
    assert CAUSE in " ".join(agent.recent_log().split())


def test_demo_uses_iptables_legacy(namespace: Namespace, prefix: list[str]) -> None:
    done = onenth(namespace, prefix, "demo --connections 30")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "with iptables-legacy" in done.stdout
