"""Tests for individual Service features, with real packets and a running proxy.

The ``cluster`` fixture runs a test against both iptables backends and nftables mode. ``family`` is
an index into ``(IPv4, IPv6)`` pairs. For each target, ``dial`` returns either
``"<pod name> <source IP that the pod saw>"`` or a failure such as ``"dropped"``.
"""

import time

import pytest

from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS, Testbed
from agent.proxy.cluster.objects import ANNOTATION_SOURCE_RANGES
from tests.support import objects as builders
from tests.support.netns.connections import DialTarget, dial, dial_all
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import OTHER_NODE, endpoint, endpoint_slice, port, service

FAMILIES = pytest.mark.parametrize("family", [0, 1], ids=builders.FAMILIES)
BRIDGE_IPS = ("10.64.0.1", "fd00:10:64::1")
HOST_BITS = (32, 128)
#: Critical values of the chi-square distribution at p = 0.000001, by degrees of freedom.
CHI_SQUARE_LIMITS = {2: 27.631, 3: 30.665}


def cluster_ip(number: int, family: int) -> str:
    return ("10.96.2.", "fd00:96::2:")[family] + str(number)


def balancer_ip(number: int, family: int) -> str:
    return ("203.0.113.", "2001:db8:ba::")[family] + str(number)


def local_endpoints(testbed: Testbed, family: int) -> list[builders.Object]:
    return [endpoint(pod.ips[family]) for pod in testbed.pods]


def chi_square(answers: dict[str, int], total: int, names: list[str]) -> float:
    expected = total / len(names)
    return sum((answers.get(name, 0) - expected) ** 2 / expected for name in names)


def is_evenly_distributed(
    cluster: SmallCluster, address: str, number: int, names: list[str]
) -> bool:
    """Return whether 3,000 connections to port ``number`` spread evenly over the named pods."""
    tally = cluster.testbed.connect(cluster.testbed.client, address, number, count=3000)
    assert (tally.answered, tally.failures) == (3000, {})
    assert set(tally.answers) <= set(names)
    return chi_square(tally.answers, 3000, names) < CHI_SQUARE_LIMITS[len(names) - 1]


@FAMILIES
def test_every_endpoint_gets_its_share(cluster: SmallCluster, family: int) -> None:
    """Connections are spread evenly over the eligible pods, according to a chi-square test.

    A cluster IP uses all four pods. A node port with ``externalTrafficPolicy: Local`` uses only the
    three local ones. With correct rules, each check fails by chance once in a million runs. An
    endpoint that gets 30% of the connections instead of 25% is usually caught.
    """
    testbed = cluster.testbed
    everywhere = [
        *local_endpoints(testbed, family),
        endpoint(testbed.remote_pods[0].ips[family], OTHER_NODE),
    ]
    names = [pod.name for pod in (*testbed.pods, *testbed.remote_pods)]
    ip, ip_local = cluster_ip(1, family), cluster_ip(2, family)
    with cluster.putting(
        service("split", ip),
        endpoint_slice("split", *everywhere),
        service(
            "split-local", ip_local,
            type="NodePort", ports=[port(node_port=31001)], externalTrafficPolicy="Local",
        ),
        endpoint_slice("split-local", *everywhere),
    ):  # fmt: skip
        for address, number, wanted in (
            (ip, 80, names),
            (NODE_IPS[family], 31001, names[:3]),
        ):
            assert is_evenly_distributed(cluster, address, number, wanted)


@FAMILIES
def test_a_pod_reaches_itself_through_its_own_service(cluster: SmallCluster, family: int) -> None:
    """Hairpin traffic is masqueraded to the bridge IP, so that replies return through the node."""
    pod = cluster.testbed.pods[0]
    with cluster.putting(
        service(
            "hairpin", cluster_ip(3, family), type="LoadBalancer",
            ports=[port(node_port=31002)], ingress=[balancer_ip(103, family)],
            externalTrafficPolicy="Local",
        ),
        endpoint_slice("hairpin", endpoint(pod.ips[family])),
    ):  # fmt: skip
        outcomes = dial(
            pod.namespace,
            {
                "cluster": DialTarget(cluster_ip(3, family), 80),
                "balancer": DialTarget(balancer_ip(103, family), 80),
                "node port": DialTarget(NODE_IPS[family], 31002),
            },
        )

    assert outcomes == dict.fromkeys(outcomes, f"pod-1 {BRIDGE_IPS[family]}")
    assert len(outcomes) == 3


def add_sources(testbed: Testbed, family: int) -> list[str]:
    """Give the external client 20 extra IPs to connect from, and return those IPs."""
    prefix = ("192.168.0.", "2001:db8::a")[family]
    sources = [f"{prefix}{number}" for number in range(100, 120)]
    version, bits = ("-4", "-6")[family], (24, 64)[family]
    for source in sources:
        # Keep the default source IP unchanged. For IPv4 the kernel picks the first address, and
        # for IPv6 it avoids deprecated ones (preferred_lft 0).
        options = ["dev", "br0", *(["nodad", "preferred_lft", "0"] if family else [])]
        testbed.client.run(["ip", version, "address", "replace", f"{source}/{bits}", *options])
    return sources


def sticky_service(family: int, seconds: int) -> builders.Object:
    """Return a LoadBalancer Service whose session affinity times out after ``seconds``."""
    return service(
        "sticky", cluster_ip(4, family), type="LoadBalancer", ports=[port(node_port=31003)],
        ingress=[balancer_ip(104, family)], externalTrafficPolicy="Local",
        sessionAffinity="ClientIP",
        sessionAffinityConfig={"clientIP": {"timeoutSeconds": seconds}},
    )  # fmt: skip


def dial_sticky(testbed: Testbed, family: int, sources: list[str]) -> dict[str, str]:
    """Connect from each source IP to the ``sticky`` Service's cluster IP and load balancer IP.

    Returns the responding pods' names, keyed by ``"cluster <source>"`` or ``"balancer <source>"``.
    """
    calls = {
        f"{name} {source}": DialTarget(address, 80, source=source)
        for name, address in (
            ("cluster", cluster_ip(4, family)),
            ("balancer", balancer_ip(104, family)),
        )
        for source in sources
    }
    return {name: outcome.split()[0] for name, outcome in dial(testbed.client, calls).items()}


@FAMILIES
def test_a_client_stays_with_its_endpoint(cluster: SmallCluster, family: int) -> None:
    """Session affinity keeps each source IP on one endpoint for as long as the endpoint is ready.

    A client must reach the same endpoint through the cluster IP and the load balancer IP, even
    though ``externalTrafficPolicy: Local`` gives the load balancer IP separate balancing rules.
    """
    testbed = cluster.testbed
    sources = add_sources(testbed, family)
    objects = (
        sticky_service(family, 60),
        endpoint_slice("sticky", *local_endpoints(testbed, family)),
    )
    with cluster.putting(*objects):
        first = dial_sticky(testbed, family, sources)
        again = [dial_sticky(testbed, family, sources) for _ in range(3)]
        gone = first[f"cluster {sources[0]}"]
        left = [endpoint(pod.ips[family], ready=pod.name != gone) for pod in testbed.pods]
        cluster.put(endpoint_slice("sticky", *left))
        moved = dial_sticky(testbed, family, sources)

    assert set(first.values()) <= {"pod-1", "pod-2", "pod-3"}
    assert len(set(first.values())) > 1  # fails by chance once in 3**19 runs
    assert again == [first] * 3
    assert gone not in moved.values()
    stayed = {name: pod for name, pod in first.items() if pod != gone}
    assert stayed == {name: moved[name] for name in stayed}
    assert all(first[f"cluster {source}"] == first[f"balancer {source}"] for source in sources)


def test_a_shorter_affinity_timeout_applies_from_the_next_connection(cluster: SmallCluster) -> None:
    """Lowering the timeout from 60 seconds to 1 also expires the affinity of existing clients."""
    testbed, family = cluster.testbed, 0
    sources = add_sources(testbed, family)
    objects = (
        sticky_service(family, 60),
        endpoint_slice("sticky", *local_endpoints(testbed, family)),
    )
    with cluster.putting(*objects):
        dial_sticky(testbed, family, sources)
        cluster.put(sticky_service(family, 1))
        first = dial_sticky(testbed, family, sources)
        time.sleep(1.2)  # stay idle, because each connection resets the timeout
        later = dial_sticky(testbed, family, sources)

    assert later != first  # fails by chance once in 3**20 runs


#: The expected result of connecting to a load balancer IP from each source, depending on whether
#: the node's IP is in ``loadBalancerSourceRanges``. "allowed" is an external IP within the ranges,
#: and "client" is one outside them.
RANGES = {
    "node in": {"allowed": "pod-1", "client": "dropped", "pod": "dropped", "node": "pod-1"},
    "node out": {"allowed": "pod-1", "client": "dropped", "pod": "dropped", "node": "dropped"},
}


def range_objects(testbed: Testbed, family: int, allowed: str) -> list[builders.Object]:
    """Return a LoadBalancer Service and its EndpointSlice for each case in ``RANGES``."""
    objects = []
    for number, place in enumerate(RANGES, 105):
        ips = (allowed, NODE_IPS[family]) if place == "node in" else (allowed,)
        objects += [
            service(
                f"ranges-{number}", cluster_ip(number, family), type="LoadBalancer",
                ports=[port(node_port=31000 + number)], ingress=[balancer_ip(number, family)],
                loadBalancerSourceRanges=[f" {ip}/{HOST_BITS[family]} " for ip in ips],
            ),
            endpoint_slice(f"ranges-{number}", endpoint(testbed.pods[0].ips[family])),
        ]  # fmt: skip
    return objects


def range_targets(who: str, family: int, source: str = "") -> dict[str, DialTarget]:
    """Return the load balancer, cluster IP and node port targets for each case in ``RANGES``.

    ``who`` names the source, as in ``RANGES``. The keys look like ``"node in, pod, balancer"``.
    """
    calls = {}
    for number, place in enumerate(RANGES, 105):
        name = f"{place}, {who}, "
        is_dropped = RANGES[place][who] == "dropped"
        calls[name + "balancer"] = DialTarget(
            balancer_ip(number, family), 80, source=source, may_be_dropped=is_dropped
        )
        calls[name + "cluster"] = DialTarget(cluster_ip(number, family), 80, source=source)
        calls[name + "node port"] = DialTarget(NODE_IPS[family], 31000 + number, source=source)
    return calls


@FAMILIES
def test_source_ranges_filter_only_the_load_balancer_address(
    cluster: SmallCluster, family: int
) -> None:
    """``loadBalancerSourceRanges`` doesn't apply to the node port or the cluster IP.

    At the load balancer IP, it applies to every client, including pods and the node itself. That
    remains true if the load balancer IP is assigned to one of the node's interfaces.
    """
    testbed = cluster.testbed
    allowed = add_sources(testbed, family)[0]
    client_calls = range_targets("client", family, CLIENT_IPS[family])
    calls = [
        (testbed.client, range_targets("allowed", family, allowed) | client_calls),
        (testbed.pods[1].namespace, range_targets("pod", family)),
        (testbed.node, range_targets("node", family)),
    ]
    on_node = [f"{balancer_ip(number, family)}/{HOST_BITS[family]}" for number in (105, 106)]
    with cluster.putting(*range_objects(testbed, family, allowed)):
        outcomes = dial_all(calls)
        for address in on_node:
            testbed.node.run(["ip", "address", "add", address, "dev", "lo"])
        with_addresses = dial(testbed.node, range_targets("node", family))
        for address in on_node:
            testbed.node.run(["ip", "address", "del", address, "dev", "lo"])

    expected = {
        f"{place}, {who}, {address}": outcome if address == "balancer" else "pod-1"
        for place, row in RANGES.items()
        for who, outcome in row.items()
        for address in ("balancer", "cluster", "node port")
    }
    assert {name: outcome.split()[0] for name, outcome in outcomes.items()} == expected
    assert {name: outcome.split()[0] for name, outcome in with_addresses.items()} == {
        name: outcome for name, outcome in expected.items() if ", node, " in name
    }


@FAMILIES
def test_the_source_ranges_annotation_filters_clients(cluster: SmallCluster, family: int) -> None:
    testbed = cluster.testbed
    allowed = add_sources(testbed, family)[0]
    objects = range_objects(testbed, family, allowed)
    for obj in objects[::2]:
        ranges = ",".join(obj["spec"].pop("loadBalancerSourceRanges"))
        obj["metadata"]["annotations"] = {ANNOTATION_SOURCE_RANGES: ranges}
    ip = balancer_ip(105, family)
    calls = {
        "allowed": DialTarget(ip, 80, source=allowed),
        "other": DialTarget(ip, 80, source=CLIENT_IPS[family], may_be_dropped=True),
    }
    with cluster.putting(*objects):
        outcomes = dial(testbed.client, calls)

    assert (outcomes["allowed"].split()[0], outcomes["other"]) == ("pod-1", "dropped")


@pytest.mark.usefixtures("counters")
def test_node_port_is_served_on_ipv4_but_not_ipv6_loopback(iptables_cluster: SmallCluster) -> None:
    """A connection to 127.0.0.1 succeeds and is counted in a metric; one to ::1 is refused."""
    cluster = iptables_cluster
    pods = cluster.testbed.pods
    ips = [cluster_ip(7, family) for family in (0, 1)]
    name = "kubeproxy_iptables_localhost_nodeports_accepted_packets_total"
    with cluster.putting(
        service("loopback", *ips, type="NodePort", ports=[port(node_port=31007)]),
        endpoint_slice("loopback", endpoint(pods[0].ips[0]), suffix="4"),
        endpoint_slice("loopback", endpoint(pods[0].ips[1]), suffix="6"),
    ):
        before = cluster.agent.metric(name)
        outcomes = dial(
            cluster.testbed.node,
            {"v4": DialTarget("127.0.0.1", 31007), "v6": DialTarget("::1", 31007)},
        )
        after = cluster.agent.metric(name)

    assert outcomes == {"v4": "pod-1 10.64.0.1", "v6": "refused"}
    assert before is not None
    assert after == before + 1
