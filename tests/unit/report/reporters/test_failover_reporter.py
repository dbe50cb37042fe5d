"""Test how failover activity is reported in the status, metrics and logs.

The agent probes other nodes and *ejects* unreachable ones, treating their endpoints as not ready.
"""

from typing import Any
from unittest.mock import Mock

from agent.addresses import Family
from agent.proxy.cluster.event_recorder import NodeEvent
from agent.proxy.state.ejection import AddressProblem, Ejection, NodeState
from agent.proxy.state.model import FailoverLevel
from agent.proxy.sync.events import ConnectionsReset, NodesProbed
from agent.report.metrics.catalog import Metrics
from agent.report.reporters.failover_reporter import FailoverReporter
from agent.report.reporters.outputs import Outputs
from agent.report.status.document import FamilyStatus, OtherNodes
from tests.support.clock import Clock
from tests.support.destinations import WEB, A, B, C, IndexedStore


class Harness:
    """An IPv4 ``FailoverReporter`` with a fake clock, whose log lines and Events are captured."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.status = FamilyStatus("IPv4")
        self.lines: list[dict[str, Any]] = []
        self.events: list[NodeEvent] = []
        self._metrics = Metrics([Family.V4])
        outputs = Outputs(
            statuses={Family.V4: self.status},
            conditions=Mock(),
            metrics=self._metrics,
            record=lambda _write, event, **fields: self.lines.append({"event": event, **fields}),
            create_event=self.events.append,
            service_events=Mock(),
        )
        self.reporter = FailoverReporter(FailoverLevel.EJECT, outputs, self.clock)

    def metric(self, name: str, **labels: str) -> float | None:
        """Return the value of ``onenth_failover_<name>``, by default for the IPv4 series."""
        labels = labels or {"ip_family": "IPv4"}
        return self._metrics.registry.get_sample_value(f"onenth_failover_{name}", labels)

    def probed(self, **states: NodeState) -> None:
        """Report the current state of all other nodes, given as ``name=state``."""
        self.reporter.nodes_probed(NodesProbed(states, Ejection()))

    def logged(self) -> list[str]:
        return [line["event"] for line in self.lines]


def test_dead_node_causes_one_log_line_and_no_event() -> None:
    """A node that stays dead is reported only the first time that it is ejected.

    The node goes through these steps: it is ejected, gets traffic again in case the ejection was
    wrong (ON_TRIAL), and is ejected a second time.
    """
    harness = Harness()
    for state in (NodeState.ANSWERING, NodeState.EJECTED, NodeState.ON_TRIAL, NodeState.EJECTED):
        harness.probed(worker=state)
    assert harness.lines == [{"event": "node ejected", "node": "worker"}]
    assert harness.events == []


def test_an_ejection_that_ends_with_the_last_endpoint_is_logged() -> None:
    harness = Harness()
    harness.probed(worker=NodeState.EJECTED)
    harness.probed()
    assert harness.logged() == ["node ejected", "node no longer ejected"]
    assert harness.lines[-1]["reason"].startswith("it no longer hosts endpoints")


def test_restored_node_is_logged() -> None:
    harness = Harness()
    harness.probed(worker=NodeState.EJECTED)
    harness.probed(worker=NodeState.ANSWERING)
    assert harness.logged() == ["node ejected", "node restored"]


def test_ejected_node_that_loses_its_address_is_logged_once() -> None:
    harness = Harness()
    harness.probed(a=NodeState.EJECTED)
    event = NodesProbed({"a": NodeState.UNANSWERED}, Ejection(), {"a": AddressProblem.UNREADABLE})
    harness.reporter.nodes_probed(event)
    harness.reporter.nodes_probed(event)
    assert harness.logged() == ["node ejected", "node no longer ejected"]


def test_status_and_metric_count_the_nodes_in_each_state() -> None:
    harness = Harness()
    harness.probed(
        a=NodeState.ANSWERING, b=NodeState.EJECTED, c=NodeState.ON_TRIAL, d=NodeState.UNANSWERED
    )
    assert harness.reporter.other_nodes == OtherNodes(1, ("b", "c"), 1, ("d",))
    states = "answering", "ejected", "unanswered"
    assert [harness.metric("nodes", state=state) for state in states] == [1, 2, 1]


def test_unreadable_node_gets_advice_about_permissions_instead_of_ping() -> None:
    harness = Harness()
    event = NodesProbed({"a": NodeState.UNANSWERED}, Ejection(), {"a": AddressProblem.UNREADABLE})
    harness.reporter.nodes_probed(event)
    nodes = harness.reporter.other_nodes
    (group,) = nodes.unprotected
    assert (nodes.answering, nodes.unanswered, group.names) == (0, 0, ("a",))
    assert "permission to list nodes" in group.advice


def test_status_lists_ejected_endpoints_until_they_are_removed() -> None:
    harness = Harness()
    indexed = IndexedStore()
    indexed.put(A, B, C)
    harness.reporter.destinations_changed(indexed.eject([A]))
    assert (harness.status.ejected, harness.metric("ejected_endpoints")) == ({"shop/web": (A,)}, 1)
    harness.reporter.destinations_changed(indexed.put(B, C))
    assert (harness.status.ejected, harness.metric("ejected_endpoints")) == ({}, 0)


def test_endpoint_shared_by_several_services_is_counted_once() -> None:
    harness = Harness()
    harness.status.ejected = {"shop/other": (A,)}
    indexed = IndexedStore()
    indexed.put(A, B)
    harness.reporter.destinations_changed(indexed.eject([A]))
    assert (len(harness.status.ejected), harness.metric("ejected_endpoints")) == (2, 1)


def test_log_lines_are_rate_limited_but_metrics_count_everything() -> None:
    harness = Harness()
    reset = ConnectionsReset(Family.V4, WEB, A, 2)
    for _ in range(80):
        harness.reporter.connections_reset(reset)
    assert (len(harness.lines), harness.metric("resets_total")) == (50, 160)
    harness.clock.now += 1
    harness.reporter.connections_reset(reset)
    assert harness.lines[-1]["suppressed_lines"] == 30
