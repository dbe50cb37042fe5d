"""Test the results of ``kubectl onenth explain`` that need both a node's rules and API objects.

The nodes don't read the objects, so the plugin makes the comparison. These tests use nftables mode,
whose rules reveal the least about a Service.
"""

from collections.abc import Iterator

import pytest

from tests.support.kubectl_onenth.cases import firewall, load_balancer, node_port, set_service_port
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import WEB_IP, Scene, node_ip

#: With the longest possible namespace and name, the rules have no room for the port's name.
LONG_NAMESPACE, LONG_NAME = "n" * 63, "s" * 63


@pytest.fixture(name="cluster", scope="module")
def _cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OverlayCluster]:
    with OverlayCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.build()
        yield cluster


@pytest.fixture(name="scene")
def _scene() -> Scene:
    scene = Scene()
    scene.mode = "nftables"
    return scene


def explain(cluster: OverlayCluster, scene: Scene, target: str, *options: str) -> tuple[str, int]:
    """Publish the scene's objects without syncing the rules, and explain ``target`` on n2.

    Returns the output as a single line, and the exit status.
    """
    cluster.api.set_objects(*scene.objects())
    result = kubectl_onenth(cluster.api, "explain", target, "--node=n2", *options)
    return " ".join(result.output.split()), result.exit_code


def with_health_check(scene: Scene) -> None:
    ingress = {"ip": "192.0.2.80"}
    load_balancer(scene, ingress, externalTrafficPolicy="Local", healthCheckNodePort=32000)


@pytest.mark.parametrize("target", ["svc/web", "30080", f"{node_ip(2)}:30080"])
def test_a_missing_node_port_is_not_mistaken_for_a_health_check_port(
    cluster: OverlayCluster, scene: Scene, target: str
) -> None:
    with cluster.running(scene):
        node_port(scene)
        output, status = explain(cluster, scene, target)

    assert ("no rule matches this address and port" in output, status) == (True, 1), output


def test_a_node_port_that_no_service_has_fails(cluster: OverlayCluster, scene: Scene) -> None:
    with cluster.running(scene):
        output, status = explain(cluster, scene, "32000")

    assert ("no Service has this node port" in output, status) == (True, 1), output


@pytest.mark.parametrize("target", ["svc/web", "32000", f"{node_ip(2)}:32000"])
def test_a_health_check_port_passes_without_a_rule(
    cluster: OverlayCluster, scene: Scene, target: str
) -> None:
    with_health_check(scene)

    with cluster.running(scene):
        output, status = explain(cluster, scene, target)

    assert ("the rules are up to date on n2" in output, status) == (True, 0), output


def test_a_health_check_port_at_a_node_ip_is_probed_from_outside(
    cluster: OverlayCluster, scene: Scene
) -> None:
    """The firewall blocks load balancers, but would let a pod's connection through."""
    with_health_check(scene)
    firewall(scene, 2, "input priority 0", "iifname eth0 tcp dport 32000 drop")

    with cluster.running(scene):
        output, status = explain(cluster, scene, f"{node_ip(2)}:32000", "--connect")

    assert ("on n2: dropped by ip host filter rule 1" in output, status) == (True, 0), output


@pytest.mark.parametrize(
    "target",
    [f"{LONG_NAMESPACE}/{LONG_NAME}", f"{LONG_NAMESPACE}/{LONG_NAME}:main", f"{WEB_IP}:80"],
    ids=["service", "port", "address"],
)
def test_endpoints_are_compared_even_if_the_rules_truncate_the_name(
    cluster: OverlayCluster, scene: Scene, target: str
) -> None:
    scene.service["metadata"] |= {"namespace": LONG_NAMESPACE, "name": LONG_NAME}
    scene.change_pods(namespace=LONG_NAMESPACE)

    with cluster.running(scene):
        del scene.pods["web-b"]
        output, _ = explain(cluster, scene, target)

    assert "the rules have 10.244.3.11:8080, but the EndpointSlices don't" in output


@pytest.mark.parametrize("target", ["30080", f"{WEB_IP}:80"])
def test_rules_for_a_port_that_the_service_no_longer_has_are_stale(
    cluster: OverlayCluster, scene: Scene, target: str
) -> None:
    node_port(scene)

    with cluster.running(scene):
        set_service_port(scene, port=81, nodePort=30081)
        output, status = explain(cluster, scene, target)

    assert ("the rules of a deleted Service or port remain" in output, status) == (True, 1), output


@pytest.mark.parametrize(
    ("mode", "algorithm"),
    [("iptables", "round-robin"), ("nftables", "round-robin"), ("nftables", "source-hash")],
)
def test_healthy_nodes_form_a_single_group(
    cluster: OverlayCluster, scene: Scene, mode: str, algorithm: str
) -> None:
    """Round-robin starts at a different endpoint on each node, which must not split the group."""
    scene.mode = mode
    scene.service["metadata"]["annotations"] = {"onenth.dev/algorithm": algorithm}

    with cluster.running(scene):
        result = kubectl_onenth(cluster.api, "explain", "svc/web")

    (group,) = (line for line in result.stdout.splitlines() if "to each of" in line)
    assert group.endswith(f"1/2 to each of 2 endpoints ({algorithm})")
    assert result.exit_code == 0
