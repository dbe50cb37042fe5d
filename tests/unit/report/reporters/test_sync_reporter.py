"""Test how syncs, audits and quarantined Services are reported."""

from agent.proxy.cluster.objects import Kind, key_of
from agent.proxy.cluster.source import Deleted
from agent.report.conditions import ProxyCondition
from agent.report.status.document import AgentState
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, V6, dual, upsert
from tests.support.report.reporting_harness import ReportingHarness

SYNC = "kubeproxy_sync_proxy_rules"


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


def test_the_first_service_of_a_failing_family_degrades_the_agent_before_the_next_retry() -> None:
    harness = ReportingHarness()
    harness.kernels[V6].fail_next(100)
    harness.list_all()
    assert harness.status.state is AgentState.HEALTHY

    harness.handle(upsert(dual()))

    assert [each.reason for each in harness.status.conditions] == ["SyncFailing"]


def test_a_failing_family_that_loses_its_last_service_is_still_mentioned() -> None:
    harness = ReportingHarness()
    harness.kernels[V6].fail_next(100)
    harness.list_all(dual("last"))

    harness.handle(Deleted(Kind.SERVICE, key_of(dual("last"))))

    assert [each.reason for each in harness.status.conditions] == ["UnusedFamilyFailing"]


def test_a_quarantined_service_is_shown_in_status_metric_and_event(
    harness: ReportingHarness,
) -> None:
    harness.kernels[V4].refuse("10.96.0.7")
    harness.handle(upsert(dual("bad", 7)), upsert(cluster.endpoint_slice(service="bad")))
    for _ in range(3):
        harness.later(5.0)

    (quarantined,) = harness.status.families[0].quarantined
    assert quarantined.service == "shop/bad"
    assert harness.status.at < quarantined.retry_at < "2023-11-14T22:16"
    assert harness.status.summary == "The kernel rejected the rules of some Services"
    assert harness.metric("onenth_quarantined_services", ip_family="IPv4") == 1
    assert [notice.reason for notice in harness.notices] == ["ServiceQuarantined"]


def test_a_service_that_is_rejected_again_is_logged_once(harness: ReportingHarness) -> None:
    """Later rejections still move the retry time in the status."""
    harness.kernels[V4].refuse("10.96.0.7")
    harness.handle(upsert(dual("bad", 7)), upsert(cluster.endpoint_slice(service="bad")))
    harness.later(10.0)
    (first,) = harness.status.families[0].quarantined
    for _ in range(19):
        harness.later(10.0)

    assert harness.status.families[0].quarantined[0].retry_at > first.retry_at
    assert len(harness.events("Service quarantined, the kernel rejected its rules")) == 1


def test_failing_check_degrades_the_status_but_not_the_health(harness: ReportingHarness) -> None:
    harness.kernels[V4].unreadable = {("filter", "KUBE-FORWARD")}
    for _ in range(10):
        harness.later(30.0)

    assert harness.status.summary.startswith("Some rules cannot be checked")
    assert harness.details(ProxyCondition.CHECK_FAILING) == ("cannot read KUBE-FORWARD",)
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
