"""Tests for promptly repairing rules that another program has modified, and for the backoff.

Such modifications are called *drift*, and drift that keeps coming back is reported as a *conflict*.
Besides checking all rules in an *audit* every 30 seconds, the agent reacts to netlink
notifications. The tests simulate one by adding to the fake kernel's ``changes``.
"""

from __future__ import annotations

from agent.sync.events import Audited, ConflictChanged, FlowsChanged, Synced
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, ControllerHarness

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
    harness.kernels[V4].changes.chains.add(("nat", "KUBE-SERVICES"))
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

    assert [table.is_restored for _, table in harness.notes.of(FlowsChanged)] == [True]


def flush_prerouting(harness: ControllerHarness) -> None:
    """Flush one built-in chain, and announce that as iptables-nft would."""
    kernel = harness.kernels[V4]
    kernel.has_notifications = True
    kernel.tamper("nat", "-F PREROUTING")
    kernel.changes.chains.add(("nat", "PREROUTING"))
    harness.notes.events.clear()


def test_a_partial_repair_requests_cleanup_of_flows_too() -> None:
    harness = synced_harness()
    flush_prerouting(harness)
    harness.later(0.5)

    assert [synced[1].full for synced in harness.notes.of(Synced)] == [False]
    assert [table.is_restored for _, table in harness.notes.of(FlowsChanged)] == [True]


def test_a_failed_check_is_retried_instead_of_causing_a_sync() -> None:
    harness = synced_harness()
    flush_prerouting(harness)
    harness.kernels[V4].fail_reads(2)
    syncs = []
    for _ in range(4):
        harness.later(0.5)
        syncs.append(len(harness.notes.of(Synced)))

    assert syncs == [0, 0, 1, 1]  # the checks are at 0.5 and 1.5 s


def test_the_main_loop_does_not_sleep_during_an_urgent_round() -> None:
    """With 121 chains, the round takes two audits."""
    harness = ControllerHarness()
    endpoints = (f"10.0.0.{number}" for number in range(1, 121))
    harness.list_all(cluster.service(), cluster.endpoint_slice(*endpoints))
    harness.kernels[V4].has_notifications = harness.kernels[V4].changes.is_incomplete = True
    harness.later(0.5)

    assert [harness.wait(), harness.wait()] == [0, 29.5]


def test_a_flushed_endpoint_chain_is_detected_immediately() -> None:
    harness = synced_harness()
    (chain,) = (name for name in harness.kernels[V4].rules("nat") if name.startswith("KUBE-SEP"))
    harness.kernels[V4].tamper("nat", f"-F {chain}")
    harness.kernels[V4].changes.chains.add(("nat", chain))
    harness.later(0.5)

    assert [drift.chain for drift in harness.notes.of(Audited)[0][1]] == [chain]


def test_lost_notifications_without_drift_cause_no_sync() -> None:
    harness = synced_harness()
    before = harness.restores()
    harness.kernels[V4].changes.is_incomplete = True
    harness.later(0.5)

    assert (harness.restores(), harness.notes.of(Audited)) == (before, [])
