"""Test ``summarize``, which reduces the agent's status to a state and a one-line summary."""

from __future__ import annotations

from agent.proxy.cluster.source import ApiFailure
from agent.report.agent_status import AgentState, FamilyStatus, summarize


def test_other_problems_do_not_hide_rejected_credentials() -> None:
    """The summary must show the API server failure, which appears nowhere else in the status."""
    family = FamilyStatus("IPv4", failures=1, contested=True, kernel_problems=("no route",))
    failure = ApiFailure(is_denied=True, seconds=9, error="401")

    assert summarize([family], failure).text == "No updates from the API server for 9 s: 401"


def test_an_agent_is_starting_until_its_first_sync_is_complete() -> None:
    """The initial sync counts as a pending change, but the state must still be STARTING."""
    assert summarize([FamilyStatus("IPv4", pending_seconds=1)]).state is AgentState.STARTING


def test_summary_names_a_missing_node() -> None:
    assert summarize([], missing_node="node-9").text.startswith("Node node-9 not found")


def test_summary_is_not_healthy_with_ejections_or_without_failover() -> None:
    unavailable = FamilyStatus("IPv6", failover_error="nft is not installed")

    assert summarize([], ejected_nodes=1).text == "1 node is unreachable and ejected"
    assert summarize([unavailable]).text == "Services work, but failover is unavailable"


def test_failing_ip_family_without_services_is_mentioned_but_healthy() -> None:
    working = FamilyStatus("IPv4", last_sync="2026-05-01T12:00:00Z")
    failing = FamilyStatus("IPv6", failures=3, pending_seconds=90.0, ignored=True)

    assert summarize([working, failing]) == (
        AgentState.HEALTHY,
        "Healthy: IPv6 syncs are failing, but no Service has an IPv6 address",
    )


def test_full_failover_sets_degrade_the_agent() -> None:
    family = FamilyStatus("IPv4", failover_full_sets=("slow",))
    assert summarize([family]).state is AgentState.DEGRADED
