"""Test the agent alongside real firewalld and ufw, set up on two nodes as the docs describe.

The pod network is routed, so each firewall sees the pods' traffic rather than a tunnel.
"""

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Iterator, Sequence

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import CLIENT_IPS, CLUSTER_CIDRS, NODE_IPS, Pod, Testbed
from tests.support import objects
from tests.support.netns.connections import Connection, DialTarget, dial
from tests.support.netns.neighbors import Neighbors, Networks
from tests.support.netns.running import NFTABLES, RunningAgent, fetch, without_history
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import FAMILIES, NODE, OTHER_NODE, TARGET
from tests.support.wait import until

# Each of the guide's dozens of firewall-cmd calls starts Python. Beside the other workers, that can
# take over five minutes.
pytestmark = pytest.mark.timeout(900)

#: The node CIDRs cover both nodes, but not the external client, which is also the load balancer.
NETWORKS = (
    Networks("ipv4", CLUSTER_CIDRS[0], "192.168.0.2/31", CLIENT_IPS[0]),
    Networks("ipv6", CLUSTER_CIDRS[1], "2001:db8::2/127", CLIENT_IPS[1]),
)
#: The one port of host-network endpoints that the guide opens. Nothing listens on it here.
API_SERVER_PORT = 6443
#: ufw drops the SYN, while firewalld responds with ICMP "administratively prohibited".
BLOCKED = {"dropped", "EHOSTUNREACH", "EACCES"}
RELOAD_COMMANDS = {"firewalld": "firewall-cmd --reload", "ufw": "ufw reload"}
PROTOCOLS = ("tcp", "udp")
HEALTH_CHECK_PORT = 32000


@dataclasses.dataclass(frozen=True)
class Service:
    """A dual-stack LoadBalancer Service on TCP and UDP port 80."""

    name: str
    ips: tuple[str, str]
    node_port: int

    def build(self, node: str, *pods: Sequence[str], **spec: object) -> Iterator[objects.Object]:
        """Yield the API objects. Each pod is on ``node``, and has an IPv4 and an IPv6 address."""
        ports = [
            objects.port(name=protocol, protocol=protocol.upper(), node_port=self.node_port)
            for protocol in PROTOCOLS
        ]
        service = objects.service(self.name, *self.ips, type="LoadBalancer", ports=ports)
        service["spec"] |= spec
        yield service
        for index, family in enumerate(FAMILIES):
            yield objects.endpoint_slice(
                self.name,
                *(objects.endpoint(ips[index], node) for ips in pods),
                ports=[port | {"port": TARGET} for port in ports],
                suffix=family.lower(),
            )


#: Its pod is on the agent's node, and external traffic isn't masqueraded.
LOCAL = Service("local", ("10.96.0.1", "fd00:96::1"), 30001)
#: Its pod is on the other node.
REMOTE = Service("remote", ("10.96.0.2", "fd00:96::2"), 30002)
#: Its endpoint is on the host network of the agent's node, like an API server.
HOST = Service("host", ("10.96.0.3", "fd00:96::3"), 30003)
#: It has two pods on the other node, one of which refuses connections.
HALF_BROKEN = Service("half-broken", ("10.96.0.4", "fd00:96::4"), 30004)
REFUSING_IPS = ("10.64.1.99", "fd00:10:64:1::99")


@dataclasses.dataclass(frozen=True)
class FirewalledCluster:
    """A cluster with the Services above. ``reload`` reloads the firewall on the agent's node."""

    testbed: Testbed
    agent: RunningAgent
    reload: Callable[[], object]


@pytest.fixture(
    name="cluster",
    scope="module",
    params=[
        ("firewalld", "nft"),
        ("ufw", NFTABLES),
        pytest.param(("firewalld", NFTABLES), marks=pytest.mark.nightly),
        pytest.param(("ufw", "nft"), marks=pytest.mark.nightly),
    ],
    ids="-".join,
)
def _cluster(request: pytest.FixtureRequest) -> Iterator[FirewalledCluster]:
    firewall, backend = request.param
    with (
        # With such a long sync period, a repair can't rely on the periodic audit.
        SmallCluster(backend, "--iptables-sync-period", "1h") as cluster,
        Neighbors(cluster.testbed.node) as local,
        Neighbors(cluster.testbed.remote_node) as remote,
    ):
        # Start the firewall before the agent, as a booting node does.
        cluster.agent.stop()
        for neighbors in (local, remote):
            neighbors.start(firewall)
            neighbors.configure_as_documented(firewall, NETWORKS)
        cluster.agent.start()

        create_services(cluster)
        yield FirewalledCluster(
            cluster.testbed, cluster.agent, lambda: local.run(RELOAD_COMMANDS[firewall])
        )


def create_services(cluster: SmallCluster) -> None:
    testbed = cluster.testbed
    (remote_pod,) = testbed.remote_pods
    testbed.serve([Pod("host", testbed.node, NODE_IPS)])
    for tool, ip in zip(("iptables-nft", "ip6tables-nft"), REFUSING_IPS, strict=True):
        # A deprecated address isn't chosen as the source of the pod's UDP replies.
        add = f"ip address add {ip} dev eth0 preferred_lft 0"
        refuse = f"{tool} -A INPUT -d {ip} -p tcp -j REJECT --reject-with tcp-reset"
        remote_pod.namespace.run(["sh", "-ec", f"{add}; {refuse}"])

    policy = {"externalTrafficPolicy": "Local", "healthCheckNodePort": HEALTH_CHECK_PORT}
    cluster.put(
        *LOCAL.build(NODE, testbed.pods[0].ips, **policy),
        *REMOTE.build(OTHER_NODE, remote_pod.ips),
        *HOST.build(NODE, NODE_IPS),
        *HALF_BROKEN.build(OTHER_NODE, remote_pod.ips, REFUSING_IPS),
    )


def servers_reached(
    client: Namespace, ips: Sequence[str], port: int, protocols: Sequence[str] = PROTOCOLS
) -> set[str]:
    """Connect to each IP with each protocol, and return the servers' names and any failures."""
    targets = {
        str(number): DialTarget(ip, port, protocol)
        for number, (ip, protocol) in enumerate(itertools.product(ips, protocols))
    }
    return {outcome.split()[0] for outcome in dial(client, targets).values()}


def outcomes(client: Namespace, ips: Sequence[str], port: int) -> set[str]:
    """Return how TCP connections to each IP end, without waiting long for a reply."""
    targets = {ip: DialTarget(ip, port, may_be_dropped=True) for ip in ips}
    return set(dial(client, targets).values())


def reload_and_wait_for_repair(cluster: FirewalledCluster) -> None:
    """Reload the firewall, and wait until the agent's rules are as they were before."""

    def read_rules() -> set[tuple[str, ...]]:
        return {
            (family, table, chain, rule)
            for family in FAMILIES
            for table, chains in without_history(cluster.agent.tables(family)).items()
            for chain, rules in chains.items()
            for rule in rules
            if not chain.startswith("ufw")
        }

    before = read_rules()
    cluster.reload()
    until(lambda: read_rules() == before, what=cluster.agent.recent_log)


@pytest.mark.parametrize("is_reloaded", [False, True], ids=["started", "reloaded"])
def test_every_client_reaches_pods_on_both_nodes(
    cluster: FirewalledCluster, *, is_reloaded: bool
) -> None:
    """The host and external clients reach the remote pod from the IP of the agent's node."""
    testbed = cluster.testbed
    if is_reloaded:
        reload_and_wait_for_repair(cluster)

    for service, server in ((LOCAL, "pod-1"), (REMOTE, "remote-1")):
        assert servers_reached(testbed.pods[1].namespace, service.ips, 80) == {server}
        assert servers_reached(testbed.node, service.ips, 80) == {server}
        assert servers_reached(testbed.client, NODE_IPS, service.node_port) == {server}


def test_an_external_client_reaches_a_host_network_endpoint(cluster: FirewalledCluster) -> None:
    assert servers_reached(cluster.testbed.client, NODE_IPS, HOST.node_port, ["tcp"]) == {"host"}


def test_a_pod_reaches_a_host_network_endpoint(cluster: FirewalledCluster) -> None:
    assert servers_reached(cluster.testbed.pods[1].namespace, HOST.ips, 80, ["tcp"]) == {"host"}


def test_connections_translated_by_another_node_are_accepted(cluster: FirewalledCluster) -> None:
    """Such a connection is addressed to the endpoint, and comes from a pod's or a node's IP."""
    testbed = cluster.testbed

    for client in (testbed.remote_pods[0].namespace, testbed.remote_node):
        assert servers_reached(client, testbed.pods[0].ips, TARGET) == {"pod-1"}
        assert servers_reached(client, NODE_IPS, API_SERVER_PORT, ["tcp"]) == {"refused"}


def test_a_load_balancer_reaches_the_health_check_node_port(cluster: FirewalledCluster) -> None:
    url = f"http://{NODE_IPS[0]}:{HEALTH_CHECK_PORT}/healthz"

    assert fetch(cluster.testbed.client, url).status == 200


def test_the_nodes_other_ports_stay_closed_to_every_client(cluster: FirewalledCluster) -> None:
    testbed = cluster.testbed

    for client in (testbed.client, testbed.pods[1].namespace, testbed.remote_node):
        assert outcomes(client, NODE_IPS, TARGET) <= BLOCKED


def test_unused_node_ports_are_only_open_to_the_load_balancer(cluster: FirewalledCluster) -> None:
    assert outcomes(cluster.testbed.remote_node, NODE_IPS, HEALTH_CHECK_PORT + 1) <= BLOCKED


def test_an_external_client_cannot_reach_a_pod_directly(cluster: FirewalledCluster) -> None:
    testbed = cluster.testbed
    for cidr, gateway in zip(CLUSTER_CIDRS, NODE_IPS, strict=True):
        testbed.client.run(["ip", "route", "replace", cidr, "via", gateway])

    assert outcomes(testbed.client, testbed.pods[0].ips, TARGET) <= BLOCKED


def test_an_open_connection_survives_a_reload(cluster: FirewalledCluster) -> None:
    target = NODE_IPS[0], REMOTE.node_port
    with contextlib.closing(cluster.testbed.client.call(Connection, target)) as connection:
        reload_and_wait_for_repair(cluster)

        assert connection.request() == "remote-1"


def test_a_refused_connection_is_retried_on_another_pod(cluster: FirewalledCluster) -> None:
    """Without failover, all 20 connections of an IP family would succeed once in a million runs."""
    client = cluster.testbed.pods[1].namespace

    assert servers_reached(client, HALF_BROKEN.ips * 20, 80, ["tcp"]) == {"remote-1"}
