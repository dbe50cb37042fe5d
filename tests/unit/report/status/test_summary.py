"""Test how the agent's status is reduced to a state and a one-line summary."""

from agent.proxy.sync.events import NodeChanged
from agent.report.conditions import FailoverCondition, ProxyCondition
from agent.report.status.document import AgentState, FamilyStatus
from agent.report.status.summary import summarize
from tests.support.report.conditions import active, provoke
from tests.support.report.reporting_harness import ReportingHarness

WORKING = FamilyStatus("IPv6", last_sync="2026-05-01T12:00:00Z")


def test_other_problems_do_not_hide_a_failing_watch():
    harness = ReportingHarness()
    provoke(harness, FailoverCondition.UNAVAILABLE)
    provoke(harness, ProxyCondition.SYNC_FAILING)
    provoke(harness, ProxyCondition.WATCH_FAILING)

    assert harness.status.summary == "No updates from the API server for 9 s: some error"


def test_an_agent_is_starting_until_its_first_sync_is_complete():
    """The initial sync counts as a pending change, but the state must still be STARTING."""
    assert summarize([FamilyStatus("IPv4", pending_seconds=1)], ()).state is AgentState.STARTING


def test_summary_names_a_missing_node():
    harness = ReportingHarness()
    harness.reporter.health.watches_node = True

    harness.publish(NodeChanged(None))

    assert harness.status.summary.startswith("Node node-a not found")


def test_failing_ip_family_without_services_is_mentioned_but_healthy():
    failing = FamilyStatus("IPv4", failures=3, pending_seconds=90.0)

    assert summarize([WORKING, failing], active(ProxyCondition.UNUSED_FAMILY_FAILING)) == (
        AgentState.HEALTHY,
        "Healthy: IPv4 syncs are failing, but no Service has an IPv4 address",
    )


def test_a_note_is_not_mentioned():
    summary = summarize([WORKING], active(FailoverCondition.LIMITED))

    assert summary.text == "Healthy: rules are up to date"
