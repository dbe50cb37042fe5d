"""Tests with real packets for what external IPs and load balancer IPs must keep closed."""

import contextlib
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from agent.addresses import Family
from agent.diagnostics.inspection import inspect_node
from agent.diagnostics.node_report import NodeRequest
from agent.diagnostics.target import Destination, DestinationKind
from agent.diagnostics.testbed.namespaces import start_server
from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS, PORT
from agent.linux.subprocess_runner import SubprocessRunner
from agent.proxy.config.loader import load
from agent.proxy.state.limits import MAX_PORTS
from agent.proxy.state.model import COUNTER_LOCALHOST
from tests.support.commands import onenth
from tests.support.netns.connections import DialTarget, dial
from tests.support.netns.running import LOCALHOST_NODE_PORTS, NFTABLES
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import FAMILIES, NODE, Object, endpoint, endpoint_slice, port, service
from tests.support.objects import node as node_object
from tests.support.wait import until

BALANCER_IPS = ("203.0.113.1", "2001:db8:ba::1")
CLIENT_RANGE = f"{CLIENT_IPS[0]}/32"
OTHER_RANGE = "198.51.100.0/24"
KUBELET_PORT = 10250


@pytest.fixture(scope="module", params=["nft", NFTABLES])
def cluster(request: pytest.FixtureRequest) -> Iterator[SmallCluster]:
    """A cluster whose agent doesn't look for new node IPs by itself during a test."""
    flags = ("--allowed-external-ips=203.0.113.0/24,192.168.0.0/16", "--iptables-sync-period=1h")
    with SmallCluster(request.param, *flags) as running:
        yield running


def web(cluster: SmallCluster, **spec: Any) -> list[Object]:
    """Return a dual-stack Service with one pod."""
    slices = [
        endpoint_slice("web", endpoint(ip), suffix=family.lower())
        for family, ip in zip(FAMILIES, cluster.testbed.pods[0].ips, strict=True)
    ]
    return [service("web", "10.96.3.1", "fd00:96::3:1", **spec), *slices]


def outcome(cluster: SmallCluster, ip: str, number: int = 80, *, is_denied: bool = False) -> str:
    """Connect from outside the cluster, and return the pod's name or the failure."""
    target = DialTarget(ip, number, may_be_dropped=is_denied)
    return dial(cluster.testbed.client, {"": target})[""].split()[0]


@pytest.mark.parametrize("allowed", [f"{CLIENT_IPS[0]}/32", "0.0.0.0/0"])
def test_ranges_for_one_ip_family_close_the_other(cluster: SmallCluster, allowed: str) -> None:
    objects = web(cluster, ingress=BALANCER_IPS, loadBalancerSourceRanges=[allowed])
    with cluster.putting(*objects):
        assert outcome(cluster, BALANCER_IPS[0]) == "pod-1"
        assert outcome(cluster, BALANCER_IPS[1], is_denied=True) == "dropped"


@pytest.mark.parametrize("mode", ["VIP", "Proxy"])
def test_an_external_ip_does_not_bypass_the_ranges(cluster: SmallCluster, mode: str) -> None:
    ip = BALANCER_IPS[0]
    spec = {"ingress": [{"ip": ip, "ipMode": mode}], "externalIPs": [ip]}
    with cluster.putting(*web(cluster, loadBalancerSourceRanges=[OTHER_RANGE], **spec)):
        assert outcome(cluster, ip, is_denied=True) == "dropped"


@pytest.mark.parametrize("ranges", [[OTHER_RANGE], ["bogus"]])
@pytest.mark.parametrize("ip", ["10.96.3.1", "fd00:96::3:1"])
def test_ranges_do_not_apply_to_a_cluster_ip_that_is_also_the_load_balancer_ip(
    cluster: SmallCluster, ip: str, ranges: list[str]
) -> None:
    """That is what "minikube tunnel" reports."""
    with cluster.putting(*web(cluster, ingress=[ip], loadBalancerSourceRanges=ranges)):
        outcomes = dial(cluster.testbed.pods[1].namespace, {"pod": DialTarget(ip, 80)})

    assert outcomes["pod"].split()[0] == "pod-1"


@pytest.mark.parametrize("ranges", [[OTHER_RANGE], ["bogus"]])
def test_a_denied_client_does_not_reach_a_node_port_with_the_same_number(
    cluster: SmallCluster, ranges: list[str]
) -> None:
    restricted = web(
        cluster, ports=[port(31234)], ingress=[NODE_IPS[0]], loadBalancerSourceRanges=ranges
    )
    other = [
        service("younger", "10.96.3.2", type="NodePort", ports=[port(node_port=31234)]),
        endpoint_slice("younger", endpoint(cluster.testbed.pods[1].ips[0])),
    ]
    with cluster.putting(*restricted, *other):
        assert outcome(cluster, NODE_IPS[0], 31234, is_denied=True) == "dropped"


@contextlib.contextmanager
def host_port(cluster: SmallCluster, ip: str) -> Iterator[None]:
    """Forward an IP to pod-2. It is local through a route, as on GCE, so the agent doesn't know."""
    node, pod = cluster.testbed.node, cluster.testbed.pods[1]
    rule = f"PREROUTING -d {ip} -p tcp -j DNAT --to-destination {pod.ips[0]}:{PORT}".split()
    node.ip(f"route add local {ip} dev lo")
    node.run(["iptables-nft", "-t", "nat", "-A", *rule])
    try:
        yield
    finally:
        node.run(["iptables-nft", "-t", "nat", "-D", *rule])
        node.ip(f"route del local {ip} dev lo")


@pytest.mark.parametrize("has_endpoints", [True, False])
def test_a_denied_client_does_not_reach_a_host_port(
    cluster: SmallCluster, *, has_endpoints: bool
) -> None:
    ip = "203.0.113.8"
    balancer, *slices = web(cluster, ingress=[ip], loadBalancerSourceRanges=[OTHER_RANGE])
    with cluster.putting(balancer, *(slices if has_endpoints else ())), host_port(cluster, ip):
        assert outcome(cluster, ip, is_denied=True) in {"dropped", "refused"}


@pytest.mark.parametrize("remote_ips", [(), ("10.64.9.9",)], ids=["none", "only remote"])
def test_an_allowed_client_reaches_a_host_port_if_the_service_has_no_endpoint_for_it(
    cluster: SmallCluster, remote_ips: tuple[str, ...]
) -> None:
    ip = "203.0.113.8"
    spec = {"loadBalancerSourceRanges": [CLIENT_RANGE], "externalTrafficPolicy": "Local"}
    balancer = service("web", "10.96.3.1", type="LoadBalancer", ingress=[ip], **spec)
    endpoints = endpoint_slice("web", *(endpoint(each, "elsewhere") for each in remote_ips))
    with cluster.putting(balancer, endpoints), host_port(cluster, ip):
        assert outcome(cluster, ip) == "pod-2"


def test_a_port_over_the_size_limit_does_not_open_a_host_port(cluster: SmallCluster) -> None:
    """Duplicates count toward the limit, but need no rules."""
    ip, ports = "203.0.113.8", [*[port(81, name="a")] * MAX_PORTS, port(name="b")]
    spec = {"ports": ports, "ingress": [ip], "loadBalancerSourceRanges": [OTHER_RANGE]}
    with cluster.putting(service("web", "10.96.3.1", **spec)), host_port(cluster, ip):
        assert outcome(cluster, ip, is_denied=True) == "dropped"


@pytest.mark.usefixtures("counters")
def test_a_quarantined_service_does_not_open_a_host_port() -> None:
    """The kernel rejects the node port's rule, because the counter that it names is gone."""
    ip = "203.0.113.8"
    spec = {"ingress": [ip], "loadBalancerSourceRanges": [OTHER_RANGE]}
    with SmallCluster("nft", "--iptables-sync-period=1h", LOCALHOST_NODE_PORTS) as cluster:
        cluster.testbed.node.run(["nfacct", "delete", COUNTER_LOCALHOST])
        cluster.put(*web(cluster, ports=[port(node_port=30080)], **spec))
        until(lambda: cluster.agent.metric("onenth_quarantined_services", ip_family="IPv4"))
        with host_port(cluster, ip):
            assert outcome(cluster, ip, is_denied=True) == "dropped"


def test_explain_finds_no_endpoints_behind_the_source_ranges(cluster: SmallCluster) -> None:
    balancer, *_ = web(cluster, ingress=BALANCER_IPS[:1], loadBalancerSourceRanges=[OTHER_RANGE])
    with cluster.putting(balancer):
        result = cluster.testbed.node.call(onenth, "explain", f"{BALANCER_IPS[0]}:80")

    assert OTHER_RANGE in result.output
    assert "no endpoints, so they are rejected" in result.output


def host_network_service(number: int, allowed: str, protocol: str = "TCP") -> list[Object]:
    """Return a Service whose endpoint is at its load balancer's own IP and port."""
    ip = NODE_IPS[0]
    ports = [{"name": "", "port": number, "protocol": protocol}]
    spec = {"loadBalancerSourceRanges": [allowed], "externalTrafficPolicy": "Local"}
    return [
        service("web", "10.96.3.1", type="LoadBalancer", ports=ports, ingress=[ip], **spec),
        endpoint_slice("web", endpoint(ip, NODE), ports=ports),
    ]


@pytest.mark.parametrize(
    ("allowed", "expected"), [(CLIENT_RANGE, "host"), (OTHER_RANGE, "dropped")]
)
def test_ranges_apply_to_a_host_network_pod_at_the_load_balancers_own_ip_and_port(
    cluster: SmallCluster, allowed: str, expected: str
) -> None:
    with start_server(cluster.testbed.node, "host", ports=[PORT]) as server:
        server.read_line(60)
        with cluster.putting(*host_network_service(PORT, allowed)):
            assert outcome(cluster, NODE_IPS[0], PORT, is_denied=expected == "dropped") == expected


def test_such_a_pod_gets_every_datagram_of_an_allowed_client_without_replying(
    cluster: SmallCluster,
) -> None:
    address = NODE_IPS[0], 514
    with (
        cluster.putting(*host_network_service(514, CLIENT_RANGE, "UDP")),
        cluster.testbed.node.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as server,
        cluster.testbed.client.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as client,
    ):
        server.bind(address)
        server.settimeout(30)
        for _ in range(3):
            client.sendto(b"?", address)
            assert server.recvfrom(1)[1][0] == CLIENT_IPS[0]


def test_the_audit_recognizes_the_rules_for_such_a_pod(cluster: SmallCluster) -> None:
    with cluster.putting(*host_network_service(PORT, CLIENT_RANGE)):
        result = cluster.testbed.node.call(onenth, "verify")

    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("field", ["externalIPs", "ingress"])
def test_the_kubelet_keeps_its_port_even_on_an_ip_that_the_agent_has_not_seen(
    cluster: SmallCluster, field: str
) -> None:
    node, new_ip = cluster.testbed.node, "203.0.113.9"
    objects = web(cluster, ports=[port(KUBELET_PORT)], **{field: [NODE_IPS[0], new_ip]})
    with cluster.putting(*objects):
        elsewhere = outcome(cluster, new_ip, KUBELET_PORT)
        node.run(["ip", "address", "add", new_ip, "dev", "lo"])
        with node.call(socket.create_server, ("", KUBELET_PORT)) as kubelet:
            kubelet.settimeout(30)
            for ip in (NODE_IPS[0], new_ip):
                with cluster.testbed.client.call(socket.create_connection, (ip, KUBELET_PORT), 30):
                    kubelet.accept()[0].close()
        node.run(["ip", "address", "del", new_ip, "dev", "lo"])

    assert elsewhere == "pod-1"


def test_a_load_balancer_ip_that_is_local_through_a_route_keeps_the_kubelets_port(
    cluster: SmallCluster,
) -> None:
    node, ip = cluster.testbed.node, "203.0.113.10"
    node.run(["ip", "route", "add", "local", ip, "dev", "lo"])
    with cluster.putting(*web(cluster, ports=[port(KUBELET_PORT)], ingress=[ip])):
        assert outcome(cluster, ip, KUBELET_PORT) == "pod-1"


def test_the_kubelet_keeps_the_port_that_its_node_object_names(cluster: SmallCluster) -> None:
    ip, number = NODE_IPS[0], 10260
    own = node_object(*NODE_IPS)
    own["status"]["daemonEndpoints"] = {"kubeletEndpoint": {"Port": number}}
    with cluster.putting(*web(cluster, ports=[port(number)], externalIPs=[ip])):
        assert outcome(cluster, ip, number) == "pod-1"
        cluster.api.put(own)
        until(lambda: outcome(cluster, ip, number) == "refused")


def test_a_node_port_leaves_the_kubelets_port_alone(cluster: SmallCluster) -> None:
    node, address = cluster.testbed.node, (NODE_IPS[0], KUBELET_PORT)
    with (
        cluster.putting(*web(cluster, ports=[port(node_port=KUBELET_PORT)])),
        node.call(socket.create_server, ("", KUBELET_PORT)) as kubelet,
        cluster.testbed.client.call(socket.create_connection, address, 30) as client,
    ):
        kubelet.settimeout(30)
        accepted, peer = kubelet.accept()
        accepted.close()

        assert peer == client.getsockname()


def test_the_audit_recognizes_the_rules_that_protect_the_node(cluster: SmallCluster) -> None:
    ports = [port(KUBELET_PORT, name="a"), port(name="b")]
    ingress = [NODE_IPS[0], *BALANCER_IPS]
    objects = web(cluster, ports=ports, ingress=ingress, loadBalancerSourceRanges=[OTHER_RANGE])
    for each in objects[1:]:
        each["ports"] = [each["ports"][0] | {"name": name} for name in "ab"]
    with cluster.putting(*objects):
        result = cluster.testbed.node.call(onenth, "verify")

    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("target", ["default/web", "198.51.100.7", "198.51.100.7:80"])
def test_explain_starts_with_an_ignored_external_ip(cluster: SmallCluster, target: str) -> None:
    with cluster.putting(*web(cluster, externalIPs=["198.51.100.7"])):
        until(lambda: "198.51.100.7" in str(cluster.agent.get("/statusz", 10249).body))
        result = cluster.testbed.node.call(onenth, "explain", target)

    first_line = result.output.splitlines()[0]
    assert "external IP 198.51.100.7 is ignored: not in allowedExternalIPs" in first_line
    assert result.exit_code == 1


@pytest.mark.parametrize("flags", [(), ("--metrics-bind-address=",)], ids=["http", "netlink"])
def test_explain_finds_an_ignored_ip_among_more_than_the_status_lists(
    flags: tuple[str, ...],
) -> None:
    others = [service(f"s{n}", f"10.96.4.{n}", externalIPs=[f"192.0.2.{n}"]) for n in range(1, 120)]
    with SmallCluster("nft", "--allowed-external-ips=none", *flags) as crowded:
        crowded.put(*others, *web(crowded, externalIPs=["192.0.2.200"]))
        by_name, by_ip = (
            crowded.testbed.node.call(onenth, "explain", target, *flags).output.splitlines()[0]
            for target in ("default/web", "192.0.2.200")
        )

    assert by_name == (
        "external IP 192.0.2.200 is ignored: not in allowedExternalIPs"
        " (ONENTH_ALLOWED_EXTERNAL_IPS)"
    )
    assert by_ip.endswith(f"{by_name} (Service default/web)")


@pytest.mark.parametrize(
    "flags", [(), ("--metrics-bind-address=127.0.0.1:1",)], ids=["status", "settings"]
)
def test_the_plugin_learns_why_an_ip_has_no_rules(
    cluster: SmallCluster, flags: tuple[str, ...]
) -> None:
    destination = Destination(
        DestinationKind.EXTERNAL_IP, Family.V4, "198.51.100.7", 80, "tcp", "default/web"
    )
    request = NodeRequest(destinations=(destination,))
    with cluster.putting(*web(cluster, externalIPs=[destination.address])):
        until(lambda: destination.address in str(cluster.agent.get("/statusz", 10249).body))
        report = cluster.testbed.node.call(
            inspect_node, request, load(*flags).config, SubprocessRunner()
        )

    assert list(map(str, report.ignored)) == [
        (
            "external IP 198.51.100.7 is ignored: not in allowedExternalIPs"
            " (ONENTH_ALLOWED_EXTERNAL_IPS)"
        )
    ]
