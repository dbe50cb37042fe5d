"""Test that the agent keeps kube-ipvs0 for as long as the node depends on it.

kube-proxy's ipvs mode assigns Service IPs to this interface. As a side effect, the node has a route
to these IPs, replies to ARP requests for them, and lets processes bind to them. The tests create
the interface themselves, so they don't need IPVS in the kernel.
"""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from pyroute2 import IPSet

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS, Testbed
from agent.linux.interface_addresses import has_interface
from agent.migration.ipvs_addresses import prefer_node_address, reasons_to_keep
from tests.extended.kernel.migration.takeover import sets_and_interfaces
from tests.support import objects
from tests.support.netns.connections import DialTarget, dial
from tests.support.netns.other_programs import restore
from tests.support.netns.running import BACKENDS, NFTABLES, RunningAgent, iptables, serve_api
from tests.support.objects import OTHER_NODE, endpoint, endpoint_slice, port, service
from tests.support.wait import DEADLINE, until

CLUSTER_IPS = ("10.96.0.10", "fd00:96::10")
#: These IPs are in the subnets that the client and the node share.
EXTERNAL_IPS = ("192.168.0.50", "2001:db8::50")
CANNOT_REMOVE_EVENT = "cannot remove kube-proxy leftovers, retrying"
NODE_PORT = 30080


def add_interface(node: Namespace, *addresses: str) -> None:
    """Create kube-ipvs0 as a bridge, because some kernels have no dummy interfaces."""
    additions = (
        f"address add {each} dev kube-ipvs0{' nodad' * (':' in each)}" for each in addresses
    )
    node.ip("link add kube-ipvs0 type bridge", *additions)


@pytest.fixture(name="network")
def _network() -> Iterator[Testbed]:
    with Testbed(pods=0, remote_pods=1) as testbed:
        yield testbed


@contextlib.contextmanager
def agent_on(network: Testbed, directory: Path, backend: str) -> Iterator[RunningAgent]:
    """Run an agent with one dual-stack Service, whose endpoint is on another node.

    No cluster CIDR is configured, so traffic to the cluster IPs isn't masqueraded.
    """
    network.serve()
    v4, v6 = network.remote_pods[0].ips
    with serve_api(network.node) as api:
        api.put(
            objects.node(*NODE_IPS),
            service(
                "web",
                *CLUSTER_IPS,
                type="NodePort",
                ports=[port(node_port=NODE_PORT)],
                externalIPs=[EXTERNAL_IPS[0]],
            ),
            endpoint_slice("web", endpoint(v4, OTHER_NODE), suffix="4"),
            endpoint_slice("web", endpoint(v6, OTHER_NODE), suffix="6"),
        )
        flags = ("--iptables-sync-period", "500ms")
        agent = RunningAgent(network.node, directory, api, *flags, backend=backend).start()
        try:
            yield agent
        finally:
            agent.stop()


def ask(connection: socket.socket) -> list[str]:
    """Return the name of the server, and the source address that it sees."""
    connection.sendall(b"who\n")
    return connection.recv(100).decode().split()[:2]


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_interface_stays_until_the_node_has_another_route(
    network: Testbed, tmp_path: Path, backend: str
) -> None:
    """Without a default route, kube-ipvs0 provides the node's only route to the cluster IPs.

    Connections that the node opens while the interface exists must survive its deletion.
    """
    node = network.node
    node.ip(*(f"route delete default via {gateway}" for gateway in CLIENT_IPS))
    add_interface(node, *CLUSTER_IPS)
    with agent_on(network, tmp_path, backend) as agent, contextlib.ExitStack() as stack:
        error = agent.wait_logged(CANNOT_REMOVE_EVENT)["error"]
        connections = [
            stack.enter_context(node.call(socket.create_connection, (address, 80), DEADLINE))
            for address in CLUSTER_IPS
        ]
        before = list(map(ask, connections))
        node.ip("route add 10.96.0.0/16 dev eth0", "route add fd00:96::/112 dev eth0")
        until(lambda: not node.call(has_interface, "kube-ipvs0"), what=agent.recent_log)
        after = list(map(ask, connections))
        new = dial(node, {address: DialTarget(address, 80) for address in CLUSTER_IPS})

    assert "no other route to 10.96.0.10, fd00:96::10: add a default route" in error
    assert before == after == [["remote-1", address] for address in NODE_IPS]
    assert [new[address].split() for address in CLUSTER_IPS] == after


def test_interface_stays_while_it_answers_arp(network: Testbed, tmp_path: Path) -> None:
    """A client on the node's subnet can only reach the external IP if the node replies to ARP.

    The agent logs why it keeps kube-ipvs0, and warns about onenth's differences from ipvs mode.
    """
    add_interface(network.node, EXTERNAL_IPS[0])
    with agent_on(network, tmp_path, NFTABLES) as agent:
        error = agent.wait_logged(CANNOT_REMOVE_EVENT)["error"]
        answer = dial(network.client, {"external": DialTarget(EXTERNAL_IPS[0], 80)})["external"]

    assert "answer ARP requests for 192.168.0.50: let a load balancer" in error
    (at_start,) = agent.logged("node depends on kube-ipvs0, which a reboot removes")
    assert at_start["reason"] in error
    assert answer.startswith("remote-1 ")
    warnings = agent.logged("behavior differs from ipvs mode")
    assert [bool(line["remedy"]) for line in warnings] == [True] * 2


def add_guarded_interface(node, backend):
    """Create kube-ipvs0 with an IP that keeps it in use, and kube-proxy's filter."""

    def create_sets():
        with IPSet() as sets:
            for name in ("KUBE-IPVS-IPS", "KUBE-LOOP-BACK"):
                sets.create(name)
            sets.add("KUBE-IPVS-IPS", EXTERNAL_IPS[0])

    add_interface(node, EXTERNAL_IPS[0])
    node.call(create_sets)
    is_unused = "-m conntrack --ctstate NEW -m set --match-set KUBE-IPVS-IPS dst"
    rules = (
        ":KUBE-IPVS-FILTER - [0:0]",
        ":KUBE-NODE-PORT - [0:0]",
        '-A INPUT -m comment --comment "kubernetes ipvs access filter" -j KUBE-IPVS-FILTER',
        f"-A KUBE-IPVS-FILTER {is_unused} -j REJECT",
    )
    restore(node, backend, "filter", *rules)
    restore(node, backend, "nat", ":KUBE-SERVICES - [0:0]")


@pytest.mark.parametrize("mode", ["iptables", NFTABLES])
@pytest.mark.parametrize("backend", BACKENDS)
def test_service_ip_on_the_interface_serves_only_the_service(network, tmp_path, backend, mode):
    add_guarded_interface(network.node, backend)
    with (
        network.node.call(socket.create_server, ("", 22)),
        agent_on(network, tmp_path, backend if mode == "iptables" else mode),
    ):
        ports = {"service": 80, "sshd": 22, "node port": NODE_PORT}
        calls = {name: DialTarget(EXTERNAL_IPS[0], number) for name, number in ports.items()}
        answers = dial(network.client, calls | {"node": DialTarget(NODE_IPS[0], NODE_PORT)})

    assert {name: answer.split()[0] for name, answer in answers.items()} == {
        "service": "remote-1",
        "sshd": "refused",
        "node port": "refused",
        "node": "remote-1",
    }


@pytest.mark.parametrize("mode", ["iptables", NFTABLES])
@pytest.mark.parametrize("backend", BACKENDS)
def test_filter_and_its_set_stay_as_long_as_the_interface(network, tmp_path, backend, mode):
    node = network.node
    add_guarded_interface(node, backend)
    with agent_on(network, tmp_path, backend if mode == "iptables" else mode) as agent:
        during = node.call(sets_and_interfaces), iptables(node, backend, "save")
        node.ip("link delete kube-ipvs0")
        until(lambda: node.call(sets_and_interfaces) == (set(), False), what=agent.recent_log)

    assert during[0] == ({"KUBE-IPVS-IPS"}, True)
    assert "KUBE-NODE-PORT" not in during[1]
    assert "IPVS" not in iptables(node, backend, "save")


@pytest.mark.parametrize(
    ("address", "arp_ignore", "is_answered"),
    [(EXTERNAL_IPS[0], 0, True), (EXTERNAL_IPS[0], 1, False), (EXTERNAL_IPS[1], 0, False)],
)
def test_on_link_ip_keeps_the_interface_only_if_neighbors_can_resolve_it(
    network: Testbed, address: str, arp_ignore: int, *, is_answered: bool
) -> None:
    """A Service IP in the node's subnet only needs kube-ipvs0 if the node answers ARP for that IP.

    The node doesn't answer with strictARP (``arp_ignore=1``). Nor does it answer IPv6 neighbor
    solicitations for IPs on kube-ipvs0.

    Nothing listens on the port, so a refused connection proves that the client resolved the IP.
    """
    network.node.write_sysctl("net/ipv4/conf/all/arp_ignore", arp_ignore)
    add_interface(network.node, address)

    outcome = dial(
        network.client, {"call": DialTarget(address, 80, may_be_dropped=not is_answered)}
    )

    assert (outcome["call"] == "refused") is is_answered
    assert bool(network.node.call(reasons_to_keep)) is is_answered


def test_ip_shared_with_another_interface_is_not_a_dependency(network: Testbed) -> None:
    """An external IP may be the node's own IP, which the node still has without kube-ipvs0."""
    add_interface(network.node, NODE_IPS[0], *CLUSTER_IPS)

    assert network.node.call(reasons_to_keep) == []


@pytest.mark.parametrize("family", [0, 1])
@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_server_bound_only_to_a_service_ip_keeps_the_interface(
    network: Testbed, family: int, protocol: str
) -> None:
    """A server bound to a Service IP needs kube-ipvs0, unless it also binds that port on a node IP.

    A server that binds both is probably a daemon like ntpd, which binds to every local IP without
    needing any particular one.
    """
    add_interface(network.node, *CLUSTER_IPS)
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    reasons = []
    with contextlib.ExitStack() as stack:
        for address in (CLUSTER_IPS[family], NODE_IPS[family]):
            server = network.node.call(
                socket.socket, (socket.AF_INET, socket.AF_INET6)[family], kind
            )
            stack.enter_context(server).bind((address, 123))
            if protocol == "tcp":
                server.listen()
            reasons.append(network.node.call(reasons_to_keep))

    place = f"{CLUSTER_IPS[family]} port 123/{protocol}"
    assert reasons == [[f"a process is listening on {place}: bind it to a node IP instead"], []]


def test_preferring_the_node_ip_is_idempotent_and_leaves_no_routes(network: Testbed) -> None:
    """``prefer_node_address`` sets the node IP as the ``src`` of each Service IP's local route.

    Calling the function twice must be safe, because the agent may restart while kube-ipvs0 exists.
    Deleting kube-ipvs0 must also delete the routes.
    """
    node = network.node
    add_interface(node, *CLUSTER_IPS)

    node.call(prefer_node_address)
    node.call(prefer_node_address)
    routes = [node.ip(f"route get {address}").split() for address in CLUSTER_IPS]
    node.ip("link delete kube-ipvs0")

    assert [(route[0], route[route.index("src") + 1]) for route in routes] == [
        ("local", address) for address in NODE_IPS
    ]
    remaining = node.ip("route show table all")
    assert not [address for address in CLUSTER_IPS if address in remaining]
