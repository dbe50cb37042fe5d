"""Tests for how the conntrack cleaners retry. Real entries are covered by the kernel tests."""

from collections.abc import Iterator, Sequence
from types import SimpleNamespace

import pytest

from agent.addresses import Family
from agent.errors import KernelError
from agent.linux.conntrack import ConntrackEntry
from agent.proxy.conntrack.udp_cleaner import UdpCleaner
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.model import FailoverLevel
from agent.proxy.sync.events import DestinationsChanged, RulesMissing
from tests.support.clock import Clock
from tests.support.decoded import endpoint_slice, key, service
from tests.support.fakes.iptables_node import IptablesNode
from tests.support.report.reporting_harness import ReportingHarness

FLOW = ConntrackEntry("udp", ("10.96.0.1", 53), ("10.0.0.1", 53), b"")
UDP = [{"name": "dns", "port": 53, "protocol": "UDP"}]


class Harness:
    """A ``UdpCleaner`` whose conntrack table has one flow, to a Service that has been deleted."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_readable = True
        self.deleted: list[ConntrackEntry] = []
        self.clock = Clock(1000.0)
        time = SimpleNamespace(monotonic=self.clock)
        monkeypatch.setattr("agent.proxy.conntrack.cleaner.time", time)
        monkeypatch.setattr("agent.linux.worker.time", time)
        monkeypatch.setattr("agent.linux.conntrack.connections", self._connections)
        monkeypatch.setattr("agent.linux.conntrack.udp_flows", self._connections)
        monkeypatch.setattr("agent.linux.conntrack.delete", self._delete)
        self.cleaner = UdpCleaner(lambda *_: None, FailoverLevel.NONE)

        self._node = IptablesNode(0)
        self._destinations = Destinations()
        self._node.store.put_service(service(ports=UDP))
        self._node.store.put_slice(endpoint_slice("10.0.0.1", ports=UDP))
        self.sync()
        self.cleaner.run_once()
        self._node.store.delete_service(key())
        self.sync()

    def sync(self, rules_missing: RulesMissing = RulesMissing.NO) -> None:
        pending = self._destinations.pending(self._node.store, self._node.syncer.node)
        changes = self._destinations.apply(pending)
        event = DestinationsChanged(Family.V4, self._destinations, changes, rules_missing)
        self.cleaner.observe(event)

    def _connections(self, *_: object) -> Iterator[ConntrackEntry]:
        if not self.is_readable:
            raise KernelError("no conntrack")
        yield FLOW

    def _delete(self, _family: Family, entries: Sequence[ConntrackEntry]) -> int:
        self.deleted += entries
        return len(entries)


@pytest.mark.parametrize(("seconds", "deleted"), [(599, [FLOW]), (601, [])])
def test_failed_scans_lose_no_former_endpoint_for_ten_minutes(
    monkeypatch: pytest.MonkeyPatch, seconds: float, deleted: list[ConntrackEntry]
) -> None:
    """Only the change that deleted the Service shows that the flow was one of its own."""
    harness = Harness(monkeypatch)
    harness.is_readable = False
    harness.cleaner.run_once()
    harness.sync(RulesMissing.UNTIL_NOW)
    harness.clock.now += seconds
    harness.cleaner.run_once()
    harness.is_readable = True
    harness.cleaner.run_once()

    assert harness.deleted == deleted


def test_failed_scans_are_a_condition_only_while_they_persist(monkeypatch):
    harness, reporter = Harness(monkeypatch), ReportingHarness().reporter

    def conditions_after(seconds):
        harness.clock.now += seconds
        harness.cleaner.run_once()
        reporter.step([harness.cleaner], {})
        return [(each.reason, *each.details) for each in reporter.status().conditions]

    harness.is_readable = False
    assert conditions_after(0) == conditions_after(9) == []
    assert conditions_after(2) == [("ConntrackCleanupFailing", "no conntrack")]
    harness.is_readable = True
    assert conditions_after(1) == []
