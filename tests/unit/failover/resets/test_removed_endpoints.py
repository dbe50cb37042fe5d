"""Tests for remembering which node a removed endpoint ran on."""

from typing import Any

import pytest

from agent.addresses import Family
from agent.failover.ejection.node_endpoints import NodeEndpoints
from agent.failover.resets.removed_endpoints import RemovedEndpoints
from tests.support.clock import Clock
from tests.support.destinations import A, B, IndexedStore, local, on


class Harness:
    def __init__(self) -> None:
        self.clock = Clock()
        self.store = IndexedStore()
        self.index = NodeEndpoints()
        self.removed = RemovedEndpoints(self.index, self.clock)

    def put(self, *endpoints: dict[str, Any]) -> set[str]:
        """Replace the Service's endpoints, and return the IPs that were recorded as removed."""
        changes = self.store.put(*endpoints).changes
        ips = self.removed.record(changes)
        self.index.update(Family.V4, changes)
        return ips

    def nodes_after(self, seconds: float) -> set[str]:
        self.clock.now += seconds
        self.removed.expire()
        return self.index.names()


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [
        (on("red", A), {A}),
        (on("red", A, ready=False, serving=True, terminating=True), set()),
        (local(A), set()),
    ],
)
def test_only_abrupt_removals_on_other_nodes_are_recorded(
    endpoint: dict[str, Any], expected: set[str]
) -> None:
    harness = Harness()
    harness.put(endpoint, on("blue", B))
    assert harness.put(on("blue", B)) == expected


def test_deleting_a_service_records_nothing() -> None:
    harness = Harness()
    harness.put(on("red", A))
    assert harness.removed.record(harness.store.delete().changes) == set()


def test_node_stays_in_the_index_for_thirty_seconds_after_its_latest_removal() -> None:
    harness = Harness()
    for _ in range(2):
        harness.clock.now += 20
        harness.put(on("red", A))
        harness.put()
    assert [harness.nodes_after(29), harness.nodes_after(1)] == [{"red"}, set()]


def test_expiry_keeps_an_endpoint_that_has_come_back() -> None:
    harness = Harness()
    harness.put(on("red", A))
    harness.put()
    harness.put(on("red", A))
    assert harness.nodes_after(30) == {"red"}


def test_oldest_removals_are_forgotten_early_if_there_are_too_many(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("agent.failover.resets.removed_endpoints._MAX_REMOVALS", 1)
    harness = Harness()
    harness.put(on("red", A))
    harness.put(on("blue", B))
    harness.put()
    assert harness.nodes_after(0) == {"blue"}
