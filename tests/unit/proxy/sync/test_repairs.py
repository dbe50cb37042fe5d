"""Tests for promptly repairing drift, for the backoff, and for reporting a conflict."""

import pytest

from agent.proxy.sync.events import (
    Audited,
    ConflictChanged,
    DestinationsChanged,
    RulesMissing,
    Synced,
)
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, ControllerHarness, upsert

ENDPOINT = "10.0.0.1:8080"


def synced_harness() -> ControllerHarness:
    """Return a controller that has written the rules for one Service, backed by ``ENDPOINT``."""
    harness = ControllerHarness()
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    return harness


def seconds_until_repair(harness: ControllerHarness) -> float:
    """Flush the nat table, and return the simulated time until the rules are back.

    The clock advances in steps of 0.5 s, so an immediate repair is reported as 0.5.
    """
    harness.kernels[V4].flush("nat")
    started = harness.now
    while ENDPOINT not in harness.nat():
        harness.later(0.5)
    return harness.now - started


def test_a_cheap_repair_never_waits_more_than_a_second() -> None:
    """The first three repairs are immediate, and only later ones back off.

    A single firewall reload may flush the rules several times, which shouldn't delay their repair.
    """
    harness = synced_harness()

    delays = [seconds_until_repair(harness) for _ in range(10)]

    assert delays == [0.5, 0.5, 0.5, 1, 1, 1, 1, 1, 1, 1]


def test_the_backoff_resets_after_ten_seconds_without_drift() -> None:
    harness = synced_harness()
    for _ in range(6):
        seconds_until_repair(harness)
    harness.later(10)

    assert seconds_until_repair(harness) == 0.5


def test_occasional_firewall_reloads_are_not_a_conflict() -> None:
    """There are three reloads, 20 minutes apart, and each flushes the rules four times."""
    harness = synced_harness()
    for _ in range(3):
        for _ in range(4):
            seconds_until_repair(harness)
        for _ in range(40):
            harness.later(30)

    assert harness.notes.of(ConflictChanged) == []


def test_a_program_that_undoes_each_repair_causes_one_ongoing_conflict() -> None:
    harness = synced_harness()
    for _ in range(95):
        seconds_until_repair(harness)

    assert harness.notes.of(ConflictChanged) == [(V4, True, set())]


def test_a_repair_requests_cleanup_of_flows_that_bypassed_dnat() -> None:
    harness = synced_harness()
    harness.notes.events.clear()
    seconds_until_repair(harness)

    assert [event[3] for event in harness.notes.of(DestinationsChanged)] == [
        RulesMissing.UNTIL_REPAIR
    ]


def flush_prerouting(harness: ControllerHarness) -> None:
    harness.kernels[V4].tamper("nat", "-F PREROUTING")
    harness.notes.events.clear()


def test_a_partial_repair_requests_cleanup_of_flows_too() -> None:
    harness = synced_harness()
    flush_prerouting(harness)
    harness.later(0.5)

    assert [synced[1].full for synced in harness.notes.of(Synced)] == [False]
    assert [event[3] for event in harness.notes.of(DestinationsChanged)] == [
        RulesMissing.UNTIL_REPAIR
    ]


def test_a_failed_check_is_retried_instead_of_causing_a_sync() -> None:
    harness = synced_harness()
    flush_prerouting(harness)
    harness.kernels[V4].fail_reads(2)
    syncs = []
    for _ in range(4):
        harness.later(0.5)
        syncs.append(len(harness.notes.of(Synced)))

    assert syncs == [0, 1, 1, 1]


@pytest.mark.parametrize(
    ("read_seconds", "expected"),
    [(0.1, [Synced, Audited]), (0.001, [Audited, Synced])],
    ids=["slow", "quick"],
)
def test_a_sync_waits_for_the_rest_of_an_audit_only_if_that_is_quick(
    monkeypatch: pytest.MonkeyPatch, read_seconds: float, expected: list[type]
) -> None:
    """The sample of these 501 chains has 230, which makes two slices."""
    harness = ControllerHarness()
    ips = [f"10.0.{number // 250}.{number % 250 + 1}" for number in range(500)]
    harness.list_all(cluster.service(), cluster.endpoint_slice(*ips))
    read_chains = harness.kernels[V4].read_chains

    def read_slowly(table: str, names: list[str]) -> dict[str, list[str]]:
        harness.now += read_seconds
        return read_chains(table, names)

    monkeypatch.setattr(harness.kernels[V4], "read_chains", read_slowly)
    harness.notes.events.clear()
    harness.now += 30
    harness.handle(upsert(cluster.service("other", "10.96.0.2")))

    order = [
        type(e) for e in harness.notes.events if type(e) in {Audited, Synced} and e.family is V4
    ]
    assert order == expected
