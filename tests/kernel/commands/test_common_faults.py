"""``kubectl onenth explain`` names the cause of each fault in docs/troubleshooting.md.

Each test first shows with real packets that the fault has its effect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.support import programs
from tests.support.netns.overlay_cluster import PODS, WEB_PODS, OverlayCluster

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

#: A policy for one pod, in the manner of kube-router. 0x10000 marks a packet that a policy allows,
#: and 0x20000 one that has passed the pod's chain.
POLICY = """\
*filter
:KUBE-ROUTER-FORWARD -
:KUBE-ROUTER-OUTPUT -
:{chain} -
:KUBE-NWPLCY-WEB -
-I FORWARD 1 -m comment --comment "network policies" -j KUBE-ROUTER-FORWARD
-I FORWARD 2 -m mark --mark 0x20000/0x20000 -j ACCEPT
-I OUTPUT 1 -m comment --comment "network policies" -j KUBE-ROUTER-OUTPUT
-A KUBE-ROUTER-FORWARD -d {ip} -m comment --comment "to shop/{pod}" -j {chain}
-A KUBE-ROUTER-FORWARD -d {ip} -m physdev --physdev-is-bridged -j {chain}
-A KUBE-ROUTER-OUTPUT -d {ip} -m comment --comment "to shop/{pod}" -j {chain}
-A {chain} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A {chain} -d {ip} -m comment --comment "from its node" -m addrtype --src-type LOCAL -j ACCEPT
-A {chain} -d {ip} -m comment --comment "policy shop/only-client" -j KUBE-NWPLCY-WEB
-A {chain} -m mark ! --mark 0x10000/0x10000 -m limit --limit 10/min -j NFLOG --nflog-group 100
-A {chain} -m comment --comment "no policy of shop/{pod} allows it" {unmarked} -j REJECT
-A {chain} -j MARK --set-xmark 0x0/0x10000
-A {chain} -j MARK --set-xmark 0x20000/0x20000
-A KUBE-NWPLCY-WEB {allowed} -j MARK --set-xmark 0x10000/0x10000
-A KUBE-NWPLCY-WEB {allowed} -m mark --mark 0x10000/0x10000 -j RETURN
COMMIT
"""
SETS = """\
create KUBE-SRC-WEB hash:ip timeout 0
create KUBE-DST-WEB hash:ip timeout 0
add KUBE-SRC-WEB 10.64.3.11
add KUBE-DST-WEB 10.64.1.11
add KUBE-DST-WEB 10.64.2.11
"""


@pytest.fixture(name="cluster")
def _cluster(tmp_path: Path) -> Iterator[OverlayCluster]:
    with OverlayCluster(tmp_path) as cluster:
        cluster.build()
        yield cluster


def allow_only_client(cluster: OverlayCluster) -> None:
    """Write the rules of a NetworkPolicy on the nodes of the pods that it selects."""
    for pod in WEB_PODS:
        node, ip = PODS[pod]
        rules = POLICY.format(
            pod=pod,
            ip=ip,
            chain=f"KUBE-POD-FW-{pod.upper()}",
            unmarked="-m mark ! --mark 0x10000/0x10000",
            allowed="-p tcp -m set --match-set KUBE-SRC-WEB src"
            " -m set --match-set KUBE-DST-WEB dst -m tcp --dport 80",
        )
        cluster.nodes[node].run([programs.require("ipset"), "restore"], stdin=SETS)
        cluster.nodes[node].run(["iptables-nft-restore", "--noflush"], stdin=rules)


def test_a_service_that_works_passes(cluster: OverlayCluster) -> None:
    """The last lines say what the result does not cover."""
    cluster.listen()
    cluster.apply()
    assert cluster.successes("client", 10) == 10

    rules_only, connected = cluster.explain(status=0), cluster.explain("--connect", status=0)

    assert rules_only[0] == connected[0] == "shop/web: connections pass on all 3 nodes"
    assert "Only rules and settings were checked; --connect also tries the endpoints." in rules_only
    assert connected[5:9] == [
        "Connections from 3 nodes to 2 endpoints",
        "  accepted: 6",
        "",
        "Not checked: DNS, the MTU, and what the servers answer.",
    ]


def test_a_wrong_target_port(cluster: OverlayCluster) -> None:
    """Only a connection shows that the pods do not listen on the undeclared port."""
    cluster.listen()
    cluster.apply(target_port=8080)
    assert cluster.successes("client") == 0

    verdict = "shop/web: targetPort is 8080, but the pods declare 80 (http)"
    assert cluster.explain()[:2] == [
        verdict,
        "  A pod can listen on a port that it does not declare. --connect tries it.",
    ]
    assert cluster.explain("--connect")[:2] == [
        verdict,
        "  Set targetPort to the port on which the server listens.",
    ]


def test_a_named_target_port_that_no_pod_has(cluster: OverlayCluster) -> None:
    cluster.listen()
    cluster.apply(target_port="htp")
    assert cluster.successes("client") == 0

    assert cluster.explain("--connect")[:2] == [
        "shop/web: targetPort is htp, but no pod has a TCP port with this name",
        "  The pods have 80 (http).",
    ]


def test_a_typo_in_the_selector(cluster: OverlayCluster) -> None:
    cluster.listen()
    cluster.apply(app="wbe")
    assert cluster.successes("client") == 0

    assert cluster.explain("--connect")[:2] == [
        "shop/web: no pod matches the selector app=wbe",
        "  2 pods have app=web: web-1, web-2",
    ]


def test_a_server_that_listens_on_localhost(cluster: OverlayCluster) -> None:
    cluster.listen("127.0.0.1")
    cluster.apply()
    assert cluster.successes("client") == 0

    assert cluster.explain("--connect")[:3] == [
        "shop/web: nothing listens at 2 endpoints",
        "  10.64.1.11:80 (pod web-1), 10.64.2.11:80 (pod web-2)",
        "  The server must listen on targetPort at all addresses, not only at 127.0.0.1.",
    ]


def test_a_node_that_drops_vxlan(cluster: OverlayCluster) -> None:
    """Its own connections get no answer either."""
    cluster.listen()
    cluster.apply()
    rule = "-I INPUT -p udp --dport 8472 -j DROP"
    cluster.nodes[2].run(["iptables-nft", *rule.split()])
    assert any(cluster.successes("client") == 0 for _ in range(50))

    assert cluster.explain("--connect")[:5] == [
        "shop/web: pods answer their own nodes, but not some other nodes",
        "  from node-1, node-3 to 10.64.2.11:80 (pod web-2) on node-2: no answer",
        "  from node-2 to 10.64.1.11:80 (pod web-1) on node-1: no answer",
        "  Each failed connection begins or ends on node-2.",
        "  Check the pod network between these nodes: its routes, and firewalls for its",
    ]


def test_hairpin_mode_is_off(cluster: OverlayCluster) -> None:
    """The other endpoint's port has hairpin mode."""
    cluster.listen()
    cluster.apply()
    cluster.nodes[1].run(["bridge", "link", "set", "dev", "veth-web-1", "hairpin", "off"])
    assert any(cluster.successes("web-1") == 0 for _ in range(50))
    assert cluster.successes("web-2", 20) == 20

    assert cluster.explain("--from", "pod/web-1")[3:5] == [
        "  node-1: 1/2 to each of 2 endpoints, but hairpin mode is off on port veth-web-1",
        "    of cni0, so 10.64.1.11 does not reach itself",
    ]
    cluster.explain("--from", "pod/web-2", status=0)


def test_a_network_policy(cluster: OverlayCluster) -> None:
    """The first command leads to the second. The policy also rejects the other nodes."""
    cluster.listen()
    cluster.apply()
    allow_only_client(cluster)
    assert (cluster.successes("client", 10), cluster.successes("batch", 2)) == (10, 0)

    first = cluster.explain("--connect")
    allowed = cluster.explain("--from", "pod/client", status=0)
    denied = cluster.explain("--from", "pod/batch")

    assert first[0] == "shop/web: pods answer their own nodes, but not some other nodes"
    assert "      --from pod/NAME shows the result for one client" in first
    assert allowed[0] == "shop/web: connections pass on all 3 nodes"
    assert denied[2:8] == [
        "On the nodes of the endpoints, from 10.64.3.12",
        "  node-1: rejected by filter KUBE-POD-FW-WEB-1 rule 5",
        "      affects 10.64.1.11:80/tcp (pod web-1)",
        "      FORWARD, table filter",
        "        KUBE-POD-FW-WEB-1 rule 5: reject",
        '            "no policy of shop/web-1 allows it" -m mark ! --mark 0x10000/0x10000',
    ]
