"""Test that probes name what stops a connection, with a real client as the truth.

The pod ``client`` is on n1, and so is ``host``, which uses the node's network. The Service shop/web
has a node port, and its only endpoint is web-a on n2. ``ext`` is a host outside the cluster.
"""

import socket
from typing import NamedTuple

import pytest

from tests.extended.kernel.diagnostics.queue_program import QUEUE, queue_program
from tests.support.kubectl_onenth import cases
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import (
    ANY,
    EXTERNAL,
    WEB_IP,
    WEB_IPV6,
    Scene,
    ScenePod,
    node_ip,
)

PASSES = "connections pass"
#: The arguments to ``explain`` for each client, and the address that the real client connects to.
CLIENTS = {
    "client": ("svc/web --from=pod/client", "{web}:80"),
    "host": ("svc/web --from=node --node=n1", "{web}:80"),
    "ext": (f"{node_ip(1)}:30080", f"{node_ip(1)}:30080"),
    "named ext": (f"{node_ip(1)}:30080 --from={EXTERNAL}", f"{node_ip(1)}:30080"),
}


def udp(scene: Scene) -> None:
    cases.set_service_port(scene, protocol="UDP")
    scene.change_pods(listens=[(ANY, 8080, "udp")])


def endpoint_in_host_network(scene: Scene) -> None:
    scene.change_pods(node=1, spec={"hostNetwork": True})


def closed_port(scene: Scene) -> None:
    scene.change_pods(listens=[])


def no_endpoints(scene: Scene) -> None:
    scene.change_pods(is_ready=False)


def local_policy(scene: Scene) -> None:
    cases.set_service_spec(scene, externalTrafficPolicy="Local")


def filter_inside_client(scene: Scene) -> None:
    scene.change_pods("client", filters={"output": "tcp dport 80 drop"})


class Trial(NamedTuple):
    """A fault, what a real client sees, and text that must be on the first line of ``explain``.

    ``command`` and ``undo`` run on node ``node``. In them and in ``verdict``, ``{iptables}`` is the
    program for the IP family and backend, and ``{legacy}`` the backend's prefix in rule names.
    """

    gets: str
    verdict: str
    command: str = ":"
    undo: str = ":"
    client: str = "client"
    node: int = 1
    set_up: cases.SetUp | None = None
    status: int = 1


def other_table(body: str, family: str = "inet") -> str:
    return f"nft 'table {family} other {{ {body} }}'"


def sysctl(name: str, value: int, normal: int) -> tuple[str, str]:
    return f"echo {value} > /proc/sys/net/{name}", f"echo {normal} > /proc/sys/net/{name}"


FORWARD_RULE = "dropped by {legacy}filter FORWARD rule 1"
TO_QUEUE = f"{{iptables}} -I FORWARD -p tcp --syn -j NFQUEUE --queue-num {QUEUE}"
FLUSH_JUMPS = (
    "{iptables} -t nat -F PREROUTING; {iptables} -t nat -F OUTPUT;"
    " for chain in $(nft -t list table {ip} onenth | grep -B1 hook | awk '/chain/ {print $2}');"
    " do nft flush chain {ip} onenth $chain; done"
)
#: These also run with IPv6.
DUAL_STACK_TRIALS = {
    "healthy": Trial("works", PASSES, status=0),
    "healthy-from-node": Trial("works", PASSES, client="host", status=0),
    "forward-drop": Trial("timeout", f"on n1: {FORWARD_RULE}", "{iptables} -I FORWARD -j DROP"),
    "drop-on-endpoint-node": Trial(
        "timeout", f"on n2: {FORWARD_RULE}", "{iptables} -I FORWARD -j DROP", node=2
    ),
    "replies-dropped": Trial(
        "timeout",
        f"on n1: the reply is {FORWARD_RULE}",
        "{iptables} -I FORWARD -p tcp --sport 8080 -j DROP",
    ),
    "vxlan-dropped": Trial(
        "timeout",
        "on n2: VXLAN packets are dropped by inet other input rule 1",
        other_table("chain input { type filter hook input priority 0; udp dport 8472 drop; };"),
        node=2,
    ),
}
TRIALS = DUAL_STACK_TRIALS | {
    "flushed-jumps": Trial("timeout", "on n1: no Service rule translated it", FLUSH_JUMPS),
    "healthy-from-outside": Trial("works", PASSES, client="ext", status=0),
    "healthy-udp": Trial("works", "datagrams arrive on n1", set_up=udp, status=0),
    "closed-port": Trial("refused", "nothing listens on 8080/TCP", set_up=closed_port),
    "no-endpoints": Trial("refused", "no pod is ready", set_up=no_endpoints),
    "no-local-endpoint": Trial("timeout", "no local endpoints", client="ext", set_up=local_policy),
    "udp-drop": Trial("timeout", FORWARD_RULE, "{iptables} -I FORWARD -p udp -j DROP", set_up=udp),
    "udp-drop-on-endpoint-node": Trial(
        "timeout",
        f"on n2: {FORWARD_RULE}",
        "{iptables} -I FORWARD -p udp --dport 8080 -j DROP",
        node=2,
        set_up=udp,
    ),
    "forward-policy": Trial(
        "timeout",
        "dropped by the policy of {legacy}filter FORWARD",
        "{iptables} -P FORWARD DROP",
        "{iptables} -P FORWARD ACCEPT",
    ),
    "input-drop": Trial(
        "timeout",
        "dropped by {legacy}filter INPUT rule 1",
        "{iptables} -I INPUT -p tcp --dport 8080 -j DROP",
        set_up=endpoint_in_host_network,
    ),
    "output-reject": Trial(
        "refused",
        "rejected by {legacy}filter OUTPUT rule 1",
        "{iptables} -I OUTPUT -p tcp --dport 8080 -j REJECT --reject-with tcp-reset",
        client="host",
    ),
    "reject-on-endpoint-node": Trial(
        "refused",
        "on n2: rejected by {legacy}filter FORWARD rule 1",
        "{iptables} -I FORWARD -p tcp --dport 8080 -j REJECT --reject-with tcp-reset",
        node=2,
    ),
    "raw-drop-of-node-port": Trial(
        "timeout",
        "on n1: dropped by {legacy}raw PREROUTING rule 1",
        "{iptables} -t raw -I PREROUTING -i eth0 -p tcp --dport 30080 -j DROP",
        client="named ext",
    ),
    "nftables-set": Trial(
        "timeout",
        "dropped by inet other forward rule 2",
        other_table(
            "set bad { type ipv4_addr; elements = { 10.244.1.11 }; };"
            " chain forward { type filter hook forward priority 5; counter; ip saddr @bad drop; };"
        ),
    ),
    "notrack": Trial(
        "timeout",
        "no Service rule translated it",
        "{iptables} -t raw -I PREROUTING -i cni0 -p tcp -j CT --notrack",
    ),
    "forwarding-off": Trial(
        "timeout", "net/ipv4/ip_forward is 0", *sysctl("ipv4/ip_forward", 0, 1)
    ),
    "forwarding-off-on-endpoint-node": Trial(
        "timeout",
        "on n2: not forwarded, because net/ipv4/ip_forward is 0",
        *sysctl("ipv4/ip_forward", 0, 1),
        node=2,
    ),
    "blackhole-route": Trial(
        "timeout",
        "no route to 10.244.2.11",
        "ip route add blackhole 10.244.2.11",
        "ip route del blackhole 10.244.2.11",
    ),
    "asymmetric-route": Trial(
        "timeout",
        "on n2: dropped by rp_filter",
        f"ip route add 10.244.1.11 via {node_ip(1)}; sysctl -q net.ipv4.conf.all.rp_filter=1",
        "ip route del 10.244.1.11; sysctl -q net.ipv4.conf.all.rp_filter=0",
        node=2,
    ),
    "flushed-jumps-from-outside": Trial(
        "refused", "no Service rule translated it", FLUSH_JUMPS, client="ext"
    ),
    "queue-allows": Trial("works", PASSES, TO_QUEUE, status=0),
    "queue-denies": Trial(
        "timeout",
        "denied by the program behind {legacy}filter FORWARD rule 1",
        TO_QUEUE,
        set_up=lambda scene: scene.change_pods("client", slot=12),
    ),
    "ingress-hook": Trial(
        "timeout",
        "could not be tested: taken before netfilter saw them",
        other_table(
            "chain in { type filter hook ingress device veth11 priority 0; tcp dport 80 drop; };",
            "netdev",
        ),
        status=2,
    ),
    "rules-inside-the-client": Trial(
        "timeout", "routes and own firewall", set_up=filter_inside_client, status=2
    ),
    "syn-needs-mss": Trial(
        "works",
        PASSES,
        "{iptables} -t mangle -I PREROUTING -p tcp --syn -m tcpmss ! --mss 536:65535 -j DROP",
        client="ext",
        status=0,
    ),
}
#: Faults that probes can't judge, each with the caveat that the output must contain.
BLIND_SPOTS = {
    "only-data-is-dropped": (
        Trial(
            "works", PASSES, "{iptables} -I FORWARD -p tcp --tcp-flags PSH PSH -j DROP", status=0
        ),
        "Not checked: responses to requests",
    ),
    "bogon-filter": (
        Trial(
            "works",
            "probes from outside ",
            "{iptables} -t raw -I PREROUTING -s 203.0.113.0/24 -j DROP",
            client="ext",
            status=0,
        ),
        "the outside address is made up (use --from IP)",
    ),
}
SET_UPS = [("iptables", "nft"), ("iptables", "legacy"), ("nftables", "nft")]


@pytest.fixture(name="scene", params=SET_UPS, ids="-".join)
def _scene(request: pytest.FixtureRequest) -> Scene:
    scene = Scene()
    scene.mode, scene.backend = request.param
    cases.node_port(scene)
    del scene.pods["web-b"]
    scene.pods["host"] = ScenePod(1, 0, {}, spec={"hostNetwork": True})
    return scene


def run_trial(cluster: OverlayCluster, scene: Scene, trial: Trial, *, ipv6: bool = False) -> str:
    """Check the real client's result and the first line, and return the output as one line."""
    program = "ip6tables" if ipv6 else "iptables"
    values = {
        "{iptables}": f"{program}-{scene.backend}",
        "{legacy}": f"{program}-legacy " if scene.backend == "legacy" else "",
        "{ip}": "ip6" if ipv6 else "ip",
        "{web}": f"[{WEB_IPV6}]" if ipv6 else WEB_IP,
    }

    def fill(text: str) -> str:
        for placeholder, value in values.items():
            text = text.replace(placeholder, value)
        return text

    if trial.set_up:
        trial.set_up(scene)
    scene.commands.append((trial.node, fill(trial.command), fill(trial.undo)))
    arguments, address = CLIENTS[trial.client]
    address = fill(address) + ("/udp" if trial.set_up is udp else "")
    denied = socket.inet_aton("10.244.1.12")

    with cluster.running(scene), queue_program(cluster.host(1), lambda data: denied not in data):
        client = trial.client.removeprefix("named ")
        gets = cluster.outcomes(scene, client, address, is_patient=trial.gets != "timeout")
        result = kubectl_onenth(cluster.api, "explain", *arguments.split(), "--connect")

    assert gets == {trial.gets}
    assert fill(trial.verdict) in result.stdout.splitlines()[0], result.output
    assert result.exit_code == trial.status, result.output
    return " ".join(result.stdout.split())


@pytest.mark.parametrize("name", TRIALS)
def test_the_first_line_names_the_cause(cluster: OverlayCluster, scene: Scene, name: str) -> None:
    run_trial(cluster, scene, TRIALS[name])


@pytest.mark.parametrize("name", DUAL_STACK_TRIALS)
def test_the_first_line_names_the_cause_with_ipv6(
    cluster: OverlayCluster, scene: Scene, name: str
) -> None:
    cases.set_service_spec(scene, clusterIP=WEB_IPV6, clusterIPs=[WEB_IPV6], ipFamilies=["IPv6"])
    scene.change_pods(listens=[("::", 8080, "tcp")])

    run_trial(cluster, scene, DUAL_STACK_TRIALS[name], ipv6=True)


@pytest.mark.parametrize("name", BLIND_SPOTS)
def test_the_output_admits_what_probes_cannot_judge(
    cluster: OverlayCluster, scene: Scene, name: str
) -> None:
    trial, caveat = BLIND_SPOTS[name]

    assert caveat in run_trial(cluster, scene, trial)
