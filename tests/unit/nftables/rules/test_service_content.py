"""Tests for the nftables map elements and chains of one Service, against handwritten values.

A verdict map sends each *destination* (an IP and port, or a node port) to a chain that picks an
endpoint. Services with the same endpoint counts usually share that chain. For example,
``tcp-local-2-1`` is for ``externalTrafficPolicy: Local`` with two endpoints, one of them on this
node.

The chain looks up the endpoint in a second map, by destination and by an index called a *slot*.
Slots 0, 1, ... list the endpoints in the whole cluster, and slots 10000, 10001, ... those on this
node.

Some Service ports, such as those with session affinity, get dedicated chains instead. The
``everywhere-*`` chain picks among all endpoints, and ``here-*`` among those on this node.
"""

from typing import Any

import pytest

from agent.nftables.rules.service_content import ServiceContent
from agent.proxy.state.model import Algorithm
from tests.support.nftables.table_updates import TableUpdates
from tests.support.objects import OTHER_NODE, Object, endpoint, endpoint_slice, port, service

LOCAL = endpoint("10.64.1.1")
REMOTE = endpoint("10.64.2.1", OTHER_NODE)
LOCAL_SLOT, REMOTE_SLOT = "10.64.1.1 . 8080", "10.64.2.1 . 8080"
CLUSTER_IP = '10.96.0.1 . tcp . 80 comment "default/a"'
LOAD_BALANCER = '203.0.113.1 . tcp . 80 comment "default/a"'
NODE_PORT = 'tcp . 30080 comment "default/a"'
MARK = "meta mark set meta mark | 0x4000"
ID = "default/a/tcp/"
LOCAL_CHAIN, REMOTE_CHAIN = f"endpoint-{ID}/10.64.1.1/8080", f"endpoint-{ID}/10.64.2.1/8080"


def compile_objects(*objects: Object) -> ServiceContent:
    """Return the elements and chains for one Service, given the Service and its EndpointSlices."""
    table = TableUpdates()
    table.put(*objects)
    (content,) = table.rules.services.values()
    return content


def load_balancer(*endpoints: Object, **spec: Any) -> ServiceContent:
    """Compile the Service ``default/a`` with a cluster IP, a load balancer IP and a node port."""
    ports = [port(node_port=30080)]
    return compile_objects(
        service(
            "a", "10.96.0.1", ports=ports, ingress=["203.0.113.1"], type="LoadBalancer", **spec
        ),
        endpoint_slice("a", *endpoints),
    )


def test_each_destination_of_a_load_balancer_lists_all_endpoints() -> None:
    content = load_balancer(LOCAL, REMOTE)

    assert content.elements == {
        "services": {CLUSTER_IP: "goto tcp-cluster-2", LOAD_BALANCER: "goto tcp-external-2"},
        "node-ports": {NODE_PORT: "goto tcp-node-port-external-2"},
        "tcp-endpoints": {
            "10.96.0.1 . 80 . 0": LOCAL_SLOT,
            "10.96.0.1 . 80 . 1": REMOTE_SLOT,
            "203.0.113.1 . 80 . 0": LOCAL_SLOT,
            "203.0.113.1 . 80 . 1": REMOTE_SLOT,
        },
        "tcp-node-port-endpoints": {"30080 . 0": LOCAL_SLOT, "30080 . 1": REMOTE_SLOT},
    }
    assert ("hairpin", "10.64.1.1 . 10.64.1.1") in content.shared
    assert ("hairpin", "10.64.2.1 . 10.64.2.1") not in content.shared
    assert (content.no_local_internal, content.no_local_external) == (0, 0)


def test_local_policies_list_local_endpoints_in_separate_slots() -> None:
    content = load_balancer(
        LOCAL, REMOTE, internalTrafficPolicy="Local", externalTrafficPolicy="Local"
    )

    assert content.elements["services"] == {
        CLUSTER_IP: "goto tcp-cluster-0-1",
        LOAD_BALANCER: "goto tcp-local-2-1",
    }
    assert content.elements["tcp-endpoints"] == {
        "10.96.0.1 . 80 . 10000": LOCAL_SLOT,
        "203.0.113.1 . 80 . 0": LOCAL_SLOT,
        "203.0.113.1 . 80 . 1": REMOTE_SLOT,
        "203.0.113.1 . 80 . 10000": LOCAL_SLOT,
    }
    assert "unavailable-services" not in content.elements


def test_an_internal_local_policy_does_not_affect_external_destinations() -> None:
    content = load_balancer(LOCAL, REMOTE, internalTrafficPolicy="Local")

    assert content.elements["services"][LOAD_BALANCER] == "goto tcp-external-2"


def test_an_external_local_policy_does_not_affect_the_cluster_ip() -> None:
    content = load_balancer(LOCAL, REMOTE, externalTrafficPolicy="Local")

    assert content.elements["services"][CLUSTER_IP] == "goto tcp-cluster-2"


def test_local_policies_drop_packets_without_a_local_endpoint() -> None:
    content = load_balancer(REMOTE, internalTrafficPolicy="Local", externalTrafficPolicy="Local")

    assert content.elements["services"] == {LOAD_BALANCER: "goto tcp-local-1-0"}
    assert content.elements["unavailable-services"] == {CLUSTER_IP: "drop", LOAD_BALANCER: "drop"}
    assert content.elements["unavailable-node-ports"] == {NODE_PORT: "drop"}
    assert (content.no_local_internal, content.no_local_external) == (1, 1)


def test_all_destinations_reject_packets_without_endpoints() -> None:
    content = load_balancer(sessionAffinity="ClientIP")

    reject = "goto reject-connection"
    assert content.elements == {
        "unavailable-services": {CLUSTER_IP: reject, LOAD_BALANCER: reject},
        "unavailable-node-ports": {NODE_PORT: reject},
    }
    assert (content.no_local_internal, content.no_local_external) == (0, 0)


@pytest.mark.parametrize(
    ("ranges", "allowed"),
    [
        (["10.0.0.0/9", "10.128.0.0/9", "172.16.0.0/12"], "10.0.0.0/8, 172.16.0.0/12"),
        # This range allows the node itself. If the load balancer IP (203.0.113.1) is assigned to
        # the node, the node's connections to it also come from 203.0.113.1, so that is allowed too.
        (["192.0.2.0/24"], "192.0.2.0/24, 203.0.113.1/32"),
    ],
)
def test_source_ranges_drop_all_other_sources(ranges: list[str], allowed: str) -> None:
    content = load_balancer(LOCAL, loadBalancerSourceRanges=ranges)

    assert content.chains == {"source-ranges-default/a": (f"ip saddr != {{ {allowed} }} drop",)}
    assert content.elements["restricted-services"] == {
        LOAD_BALANCER: "goto source-ranges-default/a"
    }


def test_session_affinity_has_chains_for_each_endpoint_and_policy() -> None:
    content = load_balancer(
        LOCAL, REMOTE, sessionAffinity="ClientIP", externalTrafficPolicy="Local"
    )

    assert content.clients == {LOCAL_CHAIN: 10800, REMOTE_CHAIN: 10800}
    assert content.chains[f"everywhere-{ID}"] == (
        f"ip saddr @{LOCAL_CHAIN} counter goto {LOCAL_CHAIN}",
        f"ip saddr @{REMOTE_CHAIN} counter goto {REMOTE_CHAIN}",
        f"numgen random mod 2 0 counter goto {LOCAL_CHAIN}",
        f"counter goto {REMOTE_CHAIN}",
    )
    assert content.chains[f"here-{ID}"] == (
        f"ip saddr @{LOCAL_CHAIN} counter goto {LOCAL_CHAIN}",
        f"counter goto {LOCAL_CHAIN}",
    )
    assert content.chains[f"cluster-{ID}"] == (
        f"ip saddr != 10.64.0.0/16 {MARK}",
        f"goto everywhere-{ID}",
    )
    assert content.chains[f"local-{ID}"] == (
        f"ip saddr 10.64.0.0/16 goto everywhere-{ID}",
        f"fib saddr type local {MARK}",
        f"fib saddr type local goto everywhere-{ID}",
        f"goto here-{ID}",
    )
    assert content.elements == {
        "services": {CLUSTER_IP: f"goto cluster-{ID}", LOAD_BALANCER: f"goto local-{ID}"},
        "node-ports": {NODE_PORT: f"goto local-{ID}"},
    }


def test_session_affinity_follows_an_internal_local_policy() -> None:
    content = load_balancer(LOCAL, sessionAffinity="ClientIP", internalTrafficPolicy="Local")

    assert content.chains[f"cluster-{ID}"][-1] == f"goto here-{ID}"
    assert content.chains[f"external-{ID}"] == (MARK, f"goto everywhere-{ID}")


def test_session_affinity_has_no_jump_to_missing_local_endpoints() -> None:
    content = load_balancer(REMOTE, sessionAffinity="ClientIP", externalTrafficPolicy="Local")

    assert content.chains[f"local-{ID}"][-1] == f"fib saddr type local goto everywhere-{ID}"


@pytest.mark.parametrize(("count", "has_chains"), [(2, False), (3, True)])
def test_a_port_with_over_four_ips_gets_dedicated_chains(count: int, *, has_chains: bool) -> None:
    """The Service also has a cluster IP and a load balancer IP, so 3 external IPs make 5 IPs."""
    content = load_balancer(LOCAL, externalIPs=[f"198.51.100.{n + 1}" for n in range(count)])

    assert bool(content.chains) is has_chains


def test_the_port_name_in_a_comment_is_truncated_to_the_nft_limit() -> None:
    namespace, name = "n" * 60, "s" * 60
    content = compile_objects(
        service(name, "10.96.0.1", namespace=namespace, ports=[port(name="metrics")])
    )

    (key,) = content.elements["unavailable-services"]
    assert key == f'10.96.0.1 . tcp . 80 comment "{namespace}/{name}:metri"'


def test_each_port_without_a_local_endpoint_is_counted() -> None:
    ports = [port(80, name="a", node_port=30080), port(81, name="b", node_port=30081)]
    policies: dict[str, Any] = {"internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"}

    content = compile_objects(
        service("a", "10.96.0.1", ports=ports, type="NodePort", **policies),
        endpoint_slice("a", REMOTE, ports=ports),
    )

    assert (content.no_local_internal, content.no_local_external) == (2, 2)


def test_local_endpoints_keep_their_slots_when_a_port_is_added() -> None:
    table = TableUpdates()
    ports = [port(80, name="a"), port(81, name="b")]
    table.put(
        service("a", "10.96.0.1", ports=ports[:1], internalTrafficPolicy="Local"),
        endpoint_slice("a", endpoint("10.64.1.2"), ports=ports),
    )

    table.put(
        service("a", "10.96.0.1", ports=ports, internalTrafficPolicy="Local"),
        endpoint_slice("a", LOCAL, endpoint("10.64.1.2"), ports=ports),
    )

    (content,) = table.rules.services.values()
    assert content.slots == {
        ("a", "tcp", Algorithm.RANDOM): ((), ("10.64.1.2 . 80", "10.64.1.1 . 80")),
        ("b", "tcp", Algorithm.RANDOM): ((), ("10.64.1.1 . 81", "10.64.1.2 . 81")),
    }


def test_source_hash_has_a_rule_for_each_endpoint() -> None:
    """The jhash seed is the first four bytes of the SHA-256 of the endpoint IP, ``10.64.1.1``."""
    web = service("a", "10.96.0.1")
    web["metadata"]["annotations"] = {"onenth.dev/algorithm": "source-hash"}

    content = compile_objects(web, endpoint_slice("a", REMOTE, LOCAL))

    translation = "counter meta l4proto tcp dnat ip to"
    assert content.elements == {"services": {CLUSTER_IP: f"goto cluster-{ID}/source-hash"}}
    assert content.chains == {
        f"everywhere-{ID}": (
            f"jhash ip saddr mod 2 seed {0xCC1D6169} 0 {translation} 10.64.1.1:8080",
            f"{translation} 10.64.2.1:8080",
        ),
        f"cluster-{ID}/source-hash": (f"ip saddr != 10.64.0.0/16 {MARK}", f"goto everywhere-{ID}"),
    }


@pytest.mark.parametrize(("policy", "has_maps"), [("Cluster", True), ("Local", False)])
def test_round_robin_has_rules_instead_of_maps_under_a_local_policy(
    policy: str, *, has_maps: bool
) -> None:
    ports = [port(node_port=30080)]
    web = service("a", "10.96.0.1", ports=ports, type="NodePort", externalTrafficPolicy=policy)
    web["metadata"]["annotations"] = {"onenth.dev/algorithm": "round-robin"}

    content = compile_objects(web, endpoint_slice("a", REMOTE, LOCAL))

    assert ("map-0-tcp-node-port-endpoints" in content.elements) is has_maps
    assert (f"everywhere-{ID}" in content.chains) is not has_maps
