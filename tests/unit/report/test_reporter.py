"""Tests for the ``Reporter``, which turns controller events into status, metrics, logs and Events.

The harness runs the real sync controller with a manual clock and a fake kernel per IP family. A
Service is *quarantined* if the kernel rejected its rules, and *oversized* if it exceeds a size
limit. An *audit* periodically compares the kernel's rules with those last applied.
"""

from __future__ import annotations

import msgspec
import pytest
import structlog.testing

from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.source import Deleted, ObjectRejected
from agent.proxy.state.services import Problem
from agent.proxy.sync.events import ListChecked, ObjectChecked, OversizedChanged
from agent.report.agent_status import AgentState
from agent.report.http.http_server import Listener
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, dual, lists, upsert
from tests.support.report.reporting_harness import ReportingHarness

SYNC = "kubeproxy_sync_proxy_rules"


@pytest.fixture(name="harness")
def _harness() -> ReportingHarness:
    """Return a harness that has synced one dual-stack Service with two IPv4 endpoints."""
    harness = ReportingHarness()
    harness.list_all(dual(), cluster.endpoint_slice("10.64.0.1", "10.64.0.2"))
    return harness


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


def test_the_first_sync_is_reported_with_its_reason(harness: ReportingHarness) -> None:
    """The initial lists of Services, EndpointSlices and Nodes trigger one full sync per family."""
    status = harness.status

    syncs = harness.events("synced")
    assert [(entry["family"], entry["full"]) for entry in syncs] == [("IPv6", True), ("IPv4", True)]
    assert "initial list (3)" in syncs[0]["why"]
    assert status.event_counts["initial list complete"] == 3
    assert status.pending == {"Service": 0, "EndpointSlice": 0}
    v4 = status.families[0]
    assert (v4.services, v4.endpoints, v4.dispatch) == (1, 2, "flat")
    assert v4.last_sync == "2023-11-14T22:15:00Z"
    assert v4.pending_seconds is None
    assert v4.rules["nat"] > 0
    assert status.summary == "Healthy: rules are up to date"


def test_a_sync_updates_the_metrics(harness: ReportingHarness) -> None:
    v4 = {"ip_family": "IPv4"}
    rules = harness.status.families[0].rules["nat"]
    for name, labels, expected in [
        (f"{SYNC}_duration_seconds_count", v4, 1),
        ("kubeproxy_sync_full_proxy_rules_duration_seconds_count", v4, 1),
        ("kubeproxy_sync_partial_proxy_rules_duration_seconds_count", v4, 0),
        (f"{SYNC}_last_timestamp_seconds", v4, 1_700_000_100),
        (f"{SYNC}_last_queued_timestamp_seconds", v4, 1_700_000_100),
        (f"{SYNC}_iptables_total", {**v4, "table": "nat"}, rules),
        (f"{SYNC}_service_changes_total", {}, 1),
        (f"{SYNC}_endpoint_changes_total", {}, 1),
        ("onenth_services", {}, 1),
        ("onenth_endpoints", {}, 2),
    ]:
        assert harness.metric(name, **labels) == expected, name


def test_a_change_is_pending_until_synced_and_becomes_the_sync_reason(
    harness: ReportingHarness,
) -> None:
    harness.controller.handle(upsert(cluster.endpoint_slice("10.64.0.3")))
    harness.now += 0.5

    waiting = harness.status
    assert waiting.pending == {"Service": 0, "EndpointSlice": 1}
    assert harness.metric(f"{SYNC}_endpoint_changes_pending") == 1
    assert waiting.families[0].pending_seconds == 0.5
    assert waiting.summary == "Changes are pending"

    harness.wait()
    assert harness.events("synced")[0]["why"] == ["EndpointSlice changed"]
    assert harness.status.families[0].pending_seconds is None
    assert harness.metric(f"{SYNC}_endpoint_changes_pending") == 0


def test_a_sync_names_only_the_services_that_it_changed(harness: ReportingHarness) -> None:
    harness.handle(upsert(dual("other", 7)))
    harness.wait()
    harness.handle(upsert(cluster.endpoint_slice("10.64.0.3")))
    harness.wait()

    assert harness.events("synced")[0]["changed"] == "shop/web"


def test_a_large_sync_names_a_few_services() -> None:
    harness = ReportingHarness()
    harness.list_all(*(dual(f"s{number}", number + 1) for number in range(10)))

    assert harness.events("synced")[0]["changed"].endswith(" and 7 more")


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


def test_a_change_is_pending_until_both_ip_families_are_synced(harness: ReportingHarness) -> None:
    """A new dual-stack Service stays pending if its IPv6 sync succeeds but its IPv4 sync fails.

    The same update is delivered twice, but counts as one pending change.
    """
    harness.kernels[V4].fail_next(1)
    harness.controller.handle(upsert(dual("new", 7)))
    harness.controller.handle(upsert(dual("new", 7)))
    before = harness.status.pending
    harness.wait()
    one_failed = harness.status.pending
    harness.later(60.0)

    assert before == one_failed == {"Service": 1, "EndpointSlice": 0}
    assert harness.status.pending == {"Service": 0, "EndpointSlice": 0}


def test_a_failed_sync_and_its_retry_are_reported(harness: ReportingHarness) -> None:
    """The retry lists two reasons for syncing: the original change, and the failed sync."""
    harness.kernels[V4].fail_next(1)
    harness.controller.handle(upsert(cluster.endpoint_slice("10.64.0.4")))
    harness.wait()

    failed = harness.events("sync failed")[0]
    assert failed["error_kind"] == "busy"
    assert failed["retry_seconds"] > 0
    assert harness.status.families[0].failures == 1
    assert harness.status.summary == "Syncs are failing: rules are out of date"
    assert harness.metric(f"{SYNC}_iptables_partial_restore_failures_total", ip_family="IPv4") == 1

    harness.later(60.0)
    accepted = next(entry for entry in harness.events("synced") if entry["family"] == "IPv4")
    assert set(accepted["why"]) == {"EndpointSlice changed", "last sync failed"}
    assert harness.status.families[0].failures == 0


def test_a_quarantined_service_is_shown_in_status_metric_and_event(
    harness: ReportingHarness,
) -> None:
    harness.kernels[V4].refuse("10.96.0.7")
    harness.handle(upsert(dual("bad", 7)), upsert(cluster.endpoint_slice(service="bad")))
    for _ in range(3):
        harness.later(5.0)

    (quarantined,) = harness.status.families[0].quarantined
    assert quarantined.service == "shop/bad"
    assert quarantined.rejections == 1
    assert harness.status.at < quarantined.retry_at < "2023-11-14T22:16"
    assert harness.status.summary == "The kernel rejected the rules of some Services"
    assert harness.metric("onenth_quarantined_services", ip_family="IPv4") == 1
    assert [notice.reason for notice in harness.notices] == ["ServiceQuarantined"]


def test_a_service_that_is_rejected_again_is_logged_once(harness: ReportingHarness) -> None:
    """Later rejections still increase the count in the status."""
    harness.kernels[V4].refuse("10.96.0.7")
    harness.handle(upsert(dual("bad", 7)), upsert(cluster.endpoint_slice(service="bad")))
    for _ in range(20):
        harness.later(10.0)

    assert harness.status.families[0].quarantined[0].rejections > 1
    assert len(harness.events("Service quarantined, the kernel rejected its rules")) == 1


def test_failing_check_degrades_the_status_but_not_the_health(harness: ReportingHarness) -> None:
    harness.kernels[V4].unreadable = {("filter", "KUBE-FORWARD")}
    for _ in range(10):
        harness.later(30.0)

    assert harness.status.summary.startswith("Some rules cannot be checked")
    assert harness.status.families[0].check_error == "cannot read KUBE-FORWARD"
    assert harness.reporter.health.healthz().code == 200


def test_status_recovers_after_an_audit_period_without_a_failed_check(
    harness: ReportingHarness,
) -> None:
    harness.kernels[V4].unreadable = {("filter", "KUBE-FORWARD")}
    harness.later(30.0)
    harness.kernels[V4].heal()
    harness.later(30.0)
    harness.later(30.0)

    assert harness.status.state is AgentState.HEALTHY


def test_failed_repair_fails_the_health_check_at_once(harness: ReportingHarness) -> None:
    harness.has_rules = True  # in the other IP family
    harness.reporter.health.step()
    harness.kernels[V4].flush("nat")
    harness.kernels[V4].fail_next(1)
    harness.later(30.0)
    during = harness.reporter.health.healthz().code
    harness.later(1.0)

    assert (during, harness.reporter.health.healthz().code) == (503, 200)


def test_only_some_of_many_failed_syncs_are_logged(harness: ReportingHarness) -> None:
    """Those are the first five, and every thirtieth."""
    harness.kernels[V4].fail_next(70)
    harness.handle(upsert(dual("other", 7)), upsert(cluster.endpoint_slice(service="other")))
    for _ in range(70):
        harness.later(1.0)

    assert harness.status.families[0].failures == 70
    assert len(harness.events("sync failed")) == 7


def test_drift_found_by_an_audit_is_reported(harness: ReportingHarness) -> None:
    """Another program flushes the nat table, and the next audit triggers a sync to restore it."""
    harness.kernels[V4].flush("nat")
    harness.later(31.0)

    (audit,) = harness.events("rules were modified externally, restoring them")
    assert audit["family"] == "IPv4"
    assert audit["differences"] > 3
    assert "nat KUBE-MARK-MASQ: changed" in audit["first"]
    reasons = {why for sync in harness.events("synced") for why in sync["why"]}
    assert "rules were modified externally" in reasons
    labels = {"ip_family": "IPv4", "result": "different"}
    assert harness.metric("onenth_audit_rounds_total", **labels) == 1
    assert (
        harness.metric("onenth_audit_differences_total", ip_family="IPv4") == audit["differences"]
    )


def test_invalid_objects_are_reported_until_they_are_valid(harness: ReportingHarness) -> None:
    """Each problem is observed twice but logged only once."""
    report = harness.reporter.observe
    with structlog.testing.capture_logs() as logged:
        for _ in range(2):
            report(ObjectRejected(Kind.SERVICE, cluster.key("bad"), "no good"))
            problems = [Problem(cluster.key("odd"), text) for text in ("one part", "another")]
            report(ObjectChecked(Kind.SLICE, cluster.key("odd"), problems))

    assert [
        (entry.kind, entry.object, entry.reasons) for entry in harness.status.invalid_objects
    ] == [
        ("Service", "shop/bad", ("no good",)),
        ("EndpointSlice", "shop/odd", ("one part", "another")),
    ]
    assert [line["reason"] for line in logged] == ["no good", "one part", "another"]
    assert harness.metric("onenth_invalid_objects", kind="Service") == 1

    report(ObjectChecked(Kind.SLICE, cluster.key("odd"), []))
    report(ListChecked(Kind.SERVICE, ()))
    assert harness.status.invalid_objects == ()
    assert harness.metric("onenth_invalid_objects", kind="Service") == 0


def test_the_status_lists_only_current_problems(harness: ReportingHarness) -> None:
    """Each update of an object replaces its earlier problems instead of adding to them."""

    def reasons() -> list[tuple[str, ...]]:
        return [entry.reasons for entry in harness.status.invalid_objects]

    for text in ("x", "y"):
        harness.handle(upsert(cluster.service("odd", "10.96.0.9", externalIPs=[text])))
        assert reasons() == [(f"external IP {text!r} is not an IP address",)]
    harness.handle(ObjectRejected(Kind.SERVICE, cluster.key("odd"), "no good"))
    assert reasons() == [("no good",)]
    harness.handle(upsert(cluster.service("odd", "10.96.0.9")))
    assert reasons() == []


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


def test_another_program_that_keeps_changing_rules_is_reported(harness: ReportingHarness) -> None:
    """The ``contested`` flag is set once the nat table is flushed in three sync periods.

    The flag is cleared after ten audits that find the rules intact.
    """
    for _ in range(3):
        harness.kernels[V4].flush("nat")
        harness.later(1)
        harness.later(30)
    during = harness.status
    metric = harness.metric("onenth_rules_contested", ip_family="IPv4")
    for _ in range(10):
        harness.later(31)

    assert [entry.contested for entry in during.families] == [True, False]
    assert during.summary == "Another program keeps changing onenth's rules"
    assert metric == 1
    assert "ProxyConflict" in {notice.reason for notice in harness.notices}
    assert [entry.contested for entry in harness.status.families] == [False, False]
    assert harness.metric("onenth_rules_contested", ip_family="IPv4") == 0


def test_a_service_over_a_limit_is_reported_as_oversized_until_it_shrinks(
    harness: ReportingHarness,
) -> None:
    """A Service with 10,001 external IPs, one over the limit, is still served on its cluster IP."""
    ips = [f"198.18.{n // 250}.{n % 250}" for n in range(10001)]
    reason = "it has 10001 external IPs, of which 10000 are read"
    harness.list_all(cluster.service(externalIPs=ips), cluster.endpoint_slice("10.0.0.1"))
    harness.wait()

    assert "10.96.0.1" in harness.nat()
    assert harness.status.families[0].oversized == {"shop/web": reason}
    assert harness.metric("onenth_quarantined_services", ip_family="IPv4") == 0
    assert harness.metric("onenth_oversized_services", ip_family="IPv4") == 1
    assert [notice.reason for notice in harness.notices] == ["ServiceTooLarge"]
    (logged,) = harness.events("Service too large, only partially served")
    assert logged["reason"] == reason

    harness.handle(upsert(cluster.service()))
    harness.wait()

    assert harness.status.families[0].oversized == {}
    assert harness.metric("onenth_oversized_services", ip_family="IPv4") == 0


def test_too_many_endpoints_are_no_longer_reported_once_another_slice_is_deleted(
    harness: ReportingHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The dual-stack Service may have two IPv4 endpoints, and a second slice adds a third."""
    monkeypatch.setattr("agent.proxy.state.limits.MAX_SERVICE_ENDPOINTS", 4)
    (first,) = harness.store.keys(Kind.SLICE)
    harness.handle(upsert(cluster.endpoint_slice("10.64.0.3", name="more")), upsert(dual()))
    assert harness.status.families[0].oversized

    harness.handle(Deleted(Kind.SLICE, first))

    assert (harness.status.families[0].oversized, harness.status.invalid_objects) == ({}, ())


def test_a_conflict_is_no_longer_reported_once_the_node_loses_the_contested_ip(
    harness: ReportingHarness,
) -> None:
    """A load balancer on the node's IP covers a health check node port. No rule depends on that."""
    balancer = cluster.service("lb", "10.96.0.2", ports=[{"port": 32000}], ingress=["192.0.2.10"])
    local = cluster.service(
        "local",
        "10.96.0.3",
        type="LoadBalancer",
        externalTrafficPolicy="Local",
        healthCheckNodePort=32000,
    )
    harness.handle(upsert(balancer), upsert(local))
    assert [entry.object for entry in harness.status.invalid_objects] == ["shop/local"]

    harness.facts = msgspec.structs.replace(harness.facts, addresses=("192.0.2.11/24",))
    harness.later(30.0)

    assert harness.status.invalid_objects == ()


def test_a_rejected_oversized_service_counts_in_both_metrics(harness: ReportingHarness) -> None:
    harness.kernels[V4].refuse("10.96.0.7")
    harness.handle(upsert(dual("bad", 7)), upsert(cluster.endpoint_slice(service="bad")))
    for _ in range(3):
        harness.later(5.0)

    harness.reporter.observe(OversizedChanged({cluster.key("bad"): (frozenset({V4}), "too big")}))

    assert harness.metric("onenth_quarantined_services", ip_family="IPv4") == 1
    assert harness.metric("onenth_oversized_services", ip_family="IPv4") == 1


def test_problems_of_one_kind_share_a_cluster_wide_event(harness: ReportingHarness) -> None:
    """Intercepting one of the node's own ports is a problem of that node, though."""
    key = cluster.key("odd")
    problems = [
        Problem(key, "first", "InvalidAnnotation"),
        Problem(key, "second", "InvalidAnnotation"),
        Problem(key, "third", "HostPortCovered"),
    ]
    harness.reporter.observe(ObjectChecked(Kind.SERVICE, key, problems))

    assert [notice.note for notice in harness.notices] == [
        "Service shop/odd: first; second",
        "Service shop/odd: third",
    ]


def test_a_problem_with_a_long_message_gets_one_event(harness: ReportingHarness) -> None:
    """A repeated problem must be recognized even though its stored message was truncated.

    The reporter keeps only the first 500 characters of each message.
    """
    key = cluster.key("odd")
    checked = ObjectChecked(Kind.SERVICE, key, [Problem(key, "x" * 600, "InvalidAnnotation")])

    harness.reporter.observe(checked)
    harness.reporter.observe(checked)

    assert [notice.reason for notice in harness.notices] == ["InvalidAnnotation"]


def test_a_deleted_invalid_object_is_not_logged_as_valid(harness: ReportingHarness) -> None:
    harness.controller.handle(upsert(cluster.endpoint_slice("not-an-ip", name="odd")))

    with structlog.testing.capture_logs() as lines:
        harness.controller.handle(Deleted(Kind.SLICE, cluster.key("odd")))

    assert [line["event"] for line in lines] == ["invalid object fixed or deleted"]


def test_a_bind_failure_is_recorded_under_the_lock(harness: ReportingHarness) -> None:
    """The HTTP server's thread reports bind failures while other threads may read the status."""
    reporter = harness.reporter
    was_locked: list[bool] = []
    reporter._service_events._create_event = lambda _: was_locked.append(reporter._lock.locked())

    reporter.port_failed(Listener(cluster.key("web"), "", 32000), "Address already in use")

    assert was_locked == [True]
