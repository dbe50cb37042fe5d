"""Test ``onenth explain`` on a node managed by a real kube-proxy, whose rules it doesn't read."""

import contextlib
from collections.abc import Iterator

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import Testbed
from tests.extended.kernel.migration.takeover import NODE_PORT, A, B, put_services
from tests.support.netns.forked import run_onenth
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import serve_api


@pytest.fixture(name="node", params=["nft", "legacy"], scope="module")
def _node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Namespace]:
    """Yield a node on which kube-proxy has synced the test Services in both IP families."""
    with Testbed(pods=3, remote_pods=1) as testbed, serve_api(testbed.node) as api:
        testbed.serve()
        put_services(api, testbed)
        directory = tmp_path_factory.mktemp("node")
        proxy = KubeProxy(testbed.node, directory, api, backend=request.param)
        with contextlib.closing(proxy):
            proxy.start()
            yield testbed.node


def test_a_service_name_is_an_error_that_suggests_probes(node: Namespace) -> None:
    result = run_onenth(node, "explain", "default/a")

    assert result.returncode == 2
    assert "Pass IP:PORT and --connect" in " ".join(result.stderr.split())


@pytest.mark.parametrize(
    ("arguments", "fate", "status"),
    [
        (f"{A}:80", "8080: accepted", 0),
        (f"[{B}]:80", "8080: accepted", 0),
        (f"{NODE_PORT}", "8080: accepted", 0),
        ("10.97.0.4:80", "default/empty has no endpoints", 1),
        ("203.0.113.1:80 --from=8.8.8.8", "outside loadBalancerSourceRanges", 1),
    ],
    ids=["IPv4", "IPv6", "node port", "no endpoints", "source ranges"],
)
def test_probes_follow_the_rules_of_kube_proxy(
    node: Namespace, arguments: str, fate: str, status: int
) -> None:
    result = run_onenth(node, "explain", *arguments.split(), "--connect")

    assert fate in " ".join(result.stdout.split())
    assert result.returncode == status, result.stdout
