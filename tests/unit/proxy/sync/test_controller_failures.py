"""Tests for the controller's failure handling, and for the work that follows a successful sync.

``ControllerHarness`` runs the controller against fake iptables, with a manual clock that starts at
100 s and an audit every 30 s. ``harness.wait()`` skips to the next sync or audit and returns the
seconds skipped. ``harness.notes`` records the events that the controller reports.
"""

import datetime as dt

import pytest

from agent.errors import RestoreErrorKind
from agent.proxy.cluster.objects import ANNOTATION_TRIGGER_TIME, EndpointSlice, Key, Kind
from agent.proxy.cluster.source import Deleted
from agent.proxy.state.node import KernelFacts
from agent.proxy.sync.events import (
    Audited,
    AuditFailed,
    DestinationsChanged,
    HealthPortsChanged,
    RulesMissing,
    Synced,
    SyncFailed,
)
from tests.support import decoded as cluster
from tests.support.decoded import NODE
from tests.support.fakes.controller_harness import (
    EPOCH,
    V4,
    V6,
    ControllerHarness,
    annotate,
    dual,
    udp_service,
    udp_slice,
    upsert,
)

# Failures ---------------------------------------------------------------------------------


def test_failed_sync_is_retried_in_full_every_second() -> None:
    """The retries don't need another event to trigger them."""
    harness = ControllerHarness()
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    harness.now += 5
    harness.kernels[V4].fail_next(3)
    harness.handle(upsert(cluster.endpoint_slice("10.0.0.2")))
    waits = [harness.wait() for _ in range(3)]

    assert waits == [1.0, 1.0, 1.0]
    assert [(args[0], args[3], args[4]) for args in harness.notes.of(SyncFailed)] == [
        (V4, 1.0, False),
        (V4, 1.0, True),
        (V4, 1.0, True),
    ]
    assert harness.notes.of(Synced)[-1][1].full
    assert "10.0.0.2:8080" in harness.nat()
    assert harness.wait() == pytest.approx(22.0)  # from 108 s to the next audit at 130 s


def test_failing_family_does_not_block_the_other() -> None:
    harness = ControllerHarness()
    harness.list_all(dual())
    harness.kernels[V4].fail_next(1000)
    harness.now += 5
    harness.handle(
        upsert(cluster.endpoint_slice("10.0.0.1")),
        upsert(cluster.endpoint_slice("fd00::1", name="web-6", family="IPv6")),
    )

    assert harness.notes.families(SyncFailed) == [V4]
    assert "[fd00::1]:8080" in harness.nat(V6)


def test_endpoint_changes_during_failed_syncs_leave_no_stale_rules() -> None:
    """The only endpoint is removed and added back while syncs are failing.

    The final rules must match those of a second controller that had no failures.
    """
    harness, reference = ControllerHarness(), ControllerHarness()
    for each in (harness, reference):
        each.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
        each.now += 5
    harness.kernels[V4].fail_next(2)
    harness.handle(upsert(cluster.endpoint_slice()))
    harness.later(1)
    harness.handle(upsert(cluster.endpoint_slice("10.0.0.1")))
    harness.wait()
    reference.handle(upsert(cluster.endpoint_slice("10.0.0.1")))

    assert harness.rules() == reference.rules()
    assert harness.kernels[V4].texts("filter") == reference.kernels[V4].texts("filter")


def test_drift_is_repaired_right_after_it_is_found() -> None:
    harness = ControllerHarness()
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    good = harness.rules()
    harness.kernels[V4].flush("nat")
    harness.later(31)

    assert harness.rules() == good
    assert "KUBE-SERVICES" in {drift.chain for drift in harness.notes.of(Audited)[0][1]}


def test_failed_audit_is_reported_and_repeated() -> None:
    """Failing to read the rules causes no sync, and the next audit runs on the normal schedule."""
    harness = ControllerHarness()
    harness.list_all()
    before = harness.restores()
    harness.kernels[V4].unreadable = {("filter", "KUBE-FORWARD")}
    harness.later(31)
    harness.kernels[V4].heal()
    harness.later(31)

    assert set(harness.notes.families(AuditFailed)) == {V4}
    assert harness.notes.families(Audited).count(V4) == 1
    assert harness.restores() == before


def test_check_that_keeps_failing_is_replaced_by_a_full_sync() -> None:
    """Nothing else could restore the chain, as its drift can't be seen."""
    harness = ControllerHarness()
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    kernel = harness.kernels[V4]
    intact = harness.rules()
    kernel.tamper("nat", "-F KUBE-SERVICES")
    kernel.unreadable = {("nat", "KUBE-SERVICES")}
    harness.later(30)
    harness.later(30)

    assert harness.rules() == intact


def test_service_changes_are_applied_while_a_chain_cannot_be_read() -> None:
    harness = ControllerHarness()
    harness.list_all(cluster.service())
    harness.kernels[V4].unreadable = {("filter", "KUBE-FORWARD")}
    for _ in range(5):
        harness.later(30)
    harness.now += 5
    harness.handle(upsert(cluster.endpoint_slice("10.0.0.1")))

    assert "10.0.0.1:8080" in harness.nat()
    assert harness.notes.of(SyncFailed) == []


def test_syncs_that_fail_because_of_an_outdated_node_config_recover() -> None:
    """For example, the rules refer to an nfacct counter that has been deleted."""
    harness = ControllerHarness()
    harness.facts = KernelFacts(count_invalid=True)
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    assert harness.notes.of(Synced) == []
    harness.facts = KernelFacts()
    harness.later(30)

    assert "10.0.0.1:8080" in harness.nat()


def test_audit_is_skipped_while_a_retry_is_pending() -> None:
    """An audit would be redundant: a failed sync is retried as a full sync, which repairs drift."""
    harness = ControllerHarness()
    harness.list_all()
    harness.kernels[V4].fail_next(1000, RestoreErrorKind.LOCKED)
    harness.now += 28
    harness.handle(upsert(cluster.service()))
    harness.later(3)

    assert harness.notes.families(Audited) == [V6]


def test_an_idle_node_is_never_synced_again() -> None:
    harness = ControllerHarness()
    harness.list_all()
    before = len(harness.notes.of(Synced))
    for _ in range(130):
        harness.later(30)

    assert len(harness.notes.of(Synced)) == before


def test_retrying_a_quarantined_service_does_not_fail_the_sync() -> None:
    """The delay starts at 30 s and doubles with each rejection."""
    harness = ControllerHarness()
    harness.kernels[V4].refuse(r"10\.0\.0\.66")
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.66"))
    started = harness.now
    retries: list[float] = []
    while harness.now < started + 500:
        harness.wait()
        outcomes = [args[1] for args in harness.notes.of(Synced) if args[0] is V4]
        if outcomes[-1].quarantined and len(outcomes) > len(retries) + 1:
            retries.append(harness.now - started)

    assert retries == [30, 90, 210, 450]
    assert harness.notes.of(SyncFailed) == []


def test_expired_quarantine_does_not_cause_a_busy_loop() -> None:
    """A quarantined Service becomes due for a retry while every sync is failing.

    The controller must still wait out the backoff between failed syncs.
    """
    harness = ControllerHarness()
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    harness.kernels[V4].refuse(r"10\.0\.0\.66")
    harness.now += 5
    harness.handle(upsert(cluster.endpoint_slice("10.0.0.66")))
    while not (quarantine := dict(harness.families[V4].syncer.quarantine.entries)):
        harness.wait()
    assert harness.notes.of(Synced)[-1][1].quarantined.keys() == {cluster.key()}
    due = quarantine[cluster.key()].until

    harness.kernels[V4].fail_next(1000)
    harness.now = due - 20
    harness.handle(upsert(cluster.service("other", "10.96.0.5")))  # triggers the failing syncs
    while harness.now < due + 40:
        assert harness.wait() >= 0.5


# After a successful sync ------------------------------------------------------------------


def with_trigger_time(obj: EndpointSlice, seconds: float) -> EndpointSlice:
    """Return a copy of the slice with a last-change trigger time of ``seconds`` after startup.

    Network programming latency is measured from the time in this annotation.
    """
    moment = dt.datetime.fromtimestamp(EPOCH + seconds, dt.UTC).isoformat()
    return annotate(obj, {ANNOTATION_TRIGGER_TIME: moment})


def test_latency_is_measured_until_a_sync_succeeds() -> None:
    """Network programming latency runs from a slice's trigger time to the next successful sync.

    If a sync fails, the trigger times must therefore be kept for the retry to report.
    """
    harness = ControllerHarness()
    harness.list_all(cluster.service())
    harness.kernels[V4].fail_next(1)
    harness.now += 5
    harness.handle(upsert(with_trigger_time(cluster.endpoint_slice("10.0.0.1"), 7)))
    harness.handle(upsert(with_trigger_time(cluster.endpoint_slice("10.0.0.2"), 8)))
    harness.wait()
    harness.now += 5
    harness.handle(upsert(cluster.endpoint_slice("10.0.0.3")))

    trigger_times = [args[4] for args in harness.notes.of(Synced) if args[0] is V4]
    assert trigger_times == [[], [EPOCH + 7, EPOCH + 8], []]


def test_latency_of_a_slice_without_a_service_does_not_wait_for_an_unrelated_sync() -> None:
    harness = ControllerHarness()
    harness.list_all()
    harness.now += 5
    harness.handle(upsert(with_trigger_time(cluster.endpoint_slice("10.0.0.1"), 7)))

    assert [args[4] for args in harness.notes.of(Synced) if args[0] is V4] == [[], [EPOCH + 7]]
    assert not any(args[4] for args in harness.notes.of(Synced) if args[0] is V6)


def test_destinations_are_updated_only_after_a_successful_sync() -> None:
    harness = ControllerHarness()
    harness.list_all(udp_service(), udp_slice("10.0.0.1"))
    harness.notes.events.clear()
    harness.kernels[V4].fail_next(1)
    harness.now += 5
    harness.handle(upsert(udp_slice("10.0.0.2")))
    failed = harness.notes.of(DestinationsChanged)
    harness.wait()
    ((_, destinations, *_),) = harness.notes.of(DestinationsChanged)

    assert failed == []
    assert destinations.at("udp", ("10.96.0.1", 53)).serves(("10.0.0.2", 5353))


def test_new_node_address_causes_a_conntrack_cleanup() -> None:
    """When the node gains an IP, existing UDP flows to node ports on that IP become stale.

    The flows' conntrack entries have no DNAT, so they would keep bypassing the Service. Even though
    no rule changes, the controller must request one cleanup, for the new IP's family only.
    """
    harness = ControllerHarness()
    harness.list_all(udp_service(nodePort=30053), udp_slice("10.0.0.1"))
    restores = harness.restores()
    harness.notes.events.clear()
    harness.facts = KernelFacts(addresses=(*harness.facts.addresses, "192.0.2.77/24"))
    harness.later(30)
    harness.later(30)
    ((family, _, _, rules_missing, _),) = harness.notes.of(DestinationsChanged)

    assert (family, rules_missing) == (V4, RulesMissing.UNTIL_NOW)
    assert harness.restores() == restores


def test_new_link_local_address_causes_no_conntrack_cleanup() -> None:
    """Every pod's interface adds a link-local address, and dumping conntrack can be expensive."""
    harness = ControllerHarness()
    harness.list_all(udp_service(nodePort=30053), udp_slice("10.0.0.1"))
    harness.notes.events.clear()
    harness.facts = KernelFacts(addresses=(*harness.facts.addresses, "fe80::5/64"))
    harness.later(30)

    assert harness.notes.of(DestinationsChanged) == []


def test_health_check_ports_are_updated_after_successful_syncs() -> None:
    """Each report maps the Service to ``(health check node port, ready local endpoint count)``."""
    harness = ControllerHarness()
    service = cluster.service(
        type="LoadBalancer",
        externalTrafficPolicy="Local",
        healthCheckNodePort=31000,
        ports=[{"name": "http", "port": 80, "nodePort": 30080}],
    )
    harness.list_all(service, cluster.endpoint_slice(cluster.endpoint("10.0.0.1", node=NODE)))
    for event in (upsert(cluster.endpoint_slice()), Deleted(Kind.SERVICE, cluster.key())):
        harness.now += 5
        harness.handle(event)

    reported = [ports for family, ports in harness.notes.of(HealthPortsChanged) if family is V4]
    key = cluster.key()
    assert reported == [{key: (31000, 1)}, {key: (31000, 0)}, {}]


def test_record_of_a_deleted_service_is_dropped_after_both_families_synced() -> None:
    harness = ControllerHarness()
    harness.list_all(dual(), cluster.endpoint_slice("10.0.0.1"))
    harness.handle(Deleted(Kind.SERVICE, cluster.key()), Deleted(Kind.SLICE, Key("shop", "web-1")))
    kept = len(harness.store)
    harness.wait()

    assert (kept, len(harness.store)) == (1, 0)


def test_a_health_check_node_port_has_no_endpoints_while_its_service_is_quarantined() -> None:
    """The Service itself doesn't change when the kernel finally accepts its rules."""
    harness = ControllerHarness()
    harness.kernels[V4].refuse("10.96.0.1")
    harness.list_all(
        cluster.service(
            type="LoadBalancer", externalTrafficPolicy="Local", healthCheckNodePort=32000
        ),
        cluster.endpoint_slice(cluster.endpoint("10.0.0.1", node=cluster.NODE)),
    )
    harness.kernels[V4].heal()
    harness.later(30.0)

    reported = [ports for family, ports in harness.notes.of(HealthPortsChanged) if family is V4]
    assert reported == [{cluster.key(): (32000, 0)}, {cluster.key(): (32000, 1)}]
