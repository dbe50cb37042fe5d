"""Test when the ``ConditionTracker`` logs, and what it lists."""

import pytest

from agent.addresses import Family
from agent.conditions import case_of
from agent.report.condition_tracker import ConditionTracker
from agent.report.conditions import ProxyCondition

TAKEOVER = ProxyCondition.TAKEOVER_FAILING


@pytest.fixture(name="lines")
def _lines():
    return []


@pytest.fixture(name="tracker")
def _tracker(lines):
    return ConditionTracker(lambda _write, _event, **fields: lines.append(fields), lambda _: None)


def test_each_change_is_logged_once(tracker, lines):
    for error in ("", "busy", "busy", "owned", "", ""):
        tracker.set(TAKEOVER, case_of(error), Family.V4)

    assert lines == [
        {"family": "IPv4", "error": "busy"},
        {"family": "IPv4", "error": "owned"},
        {"family": "IPv4", "condition": "TakeoverFailing"},
    ]


def test_an_ip_family_without_services_degrades_nothing(tracker):
    tracker.set(TAKEOVER, case_of("busy"), Family.V6)
    tracker.set(ProxyCondition.UNUSED_FAMILY_FAILING, case_of("no IPv6"), Family.V6)

    assert [each.reason for each in tracker.active()] == ["UnusedFamilyFailing"]


def test_braces_in_an_error_stay_text(tracker):
    tracker.set(TAKEOVER, case_of("table { flags owner; } {family}"), Family.V4)

    assert next(tracker.active()).details == ("table { flags owner; } {family}",)


def test_many_long_cases_are_cut_but_all_counted(tracker):
    cases = {f"a/{n}": {"service": f"a/{n}", "reason": "too big"} for n in range(250)}
    tracker.set(ProxyCondition.SERVICES_OVERSIZED, cases, Family.V4)
    tracker.set(TAKEOVER, case_of("x" * 5000), Family.V4)

    takeover, oversized = tracker.active()

    assert (len(takeover.details[0]), len(oversized.details)) == (500, 100)
    assert oversized.digest == "oversized: a/0, a/1, a/2 and 247 more"
