"""Tests for reading and deleting conntrack entries over netlink.

An entry's *destination* is the address that the client sent to, and its *endpoint* is the address
after DNAT. In a test client's results, ``answers`` maps each pod's name to the number of responses
from it.
"""

import dataclasses
import itertools
import socket
from collections import Counter
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_address

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import BRIDGE, NODE_IPS, PORT, Testbed
from agent.linux import conntrack
from agent.linux.conntrack import ConntrackEntry
from agent.linux.sysctl import read_int
from tests.support.netns.requirements import has_protocol
from tests.support.netns.running import add_flows, flows
from tests.support.wait import until

SERVICES = {Family.V4: "10.96.0.10", Family.V6: "fd00:10:96::10"}


RULES = """*nat
-A PREROUTING -d 10.96.0.1 -p tcp -m tcp --dport 80 -j DNAT --to-destination 10.64.0.11:8080
-A PREROUTING -d 10.96.0.1 -p udp -m udp --dport 80 -j DNAT --to-destination 10.64.0.12:8080
-A PREROUTING -d 10.96.0.1 -p sctp -m sctp --dport 80 -j DNAT --to-destination 10.64.0.13:8080
COMMIT
"""


@dataclasses.dataclass(frozen=True)
class Cluster:
    """A testbed (a node, its pods and an external client), with helpers for one IP family."""

    testbed: Testbed
    family: Family

    @property
    def index(self) -> int:
        """The position of this IP family in an ``(IPv4, IPv6)`` pair."""
        return list(Family).index(self.family)

    @property
    def service(self) -> str:
        return SERVICES[self.family]

    def pod(self, number: int) -> str:
        """Return the IP of the pod with this zero-based index. Index 0 is named ``pod-1``."""
        return self.testbed.pods[number].ips[self.index]

    def iptables(self, *arguments: str) -> None:
        command = "iptables" if self.family is Family.V4 else "ip6tables"
        self.testbed.node.run(["xtables-nft-multi", command, *arguments])

    def dnat_to_pod(self, number: int, address: str = "", port: int = 53) -> None:
        """DNAT new UDP flows for ``address`` (default: the Service IP) to pod ``number``."""
        pod = self.pod(number)
        target = f"[{pod}]:{PORT}" if ":" in pod else f"{pod}:{PORT}"
        self.iptables(
            *("-t", "nat", "-I", "PREROUTING", "-d", address or self.service),
            *("-p", "udp", "--dport", str(port), "-j", "DNAT", "--to-destination", target),
        )

    def entries(self) -> list[ConntrackEntry]:
        """Return the node's UDP conntrack entries."""
        return self.testbed.node.call(lambda: list(conntrack.connections(self.family, "udp")))

    def delete(self, entries: list[ConntrackEntry]) -> int:
        return self.testbed.node.call(lambda: conntrack.delete(self.family, entries))

    def endpoints(self) -> Counter[str]:
        """Count the node's UDP conntrack entries by endpoint IP."""
        return Counter(entry.endpoint[0] for entry in self.entries())


@pytest.fixture(params=list(Family), ids=lambda family: family.value)
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Yield a cluster with no rules and two pods that serve UDP and TCP, once per IP family."""
    with Testbed(pods=2) as testbed:
        testbed.serve(protocols=["udp", "tcp"])
        yield Cluster(testbed, request.param)


def test_entries_are_filtered_by_protocol_and_family(cluster: Cluster) -> None:
    """The three UDP flows are listed, but not the TCP connection or the other family's flow."""
    cluster.dnat_to_pod(0)
    client, testbed = cluster.testbed.client, cluster.testbed
    testbed.connect(client, cluster.service, 53, protocol="udp", count=3)
    testbed.connect(client, cluster.pod(0), PORT)
    testbed.connect(client, testbed.pods[0].ips[1 - cluster.index], PORT, protocol="udp")

    assert [(entry.protocol, entry.destination, entry.endpoint) for entry in cluster.entries()] == [
        ("udp", (cluster.service, 53), (cluster.pod(0), PORT))
    ] * 3


def test_udp_flows_are_selected_by_destination_port_or_endpoint(cluster: Cluster) -> None:
    testbed = cluster.testbed
    for number, port in enumerate((53, 54)):
        cluster.dnat_to_pod(number, port=port)
        testbed.connect(testbed.client, cluster.service, port, protocol="udp")

    def ports(destinations: list[tuple[str, int]], ips: list[str]) -> list[int]:
        found = testbed.node.call(list, conntrack.udp_flows(cluster.family, destinations, ips))
        return [entry.destination[1] for entry in found]

    assert ports([(cluster.service, 53), (cluster.pod(0), 54)], []) == [53]
    assert ports([("", 54)], []) == [54]
    assert ports([], [cluster.pod(1)]) == [54]
    assert ports([], []) == []


def test_sctp_entry_is_listed_once_although_the_kernel_ignores_a_filters_port(
    cluster: Cluster,
) -> None:
    entry = f"-I -p sctp -s {cluster.pod(0)} -d {cluster.service} --sport 1 --dport 80 -t 100"
    entry += " --state ESTABLISHED --orig-vtag 1 --reply-vtag 2"
    cluster.testbed.node.run(["conntrack", *entry.split()])
    destinations = [("sctp", cluster.service, 80), ("sctp", "", 30080)]

    found = conntrack.connections(cluster.family, destinations=destinations)

    assert [each.destination[1] for each in cluster.testbed.node.call(list, found)] == [80]


def test_raw_client_is_the_packed_source_of_the_flow(cluster: Cluster) -> None:
    cluster.dnat_to_pod(0)
    cluster.testbed.connect(cluster.testbed.client, cluster.service, 53, protocol="udp")
    (entry,) = cluster.entries()

    ip, port = conntrack.client_of(cluster.family, entry)
    assert conntrack.raw_client(cluster.family, entry) == (ip_address(ip).packed, port.to_bytes(2))


def test_client_moves_to_the_new_endpoint_after_its_entry_is_deleted(cluster: Cluster) -> None:
    """After the DNAT rule changes, only the three flows whose entries are deleted switch pods."""
    cluster.dnat_to_pod(0)
    client = cluster.testbed.start_client(
        cluster.testbed.client, cluster.service, 53, protocol="udp", count=4, hold=True
    )
    first = client.tally()
    cluster.dnat_to_pod(1)
    stuck = client.ask()
    deleted = cluster.delete(cluster.entries()[:3])
    moved = client.ask()

    assert first.answers == {"pod-1": 4}
    assert stuck.answers == {"pod-1": 4}
    assert deleted == 3
    assert moved.answers == {"pod-2": 3, "pod-1": 1}
    assert cluster.endpoints() == {cluster.pod(1): 3, cluster.pod(0): 1}


def test_an_entry_that_was_replaced_is_left_alone(cluster: Cluster) -> None:
    """Deleting a stale entry must not remove the same flow's newer entry for another endpoint."""
    cluster.dnat_to_pod(0)
    client = cluster.testbed.start_client(
        cluster.testbed.client, cluster.service, 53, protocol="udp", source_port=4000, hold=True
    )
    client.tally()
    old = cluster.entries()
    first = cluster.delete(old)
    cluster.dnat_to_pod(1)
    client.ask()
    again = cluster.delete(old)

    assert (first, again) == (1, 0)
    assert cluster.endpoints() == {cluster.pod(1): 1}


def test_a_masqueraded_entry_is_deleted(cluster: Cluster) -> None:
    """With masquerading, the entry's reply tuple has the node's IP instead of the client's."""
    cluster.dnat_to_pod(0)
    cluster.iptables("-t", "nat", "-A", "POSTROUTING", "-p", "udp", "-j", "MASQUERADE")
    cluster.testbed.connect(cluster.testbed.client, cluster.service, 53, protocol="udp", count=2)

    assert cluster.delete(cluster.entries()[:1]) == 1
    assert cluster.endpoints() == {cluster.pod(0): 1}


def test_an_entry_without_dnat_is_deleted(cluster: Cluster) -> None:
    """A flow that started before its DNAT rule existed is stuck until its entry is deleted.

    Such an entry has the Service's address as both its destination and its endpoint.
    """
    cluster.dnat_to_pod(1, port=9)  # an unrelated NAT rule, to enable conntrack in the namespace
    testbed = cluster.testbed
    send = partial(
        testbed.connect, testbed.client, cluster.service, 53, protocol="udp", source_port=4000
    )
    unanswered = send(timeout=0.3)
    before = cluster.entries()
    cluster.dnat_to_pod(0)
    stuck = send(timeout=0.3)
    deleted = cluster.delete(before)
    moved = send()

    assert unanswered.failures == {"timeout": 1}
    assert [entry.endpoint for entry in before] == [(cluster.service, 53)]
    assert stuck.failures == {"timeout": 1}
    assert deleted == 1
    assert moved.answers == {"pod-1": 1}


def test_an_entry_in_a_zone_is_deleted(cluster: Cluster) -> None:
    """The kernel only finds the entry if the delete request includes its conntrack zone."""
    cluster.iptables(
        *("-t", "raw", "-A", "PREROUTING", "-p", "udp", "-j", "CT", "--zone", "5"),
    )
    cluster.testbed.connect(
        cluster.testbed.client, cluster.pod(0), PORT, protocol="udp", timeout=0.3
    )

    family = cluster.family.value.lower()
    listed = flows(cluster.testbed.node, "-p", "udp", "--zone", "5", family=family)
    deleted = cluster.delete(cluster.entries())

    assert len(listed) == deleted == 1
    assert cluster.entries() == []


def unacknowledged(cluster: Cluster, *sockets: socket.socket) -> list[socket.socket]:
    """Return the client sockets for which the node reports unacknowledged data."""
    by_key = {(*sock.getsockname()[:2], *sock.getpeername()[:2]): sock for sock in sockets}
    reported = conntrack.unacknowledged(cluster.family, list(by_key))
    return [by_key[key] for key, _ in cluster.testbed.node.call(list, reported)]


def connect(cluster: Cluster) -> socket.socket:
    return cluster.testbed.client.call(socket.create_connection, (cluster.pod(0), PORT))


def test_unacknowledged_data_is_reported_unless_conntrack_missed_packets(cluster: Cluster) -> None:
    """A connection that is picked up midstream gets the same flag as one in a flowtable."""
    cluster.dnat_to_pod(1)  # an unrelated NAT rule, to enable conntrack in the namespace
    with connect(cluster) as picked_up:
        cluster.testbed.node.run(["conntrack", "--flush"])
        picked_up.send(b"who\n")
        picked_up.recv(100)
        with connect(cluster) as idle, connect(cluster) as stalled:
            cluster.iptables("-A", "FORWARD", "-p", "tcp", "-j", "DROP")
            for sock in (picked_up, stalled):
                sock.send(b"who\n")
            assert unacknowledged(cluster, picked_up, idle, stalled) == [stalled]


def test_data_acknowledged_through_a_flowtable_is_not_reported(cluster: Cluster) -> None:
    """Only replies bypass conntrack, so the entry leaves the flowtable with a stale flag."""
    node = cluster.testbed.node
    timeout = "net/netfilter/nf_flowtable_tcp_timeout"
    if node.call(read_int, timeout) is None:
        pytest.skip("this kernel has no flowtables: run `make vm`")
    node.write_sysctl(timeout, 3)
    flowtable = f"flowtable fast {{ hook ingress priority 0; devices = {{ {BRIDGE} }}; }}"
    chain = "chain forward { type filter hook forward priority 0; flow add @fast; }"
    node.run(["nft", f"table inet firewall {{ {flowtable}; {chain}; }}"])

    def is_offloaded() -> bool:
        return any("OFFLOAD" in flow for flow in flows(node, family=cluster.family.value.lower()))

    with connect(cluster) as client:
        for _ in range(3):
            client.send(b"who\n")
            client.recv(100)
        assert is_offloaded()
        until(lambda: not is_offloaded(), min_pause=0.5)
        assert unacknowledged(cluster, client) == []


def test_thousands_of_entries_are_read_and_deleted(namespace: Namespace) -> None:
    """Deleting in batches while the dump is in progress neither skips nor repeats an entry."""
    add_flows(namespace, ("10.96.0.10", 53), ("10.64.0.11", 8080), 5_000)

    def clean() -> list[int]:
        entries = conntrack.connections(Family.V4, "udp")
        return [
            conntrack.delete(Family.V4, batch)
            for batch in itertools.batched(entries, 200, strict=False)
        ]

    assert namespace.call(clean) == [200] * 25
    assert namespace.call(lambda: list(conntrack.connections(Family.V4))) == []


@pytest.mark.parametrize(
    ("destinations", "expected"),
    [
        ([], 0),
        ([("udp", "10.96.0.1", 80), ("tcp", "10.96.0.2", 80)], 0),
        ([("tcp", "10.96.0.1", 80)], 3),
        ([("tcp", "10.96.0.1", 80), ("tcp", "", 80)], 3),
        ([("tcp", "10.96.0.1", port) for port in range(70, 90)], 3),
    ],
)
def test_connections_to_the_given_destinations_are_counted_once(
    testbed: Testbed, destinations: list[tuple[str, str, int]], expected: int
) -> None:
    testbed.serve(protocols=["tcp"])
    testbed.node.run(["iptables-nft-restore"], stdin=RULES)
    client = testbed.start_client(testbed.client, "10.96.0.1", 80, count=3, hold=True)
    assert client.tally().answered == 3

    found = testbed.node.call(lambda: list(conntrack.answered_dnat(Family.V4, destinations)))

    assert len(found) == expected


def test_established_connections_of_all_protocols_are_counted(testbed: Testbed) -> None:
    """Open DNAT connections are reported, but closed, direct and refused connections are not."""
    protocols = [protocol for protocol in ("tcp", "udp", "sctp") if has_protocol(protocol)]
    testbed.serve(protocols=protocols)
    testbed.node.run(["iptables-nft-restore"], stdin=RULES)
    clients = [
        testbed.start_client(testbed.client, "10.96.0.1", 80, count=7, protocol=protocol, hold=True)
        for protocol in protocols
    ]
    for client in clients:
        assert client.tally().answered == 7
    testbed.connect(testbed.client, "10.96.0.1", 80, count=4)  # DNATed, then closed
    testbed.connect(testbed.client, "10.64.0.11", 8080, count=5)  # no DNAT
    testbed.connect(testbed.client, NODE_IPS[0], 81, count=3, timeout=0.3)  # refused

    counts = Counter(
        ((entry.protocol, *entry.destination), (entry.protocol, *entry.endpoint))
        for entry, state, _ in testbed.node.call(lambda: list(conntrack.answered_dnat(Family.V4)))
        if state == "established"
    )

    endpoints = {"tcp": "10.64.0.11", "udp": "10.64.0.12", "sctp": "10.64.0.13"}
    assert counts == {
        ((protocol, "10.96.0.1", 80), (protocol, endpoints[protocol], 8080)): 7
        for protocol in protocols
    }
    assert list(testbed.node.call(lambda: list(conntrack.answered_dnat(Family.V6)))) == []
