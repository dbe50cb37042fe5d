"""Test that the matrix of ``--connect`` finds faults that affect only some paths.

A real client is the truth. The pod ``client`` is on n1, and the Service shop/web has a node port
and the endpoints web-a on n2 and web-b on n3. ``ext`` is a host outside the cluster, and also the
switch between the nodes.
"""

from typing import NamedTuple

import pytest

from tests.support.kubectl_onenth import cases
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import ANY, EXTERNAL, WEB_IP, Scene, ScenePod, node_ip

FROM_POD = "svc/web --from=pod/client"
FROM_OUTSIDE = f"ext {node_ip(1)}:30080"


class Setup(NamedTuple):
    """A change to the scene, what a real client then sees, and what ``explain`` must say first."""

    set_up: cases.SetUp
    gets: str
    verdict: str
    status: int = 1
    arguments: str = "svc/web"
    client: str = f"client {WEB_IP}:80"


def input_allows_only_nodes(scene: Scene) -> None:
    """Like ufw's default policy, on a node that runs the API server."""
    del scene.pods["web-b"]
    scene.change_pods(node=1, spec={"hostNetwork": True})
    cases.firewall(scene, 1, "input priority 0", "iifname cni0 tcp dport 8080 drop")


def one_node_rejects_the_pod(scene: Scene) -> None:
    cases.firewall(scene, 3, "forward priority 0", "ip saddr 10.244.1.11 tcp dport 8080 reject")


def one_node_drops_masqueraded_clients(scene: Scene) -> None:
    cases.firewall(scene, 3, "forward priority 0", "ip saddr 10.244.1.0 tcp dport 8080 drop")


def only_dnat_is_allowed(scene: Scene) -> None:
    """firewalld does this to a pod's traffic. Here, n2's plain connection is refused as well."""
    rules = "ct status dnat accept; tcp dport 8080 reject"
    cases.firewall(scene, 1, "forward priority 10", rules)
    cases.firewall(scene, 2, "output priority 10", rules)


def host_port_takes_the_node_port(scene: Scene) -> None:
    scene.pods["other"] = ScenePod(1, 12, {}, listens=[(ANY, 8080, "tcp")])
    rule = "tcp dport 30080 dnat to 10.244.1.12:8080"
    cases.firewall(scene, 1, "prerouting priority -150", rule, kind="nat")


def node_port_is_dropped_before_netfilter(scene: Scene) -> None:
    chain = "chain in { type filter hook ingress device eth0 priority 0; tcp dport 30080 drop; }"
    scene.commands.append((1, f"nft 'table netdev early {{ {chain}; }}'", ":"))


def calico_drops_vxlan(scene: Scene) -> None:
    rules = "-N cali-INPUT", "-I INPUT -j cali-INPUT", "-A cali-INPUT -p udp --dport 8472 -j DROP"
    scene.commands += [(3, f"iptables-nft {rule}", ":") for rule in rules]


def tunnel_to_one_node_is_blocked(scene: Scene) -> None:
    scene.change_pods("coredns", node=1, slot=53)
    del scene.pods["coredns-b"]
    cases.between_nodes(scene, f"ip daddr {node_ip(3)} udp dport 8472")


def tunnel_is_blocked_despite_a_policy(scene: Scene) -> None:
    """A NetworkPolicy explains a pod that doesn't reply, but not a packet that never arrives."""
    tunnel_to_one_node_is_blocked(scene)
    cases.policy(scene, "shop/web", cases.APP_WEB)


def tunnel_is_blocked_for_udp(scene: Scene) -> None:
    del scene.pods["web-a"]
    cases.set_service_port(scene, protocol="UDP")
    scene.change_pods(listens=[(ANY, 8080, "udp")])
    tunnel_to_one_node_is_blocked(scene)


def replies_take_another_route(scene: Scene) -> None:
    """A VPN's routing rule captures what n1 forwards from the Service's pods to the client."""
    rule = "iif flannel.1 to 10.244.1.11 lookup 52"
    add = f"ip route add default via {EXTERNAL} table 52; ip rule add {rule}"
    scene.commands.append((1, add, f"ip rule del {rule}; ip route flush table 52"))


def replies_are_not_tracked(scene: Scene) -> None:
    """Tuning guides suggest this for a busy server. Its replies then aren't translated back."""
    cases.firewall(scene, 1, "prerouting priority raw", "tcp sport 8080 notrack")


def transparent_proxy_takes_the_probe(scene: Scene) -> None:
    """A transparent proxy's routing rule delivers the client's packets locally."""
    rule = "iif cni0 ipproto tcp dport 8080 lookup 100"
    add = f"ip route add local default dev lo table 100; ip rule add {rule}"
    scene.commands.append((1, add, f"ip rule del {rule}; ip route flush table 100"))


LOST = "connections fail on n1: packets are lost between n1 and n3"
SETUPS = [
    Setup(input_allows_only_nodes, "timeout", "fail on n1: dropped by ip host filter rule 1"),
    Setup(
        one_node_rejects_the_pod,
        "works refused",
        "fail on n3: rejected by ip host filter rule 1",
        arguments=FROM_POD,
    ),
    Setup(
        one_node_drops_masqueraded_clients,
        "works timeout",
        ":30080/tcp fail on n3: dropped by ip host filter rule 1",
        arguments=f"{node_ip(1)}:30080",
        client=FROM_OUTSIDE,
    ),
    Setup(only_dnat_is_allowed, "works", "connections pass on n1", 0, FROM_POD),
    Setup(
        host_port_takes_the_node_port,
        "works",
        "fail on n1: ip host nat sends them to 10.244.1.12:8080, which is not an endpoint",
        client=FROM_OUTSIDE,
    ),
    Setup(
        node_port_is_dropped_before_netfilter,
        "timeout",
        "probes from outside on n1 are taken before netfilter saw them",
        2,
        "svc/web --from=outside",
        FROM_OUTSIDE,
    ),
    Setup(calico_drops_vxlan, "works timeout", "on n3: VXLAN packets are dropped by filter cali-"),
    Setup(tunnel_to_one_node_is_blocked, "works timeout", LOST, arguments=FROM_POD),
    Setup(tunnel_is_blocked_despite_a_policy, "works timeout", LOST, arguments="svc/web --node=n1"),
    Setup(tunnel_is_blocked_for_udp, "timeout", LOST, 1, FROM_POD, f"client {WEB_IP}:80/udp"),
    Setup(
        replies_take_another_route,
        "timeout",
        "fail on n1: the reply is routed to eth0, not back to cni0",
        arguments=FROM_POD,
    ),
    Setup(replies_are_not_tracked, "timeout", "the reply comes from 10.244.", arguments=FROM_POD),
    Setup(transparent_proxy_takes_the_probe, "timeout", "to the node instead", arguments=FROM_POD),
]


@pytest.mark.parametrize("setup", SETUPS, ids=lambda setup: setup.set_up.__name__)
def test_the_first_line_agrees_with_a_real_client(cluster: OverlayCluster, setup: Setup) -> None:
    scene = Scene()
    cases.node_port(scene)
    setup.set_up(scene)

    with cluster.running(scene):
        gets = cluster.outcomes(
            scene, *setup.client.split(), is_patient="timeout" not in setup.gets
        )
        result = kubectl_onenth(cluster.api, "explain", *setup.arguments.split(), "--connect")

    assert gets == set(setup.gets.split())
    assert setup.verdict in result.stdout.splitlines()[0], result.output
    assert result.exit_code == setup.status, result.output


def test_a_run_stays_below_the_rate_limit_of_a_server_in_the_host_network(
    cluster: OverlayCluster,
) -> None:
    """``ufw limit`` rejects an IP's sixth connection, and n1 masquerades all of its clients."""
    scene = Scene()
    cases.node_port(scene)
    scene.change_pods(spec={"hostNetwork": True})
    cases.firewall(scene, 1, "postrouting priority srcnat", "oifname eth0 masquerade", kind="nat")
    count = f"INPUT -s {node_ip(1)} -p tcp --dport 8080 --syn"
    scene.commands.append((2, f"iptables-nft -I {count}", ":"))

    with cluster.running(scene):
        result = kubectl_onenth(cluster.api, "explain", "svc/web", "--connect")
        words = cluster.host(2).run(["iptables-nft", "-v", "-S", "INPUT", "1"]).stdout.split()

    assert result.exit_code == 0, result.output
    assert 1 <= int(words[words.index("-c") + 1]) <= 5


@pytest.mark.parametrize(
    ("rule", "blocked"),
    [
        ("udp dport 8472 drop", f"{node_ip(1)}:8472/udp"),
        ("iifname cni0 drop", "from 10.244.1.11 to 10.96.0.1:443/tcp"),
    ],
    ids=["vxlan", "api server"],
)
def test_verify_names_an_input_rule_that_cuts_pods_off(
    cluster: OverlayCluster, rule: str, blocked: str
) -> None:
    """The API server runs on n1, and has fewer endpoints than three other Services."""
    scene = Scene()
    scene.proxy = "onenth"
    cases.api_server(scene, 1)
    for number in (6, 7):
        spec = scene.service["spec"] | {"clusterIP": f"10.96.5.{number}"}
        spec["clusterIPs"] = [spec["clusterIP"]]
        metadata = scene.service["metadata"] | {"name": f"web-{number}"}
        scene.services.append(scene.service | {"metadata": metadata, "spec": spec})
    cases.firewall(scene, 1, "input priority 0", rule)

    with cluster.running(scene):
        result = kubectl_onenth(cluster.api, "verify", "-A", "--connect", "--node=n1")

    assert f"{blocked}: dropped by ip host filter rule 1" in " ".join(result.stdout.split())
    assert result.exit_code == 1
