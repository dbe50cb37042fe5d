"""Go through all conditions, and find each in every place that reports them.

The status page needs a browser, so ``tests/extended/report/test_status_page.py`` covers it.
"""

import pytest
import structlog.testing

from agent.cli.status import as_text
from agent.diagnostics.verify import Verification, condition_warnings
from agent.report.status.document import AgentState
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.status_report import status_report
from tests.support.report.conditions import CONDITIONS, provoke

every_condition = pytest.mark.parametrize("condition", CONDITIONS, ids=lambda c: c.value.reason)


def mentions(text, active):
    """Return whether a text has the condition's details, and its summary if it degrades."""
    expected = [active.summary] * active.degrades + active.brief_details
    return bool(expected) and all(part in " ".join(text.split()) for part in expected)


def test_reasons_are_unique():
    assert len({condition.value.reason for condition in CONDITIONS}) == len(CONDITIONS)


@every_condition
def test_the_log_has_it_once(harness, condition):
    with structlog.testing.capture_logs() as lines:
        for _ in range(2):
            provoke(harness, condition)
            assert harness.status.conditions

    declared = condition.value
    logged = [(line["event"], line["log_level"]) for line in lines]
    assert logged == [(declared.message, declared.level)]


@every_condition
def test_the_state_follows_its_impact(harness, condition):
    provoke(harness, condition)

    assert (harness.status.state is AgentState.DEGRADED) == condition.value.impact.degrades


@every_condition
def test_onenth_status_shows_it(harness, condition):
    provoke(harness, condition)
    (active,) = harness.status.conditions

    text = " ".join(" ".join(as_text(harness.status)).split())

    assert f"{active.label} {active.details[0]}" in text


@every_condition
def test_the_plugin_shows_it(harness, condition):
    provoke(harness, condition)
    (active,) = harness.status.conditions

    report = status_report([(ClusterNode(name="a"), harness.status)])

    assert mentions(" ".join(line.text for line in report.lines(wide=True)), active)


@every_condition
def test_verify_shows_it(harness, condition):
    provoke(harness, condition)
    (active,) = harness.status.conditions

    (warning,) = condition_warnings([active], Verification(node="a", mode="", backend=""))

    assert mentions(warning, active)


@every_condition
def test_the_gauge_shows_it(harness, condition):
    declared = condition.value
    labels = {"reason": declared.reason, "degrades": str(declared.impact.degrades).lower()}
    before = harness.metric("onenth_condition", **labels)

    provoke(harness, condition)

    assert (before, harness.metric("onenth_condition", **labels)) == (0, 1)
