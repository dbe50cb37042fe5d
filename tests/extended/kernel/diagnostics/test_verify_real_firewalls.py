"""Test that ``verify --connect`` and ``explain --connect`` blame a real firewall only if it blocks.

The firewall runs on node n2, which has one of shop/web's two pods. The client is on n1.
"""

import contextlib
import itertools
import json
import re
from collections.abc import Iterator

import pytest

from tests.support.kubectl_onenth import cases
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import NODES, WEB_IP, Scene, node_ip
from tests.support.netns.forked import run_onenth
from tests.support.netns.neighbors import Firewall, Neighbors, Networks

# Each of the guide's dozens of firewall-cmd calls starts Python. Beside the other workers, that can
# take over five minutes.
pytestmark = pytest.mark.timeout(900)

POD_CIDR = "10.244.0.0/16"
NODE_CIDR = "192.168.50.8/29"
LB_CIDR = "198.51.100.0/28"
CAUSES = {
    "firewalld": "rejected by inet firewalld ",
    "ufw": "dropped by the policy of filter ",
}


@contextlib.contextmanager
def firewalled(cluster: OverlayCluster, firewall: Firewall, network: str) -> Iterator[Neighbors]:
    """Make shop/web a NodePort Service, and start a firewall with its default settings on n2."""
    scene = Scene()
    scene.proxy, scene.mode = "onenth", "nftables"  # firewalld would flush iptables
    scene.service["spec"]["type"] = "NodePort"
    scene.service["spec"]["ports"][0]["nodePort"] = 30080
    if network == "routed":
        for node, other in itertools.permutations(NODES, 2):
            route = f"10.244.{other}.0/24 via {node_ip(other)}"
            overlay = f"10.244.{other}.0/24 via 10.244.{other}.0 dev flannel.1 onlink"
            scene.commands.append(
                (node, f"ip route replace {route}", f"ip route replace {overlay}")
            )

    with cluster.running(scene), Neighbors(cluster.host(2)) as neighbors:
        neighbors.start(firewall)
        yield neighbors


def findings(cluster: OverlayCluster) -> list[str]:
    result = run_onenth(cluster.host(2), "verify", "--connect", "-ojson")
    return [finding["text"] for finding in json.loads(result.stdout)["findings"]]


def verdict(cluster: OverlayCluster, client: str) -> str:
    """Return the plugin's first line about the connections that ``works`` makes."""
    target = [f"{node_ip(1)}:30080"] if client == "ext" else ["svc/web", f"--from=pod/{client}"]
    return kubectl_onenth(cluster.api, "explain", *target, "--connect").stdout.partition("\n")[0]


def works(cluster: OverlayCluster, client: str, *, is_patient: bool = False) -> bool:
    """Return whether the client pod reaches the cluster IP, or ``ext`` reaches n1's node port."""
    address = f"{node_ip(1)}:30080" if client == "ext" else f"{WEB_IP}:80"
    return cluster.outcomes(Scene(), client, address, is_patient=is_patient) == {"works"}


@pytest.mark.parametrize(
    ("firewall", "network"),
    [
        ("firewalld", "overlay"),
        ("ufw", "routed"),
        pytest.param("firewalld", "routed", marks=pytest.mark.nightly),
        pytest.param("ufw", "overlay", marks=pytest.mark.nightly),
    ],
)
def test_a_firewall_is_blamed_until_it_is_set_up_as_documented(
    cluster: OverlayCluster, firewall: Firewall, network: str
) -> None:
    with firewalled(cluster, firewall, network) as neighbors:
        assert not works(cluster, "client")
        assert any(CAUSES[firewall] in text for text in findings(cluster))
        assert CAUSES[firewall] in verdict(cluster, "client")

        neighbors.configure_as_documented(
            firewall, [Networks("ipv4", POD_CIDR, NODE_CIDR, LB_CIDR)]
        )

        assert works(cluster, "client", is_patient=True)
        assert works(cluster, "ext", is_patient=True)
        assert findings(cluster) == []
        # The line also mentions the earlier failures, if the agent has counted them.
        assert re.search("connections pass|probes get through now", verdict(cluster, "client"))


@pytest.mark.parametrize(
    ("network", "expected"),
    [
        ("overlay", "VXLAN packets are rejected by inet firewalld"),
        ("routed", "to 10.244.2.11:8080/tcp: rejected by inet firewalld"),
    ],
)
def test_firewalld_is_blamed_if_it_trusts_only_the_pods(
    cluster: OverlayCluster, network: str, expected: str
) -> None:
    with firewalled(cluster, "firewalld", network) as neighbors:
        neighbors.run(f"firewall-cmd --zone=trusted --add-source={POD_CIDR}")

        assert not works(cluster, "ext")
        assert any(expected in finding for finding in findings(cluster))
        assert CAUSES["firewalld"] in verdict(cluster, "ext")


def test_ufws_default_policy_is_blamed_if_pods_cannot_reach_the_api_server(
    cluster: OverlayCluster,
) -> None:
    """The API server and the client are on n1, whose firewall allows only the other nodes."""
    scene = Scene()
    scene.proxy = "onenth"
    cases.api_server(scene, 1)

    with cluster.running(scene), Neighbors(cluster.host(1)) as neighbors:
        neighbors.start("ufw")
        neighbors.run(f"ufw allow from {NODE_CIDR}")
        gets = cluster.outcomes(scene, "client", "10.96.0.1:443", is_patient=False)
        result = kubectl_onenth(cluster.api, "verify", "-A", "--connect", "--node=n1")

    assert (gets, result.exit_code) == ({"timeout"}, 1)
    blame = "10.96.0.1:443/tcp: dropped by the policy of filter INPUT"
    assert blame in " ".join(result.stdout.split())
