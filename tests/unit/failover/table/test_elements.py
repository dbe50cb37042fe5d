"""Tests for computing the set and map elements of the ``onenth-failover`` nftables table.

An element is a ``(set name, fields)`` pair. A *destination* is a Service IP and port, or a node
port. Each destination has a *failover level*: at ``retry``, failed TCP handshakes are retried, and
at ``eject``, endpoints on unreachable nodes are also taken out of use. Sets such as ``retry-tcp``
list the destinations that a level applies to.

A destination has up to five *alternates*: endpoints to which the table can DNAT a retransmitted
SYN, bypassing normal load balancing. Each is stored in its own *slot*, one of the maps
``alternate-0`` to ``alternate-4``.

``IndexedStore.put`` creates a Service at 10.96.0.1:80 with target port 8080. A, B and C are
endpoint IPs.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest
from msgspec.structs import replace

from agent.addresses import Family
from agent.failover.table.elements import (
    add_commands,
    all_elements,
    service_elements,
    stale_alternates,
)
from agent.failover.table.sets import (
    ALTERNATE_MAPS,
    ALTERNATES,
    CLUSTER_IPS,
    DNS_ENDPOINTS,
    Element,
)
from agent.proxy.config.click_options import default_config
from agent.proxy.config.settings import node_settings
from agent.proxy.state.destinations import Destinations, PortEndpoints
from agent.proxy.state.model import Algorithm, FailoverLevel
from agent.proxy.state.node import KernelFacts, NodeInfo, node_config
from tests.support import decoded
from tests.support.destinations import A, B, C, IndexedStore, local

MANY_IPS = [f"10.1.1.{number}" for number in range(1, 101)]
RETRY = FailoverLevel.RETRY
EJECT = FailoverLevel.EJECT
STICKY: dict[str, Any] = {"sessionAffinity": "ClientIP"}


def elements_at(
    destinations: Destinations, level: FailoverLevel, current: Iterable[Element] = ()
) -> set[Element]:
    """Set the node's ``failover`` setting to ``level``, and return all elements."""
    destinations.node = replace(destinations.node, failover=level)
    return all_elements(destinations, current)


def elements(level: FailoverLevel, *endpoints: Any, **service: Any) -> set[Element]:
    """Create one Service and return its elements at ``level``, except for alternates and IPs."""
    written = elements_at(IndexedStore().put(*endpoints, **service).destinations, level)
    return {element for element in written if element[0] not in {*ALTERNATE_MAPS, CLUSTER_IPS}}


def alternates(written: Iterable[Element], ip: str = "10.96.0.1") -> dict[str, object]:
    """Map each slot name, such as ``alternate-0``, to its endpoint IP for the Service IP ``ip``."""
    return {name: fields[2] for name, fields in written if name in ALTERNATES and fields[0] == ip}


@pytest.mark.parametrize(
    ("level", "service", "sets"),
    [
        (RETRY, {}, ["retry-tcp"]),
        (RETRY, {"failover": "eject"}, ["retry-tcp"]),
        (RETRY, {"failover": "full"}, ["retry-tcp"]),
        (RETRY, {"failover": "none"}, []),
        (RETRY, {"protocol": "UDP"}, []),
        (EJECT, {}, ["retry-tcp", "eject-tcp"]),
        (EJECT, {"failover": "retry"}, ["retry-tcp"]),
        (EJECT, {"protocol": "UDP"}, ["eject-udp"]),
        (EJECT, {"protocol": "SCTP"}, []),
    ],
)
def test_set_membership_depends_on_the_failover_level_and_protocol(
    level: FailoverLevel, service: dict[str, str], sets: list[str]
) -> None:
    assert elements(level, A, B, **service) == {(name, ("10.96.0.1", 80)) for name in sets}


@pytest.mark.parametrize("algorithm", list(Algorithm))
@pytest.mark.parametrize(
    ("level", "annotation"),
    [(RETRY, ""), (RETRY, "full"), (EJECT, ""), (EJECT, "retry"), (FailoverLevel.FULL, "eject")],
)
def test_sticky_service_has_no_failover_below_full(
    level: FailoverLevel, annotation: str, algorithm: Algorithm
) -> None:
    indexed = IndexedStore()
    indexed.node = replace(indexed.node, failover=level)
    indexed.put(A, B, type="NodePort", node_port=30080, failover=annotation, **STICKY)
    (destination,) = indexed.destinations
    destination = replace(destination, port=replace(destination.port, algorithm=algorithm))
    written = service_elements([destination], {}, index=indexed.destinations)
    assert written == {("cluster-ips", ("10.96.0.1",))}


def test_raised_sticky_service_has_the_same_elements_as_on_a_node_at_full() -> None:
    raised = elements_at(IndexedStore().put(A, B, failover="full", **STICKY).destinations, EJECT)
    plain = IndexedStore().put(A, B, **STICKY).destinations
    assert raised == elements_at(plain, FailoverLevel.FULL) != set()


@pytest.mark.parametrize("change", [STICKY, {"failover": "none"}])
def test_alternates_are_stale_as_soon_as_a_service_loses_its_retries(
    change: dict[str, Any],
) -> None:
    indexed = IndexedStore()
    written = elements_at(indexed.put(A, B).destinations, EJECT)
    stale = stale_alternates(written, indexed.put(A, B, **change).destinations, indexed.node)
    assert alternates(stale) == alternates(written) != {}


def test_destination_needs_two_usable_endpoints_to_get_retries() -> None:
    service = {"type": "LoadBalancer", "node_port": 30080, "ingress": ["203.0.113.1"]}
    external = {("retry-tcp", ("203.0.113.1", 80)), ("retry-tcp-node-ports", (30080,))}
    assert elements(RETRY, A, **service) == set()
    assert elements(RETRY, A, B, **service) == {("retry-tcp", ("10.96.0.1", 80)), *external}
    assert elements(RETRY, local(A), B, internalTrafficPolicy="Local", **service) == external


def test_ejection_removes_the_alternate_but_keeps_failover_enabled() -> None:
    indexed = IndexedStore()
    before = elements_at(indexed.put(A, B).destinations, EJECT)
    after = elements_at(indexed.eject([A]).destinations, EJECT, before)
    assert after - before == {("ejected", ("10.96.0.1", A))}
    assert [fields for _, fields in before - after] == [("10.96.0.1", 80, A)]


def test_unready_endpoint_is_not_an_alternate() -> None:
    event = IndexedStore().put(A, B, decoded.endpoint(C, ready=False))
    assert sorted(map(str, alternates(elements_at(event.destinations, RETRY)).values())) == [A, B]


def test_local_traffic_policy_limits_external_destinations_to_local_alternates() -> None:
    service: dict[str, Any] = {
        "type": "LoadBalancer",
        "node_port": 30080,
        "ingress": ["203.0.113.1"],
    }
    event = IndexedStore().put(local(A), B, externalTrafficPolicy="Local", **service)
    written = elements_at(event.destinations, RETRY)
    assert set(alternates(written).values()) == {A, B}
    assert set(alternates(written, "203.0.113.1").values()) == {A}
    assert ("alternate-0-node-ports", (30080, A)) in written


@pytest.mark.parametrize("field", ["externalIPs", "ingress"])
def test_cluster_ip_keeps_its_alternates_if_it_is_also_an_external_address(field: str) -> None:
    """An IP with two roles must not get two different lists of alternates.

    The kernel would reject the conflicting map keys, and all Services would lose failover.
    """
    service: dict[str, Any] = {"type": "LoadBalancer", field: ["10.96.0.1"]}
    event = IndexedStore().put(local(A), local(B), C, internalTrafficPolicy="Local", **service)
    written = elements_at(event.destinations, RETRY)
    assert sorted(fields[2] for name, fields in written if name in ALTERNATES) == [A, B]


def test_node_port_has_no_elements_while_another_service_uses_that_port_on_a_node_ip() -> None:
    """A node port gets no failover while another Service owns that port on the node's IP.

    Here, the Service "old" has the node's IP as its load balancer IP, and wins the conflict over
    port 30080. If the node port kept its elements, connections refused by "old" would be retried on
    the NodePort Service's endpoints.
    """
    indexed = IndexedStore()
    indexed.store.set_node_ips(Family.V4, ["192.0.2.10"])
    event = indexed.put(A, B, type="NodePort", node_port=30080)
    alone = elements_at(event.destinations, RETRY)
    older: dict[str, Any] = {"ingress": ["192.0.2.10"], "created": "2001-01-01T00:00:00Z"}
    indexed.store.put_service(decoded.service("old", "10.96.0.2", ports=[{"port": 30080}], **older))
    shared = elements_at(indexed.sync().destinations, RETRY)
    assert {fields[0] for _, fields in alone} == {"10.96.0.1", 30080}
    for_counting = {"no-endpoints-tcp", "external-tcp", "cluster-ips"}
    assert {fields[0] for name, fields in shared if name not in for_counting} == {"10.96.0.1"}
    assert elements_at(indexed.delete("old").destinations, RETRY) == alone


@pytest.mark.parametrize(("mode", "is_listed"), [("iptables", True), ("nftables", False)])
def test_only_iptables_mode_lists_external_addresses(mode: str, *, is_listed: bool) -> None:
    indexed = IndexedStore()
    settings = node_settings(default_config().with_mode(mode))
    indexed.node = node_config(Family.V4, settings, NodeInfo(), KernelFacts())
    written = all_elements(indexed.put(type="LoadBalancer", ingress=["203.0.113.1"]).destinations)
    assert ("no-endpoints-tcp", ("203.0.113.1", 80)) in written
    assert (("external-tcp", ("203.0.113.1", 80)) in written) is is_listed


def test_five_alternates_keep_their_slots_until_they_are_removed() -> None:
    indexed = IndexedStore()
    first = elements_at(indexed.put(*MANY_IPS[:50]).destinations, RETRY)
    assert len(set(alternates(first).values())) == 5
    assert elements_at(indexed.put(*MANY_IPS).destinations, RETRY, first) == first
    remaining = [ip for ip in MANY_IPS if ip != alternates(first)["alternate-2"]]
    second = elements_at(indexed.put(*remaining).destinations, RETRY, first)
    assert [name for name, _ in first ^ second] == ["alternate-2", "alternate-2"]
    assert len(set(alternates(second).values())) == 5


def test_nodes_choose_different_alternates() -> None:
    destinations = IndexedStore().put(*MANY_IPS).destinations
    chosen: Counter[object] = Counter()
    for number in range(200):
        destinations.node = replace(destinations.node, name=f"node-{number}")
        chosen.update(alternates(elements_at(destinations, RETRY)).values())
    assert max(chosen.values()) < 25  # the mean is 200 nodes * 5 slots / 100 endpoints = 10


def test_alternates_are_replaced_when_the_target_port_changes() -> None:
    former: set[Element] = {
        ("alternate-port", ("10.96.0.1", 80, 1)),
        ("alternate-4", ("10.96.0.1", 80, A)),
    }
    written = elements_at(IndexedStore().put(A, B).destinations, RETRY, former)
    assert ("alternate-port", ("10.96.0.1", 80, 8080)) in written
    assert not written & former


def test_elements_are_rendered_as_sorted_nft_commands() -> None:
    to_render: list[Element] = [
        ("retry-tcp", ("fd00::1", 80)),
        ("node-ips", ("fd00::2",)),
        ("alternate-0", ("fd00::1", 80, "fd00::3")),
    ]
    assert add_commands(Family.V6, to_render).splitlines() == [
        "add element ip6 onenth-failover alternate-0 { fd00::1 . 80 : fd00::3 }",
        "add element ip6 onenth-failover node-ips { fd00::2 }",
        "add element ip6 onenth-failover retry-tcp { fd00::1 . 80 }",
    ]


def dns_ports(*endpoints: str, **service: Any) -> list[PortEndpoints]:
    """Return the TCP and the UDP port 53 of a Service."""
    ports = []
    for protocol in ("TCP", "UDP"):
        (destination,) = IndexedStore().put(*endpoints, protocol=protocol, **service).destinations
        ports.append(replace(destination, port=replace(destination.port, port=53)))
    return ports


def dns_endpoints(ports: list[PortEndpoints]) -> set[Element]:
    index = Destinations()
    index.node = replace(index.node, failover=EJECT)
    return {each for each in service_elements(ports, {}, index=index) if each[0] == DNS_ENDPOINTS}


def test_dns_endpoints_include_those_that_are_not_alternates() -> None:
    expected = {(DNS_ENDPOINTS, ("10.96.0.1", 53, ip)) for ip in MANY_IPS}
    assert dns_endpoints(dns_ports(*MANY_IPS)) == expected


@pytest.mark.parametrize(
    "ports",
    [
        pytest.param(dns_ports(A), id="one endpoint"),
        pytest.param(dns_ports(A, B)[1:], id="no TCP port"),
        pytest.param([dns_ports(A, B, C)[0], dns_ports(A, B)[1]], id="other TCP endpoints"),
        pytest.param([dns_ports(A, B, target_port=1)[0], dns_ports(A, B)[1]], id="other TCP port"),
        pytest.param(dns_ports(A, B, failover="retry"), id="level retry"),
        pytest.param(dns_ports(A, B, failover="full", **STICKY), id="session affinity"),
    ],
)
def test_dns_endpoints_are_stale_once_they_cannot_be_skipped(ports: list[PortEndpoints]) -> None:
    written = dns_endpoints(dns_ports(A, B))
    node = replace(Destinations().node, failover=EJECT)
    assert stale_alternates(written, ports, node) == written != dns_endpoints(ports) == set()


def test_only_the_removed_dns_endpoint_is_stale() -> None:
    node = replace(Destinations().node, failover=EJECT)
    stale = stale_alternates(dns_endpoints(dns_ports(A, B, C)), dns_ports(A, B), node)
    assert stale == {(DNS_ENDPOINTS, ("10.96.0.1", 53, C))}
