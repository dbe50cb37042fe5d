"""Test the status that the ``Reporter`` assembles, and the health behind it.

The harness runs the real sync controller with a manual clock and a fake kernel per IP family.
"""

import msgspec
import pytest

from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.report.http.http_server import Listener
from agent.report.status.document import AgentState
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, dual, lists, upsert
from tests.support.report.reporting_harness import ReportingHarness

SYNC = "kubeproxy_sync_proxy_rules"


@pytest.mark.parametrize("missing", [Kind.SERVICE, Kind.SLICE, Kind.NODE])
def test_restarted_agent_stays_healthy_while_one_list_keeps_failing(missing: Kind) -> None:
    """An overloaded API server or a broken role can fail one kind's list, on all nodes at once."""
    harness = ReportingHarness()
    harness.has_rules = True
    harness.reporter.health.step()
    listed = lists(dual(), cluster.endpoint_slice("10.64.0.1"))
    harness.handle(*(event for event in listed if event.kind is not missing))
    harness.later(3600)

    assert harness.reporter.health.healthz().code == 200


def test_a_change_pending_for_too_long_degrades_the_status(harness: ReportingHarness) -> None:
    """No sync runs for an hour, so the rules become stale even though no sync has failed."""
    harness.controller.handle(upsert(cluster.endpoint_slice("10.64.0.3")))
    recent = harness.status
    harness.now += 3600

    assert recent.state is AgentState.HEALTHY
    assert harness.status.state is AgentState.DEGRADED
    assert harness.status.summary.startswith("Changes have been pending for too long")


def test_the_staleness_metric_grows_without_help_from_the_main_loop(
    harness: ReportingHarness,
) -> None:
    """Only IPv4 has a change waiting."""
    harness.controller.handle(upsert(cluster.endpoint_slice("10.64.0.3")))
    harness.now += 45

    name = f"{SYNC}_last_queued_timestamp_seconds"
    queued = [harness.metric(name, ip_family=family) for family in ("IPv4", "IPv6")]
    assert queued == [1_700_000_145, 1_700_000_100]


def test_failed_repair_fails_the_health_check_at_once(harness: ReportingHarness) -> None:
    harness.has_rules = True  # in the other IP family
    harness.reporter.health.step()
    harness.kernels[V4].flush("nat")
    harness.kernels[V4].fail_next(1)
    harness.later(30.0)
    during = harness.reporter.health.healthz().code
    harness.later(1.0)

    assert (during, harness.reporter.health.healthz().code) == (503, 200)


def test_the_size_of_the_status_is_bounded(harness: ReportingHarness) -> None:
    for number in range(150):
        harness.reporter.observe(
            ObjectRejected(Kind.SERVICE, cluster.key(f"s{number}"), "x" * 5000)
        )
        harness.controller.handle(upsert(cluster.endpoint_slice(f"10.64.1.{number % 250}")))
        harness.wait()

    status = harness.status
    assert len(status.events) == 30
    assert len(status.invalid_objects) == 100
    assert len(msgspec.json.encode(status)) < 100_000


def test_a_bind_failure_is_recorded_under_the_lock(harness: ReportingHarness) -> None:
    """The HTTP server's thread reports bind failures while other threads may read the status."""
    reporter = harness.reporter
    was_locked: list[bool] = []
    reporter._service_events._create_event = lambda _: was_locked.append(reporter._lock.locked())

    reporter.port_failed(Listener(cluster.key("web"), "", 32000), "Address already in use")

    assert was_locked == [True]
