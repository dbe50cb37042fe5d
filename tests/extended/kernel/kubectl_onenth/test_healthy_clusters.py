"""Test that no command of the kubectl plugin blames a cluster that is healthy but unusual.

Each row modifies a ``Scene``, which describes three nodes on a VXLAN overlay. A real proxy runs on
every node, and real connections prove that the Service shop/web works.
"""

import json
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.kubectl_onenth import cases
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import EXTERNAL, NODES, Scene, node_ip, web_pod

COMMANDS = (
    "explain svc/web --connect",
    "explain svc/web --from=pod/client",
    "explain svc/web --from=pod/client --connect",
)
#: These don't work next to kube-proxy.
AGENT_COMMANDS = ("verify -A --connect", "status", "top svc/web --interval=0.1")
FROM_POD = ("client", "web:80")
FROM_OUTSIDE = ("ext", f"{node_ip(2)}:30080")


class Row(NamedTuple):
    """A cluster, its working ``(client, address)`` pairs, and commands besides ``COMMANDS``."""

    set_up: cases.SetUp
    connections: tuple[tuple[str, str], ...] = (FROM_POD, FROM_OUTSIDE)
    commands: tuple[str, ...] = ()


def overlay_that_accepts_only_pod_ips(scene: Scene) -> None:
    """Masqueraded connections pass too, because a tunnel's IP is in the pod CIDR."""
    cases.node_port(scene)
    rule = "iifname flannel.1 ip saddr != 10.244.0.0/16 drop"
    for node in NODES:
        cases.firewall(scene, node, "forward priority 0", rule)


def firewalld(scene: Scene) -> None:
    cases.node_port(scene)
    scene.firewall, scene.mode = "firewalld", "nftables"


def ufw(scene: Scene) -> None:
    cases.node_port(scene)
    scene.firewall = "ufw"


def local_policies(scene: Scene) -> None:
    """n3 has no endpoint, and no client uses it."""
    policies = {"externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local"}
    cases.load_balancer(scene, {"ip": "192.0.2.80"}, healthCheckNodePort=32000, **policies)
    scene.pods["web-b"] = web_pod(1, 12)


def pending_load_balancer(scene: Scene) -> None:
    cases.node_port(scene, type="LoadBalancer")


def headless_service(scene: Scene) -> None:
    cases.headless(scene, 8080)


def dns_outside_the_cluster(scene: Scene) -> None:
    """The kubelet points pods at an external server, and kube-dns is scaled to zero."""
    cases.external_server(scene, 53)
    scene.host_sockets[0].append((EXTERNAL, 53, "dns"))
    scene.dns_servers = dict.fromkeys(NODES, EXTERNAL)
    del scene.pods["coredns-a"], scene.pods["coredns-b"]


def kube_proxy(scene: Scene) -> None:
    cases.node_port(scene)
    scene.proxy = "kube-proxy"


ROWS = [
    Row(overlay_that_accepts_only_pod_ips, commands=("explain 30080 --connect",)),
    Row(firewalld, commands=("explain 30080 --connect",)),
    Row(ufw, commands=("explain 30080 --connect",)),
    Row(
        local_policies,
        (FROM_POD, ("ext", "192.0.2.80:80")),
        ("explain svc/web --node=n3 --connect",),
    ),
    Row(pending_load_balancer),
    Row(headless_service, (("client", "web:8080"),)),
    Row(dns_outside_the_cluster, (FROM_POD,)),
    Row(kube_proxy),
]


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.set_up.__name__)
def test_every_command_succeeds(tmp_path: Path, row: Row) -> None:
    scene = Scene()
    scene.proxy = "onenth"
    row.set_up(scene)
    commands = COMMANDS + row.commands + (AGENT_COMMANDS if scene.proxy == "onenth" else ())

    with OverlayCluster(tmp_path) as cluster:
        cluster.build()
        with cluster.running(scene):
            for client, address in row.connections:
                assert cluster.outcomes(scene, client, address, is_patient=True) == {"works"}
            for command in commands:
                result = kubectl_onenth(cluster.api, *command.split(), "--output=json")
                assert result.exit_code == 0, f"{command}: {result.output}"
                # ``status`` and ``top`` exit with 0 even if they report problems.
                assert json.loads(result.stdout)["result"] == "ok", f"{command}: {result.output}"
