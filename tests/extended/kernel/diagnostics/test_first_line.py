"""Test the first line of ``explain --connect`` where a plain probe would give the wrong answer.

The scene is that of ``test_probe_matrix.py``: the pod ``client`` is on n1, and the Service shop/web
has the endpoints web-a on n2 and web-b on n3.
"""

import datetime as dt
import json

import pytest

from agent.addresses import Family
from agent.diagnostics.top.failover import ejected_endpoints
from agent.report.status.client import decode, fetch_status
from tests.support.kubectl_onenth import cases
from tests.support.kubectl_onenth.overlay_cluster import OverlayCluster
from tests.support.kubectl_onenth.plugin import kubectl_onenth
from tests.support.kubectl_onenth.scene import ANY, WEB_IP, WEB_IPV6, Scene, node_ip
from tests.support.netns.forked import run_onenth
from tests.support.wait import DEADLINE, until

FROM_POD = "--from=pod/client"
WEB = f"{WEB_IP}:80"
NO_ROUTE_IN_POD = "the pod's reply to a probe didn't reach its node"
TOO_LARGE_FOR_N3 = "oifname n3 meta length > 1400"
both_modes = pytest.mark.parametrize("scene", ["iptables", "nftables"], indirect=True)


@pytest.fixture(name="scene")
def _scene(request: pytest.FixtureRequest) -> Scene:
    scene = Scene()
    scene.mode = getattr(request, "param", "iptables")
    return scene


def explain(cluster: OverlayCluster, *options: str) -> tuple[str, int]:
    """Return the first line for shop/web, without that name, and the exit status."""
    result = kubectl_onenth(cluster.api, "explain", "svc/web", "--connect", *options)
    return result.stdout.splitlines()[0].removeprefix("shop/web: "), result.exit_code


def in_client(cluster: OverlayCluster, scene: Scene, command: str, undo: str) -> None:
    prefix = f"ip -n {cluster.pod(scene.pods['client']).name}"
    scene.commands.append((1, f"{prefix} {command}", f"{prefix} {undo}"))


def use_udp(scene: Scene) -> None:
    cases.set_service_port(scene, protocol="UDP")
    scene.change_pods(listens=[(ANY, 8080, "udp")])


def overlap_the_cluster_ips(cluster: OverlayCluster, scene: Scene) -> None:
    """Give n1's bridge and the client a subnet that has both the pods and the cluster IPs."""
    scene.commands.append((1, "ip route add 10.0.0.0/8 dev cni0", "ip route del 10.0.0.0/8"))
    in_client(cluster, scene, "route add 10.0.0.0/8 dev eth0", "route del 10.0.0.0/8")


def skip_masquerading(scene: Scene) -> None:
    scene.commands.append((1, "iptables-nft -t nat -I POSTROUTING -j RETURN", ":"))


@both_modes
def test_a_dead_node_that_is_ejected_is_named_and_is_no_failure(
    cluster: OverlayCluster, scene: Scene
) -> None:
    """The node also has one of the two DNS pods."""
    scene.proxy = "onenth"
    scene.commands.append((0, ":", "ip link set n3 master br0"))

    def answering_nodes() -> int:
        return decode(*cluster.host(1).call(fetch_status, "", DEADLINE)).other_nodes.answering

    def is_ejected() -> bool:
        cluster.outcomes(scene, "client", WEB, is_patient=False)
        return bool(cluster.host(1).call(ejected_endpoints, Family.V4))

    with cluster.running(scene):
        until(lambda: answering_nodes() == 2)  # a node that has never replied can't be ejected
        cluster.host(0).ip("link set n3 nomaster")
        until(is_ejected)
        line, status = explain(cluster, FROM_POD)
        gets = cluster.outcomes(scene, "client", WEB, is_patient=True)

    ejection = "n3 is unreachable from n1, so connections go to the other endpoints"
    assert (gets, line, status) == ({"works"}, f"{ejection}; otherwise connections pass", 0)


@both_modes
def test_a_rollout_is_named_and_the_remaining_pods_pass(
    cluster: OverlayCluster, scene: Scene
) -> None:
    scene.change_pods("web-b", listens=[], metadata={"deletionTimestamp": "2026-01-01T00:00:00Z"})

    with cluster.running(scene):
        line, status = explain(cluster, FROM_POD)

    rollout = "a rollout or scale-down is in progress, and removes pod web-b"
    assert (line, status) == (f"{rollout}; otherwise connections pass", 0)


@pytest.mark.parametrize(("minutes_overdue", "expected"), [(0, 0), (60, 1)])
def test_a_deleted_pod_that_stays_published_is_a_failure_only_once_it_is_stuck(
    cluster: OverlayCluster, scene: Scene, minutes_overdue: int, expected: int
) -> None:
    use_udp(scene)
    cases.set_service_spec(scene, publishNotReadyAddresses=True)
    due = dt.datetime.now(dt.UTC) - dt.timedelta(minutes=minutes_overdue)
    metadata = {"deletionTimestamp": f"{due:%Y-%m-%dT%H:%M:%SZ}"}
    scene.change_pods("web-b", listens=[], is_ready=False, metadata=metadata)

    with cluster.running(scene):
        line, status = explain(cluster, FROM_POD)

    assert ("web-b" in line, status) == (True, expected), line


@both_modes
@pytest.mark.parametrize("client", [FROM_POD, "--node=n1"], ids=["named", "sample"])
def test_a_pod_whose_subnet_has_the_cluster_ips_fails(
    cluster: OverlayCluster, scene: Scene, client: str
) -> None:
    overlap_the_cluster_ips(cluster, scene)

    with cluster.running(scene):
        gets = cluster.outcomes(scene, "client", WEB, is_patient=False)
        line, status = explain(cluster, client)

    assert "works" not in gets
    cause = "the pods' subnet 10.0.0.0/8 overlaps the cluster IPs"
    assert (line, status) == (f"connections fail on n1: {cause}", 1)


def test_datagrams_from_a_pod_whose_subnet_has_the_cluster_ips_do_not_pass(
    cluster: OverlayCluster, scene: Scene
) -> None:
    use_udp(scene)
    overlap_the_cluster_ips(cluster, scene)

    with cluster.running(scene):
        line, status = explain(cluster, FROM_POD)

    assert ("overlaps the cluster IPs" in line, status) == (True, 2)


@both_modes
def test_a_pod_without_a_route_to_the_cluster_ips_does_not_pass(
    cluster: OverlayCluster, scene: Scene
) -> None:
    in_client(cluster, scene, "route add unreachable 10.96.0.0/12", "route del 10.96.0.0/12")

    with cluster.running(scene):
        gets = cluster.outcomes(scene, "client", WEB, is_patient=False)
        line, status = explain(cluster, FROM_POD)

    assert gets == {"unreachable"}
    assert line.startswith(f"not tested: {NO_ROUTE_IN_POD}")
    assert status == 2


@pytest.mark.parametrize("has_tcp_port", [False, True])
def test_datagrams_from_a_pod_without_a_route_to_the_cluster_ips_do_not_pass(
    cluster: OverlayCluster, scene: Scene, *, has_tcp_port: bool
) -> None:
    use_udp(scene)
    if has_tcp_port:
        ports = scene.service["spec"]["ports"]
        ports.append(ports[0] | {"name": "stream", "protocol": "TCP"})
        scene.change_pods(listens=[(ANY, 8080, "udp"), (ANY, 8080, "tcp")])
    in_client(cluster, scene, "route add unreachable 10.96.0.0/12", "route del 10.96.0.0/12")

    with cluster.running(scene):
        line, status = explain(cluster, FROM_POD)

    assert line.startswith(f"not tested: {NO_ROUTE_IN_POD}")
    assert status == 2


@pytest.mark.parametrize(
    ("scene", "family"), [("iptables", "IPv4"), ("nftables", "IPv6")], indirect=["scene"]
)
@pytest.mark.parametrize(
    "rule", ["ct state invalid", "icmp type echo-request drop; icmpv6 type echo-request"]
)
def test_datagrams_pass_from_a_pod_that_ignores_either_stray_segments_or_pings(
    cluster: OverlayCluster, scene: Scene, family: str, rule: str
) -> None:
    use_udp(scene)
    if family == "IPv6":
        cases.set_service_spec(
            scene, clusterIP=WEB_IPV6, clusterIPs=[WEB_IPV6], ipFamilies=[family]
        )
        scene.change_pods(listens=[("::", 8080, "udp")])
    nft = f"ip netns exec {cluster.pod(scene.pods['client']).name} nft"
    table = f"table inet own {{ chain in {{ type filter hook input priority 0; {rule} drop; }}; }}"
    scene.commands.append((1, f"{nft} '{table}'", f"{nft} delete table inet own"))

    with cluster.running(scene):
        assert explain(cluster, FROM_POD) == ("datagrams arrive on n1", 0)


def test_datagrams_pass_if_the_node_lets_the_pod_use_only_udp(
    cluster: OverlayCluster, scene: Scene
) -> None:
    use_udp(scene)
    rule = "meta l4proto != udp ip saddr 10.244.1.11 drop; meta l4proto != udp oifname cni0 drop"
    cases.firewall(scene, 1, "postrouting priority 0", rule)

    with cluster.running(scene):
        assert explain(cluster, FROM_POD) == ("datagrams arrive on n1", 0)


def test_testing_the_routes_of_a_udp_client_causes_no_invalid_packets(
    cluster: OverlayCluster, scene: Scene
) -> None:
    use_udp(scene)
    cases.firewall(scene, 1, "prerouting priority 0", "ct state invalid counter")

    with cluster.running(scene):
        _, status = explain(cluster, FROM_POD)
        listing = cluster.host(1).run(["nft", "list", "table", "ip", "host"]).stdout

    assert (status, "counter packets 0 " in listing) == (0, True), listing


def test_a_working_pod_with_a_stateful_firewall_is_untested_only_if_it_is_named(
    cluster: OverlayCluster, scene: Scene
) -> None:
    iptables = f"ip netns exec {cluster.pod(scene.pods['client']).name} iptables-nft"
    rule = "INPUT -m conntrack --ctstate INVALID -j DROP"
    scene.commands.append((1, f"{iptables} -A {rule}", f"{iptables} -D {rule}"))

    with cluster.running(scene):
        gets = cluster.outcomes(scene, "client", WEB, is_patient=False)
        line, status = explain(cluster, FROM_POD)
        _, status_as_sample = explain(cluster, "--node=n1")

    assert (gets, status, status_as_sample) == ({"works"}, 2, 0)
    assert line.endswith(f"{NO_ROUTE_IN_POD}; check its routes and own firewall")


@pytest.mark.parametrize("has_route", [True, False])
def test_a_default_route_that_multus_moved_is_named_unless_the_pod_has_another_route(
    cluster: OverlayCluster, scene: Scene, *, has_route: bool
) -> None:
    networks = [{"name": "pods", "default": True}, {"name": "shop/lan", "gateway": ["192.0.2.1"]}]
    annotations = {"k8s.v1.cni.cncf.io/network-status": json.dumps(networks)}
    scene.change_pods("client", metadata={"annotations": annotations})
    if not has_route:
        in_client(cluster, scene, "route add blackhole 10.96.0.0/12", "route del 10.96.0.0/12")

    with cluster.running(scene):
        result = kubectl_onenth(cluster.api, "explain", "svc/web", "--connect", FROM_POD)

    expected = (False, 0) if has_route else (True, 2)
    assert ("default route on shop/lan" in result.stdout, result.exit_code) == expected


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_a_pod_that_calls_itself_without_masquerading_is_not_blamed(
    cluster: OverlayCluster, scene: Scene, protocol: str
) -> None:
    del scene.pods["web-b"]
    scene.change_pods(node=1, slot=12)
    if protocol == "udp":
        use_udp(scene)
    skip_masquerading(scene)

    with cluster.running(scene):
        address = f"{WEB}/{protocol}".removesuffix("/tcp")
        gets = cluster.outcomes(scene, "web-a", address, is_patient=False)
        line, status = explain(cluster, "--from=pod/web-a")

    assert gets == {"timeout"}
    assert (line.startswith("connections fail on n1: not masqueraded"), status) == (True, 1)


@both_modes
def test_a_node_port_fails_if_its_masquerading_is_skipped(
    cluster: OverlayCluster, scene: Scene
) -> None:
    cases.node_port(scene)
    cases.firewall(scene, 1, "postrouting priority 0", "tcp dport 8080 snat to ip saddr", "nat")

    with cluster.running(scene):
        gets = cluster.outcomes(scene, "ext", f"{node_ip(1)}:30080", is_patient=False)
        line, status = explain(cluster, "--from=outside", "--node=n1")

    assert gets == {"timeout"}
    assert ("fail on n1: not masqueraded" in line, status) == (True, 1)


@pytest.mark.parametrize(
    ("scene", "family"), [("iptables", "IPv4"), ("nftables", "IPv6")], indirect=["scene"]
)
def test_connections_do_not_pass_if_full_size_packets_are_lost(
    cluster: OverlayCluster, scene: Scene, family: str
) -> None:
    if family == "IPv6":
        cases.set_service_spec(
            scene, clusterIP=WEB_IPV6, clusterIPs=[WEB_IPV6], ipFamilies=[family]
        )
        scene.change_pods(listens=[("::", 8080, "tcp")])
    cases.between_nodes(scene, TOO_LARGE_FOR_N3)

    with cluster.running(scene):
        line, _ = explain(cluster, FROM_POD)

    assert line == "1450-byte packets are lost on the way to n3; check the MTU"


def test_datagrams_that_are_dropped_between_the_nodes_are_lost_there(
    cluster: OverlayCluster, scene: Scene
) -> None:
    use_udp(scene)
    del scene.pods["web-a"]
    cases.between_nodes(scene, "oifname n3 udp dport 8472")

    with cluster.running(scene):
        line, _ = explain(cluster, FROM_POD)

    assert line.startswith("connections fail on n1: packets are lost between n1 and n3")


@both_modes
def test_the_plugin_quotes_the_nodes_reason_for_a_closed_port_on_localhost(
    cluster: OverlayCluster, scene: Scene
) -> None:
    cases.node_port(scene)

    with cluster.running(scene):
        result = kubectl_onenth(cluster.api, "explain", "127.0.0.1:30080", "--node=n1")

    cause = "node ports on 127.0.0.1 are off: set iptables.localhostNodePorts to true"
    assert (result.stdout.splitlines()[0], result.exit_code) == (f"127.0.0.1:30080: {cause}", 1)


def test_a_route_with_a_lower_mtu_passes(cluster: OverlayCluster, scene: Scene) -> None:
    route = "10.244.3.11 via 10.244.3.0 dev flannel.1 onlink"
    scene.commands.append((1, f"ip route add {route} mtu 1350", f"ip route del {route}"))
    cases.between_nodes(scene, TOO_LARGE_FOR_N3)

    with cluster.running(scene):
        assert explain(cluster, FROM_POD) == ("connections pass on n1", 0)


@both_modes
def test_a_named_pod_that_is_not_on_its_node_is_untested(
    cluster: OverlayCluster, scene: Scene
) -> None:
    scene.change_pods("client", status={"podIPs": [{"ip": "10.244.1.99"}]})

    with cluster.running(scene):
        line, status = explain(cluster, FROM_POD)

    cause = "no probes were sent as 10.244.1.99: 10.244.1.99 does not respond on cni0"
    assert (line, status) == (f"pod client could not be tested: {cause}", 2)


def test_the_node_says_first_that_it_tested_no_path(cluster: OverlayCluster, scene: Scene) -> None:
    with cluster.running(scene):
        result = run_onenth(cluster.host(1), "explain", WEB, "--connect", "--from=10.244.1.99")

    assert result.stdout.startswith(f"{WEB}: no path could be tested: no probes were sent as")
    assert result.returncode == 2
