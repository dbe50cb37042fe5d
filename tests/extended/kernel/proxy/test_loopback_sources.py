"""Test that a neighbor can't use the node's loopback addresses while route_localnet is on."""

import select
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS, PORT, Testbed
from agent.linux.sysctl import ROUTE_LOCALNET, read_int
from tests.extended.kernel.proxy.loopback import route_client_loopback_to_node
from tests.support import objects
from tests.support.netns.connections import DialTarget, dial
from tests.support.netns.forked import run_onenth
from tests.support.netns.running import BACKENDS, NFTABLES, Host, RunningAgent, serve_api
from tests.support.wait import DEADLINE, until

MODES = [*BACKENDS, NFTABLES]
FORGED = ("127.0.0.2", 4000)
NODE_PORT = 30080
HEALTH_PORT = 31000
CLUSTER_IP = "10.96.0.1"
NO_CONNTRACK = ("--conntrack-max-per-core", "0")
#: The rule as the kubelet passes it to iptables.
KUBELET_RULE = (
    *("KUBE-FIREWALL", "-m", "comment", "--comment", "block incoming localnet connections"),
    *("--dst", "127.0.0.0/8", "!", "--src", "127.0.0.0/8"),
    *("-m", "conntrack", "!", "--ctstate", "RELATED,ESTABLISHED,DNAT", "-j", "DROP"),
)


def udp_socket(namespace: Namespace, address: tuple[str, int]) -> socket.socket:
    sock = namespace.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
    sock.bind(address)
    return sock


def forged_datagram_arrives(
    testbed: Testbed, server: socket.socket, destination: tuple[str, int]
) -> bool:
    """Send a datagram from ``FORGED`` and then an honest one, and see which arrives first."""
    for source, payload in ((FORGED, b"forged"), (("", 0), b"honest")):
        with udp_socket(testbed.client, source) as sender:
            sender.sendto(payload, destination)
    received: list[bytes] = []
    while b"honest" not in received:
        assert select.select([server], [], [], DEADLINE)[0]
        received.append(server.recv(100))
    return b"forged" in received


@pytest.fixture(name="server")
def _server(testbed: Testbed) -> Iterator[socket.socket]:
    """Yield a UDP server on a node where another program has turned route_localnet on."""
    for namespace in (testbed.node, testbed.client):
        namespace.write_sysctl(ROUTE_LOCALNET, 1)
    with udp_socket(testbed.node, ("", PORT)) as server:
        assert forged_datagram_arrives(testbed, server, (NODE_IPS[0], PORT))
        yield server


def start_agent(
    testbed: Testbed, directory: Path, backend: str, endpoint: str, *flags: str, **spec: Any
) -> RunningAgent:
    """Start an agent, with a UDP node port that leads to ``endpoint``."""
    api = testbed.enter_context(serve_api(testbed.node))
    ports = [objects.port(protocol="UDP", node_port=NODE_PORT)]
    targets = [{"name": "", "port": PORT, "protocol": "UDP"}]
    api.put(
        objects.node(*NODE_IPS),
        objects.service("a", CLUSTER_IP, type="LoadBalancer", ports=ports, **spec),
        objects.endpoint_slice("a", objects.endpoint(endpoint), ports=targets),
    )
    agent = RunningAgent(testbed.node, directory, api, *flags, backend=backend)
    testbed.callback(agent.close)
    return agent.start()


@pytest.mark.parametrize("backend", MODES)
def test_forged_datagrams_reach_no_server_on_the_node_even_after_cleanup(
    testbed: Testbed, server: socket.socket, tmp_path: Path, backend: str
) -> None:
    agent = start_agent(testbed, tmp_path, backend, NODE_IPS[0])
    assert not forged_datagram_arrives(testbed, server, (NODE_IPS[0], PORT))
    assert not forged_datagram_arrives(testbed, server, (NODE_IPS[0], NODE_PORT))

    agent.stop()
    run_onenth(testbed.node, "cleanup", check=True)
    assert not forged_datagram_arrives(testbed, server, (NODE_IPS[0], PORT))


@pytest.mark.parametrize("backend", MODES)
@pytest.mark.usefixtures("server")
def test_forged_datagrams_are_not_forwarded_to_pods(
    testbed: Testbed, tmp_path: Path, backend: str
) -> None:
    pod = testbed.pods[0]
    start_agent(testbed, tmp_path, backend, pod.ips[0])

    with udp_socket(pod.namespace, ("", PORT)) as server:
        assert not forged_datagram_arrives(testbed, server, (NODE_IPS[0], NODE_PORT))


@pytest.mark.parametrize("backend", MODES)
def test_a_client_bound_to_loopback_reaches_a_cluster_ip_with_an_endpoint_on_the_node(
    testbed: Testbed, server: socket.socket, tmp_path: Path, backend: str
) -> None:
    start_agent(testbed, tmp_path, backend, NODE_IPS[0])

    server.settimeout(DEADLINE)
    with udp_socket(testbed.node, ("127.0.0.1", 0)) as client:
        client.sendto(b"own", (CLUSTER_IP, objects.port()["port"]))
        assert server.recv(100) == b"own"


@pytest.mark.parametrize("backend", MODES)
@pytest.mark.parametrize("is_host_network", [False, True])
def test_only_the_node_reaches_a_node_port_on_loopback(
    testbed: Testbed, tmp_path: Path, backend: str, *, is_host_network: bool
) -> None:
    pod = testbed.pods[0]
    namespace, ip = (testbed.node, NODE_IPS[0]) if is_host_network else (pod.namespace, pod.ips[0])
    start_agent(testbed, tmp_path, backend, ip, "--nodeport-addresses=primary,localhost")
    route_client_loopback_to_node(testbed)
    calls = [
        (testbed.client, CLIENT_IPS[0], "127.0.0.1", b"neighbor"),
        (testbed.client, CLIENT_IPS[0], NODE_IPS[0], b"honest"),
        (testbed.node, NODE_IPS[0], "127.0.0.1", b"node"),
    ]

    with udp_socket(namespace, ("", PORT)) as server:
        server.settimeout(DEADLINE)
        for client, source, destination, payload in calls:
            with udp_socket(client, (source, 0)) as sender:
                sender.sendto(payload, (destination, NODE_PORT))
            assert payload == b"neighbor" or server.recv(100) == payload


@pytest.mark.parametrize("backend", MODES)
@pytest.mark.usefixtures("server")
def test_a_neighbor_does_not_reach_a_health_check_node_port_on_loopback(
    testbed: Testbed, tmp_path: Path, backend: str
) -> None:
    spec = {"externalTrafficPolicy": "Local", "healthCheckNodePort": HEALTH_PORT}
    start_agent(testbed, tmp_path, backend, NODE_IPS[0], **spec)
    route_client_loopback_to_node(testbed)

    call = DialTarget("127.0.0.1", HEALTH_PORT, source=CLIENT_IPS[0], may_be_dropped=True)
    with testbed.client.call(socket.socket) as probe:
        until(lambda: probe.connect_ex((NODE_IPS[0], HEALTH_PORT)) == 0)
    assert dial(testbed.client, {"call": call}) == {"call": "dropped"}


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("mode", ["iptables", NFTABLES])
def test_init_guards_a_sysctl_that_is_already_on_even_for_established_flows(
    testbed: Testbed, mode: str
) -> None:
    run_onenth(testbed.node, "init", "--proxy-mode", mode, *NO_CONNTRACK, check=True)

    # The node's own loopback traffic still works, and sets up the flow that the forgery matches.
    address = (NODE_IPS[0], PORT + 1)
    with udp_socket(testbed.node, FORGED) as local, udp_socket(testbed.node, address) as peer:
        local.settimeout(DEADLINE)
        peer.settimeout(DEADLINE)
        local.sendto(b"?", address)
        peer.sendto(*peer.recvfrom(1))
        assert local.recv(1) == b"?"
        assert not forged_datagram_arrives(testbed, peer, address)


@pytest.mark.parametrize("backend", BACKENDS)
def test_the_kubelet_finds_its_own_rule_in_the_agents_chain(host: Host, backend: str) -> None:
    """The kubelet appends its rule only if ``iptables -C`` fails, so the two never take turns."""
    host.namespace.write_sysctl(ROUTE_LOCALNET, 1)
    host.agent(backend=backend).start()

    check = host.namespace.run([f"iptables-{backend}", "-C", *KUBELET_RULE], check=False)
    assert check.returncode == 0


@pytest.mark.parametrize("backend", MODES)
def test_route_localnet_stays_off_by_default(host: Host, backend: str) -> None:
    host.agent(backend=backend).start()

    assert host.namespace.call(read_int, ROUTE_LOCALNET) == 0
