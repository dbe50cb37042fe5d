"""Test which conditions follow from failover's events."""

from agent.addresses import Family
from agent.proxy.state.ejection import Ejection, NodeState
from agent.proxy.state.failures import Reason
from agent.proxy.sync.events import FailoverChecked, FailoverSetsChecked, NodesProbed
from agent.report.conditions import FailoverCondition
from tests.support.report.reporting_harness import ReportingHarness


def after(*events):
    harness = ReportingHarness()
    for event in events:
        harness.publish(event)
    return harness


def test_an_error_that_both_ip_families_keep_having_is_reported_once():
    failures = [FailoverChecked(family, "no nft") for family in Family] * 3

    harness = after(*failures, FailoverChecked(Family.V4))

    logged = [entry.event for entry in reversed(harness.status.events)]
    assert logged == ["failover unavailable", "failover available again"]
    assert [event.note for event in harness.notices] == ["Failover is unavailable: no nft"]
    assert [each.family for each in harness.status.conditions] == ["IPv6"]


def test_full_sets_are_named():
    (condition,) = after(FailoverSetsChecked(Family.V4, ("a", "b"))).status.conditions

    assert condition.details[0].startswith("a, b: use 'onenth top'")


def test_the_summary_counts_ejected_nodes():
    probed = NodesProbed({"a": NodeState.EJECTED, "b": NodeState.ANSWERING}, Ejection())

    assert after(probed).status.summary == "1 node is unreachable and ejected"


def test_a_full_tally_is_named_but_does_not_degrade_the_node():
    (condition,) = after(FailoverSetsChecked(Family.V4, (), (Reason.REFUSED,))).status.conditions

    assert condition.details == ("some failed connections: too many addresses fail with refused",)
    assert not condition.degrades


def test_status_and_metric_show_a_failure_until_it_ends():
    def shown():
        available = harness.metric("onenth_failover_available", ip_family="IPv4")
        return harness.details(FailoverCondition.UNAVAILABLE), available

    harness = after(FailoverChecked(Family.V4, error="no nft"))
    assert shown() == (("no nft",), 0)
    harness.publish(FailoverChecked(Family.V4))
    assert shown() == ((), 1)


def test_the_gauge_counts_full_sets():
    harness = after(FailoverSetsChecked(Family.V4, ("a", "b")))

    assert harness.metric("onenth_failover_full_sets", ip_family="IPv4") == 2
