"""Go through all conditions, and find each in every place that reports them.

The status page needs a browser, so ``tests/extended/report/test_status_page.py`` covers it.
"""

import re

import pytest
import structlog.testing
from msgspec.structs import replace

from agent.cli.status import as_text
from agent.diagnostics.verify import Verification, condition_warnings
from agent.proxy.state.model import FailoverLevel
from agent.report.conditions import CONDITIONS, FailoverCondition, ProxyCondition
from agent.report.status.document import AgentState
from agent.report.status.statements import is_own_problem
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.pod_names import PodNames
from kubectl_onenth.reports.status_report import status_report
from tests.support.report.conditions import provoke
from tests.support.report.reporting_harness import ReportingHarness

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

    assert re.search(f"{active.label}:? {re.escape(active.details[0])}", text)


@every_condition
def test_the_plugin_shows_it(harness, condition):
    provoke(harness, condition)
    (active,) = harness.status.conditions

    report = status_report(
        {ClusterNode(name="a"): harness.status}, PodNames(lambda *_, **__: ()), {}
    )

    text = " ".join(line.text for line in report.lines(wide=True))
    assert mentions(text, replace(active, degrades=is_own_problem(active)))


@every_condition
def test_verify_shows_it(harness, condition):
    provoke(harness, condition)
    (active,) = harness.status.conditions

    (warning,) = condition_warnings([active], Verification(node="a", mode="", backend=""))

    assert mentions(warning, active)


@every_condition
def test_the_gauge_shows_it(condition):
    harness = ReportingHarness({"failover": FailoverLevel.EJECT})
    declared = condition.value
    labels = {"reason": declared.reason, "degrades": str(declared.impact.degrades).lower()}
    before = harness.metric("onenth_condition", **labels)

    provoke(harness, condition)

    assert (before, harness.metric("onenth_condition", **labels)) == (0, 1)


def test_the_gauge_has_no_series_about_failover_if_that_is_off(harness):
    assert harness.metric("onenth_condition", reason="NodesEjected", degrades="true") is None


@pytest.mark.parametrize(
    ("condition", "gauge", "values"),
    [
        (ProxyCondition.SERVICES_QUARANTINED, "onenth_quarantined_services", (0, 1)),
        (ProxyCondition.SERVICES_OVERSIZED, "onenth_oversized_services", (0, 1)),
        (ProxyCondition.KERNEL_PROBLEM, "onenth_kernel_problems", (0, 1)),
        (ProxyCondition.PODS_UNRECOGNIZED, "onenth_unreachable_local_services", (0, 1)),
        (ProxyCondition.RULES_CONTESTED, "onenth_rules_contested", (0, 1)),
        (ProxyCondition.KUBE_PROXY_RUNNING, "onenth_rules_contested", (0, 1)),
        (ProxyCondition.FAILOVER_TABLE_LEFT, "onenth_failover_available", (1, 0)),
        (FailoverCondition.UNAVAILABLE, "onenth_failover_available", (1, 0)),
    ],
)
def test_a_gauge_follows_its_condition_in_one_ip_family(harness, condition, gauge, values):
    provoke(harness, condition)

    assert tuple(harness.metric(gauge, ip_family=each) for each in ("IPv6", "IPv4")) == values


def test_the_takeover_error_follows_its_condition(harness):
    provoke(harness, ProxyCondition.TAKEOVER_FAILING)

    assert [family.takeover_error for family in harness.status.families] == ["some error", ""]
