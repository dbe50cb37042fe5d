"""Test onenth's explain and top commands on a node managed by a real kube-proxy."""

from __future__ import annotations

import json
from fractions import Fraction
from typing import TYPE_CHECKING, Any

import pytest

from agent.testbed.testbed import CLUSTER_CIDRS, NODE_IPS, Testbed
from tests.support.fakes.apiserver import write_kubeconfig
from tests.support.netns.forked import run_onenth
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import serve_api
from tests.support.netns.takeover import NODE_PORT, put_services
from tests.support.objects import NODE

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


class Node:
    """Runs onenth commands on a node whose rules were written by kube-proxy."""

    def __init__(self, testbed: Testbed, settings: list[str]) -> None:
        self.testbed = testbed
        self._settings = settings

    def onenth(self, *argv: str, settings: bool = True) -> tuple[int, Any]:
        """Run a command, and return its exit status and parsed JSON output.

        With ``settings=False``, the kubeconfig, node name and cluster CIDR flags are omitted.
        """
        flags = self._settings if settings else []
        done = run_onenth(self.testbed.node, *argv, *flags, "-o", "json")
        assert done.returncode in {0, 1}, done.stderr
        return done.returncode, json.loads(done.stdout)

    def outcomes(self, target: str, sender: str) -> list[dict[str, Any]]:
        """Return the possible outcomes that ``onenth explain`` finds for a packet from ``sender``.

        ``target`` must resolve to a single address and port.
        """
        status, (explanation,) = self.onenth("explain", target, "--from", sender)
        assert (status == 0) is (explanation["result"] == "passes"), explanation
        outcomes: list[dict[str, Any]] = explanation["trace"]["outcomes"]
        assert sum(Fraction(outcome["probability"]) for outcome in outcomes) == 1
        return outcomes


@pytest.fixture(params=["nft", "legacy"])
def node(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Node]:
    """Yield a node on which kube-proxy has synced the test Services in both IP families."""
    with Testbed(pods=3, remote_pods=1) as testbed, serve_api(testbed.node) as api:
        put_services(api, testbed)
        proxy = KubeProxy(testbed.node, tmp_path, api, backend=request.param)
        proxy.start()
        flags = ["--kubeconfig", str(write_kubeconfig(tmp_path / "kubeconfig", api))]
        flags += ["--node-name", NODE, "--cluster-cidr", ",".join(CLUSTER_CIDRS)]
        yield Node(testbed, flags)
        proxy.stop()


def test_explain_traces_kube_proxy_rules_for_every_target_and_sender(node: Node) -> None:
    """A target can be a Service name, an ``ip:port`` or a node port number.

    Each of the three endpoints of ``default/a`` gets a third of the traffic. Traffic to a Service
    without endpoints is rejected, with a hint about the cause, and traffic from outside
    ``loadBalancerSourceRanges`` is dropped.
    """
    pods = {f"{pod.ips[0]}:8080" for pod in node.testbed.pods}
    thirds = {
        target: {o["endpoint"]: o["probability"] for o in node.outcomes(target, sender)}
        for target, sender in (
            ("10.97.0.1:80", "pod"),
            ("10.97.0.1:80", "node"),
            (f"{NODE_IPS[0]}:{NODE_PORT}", "outside"),
            (f"127.0.0.1:{NODE_PORT}", "node"),
        )
    }
    ipv6_outcomes = node.outcomes("[fd00:97::1]:80", "pod")
    (explanation_count,) = {
        len(node.onenth("explain", t)[1]) for t in ("default/a", str(NODE_PORT))
    }
    (refused,) = node.outcomes("default/empty", "pod")
    (allowed,) = node.outcomes("203.0.113.1:80", "192.168.0.7")
    (blocked,) = node.outcomes("203.0.113.1:80", "8.8.8.8")
    _, (empty,) = node.onenth("explain", "default/empty")

    for target, shares in thirds.items():
        assert len(shares) == 3, target
        assert set(shares.values()) == {"1/3"}
        assert {e.rpartition(":")[0] for e in shares} == {e.rpartition(":")[0] for e in pods}
    assert [outcome["probability"] for outcome in ipv6_outcomes] == ["1/3"] * 3
    assert explanation_count == 2
    assert refused["end"] == "rejected"
    assert allowed["endpoint"].startswith(node.testbed.pods[0].ips[0])
    assert blocked["end"] == "dropped"
    assert "no EndpointSlice" in empty["hints"][0]
