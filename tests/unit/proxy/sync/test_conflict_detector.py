"""Tests for detecting a *conflict*: another program that keeps modifying the agent's rules.

Every 30 seconds, an *audit* checks the kernel for *drift* from the rules that were last applied.
"""

from agent.proxy.sync.events import ConflictChanged
from agent.proxy.sync.takeover import ConflictDetector
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, ControllerHarness


def conflict_timeline(audits: str) -> str:
    """Feed audit results to a new detector, and return its state after each one.

    ``audits`` has one character per audit: ``!`` if it found drift, and ``.`` if not. The result
    has ``!`` wherever a conflict is ongoing after that audit, and ``.`` elsewhere.
    """
    detector = ConflictDetector()
    result = ""
    for audit in audits:
        before = detector.ongoing
        if audit == "!":
            detector.record_drift()
        changed = detector.update(returned=False)
        assert changed is (detector.ongoing is not before)
        result += "!" if detector.ongoing else "."
    return result


def test_drift_in_two_of_ten_audits_is_not_a_conflict() -> None:
    assert conflict_timeline("!..!......") == ".........."


def test_drift_in_three_of_ten_audits_is_a_conflict() -> None:
    assert conflict_timeline("!!!") == "..!"
    assert conflict_timeline("!...!....!") == ".........!"
    assert conflict_timeline("!...!.....!") == "..........."


def test_a_conflict_ends_after_ten_audits_without_drift() -> None:
    assert conflict_timeline("!!!" + 10 * "." + "!!!") == "..!!!!!!!!!!" + "..." + "!"


def test_reappearing_leftovers_are_an_immediate_conflict() -> None:
    """If another proxy's rules come back after the agent removed them, that proxy is running."""
    detector = ConflictDetector()
    assert detector.update(returned=True)
    assert detector.ongoing
    assert detector.update(returned=False)
    assert not detector.ongoing


def test_controller_reports_the_start_and_end_of_a_conflict() -> None:
    """Repeated flushes of the nat table start a conflict, and a run of clean audits ends it."""
    harness = ControllerHarness()
    harness.list_all(cluster.service(), cluster.endpoint_slice("10.0.0.1"))
    for _ in range(4):
        harness.kernels[V4].flush("nat")
        harness.later(31)
    during = harness.notes.of(ConflictChanged)
    repaired = "10.0.0.1:8080" in harness.nat()
    for _ in range(11):
        harness.later(31)

    assert during == [(V4, True, set())]
    assert repaired
    assert harness.notes.of(ConflictChanged) == [(V4, True, set()), (V4, False, set())]


def test_a_proxy_that_appears_during_a_conflict_is_reported_once() -> None:
    conflict = ConflictDetector()
    for _ in range(3):
        conflict.record_drift()
        conflict.update(returned=False)

    assert [conflict.update(returned=True) for _ in range(2)] == [True, False]


def reports(proxy: str, drift: str) -> list[tuple[int, bool]]:
    """Return the index of each audit that is reported, and whether a conflict is then ongoing.

    The arguments have ``!`` for each audit that finds another proxy's leftovers, or drift.
    """
    detector = ConflictDetector()
    reported = []
    for index, (returned, drifted) in enumerate(zip(proxy, drift, strict=True)):
        if drifted == "!":
            detector.record_drift()
        if detector.update(returned=returned == "!"):
            reported.append((index, detector.ongoing))
    return reported


def test_drift_that_outlasts_another_proxy_is_reported_without_it() -> None:
    assert reports("!" + 20 * ".", 21 * "!") == [(0, True), (11, True)]


def test_the_last_drift_of_another_proxy_is_no_conflict_of_its_own() -> None:
    assert reports("!" + 20 * ".", "!!" + 19 * ".") == [(0, True), (11, False)]


def test_a_proxy_whose_rules_a_firewall_keeps_flushing_is_reported_once() -> None:
    assert reports(8 * "!!!!.", 8 * "....!") == [(0, True)]
