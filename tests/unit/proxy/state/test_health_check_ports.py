"""Tests for the endpoint counts that health check node ports report to load balancers.

``HealthCheckPortState.services`` maps each Service to ``(port, number of local ready endpoints)``.
"""

from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.health_check_ports import HealthCheckPortState
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint, endpoint_slice, key, service

LOCAL: dict[str, Any] = {
    "type": "LoadBalancer",
    "externalTrafficPolicy": "Local",
    "healthCheckNodePort": 30999,
}


class StoreWithHealthChecks:
    """The agent's cache of Services and slices, and the IPv4 health check state built from it."""

    def __init__(self) -> None:
        self.store = Store(NODE)
        self.ports = HealthCheckPortState()
        self.destinations = Destinations()
        self.is_changed = False

    def update(self) -> StoreWithHealthChecks:
        """Update ``self.ports`` with the Services changed since the last update. Returns self."""
        changes = self.destinations.update(self.store, NodeConfig(Family.V4, NODE))
        self.is_changed = self.ports.update(changes, quarantined=set())
        return self


@pytest.fixture
def cluster() -> StoreWithHealthChecks:
    """Set up one Service with health check node port 30999 and one local ready endpoint."""
    cluster = StoreWithHealthChecks()
    cluster.store.put_service(service(**LOCAL))
    cluster.store.put_slice(endpoint_slice(endpoint("10.0.0.1", node=NODE)))
    return cluster.update()


@pytest.mark.parametrize(
    ("endpoints", "count"),
    [
        ([], 0),
        ([endpoint("10.0.0.1", node="node-b")], 0),
        ([endpoint("10.0.0.1", node=NODE, ready=False, terminating=True)], 0),
        ([endpoint("10.0.0.1", node=NODE), endpoint("10.0.0.2", node=NODE), "10.0.0.3"], 2),
        ([endpoint("10.0.0.1", node=NODE, ready=True, serving=False)], 1),
    ],
)
def test_only_local_ready_endpoints_count(
    cluster: StoreWithHealthChecks, endpoints: list[Any], count: int
) -> None:
    """The port stays open with a count of zero, so that it can report the node as unhealthy."""
    cluster.store.put_slice(endpoint_slice(*endpoints))
    cluster.update()

    assert cluster.ports.services == {key(): (30999, count)}


def test_an_address_with_several_ports_counts_once(cluster: StoreWithHealthChecks) -> None:
    """The count represents pods, not pairs of IP and port."""
    ports = [{"name": "http", "port": 80}, {"name": "alt", "port": 81}]
    spec: dict[str, Any] = LOCAL | {"ports": ports}
    cluster.store.put_service(service(**spec))
    cluster.store.put_slice(endpoint_slice(endpoint("10.0.0.1", node=NODE), ports=ports))
    cluster.update()

    assert cluster.ports.services == {key(): (30999, 1)}


@pytest.mark.parametrize("change", ["deleted", "policy", "type", "no port"])
def test_a_port_closes_when_its_service_no_longer_needs_it(
    cluster: StoreWithHealthChecks, change: str
) -> None:
    other: dict[str, dict[str, Any]] = {
        "policy": {"externalTrafficPolicy": "Cluster"},
        "type": {"type": "NodePort"},
        "no port": {"healthCheckNodePort": 0},
    }
    if change == "deleted":
        cluster.store.delete_service(key())
    else:
        cluster.store.put_service(service(**LOCAL | other[change]))
    cluster.update()

    assert cluster.ports.services == {}


def test_a_changed_port_replaces_the_old_one(cluster: StoreWithHealthChecks) -> None:
    spec: dict[str, Any] = LOCAL | {"healthCheckNodePort": 31000}
    cluster.store.put_service(service(**spec))
    cluster.update()

    assert cluster.ports.services == {key(): (31000, 1)}


def test_changes_are_reported_once(cluster: StoreWithHealthChecks) -> None:
    """``update`` returns True on the first call, then only after a port or a count changes."""
    assert HealthCheckPortState().update((), quarantined=set())
    assert cluster.is_changed
    assert not cluster.update().is_changed
    cluster.store.put_service(service("plain", "10.96.0.2"))
    cluster.update()
    assert not cluster.is_changed
    cluster.store.put_slice(endpoint_slice(endpoint("10.0.0.2", node=NODE)))
    cluster.update()
    assert not cluster.is_changed
    cluster.store.put_slice(endpoint_slice())
    cluster.update()
    assert cluster.is_changed
    cluster.store.put_service(service("plain", "10.96.0.3"))
    cluster.store.put_slice(endpoint_slice(endpoint("10.0.0.1", node=NODE)))
    cluster.update()
    assert cluster.is_changed
