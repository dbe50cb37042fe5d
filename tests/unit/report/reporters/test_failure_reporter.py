"""Tests for the record of failing Services, and for the metric, status, log and Event from it."""

import dataclasses

import pytest

from agent.addresses import Family
from agent.cli.status import as_text
from agent.proxy.cluster.objects import Key
from agent.proxy.state.ejection import Ejection, NodeState
from agent.proxy.state.failures import (
    MISDIRECTED_REASONS,
    OUTAGE_REASONS,
    Failure,
    InvalidFlow,
    Reason,
)
from agent.proxy.state.model import FailoverLevel
from agent.proxy.sync.events import FailoverChecked, FailuresCounted, NodesProbed
from agent.report.status.document import rfc3339
from tests.support import decoded
from tests.support.report.reporting_harness import ReportingHarness

METRIC = "onenth_service_failures_total"
MEASURED = [reason for reason in Reason if reason not in MISDIRECTED_REASONS]


def failure(
    name: str = "web", namespace: str = "default", reason: Reason = Reason.REFUSED
) -> Failure:
    return Failure(Key(namespace, name), "80/TCP", reason)


class Harness(ReportingHarness):
    def __init__(self, *, names_services: bool = True, node: str = "node-a") -> None:
        options = {"failover": FailoverLevel.RETRY, "names_services": names_services, "node": node}
        super().__init__(reporter=options)
        self.store.put_service(decoded.service("web", namespace="default"))

    def fail(self, *failures: Failure, seconds: int = 0) -> None:
        """Count one connection for each failure now, and every 5 s for ``seconds``."""
        for step in range(seconds // 5 + 1):
            self.now += 5 * bool(step)
            self.publish(FailuresCounted(Family.V4, dict.fromkeys(failures, 1)))

    def series(self) -> dict[tuple[str, ...], float]:
        (metric,) = self.reporter.metrics.service_failures.collect()
        return {tuple(sample.labels.values()): sample.value for sample in metric.samples}

    def text(self) -> str:
        return "\n".join(as_text(self.status))


@pytest.fixture(name="harness")
def _harness() -> Harness:
    return Harness()


def test_status_says_since_when_a_service_has_been_failing(harness: Harness) -> None:
    since = harness.status.at
    harness.fail(failure(), seconds=20)
    harness.now += 3

    (row,) = harness.status.failing_services
    assert (row.age, row.idle) == (23, 3)
    assert f"default/web 80/TCP: refused, 5 since {since}, last 3 s ago" in harness.text()


@pytest.mark.parametrize(
    ("reason", "clients", "is_suspected"),
    [
        (Reason.UNANSWERED, ["10.1.0.5", "10.1.0.5"], True),
        (Reason.UNANSWERED, ["10.1.0.5", "10.1.0.6"], False),
        (Reason.NO_ENDPOINTS, ["10.1.0.5"], False),
    ],
)
def test_network_policy_is_suspected_only_if_a_single_client_is_ignored(
    harness: Harness, reason: Reason, clients: list[str], *, is_suspected: bool
) -> None:
    for client in clients:
        harness.fail(dataclasses.replace(failure(reason=reason), clients=(client,)))

    (row,) = harness.status.without_clients().failing_services
    assert bool(row.hint) is is_suspected
    assert ("a NetworkPolicy may be the cause" in harness.text()) is is_suspected


def test_network_policy_is_not_suspected_of_what_failed_while_a_node_was_ejected(
    harness: Harness,
) -> None:
    harness.publish(NodesProbed({"b": NodeState.EJECTED}, Ejection()))
    harness.fail(dataclasses.replace(failure(reason=Reason.UNANSWERED), clients=("10.1.0.5",)))
    harness.publish(NodesProbed({"b": NodeState.ANSWERING}, Ejection()))

    assert [row.hint for row in harness.status.failing_services] == [""]


def test_quiet_minute_ends_an_outage_but_not_its_series(harness: Harness) -> None:
    harness.fail(failure(), seconds=20)
    harness.now += 61
    assert harness.status.failing_services == ()

    harness.fail(failure())
    assert [(row.connections, row.age) for row in harness.status.failing_services] == [(1, 0)]
    assert harness.series() == {("default", "web", "80/TCP", "refused"): 6}


def test_ended_outage_is_kept_for_an_hour_even_if_others_follow(harness: Harness) -> None:
    since = harness.status.at
    harness.fail(failure(), seconds=20)
    until = harness.status.at
    for _ in range(29):
        harness.now += 120
        harness.fail(failure())

    assert f"default/web 80/TCP: refused, 5 since {since} until {until}" in " ".join(
        harness.text().split()
    )
    assert len(harness.status.past_failures) == 3
    harness.now += 121
    assert {row.connections for row in harness.status.past_failures} == {1}


def test_history_is_bounded_and_one_namespace_does_not_fill_it(harness: Harness) -> None:
    harness.fail(failure())
    for minute in range(55):
        harness.now += 61
        harness.fail(*(failure(f"web-{minute}-{n}", "noisy") for n in range(20)))
        harness.fail(*(failure(f"web-{minute}-{n}", "noisy") for n in range(20)))

    assert len(harness.status.past_failures) <= 401
    assert harness.status.past_failures[1].service == "default/web"


def test_service_that_still_fails_comes_before_a_quiet_one(harness: Harness) -> None:
    harness.fail(failure("quiet"), seconds=50)
    harness.now += 38
    harness.fail(failure())

    services = [row.service for row in harness.status.failing_services]
    assert services == ["default/web", "default/quiet"]


def test_status_names_the_three_latest_clients_but_metric_and_event_none(harness: Harness) -> None:
    for number in range(8):
        harness.now += 5
        harness.fail(dataclasses.replace(failure(), clients=(f"10.1.0.{number}",)))

    assert "from 10.1.0.7, 10.1.0.6, 10.1.0.5 " in " ".join(harness.text().split())
    assert len(harness.notices) == 1
    assert "10.1.0." not in f"{harness.notices} {harness.series()}"


@pytest.mark.parametrize("reason", [each for each in Reason if each not in OUTAGE_REASONS])
def test_lesser_failure_is_listed_but_never_announced(harness: Harness, reason: Reason) -> None:
    harness.fail(failure(reason=reason), seconds=300)

    assert [row.reason for row in harness.status.failing_services] == [reason]
    assert harness.notices == []


def test_three_recreate_rollouts_in_five_minutes_are_not_announced(harness: Harness) -> None:
    for _ in range(3):
        harness.fail(failure(reason=Reason.NO_ENDPOINTS), seconds=15)
        harness.now += 85

    assert len(harness.status.past_failures) == 3
    assert harness.notices == []


def test_series_goes_after_15_quiet_minutes(harness: Harness) -> None:
    harness.fail(failure())
    harness.now += 901
    assert harness.series() == {}


def test_unnamed_series_have_only_the_reason_and_never_go_backwards() -> None:
    harness = Harness(names_services=False)
    harness.fail(failure("a"), failure("b"))
    harness.now += 901
    harness.fail(failure("c"))

    assert harness.series() == {
        ("", "", "", each): 3 * (each is Reason.REFUSED) for each in MEASURED
    }


def test_namespace_over_its_limit_does_not_hide_another(harness: Harness) -> None:
    harness.fail(*(failure(f"web-{number}", "noisy") for number in range(5000)))
    harness.fail(failure())

    series = harness.series()
    assert len(series) == 22
    assert series["noisy", "", "", "refused"] == 4980
    assert series["default", "web", "80/TCP", "refused"] == 1


def test_namespaces_take_turns_in_the_status(harness: Harness) -> None:
    harness.fail(*(failure(f"web-{number}", "noisy") for number in range(30)), seconds=10)
    harness.fail(failure())

    services = [row.service for row in harness.status.failing_services]
    assert services[:3] == ["noisy/*", "default/web", "noisy/web-0"]


def test_series_are_bounded_and_lose_no_failure(harness: Harness) -> None:
    harness.fail(*(failure("web", f"ns-{n}", reason) for n in range(5000) for reason in Reason))

    assert len(harness.series()) <= 600 + len(MEASURED)
    assert sum(harness.series().values()) == 5000 * len(MEASURED)


def test_recovered_connections_do_not_crowd_out_failures(harness: Harness) -> None:
    harness.fail(*(failure("web", f"ns-{n}", Reason.RECOVERED) for n in range(1000)))
    harness.fail(failure())

    assert harness.status.failing_services[0].service == "default/web"


def test_ended_outages_make_way_for_a_new_one(harness: Harness) -> None:
    harness.fail(*(failure(f"old-{number}") for number in range(20)))
    harness.now += 61
    harness.fail(failure())

    assert ("default", "web", "80/TCP", "refused") in harness.series()
    assert len(harness.series()) == 20


@pytest.mark.parametrize(("seconds", "times"), [(25, 0), (30, 1), (300, 1)])
def test_outage_is_announced_once_after_30_seconds(
    harness: Harness, seconds: int, times: int
) -> None:
    harness.fail(failure(), failure(reason=Reason.RECOVERED), seconds=seconds)

    assert len(harness.events("Service is failing")) == times
    events = [(notice.reason, notice.service) for notice in harness.notices]
    assert events == [("ConnectionsFailing", Key("default", "web"))] * times


def test_all_nodes_give_the_event_the_same_name() -> None:
    identities = set()
    for number in range(2):
        harness = Harness(node=f"node-{number}")
        harness.now += 5 * number
        harness.fail(failure(), seconds=30)
        identities.add(harness.notices[0].identity)
    assert len(identities) == 1


@pytest.mark.parametrize("start", range(0, 90, 10))
def test_second_outage_gets_an_event_of_its_own(harness: Harness, start: int) -> None:
    harness.now += start
    for _ in range(2):
        harness.fail(failure(), seconds=30)
        harness.now += 61

    assert len({notice.identity for notice in harness.notices}) == 2


def test_failing_service_does_not_change_the_health(harness: Harness) -> None:
    before = harness.status
    harness.fail(failure(), seconds=60)
    assert (harness.status.state, harness.status.summary) == (before.state, before.summary)


def test_status_says_that_nothing_is_counted_without_failover() -> None:
    text = "\n".join(as_text(ReportingHarness().status))
    assert "not counted     failed connections, as failover is set to none" in text


def test_status_says_that_nothing_is_counted_without_a_table(harness: Harness) -> None:
    assert "not counted" not in harness.text()
    harness.publish(FailoverChecked(Family.V6, "nft is not installed"))
    assert "failed connections, as IPv6 failover is unavailable" in harness.text()


def test_status_lists_the_five_latest_invalid_flows_for_a_minute(harness: Harness) -> None:
    now = harness.reporter.health.wall()
    for family, ages in ((Family.V4, (1, 3, 5, 7)), (Family.V6, (2, 4, 6))):
        flows = [InvalidFlow(f"from-{age}", "to", 1, rfc3339(now - age)) for age in ages]
        harness.publish(FailuresCounted(family, {}, flows))

    assert [flow.source for flow in harness.status.invalid_flows] == [
        f"from-{n}" for n in range(1, 6)
    ]
    assert "latest INVALID packets\n  from-1 to to: 1, last at " in harness.text()
    harness.now += 60
    assert harness.status.invalid_flows == ()
