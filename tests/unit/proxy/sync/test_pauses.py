"""Tests for a long IPv6 sync, which pauses between its transactions for IPv4's changes."""

import pytest

from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import Deleted, Upserted
from agent.proxy.state.ejection import Ejection
from agent.proxy.sync import events
from agent.proxy.sync.scheduler import SyncPeriods, SyncScheduler
from tests.support import decoded
from tests.support.decoded import NODE
from tests.support.fakes.controller_harness import EPOCH, V4, V6, annotate, dual, upsert
from tests.support.report.reporting_harness import ReportingHarness

A6, B6 = "fd00:1::a", "fd00:1::b"


class SlowHarness(ReportingHarness):
    """Has synced the dual-stack Service ``web``. Each IPv6 transaction then takes ``seconds``."""

    def __init__(self) -> None:
        super().__init__()
        self.seconds = 2.0
        self.list_all(dual(), decoded.endpoint_slice("10.1.0.1"), slice6(A6))
        self.now += 5
        self.notes.events.clear()
        self.kernels[V6].on_commit = self._take_time

    def publish(self, event) -> None:
        self.notes(event)
        super().publish(event)

    def _take_time(self, _table) -> None:
        self.now += self.seconds

    def sync_ipv6(self, *queued) -> None:
        """Run one IPv6 sync, which writes two tables, while these events are in the queue."""
        self.queued += queued
        for name, number in ("served", 8), ("rejected", 9):
            ip = f"fd00:96::{number}"
            self.controller.handle(upsert(decoded.service(name, ip, ipFamilies=["IPv6"])))
        self.controller.handle(upsert(slice6("fd00:1::8", service="served")))
        self.controller.step()


def slice6(*endpoints, service="web"):
    return decoded.endpoint_slice(*endpoints, service=service, name=f"{service}-6", family="IPv6")


@pytest.fixture
def harness():
    return SlowHarness()


def test_an_ipv4_change_is_synced_before_the_long_sync_ends(harness) -> None:
    harness.sync_ipv6(upsert(decoded.endpoint_slice("10.1.0.2")))

    assert harness.notes.families(events.Synced) == [V4, V6]
    assert "10.1.0.2" in harness.nat(V4)


def test_a_short_sync_does_not_pause(harness) -> None:
    harness.seconds = 0.1
    harness.sync_ipv6(upsert(decoded.endpoint_slice("10.1.0.2")))

    assert len(harness.queued) == 1


def test_a_full_sync_waits_for_the_long_one(harness) -> None:
    def flush(_table) -> None:
        harness.now += 2
        harness.families[V4].syncer.distrust_rules()
        harness.families[V4].request_sync()

    harness.kernels[V6].on_commit = flush
    harness.sync_ipv6()

    assert harness.notes.families(events.Synced) == [V6]


def test_a_repair_does_not_pause(harness) -> None:
    harness.kernels[V6].flush("nat")
    harness.kernels[V6].flush("filter")
    harness.queued.append(upsert(decoded.endpoint_slice("10.1.0.2")))
    harness.controller.step()

    assert harness.notes.families(events.Synced) == [V6]


def test_a_long_pause_is_followed_by_a_turn_of_the_same_length(harness) -> None:
    def take_long(_table) -> None:
        harness.now += 20
        harness.queued.append(upsert(decoded.endpoint_slice(f"10.1.1.{int(harness.now) % 250}")))

    harness.kernels[V4].on_commit = take_long
    harness.families[V6].syncer.distrust_rules()
    harness.kernels[V6].unreadable = {("nat", "KUBE-SERVICES")}
    harness.sync_ipv6(upsert(decoded.endpoint_slice("10.1.0.2")))

    assert harness.events("synced")[0]["transactions"] > 2
    assert harness.notes.families(events.Synced) == [V4, V6]


def test_a_quarantine_writes_none_of_the_changes_from_the_pause(harness) -> None:
    """The rejected Service grows so much that all rules are about to lose their comments."""
    harness.kernels[V6].refuse("fd00:96::9")
    ips = [f"fd00:2::{number}" for number in range(1, 1001)]
    harness.sync_ipv6(upsert(slice6(B6)), upsert(slice6(*ips, service="rejected")))

    assert decoded.key("rejected") in harness.families[V6].syncer.quarantine.entries
    assert A6 in harness.nat(V6)


def test_a_change_in_the_paused_family_stays_pending(harness) -> None:
    harness.sync_ipv6(upsert(slice6(B6)))

    assert harness.status.pending == {"Service": 0, "EndpointSlice": 1}
    assert harness.reporter.health.families[V6].pending_since is not None


def test_a_change_in_the_paused_family_gets_the_next_sync(harness) -> None:
    harness.sync_ipv6(upsert(slice6(B6)))
    harness.wait()

    assert B6 in harness.nat(V6)
    assert harness.events("synced")[0]["why"] == ["EndpointSlice changed"]


def test_a_service_that_is_deleted_during_the_pause_loses_its_rules(harness) -> None:
    harness.sync_ipv6(
        Deleted(Kind.SERVICE, decoded.key("served")), Deleted(Kind.SLICE, decoded.key("served-6"))
    )
    harness.wait()

    assert "fd00:96::8" not in harness.nat(V6)


def test_latency_counts_until_the_sync_that_covers_the_change(harness) -> None:
    moment = {"endpoints.kubernetes.io/last-change-trigger-time": "1970-01-12T13:46:50Z"}
    harness.sync_ipv6(upsert(annotate(slice6(B6), moment)))
    harness.wait()

    syncs = [event for event in harness.notes.events if isinstance(event, events.Synced)]
    assert [event.triggers for event in syncs if event.family is V6] == [[], [EPOCH + 10]]


def test_a_health_check_port_counts_no_endpoint_before_its_rules(harness) -> None:
    balancer = decoded.service(
        "lb",
        "fd00:96::7",
        ipFamilies=["IPv6"],
        type="LoadBalancer",
        externalTrafficPolicy="Local",
        healthCheckNodePort=32000,
    )
    harness.controller.handle(upsert(balancer))
    harness.sync_ipv6(upsert(slice6(decoded.endpoint(B6, node=NODE), service="lb")))
    harness.wait()

    reports = [ports for family, ports in harness.notes.of(events.HealthPortsChanged)]
    assert [ports[decoded.key("lb")] for ports in reports] == [(32000, 0), (32000, 1)]


def test_a_node_change_takes_effect_after_the_paused_sync(harness) -> None:
    addresses = [{"type": "InternalIP", "address": "2001:db8::11"}]
    harness.sync_ipv6(Upserted(Kind.NODE, decoded.node(status={"addresses": addresses})))

    kinds = [type(event) for event in harness.notes.events]
    assert kinds.index(events.Synced) < kinds.index(events.NodeConfigChanged)
    assert harness.families[V6].syncer.needs_full


def test_an_ejection_during_the_pause_bypasses_the_minimum_period(harness) -> None:
    harness.handle(upsert(slice6(A6, B6)))
    harness.now += 5
    harness.families[V6].scheduler = SyncScheduler(SyncPeriods(20.0), lambda: harness.now)
    harness.sync_ipv6(events.NodesProbed({}, Ejection(ips=frozenset({A6}))))
    harness.controller.step()

    assert A6 not in harness.nat(V6)
