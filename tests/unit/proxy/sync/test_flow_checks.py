"""Test when the main loop has conntrack checked for flows that no change to a Service explains."""

from unittest import mock

import pytest

from agent.errors import ReadError
from agent.proxy.sync.events import DestinationsChanged, RulesMissing
from tests.support import decoded as cluster
from tests.support.fakes.controller_harness import V4, ControllerHarness

DELETED_UDP = frozenset([("udp", "10.96.0.9", 53)])


def reported(harness):
    events = harness.notes.events
    return [each for each in events if isinstance(each, DestinationsChanged) and each.family is V4]


@pytest.mark.parametrize(("commits", "checks"), [(0, 0), (1, 1), (None, 3)])
def test_flows_are_checked_in_each_period_in_which_another_program_may_have_written(
    commits, checks
):
    harness = ControllerHarness()
    harness.list_all(cluster.service())
    harness.foreign_commits = commits
    for _ in range(3):
        harness.later(30)

    assert (
        sum(event.rules_missing is RulesMissing.POSSIBLY for event in reported(harness)) == checks
    )


def test_addresses_that_a_failed_first_sync_removed_are_still_reported():
    harness = ControllerHarness()
    harness.deleted_udp, nothing = DELETED_UDP, harness.deleted_udp
    with mock.patch.object(harness.families[V4].syncer, "sync", side_effect=ReadError("busy")):
        harness.list_all(cluster.service())
    assert reported(harness) == []
    harness.deleted_udp = nothing
    harness.later(10)

    assert [event.deleted_udp for event in reported(harness)] == [DELETED_UDP]


def test_deleted_udp_addresses_are_reported_again_once_a_delayed_takeover_succeeds():
    harness = ControllerHarness()
    harness.deleted_udp = DELETED_UDP
    harness.leftovers[V4].present = {"nftables table ip kube-proxy"}
    harness.leftovers[V4].error = "busy"
    harness.list_all(cluster.service())
    harness.leftovers[V4].error = ""
    for _ in range(3):
        harness.later(30)

    assert [event.deleted_udp for event in reported(harness)] == [DELETED_UDP, DELETED_UDP]


def test_all_flows_are_checked_when_an_ip_stops_serving_node_ports():
    harness = ControllerHarness()
    harness.list_all(cluster.service())
    harness.families[V4].served.set_node_port_ips(frozenset(["192.0.2.2", "192.0.2.3"]))
    harness.families[V4].served.set_node_port_ips(frozenset(["192.0.2.2"]))

    assert reported(harness)[-1].rules_missing >= RulesMissing.UNTIL_NOW
