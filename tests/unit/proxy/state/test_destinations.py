"""Tests for the index from a connection's destination (before DNAT) to its Service port.

Each entry has three lists of the port's endpoints:

- ``serving``: all endpoints that are ready or serving.
- ``usable``: those that this node would normally send traffic to.
- ``selected``: those that this node actually uses, once the endpoints on unreachable nodes have
  been *ejected* (excluded).

``A`` to ``D`` are endpoint IPs.
"""

from collections.abc import Iterable

import msgspec

from agent.proxy.state.destinations import ejected_of
from agent.proxy.state.model import Endpoint
from tests.support import decoded
from tests.support.destinations import WEB, A, B, C, D, IndexedStore, local


def ips(endpoints: Iterable[Endpoint]) -> list[str]:
    return [endpoint.ip for endpoint in endpoints]


def test_port_is_found_at_each_of_its_addresses() -> None:
    indexed = IndexedStore()
    indexed.put(
        A,
        type="LoadBalancer",
        node_port=30080,
        externalIPs=["198.51.100.1"],
        ingress=["203.0.113.1"],
    )
    index = indexed.destinations
    index.node_ips = frozenset({"192.0.2.10"})
    (destination,) = index.of_service(WEB)
    for ip in ("10.96.0.1", "198.51.100.1", "203.0.113.1"):
        assert index.at("tcp", (ip, 80)) is destination
    assert index.at("tcp", ("192.0.2.10", 30080)) is destination
    assert index.at("tcp", ("192.0.2.11", 30080)) is None
    assert index.at("tcp", ("10.96.0.1", 81)) is None
    assert index.at("udp", ("10.96.0.1", 80)) is None


def test_update_returns_only_changes_and_removes_old_addresses() -> None:
    indexed = IndexedStore()
    index = indexed.destinations
    (created,) = indexed.put(A).changes
    assert (created.service, created.before) == (WEB, ())
    assert not indexed.sync().changes

    (moved,) = indexed.put(A, ip="10.96.0.2").changes
    assert moved.before == created.after
    assert index.at("tcp", ("10.96.0.1", 80)) is None
    indexed.put(B, ip="10.96.0.2")
    assert index.at("tcp", ("10.96.0.2", 80)) is index.of_service(WEB)[0]

    (deleted,) = indexed.delete().changes
    assert deleted.after == index.of_service(WEB) == ()
    assert index.at("tcp", ("10.96.0.2", 80)) is None
    assert list(index) == []


def test_endpoints_are_grouped_into_serving_usable_and_selected() -> None:
    indexed = IndexedStore()
    draining = decoded.endpoint(C, ready=False, serving=True, terminating=True)
    indexed.put(A, B, draining, decoded.endpoint(D, ready=False, serving=False))
    indexed.eject([A])
    (destination,) = indexed.destinations
    assert ips(destination.serving) == [A, B, C]
    assert ips(destination.usable) == [A, B]
    assert ips(destination.selected) == [B]
    assert destination.choices == 2
    assert ejected_of(indexed.destinations) == {A}
    assert destination.selects((B, 8080))
    assert not destination.selects((B, 8081))
    assert not destination.selects((A, 8080))


def test_endpoint_lookup_distinguishes_ips_with_a_common_string_prefix() -> None:
    indexed = IndexedStore()
    present = [f"10.0.0.{number}" for number in (1, 100, 11, 2, 20)]
    indexed.put(*present)
    (destination,) = indexed.destinations
    for ip in (*present, "10.0.0.10", "10.0.0.3", "9.0.0.1"):
        assert destination.selects((ip, 8080)) == (ip in present)
        assert bool(destination.serving_endpoint(ip)) == (ip in present)


def test_choices_respect_the_internal_traffic_policy() -> None:
    """``choices`` is the number of endpoints that a connection to the cluster IP can be sent to.

    With a Local internal policy, only this node's endpoints count. Remote endpoints remain
    ``usable``, because the node port can still send traffic to them.
    """
    indexed = IndexedStore()
    indexed.put(local(A), B, C, type="NodePort", node_port=30080, internalTrafficPolicy="Local")
    (destination,) = indexed.destinations
    assert (destination.choices, ips(destination.usable)) == (1, [A, B, C])


def test_changing_the_node_zone_reselects_endpoints() -> None:
    indexed = IndexedStore()
    zones = {A: "a", B: "b", C: "b"}
    indexed.put(*(decoded.endpoint(ip, hints=decoded.hints(zones=[z])) for ip, z in zones.items()))
    indexed.node = msgspec.structs.replace(indexed.node, zone="b")
    (change,) = indexed.eject([]).changes
    assert ips(change.after[0].usable) == [B, C]
    assert ips(change.after[0].serving) == [A, B, C]
    assert not indexed.sync().changes
    (change,) = indexed.eject([B]).changes
    assert ips(change.after[0].selected) == [C]
