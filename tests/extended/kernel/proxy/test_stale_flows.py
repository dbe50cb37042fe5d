"""Test that the agent deletes stale conntrack entries, using real traffic.

NAT rules only apply to a flow's first packet. A UDP client that keeps sending from one socket
therefore stays on its old endpoint until the agent deletes the flow's conntrack entry.

``family`` is 0 for IPv4 and 1 for IPv6. The helpers derive a Service's IPs and node port from a
``number`` argument, which lets tests that share a cluster use different addresses.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence

import pytest

from agent.diagnostics.testbed.namespaces import LoadClient
from agent.diagnostics.testbed.testbed import NODE_IPS
from tests.support import objects
from tests.support.netns.connections import DialTarget, dial
from tests.support.netns.running import BACKENDS, add_flows, flows
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import TARGET, endpoint, port, service
from tests.support.wait import until

FAMILIES = pytest.mark.parametrize("family", [0, 1], ids=objects.FAMILIES)
DELETED_ENTRIES_METRIC = "kubeproxy_conntrack_reconciler_deleted_entries_total"


@pytest.fixture(params=BACKENDS[:1])
def cluster(
    request: pytest.FixtureRequest, clusters: Callable[[str, str], SmallCluster]
) -> SmallCluster:
    """Return the shared iptables-nft cluster. Conntrack cleanup is the same for every backend."""
    return clusters(request.param, "flat")


def ip(kind: str, number: int, family: int) -> str:
    """Return a Service's cluster IP, load balancer IP or external IP, depending on ``kind``."""
    prefixes = {
        "cluster": ("10.96.3.", "fd00:96::3:"),
        "balancer": ("203.0.113.", "2001:db8:ba::"),
        "external": ("198.51.100.", "2001:db8:e::"),
    }
    return f"{prefixes[kind][family]}{200 + number}"


def udp_service(
    name: str, number: int, family: int, ports: Sequence[objects.Object] = ()
) -> objects.Object:
    """Build a LoadBalancer Service with an external IP. The default port is 53/UDP."""
    return service(
        name, ip("cluster", number, family), type="LoadBalancer",
        ports=ports or [port(53, protocol="UDP", node_port=31100 + number)],
        ingress=[ip("balancer", number, family)],
        externalIPs=[ip("external", number, family)],
    )  # fmt: skip


def udp_slice(
    cluster: SmallCluster, name: str, family: int, *pods: int, target: int = TARGET
) -> objects.Object:
    """Build an EndpointSlice from testbed pod numbers, where 1 means ``pod-1``."""
    return objects.endpoint_slice(
        name,
        *(endpoint(cluster.testbed.pods[pod - 1].ips[family]) for pod in pods),
        ports=[{"name": "", "port": target, "protocol": "UDP"}],
        family=objects.FAMILIES[family],
    )


def destinations(number: int, family: int) -> dict[str, tuple[str, int]]:
    """Return the ``(IP, port)`` of a Service's three IPs and its node port, keyed by kind."""
    kinds = {kind: (ip(kind, number, family), 53) for kind in ("cluster", "balancer", "external")}
    return kinds | {"node port": (NODE_IPS[family], 31100 + number)}


@contextlib.contextmanager
def senders(
    cluster: SmallCluster, targets: dict[str, tuple[str, int]], **options: float
) -> Iterator[dict[str, LoadClient]]:
    """Yield an external UDP client per destination, once each has sent its first packet."""
    with contextlib.ExitStack() as stack:
        clients = {
            name: stack.enter_context(
                cluster.testbed.start_client(
                    cluster.testbed.client, address, to, protocol="udp", hold=True, **options
                )
            )
            for name, (address, to) in targets.items()
        }
        for client in clients.values():
            client.tally()
        yield clients


def replying_pod(client: LoadClient) -> str:
    """Send a packet on the client's open socket. Return the replying pod's name, or "" if none."""
    return "".join(client.ask().answers)


def replying_pods(clients: dict[str, LoadClient]) -> dict[str, str]:
    return {name: replying_pod(client) for name, client in clients.items()}


def replies_match(clients: dict[str, LoadClient], wanted: dict[str, str]) -> bool:
    return replying_pods(clients) == wanted


@FAMILIES
def test_flows_follow_the_endpoints_on_every_service_address(
    cluster: SmallCluster, family: int
) -> None:
    """UDP clients keep sending while the endpoint changes from pod-1 to pod-2, none, and pod-3.

    Packets sent while there is no endpoint get no reply. Those packets must not leave behind a
    conntrack entry without DNAT, which would keep the client from reaching pod-3.
    """
    name = f"moving-{family}"
    everywhere = dict.fromkeys(destinations(1, family))
    with (
        cluster.putting(udp_service(name, 1, family), udp_slice(cluster, name, family, 1)),
        senders(cluster, destinations(1, family)) as clients,
    ):
        assert replying_pods(clients) == dict.fromkeys(everywhere, "pod-1")
        for pods, answer in (((2,), "pod-2"), ((), ""), ((3,), "pod-3")):
            cluster.put(udp_slice(cluster, name, family, *pods))
            wanted = dict.fromkeys(everywhere, answer)
            until(functools.partial(replies_match, clients, wanted), what=cluster.agent.recent_log)


@pytest.mark.parametrize("family", [0, 1], ids=objects.FAMILIES)
def test_flows_to_remaining_endpoints_are_kept(cluster: SmallCluster, family: int) -> None:
    """Of 60 flows to three endpoints, only those to the removed endpoint move.

    Adding the endpoint back moves none.
    """
    name = f"some-{family}"
    address = ip("cluster", 2, family)
    with (
        cluster.putting(udp_service(name, 2, family), udp_slice(cluster, name, family, 1, 2, 3)),
        cluster.testbed.start_client(
            cluster.testbed.client, address, 53, protocol="udp", hold=True, count=60, each=True
        ) as client,
    ):
        client.tally()
        before = pods_by_socket(client)
        cluster.put(udp_slice(cluster, name, family, 1, 2))
        until(lambda: "pod-3" not in pods_by_socket(client))
        after = pods_by_socket(client)
        cluster.put(udp_slice(cluster, name, family, 1, 2, 3))
        settled = pods_by_socket(client)

    assert set(before) == {"pod-1", "pod-2", "pod-3"}
    moved = [was for was, now in zip(before, after, strict=True) if was != now]
    assert moved == ["pod-3"] * before.count("pod-3")
    assert settled == after


@FAMILIES
def test_tcp_entry_from_before_the_service_existed_is_deleted(
    cluster: SmallCluster, family: int
) -> None:
    """A SYN sent before the Service has rules leaves a conntrack entry without DNAT.

    Unless it is deleted, the entry blocks connections from that source port for two minutes.
    """
    testbed, address = cluster.testbed, ip("balancer", 12, family)
    source_port = 20_000 + family  # below the ephemeral ports, which other tests leave in TIME_WAIT
    connect = functools.partial(
        testbed.connect, testbed.client, address, 80, source_port=source_port
    )
    entries = functools.partial(
        flows, testbed.node, "--orig-dst", address, family=objects.FAMILIES[family].lower()
    )
    name = f"late-{family}"
    late = service(name, ip("cluster", 12, family), type="LoadBalancer", ingress=[address])
    slices = objects.endpoint_slice(name, endpoint(testbed.pods[0].ips[family]))

    # Conntrack is inactive until there is a DNAT rule. settle() adds a dummy Service that has one.
    cluster.settle()
    assert connect(timeout=0.3).answers == {}
    assert entries()
    with cluster.putting(late, slices):
        until(lambda: not entries(), what=cluster.agent.recent_log)
        assert connect().answers == {"pod-1": 1}


def test_thousands_of_stale_flows_are_deleted_during_service_churn(cluster: SmallCluster) -> None:
    """All 20,000 flows to a removed endpoint are deleted, and 1,000 to another are kept."""
    address = ip("cluster", 10, 0)  # unique to this test, as other tests leave flows behind
    pods = [pod.ips[0] for pod in cluster.testbed.pods]
    labels = {"ip_family": "IPv4"}
    with cluster.putting(
        udp_service("busy", 10, 0), udp_slice(cluster, "busy", 0, 1, 2),
        udp_service("other", 11, 0), udp_slice(cluster, "other", 0, 1),
    ):  # fmt: skip
        add_flows(cluster.testbed.node, (address, 53), (pods[0], TARGET), 20_000)
        kept_ip = ip("balancer", 10, 0)
        add_flows(cluster.testbed.node, (kept_ip, 53), (pods[1], TARGET), 1_000)
        before = cluster.agent.metric(DELETED_ENTRIES_METRIC, **labels) or 0
        cluster.api.put(udp_slice(cluster, "busy", 0, 2))
        turns = itertools.cycle([2, 3])

        def all_deleted() -> bool:
            cluster.api.put(udp_slice(cluster, "other", 0, next(turns)))
            return (cluster.agent.metric(DELETED_ENTRIES_METRIC, **labels) or 0) >= before + 20_000

        until(all_deleted, what=cluster.agent.recent_log)
        # The metric may reach its target early, because it also counts deletions of earlier
        # tests' flows. So check the conntrack table too.
        until(lambda: not flows(cluster.testbed.node, "-p", "udp", "--orig-dst", address))
        assert len(flows(cluster.testbed.node, "-p", "udp", "--orig-dst", kept_ip)) == 1_000


def pods_by_socket(client: LoadClient) -> list[str]:
    """Send a packet on each of the client's sockets, and return the replying pods in order."""
    return list(client.ask().each)


@FAMILIES
def test_a_node_port_is_not_confused_with_a_service_port(
    cluster: SmallCluster, family: int
) -> None:
    """Changing one Service must not delete the flows of another that uses the same port number.

    Service ``a`` uses 31103 as its node port, and Service ``b`` uses 31103 on its cluster IP.
    """
    a, b = f"a-{family}", f"b-{family}"
    number = 31103
    b_service = service(b, ip("cluster", 4, family), ports=[port(number, protocol="UDP")])
    targets = {"a": (NODE_IPS[family], number), "b": (ip("cluster", 4, family), number)}
    with cluster.putting(
        udp_service(a, 3, family), udp_slice(cluster, a, family, 1),
        b_service, udp_slice(cluster, b, family, 3),
    ), senders(cluster, targets) as clients:  # fmt: skip
        first = replying_pods(clients)
        entries = conntrack_ids(cluster, ip("cluster", 4, family), number)
        cluster.put(udp_slice(cluster, a, family, 2))
        until(lambda: replying_pod(clients["a"]) == "pod-2")
        survived = conntrack_ids(cluster, ip("cluster", 4, family), number)
        cluster.put(udp_service(a, 3, family, ports=[port(54, protocol="UDP", node_port=31104)]))
        replying_pod(clients["a"])
        last = replying_pod(clients["b"])

    assert first == {"a": "pod-1", "b": "pod-3"}
    assert entries == survived != []
    assert last == "pod-3"


def conntrack_ids(cluster: SmallCluster, address: str, number: int) -> list[str]:
    """Return the IDs of the UDP conntrack entries with the given original destination."""
    family = "ipv6" if ":" in address else "ipv4"
    listed = cluster.testbed.node.run(
        [
            "conntrack",
            "-L",
            "-f",
            family,
            "-p",
            "udp",
            "-d",
            address,
            "--dport",
            str(number),
            "-o",
            "id",
        ]
    ).stdout
    return [word for line in listed.splitlines() for word in line.split() if word.startswith("id=")]


@FAMILIES
def test_a_changed_target_port_moves_flows(cluster: SmallCluster, family: int) -> None:
    """The pod stays the same, but the target port changes from a closed port to an open one."""
    name = f"port-{family}"
    address = ip("cluster", 5, family)
    with (
        cluster.putting(
            udp_service(name, 5, family), udp_slice(cluster, name, family, 1, target=9)
        ),
        senders(cluster, {"it": (address, 53)}) as clients,
    ):
        responder = replying_pod(clients["it"])
        cluster.put(udp_slice(cluster, name, family, 1))
        until(lambda: replying_pod(clients["it"]) == "pod-1")

    assert responder == ""


@FAMILIES
def test_changing_the_service_port_deletes_its_flows(cluster: SmallCluster, family: int) -> None:
    """After the Service moves from port 53 to 54, an existing flow to port 53 gets no replies."""
    name = f"renumbered-{family}"
    address = ip("cluster", 9, family)
    with (
        cluster.putting(udp_service(name, 9, family), udp_slice(cluster, name, family, 1)),
        senders(cluster, {"old": (address, 53)}, timeout=1) as clients,
    ):
        until(lambda: replying_pod(clients["old"]) == "pod-1")
        cluster.put(udp_service(name, 9, family, ports=[port(54, protocol="UDP")]))
        until(lambda: replying_pod(clients["old"]) == "", what=cluster.agent.recent_log)
        fresh = dial(cluster.testbed.client, {"new": DialTarget(address, 54, "udp")})[
            "new"
        ].split()[0]

    assert fresh == "pod-1"


def test_tcp_connections_to_a_removed_endpoint_are_kept(cluster: SmallCluster) -> None:
    """Established connections stay on the removed endpoint; new ones go to its replacement."""
    pods = [endpoint(pod.ips[0]) for pod in cluster.testbed.pods]
    address = ip("cluster", 6, 0)
    with (
        cluster.putting(
            service("tcp", address), objects.endpoint_slice("tcp", pods[0]),
            udp_service("beside", 7, 0), udp_slice(cluster, "beside", 0, 1),
        ),
        cluster.testbed.start_client(cluster.testbed.client, address, 80, count=5, hold=True) as
        tcp_client,
    ):  # fmt: skip
        tcp_client.tally()
        udp_ip = ip("cluster", 7, 0)
        add_flows(cluster.testbed.node, (udp_ip, 53), (cluster.testbed.pods[0].ips[0], TARGET), 1)
        cluster.put(objects.endpoint_slice("tcp", pods[1]), udp_slice(cluster, "beside", 0, 2))
        # Once the stale UDP entry is gone, we know that the agent's conntrack cleanup has run.
        until(lambda: not conntrack_ids(cluster, udp_ip, 53))
        answers = tcp_client.ask().answers
        fresh = cluster.testbed.connect(cluster.testbed.client, address, 80, count=5).answers

    assert answers == {"pod-1": 5}
    assert fresh == {"pod-2": 5}


def test_a_restart_with_nothing_changed_deletes_no_flow(cluster: SmallCluster) -> None:
    """At startup, the agent checks the existing flows against the current endpoints.

    The test restarts the agent twice. The first time, nothing changes, so every flow is kept. The
    second time, the endpoint is replaced while the agent is down. The old endpoint's flows must be
    deleted even though the agent never saw a watch event.
    """
    name = "restarted"
    labels = {"ip_family": "IPv4"}
    with (
        cluster.putting(udp_service(name, 8, 0), udp_slice(cluster, name, 0, 1)),
        senders(cluster, destinations(8, 0)) as clients,
    ):
        replying_pods(clients)
        ids = {kind: conntrack_ids(cluster, *target) for kind, target in destinations(8, 0).items()}
        cluster.agent.stop()
        cluster.agent.start()
        cluster.settle()
        until(lambda: (cluster.agent.metric(f"{CLEANUP_DURATION_METRIC}_count", **labels) or 0) > 0)
        deleted = cluster.agent.metric(DELETED_ENTRIES_METRIC, **labels)
        same = {
            kind: conntrack_ids(cluster, *target) for kind, target in destinations(8, 0).items()
        }
        cluster.agent.stop()
        cluster.api.put(udp_slice(cluster, name, 0, 2))
        cluster.agent.start()
        until(lambda: replying_pods(clients) == dict.fromkeys(clients, "pod-2"))

    assert deleted == 0
    assert all(ids.values())
    assert same == ids


CLEANUP_DURATION_METRIC = "kubeproxy_conntrack_reconciler_sync_duration_seconds"
