"""Tests for building and rate-limiting the Kubernetes Events that the agent posts."""

import datetime as dt
import re
import threading
from collections import Counter

import kubernetes_validate
import pytest
import structlog.testing
from kubernetes_validate.utils import latest_version

from agent.proxy.cluster.api_errors import StatusError
from agent.proxy.cluster.event_recorder import EventRecorder, NodeEvent, make_event
from agent.proxy.cluster.objects import Key
from tests.support.wait import DEADLINE

EVENT_TIME = dt.datetime(2026, 1, 2, 3, 4, 5, 678, tzinfo=dt.UTC)
SUBDOMAIN = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
EVENT = NodeEvent("ServiceQuarantined", "Sync", "It was refused.", Key("shop", "web"), "uid-1")


def test_an_event_about_a_service_is_in_its_namespace() -> None:
    event = make_event(EVENT, "node-1", EVENT_TIME)
    kubernetes_validate.validate(event, latest_version(), strict=True)

    assert event["apiVersion"] == "events.k8s.io/v1"
    assert event["metadata"]["namespace"] == "shop"
    assert event["eventTime"] == "2026-01-02T03:04:05.000678Z"
    assert (event["type"], event["reason"], event["action"]) == (
        "Warning",
        "ServiceQuarantined",
        "Sync",
    )
    assert (event["regarding"]["kind"], event["regarding"]["uid"]) == ("Service", "uid-1")
    assert event["note"] == "It was refused."


@pytest.mark.parametrize("text", ["x" * 5000, "é" * 5000, "x" + "é" * 5000, "🙂" * 300])
def test_a_long_note_is_truncated_at_a_character_boundary(text: str) -> None:
    """The API server limits a note to 1,024 bytes, not characters."""
    note = make_event(NodeEvent("A", "B", text), "node-1", EVENT_TIME)["note"]

    assert 1020 < len(note.encode()) <= 1024
    assert text.startswith(note)


@pytest.mark.parametrize("node", ["n", "n" * 253, "n" * 199 + "-a.example", "n" * 199 + ".a"])
def test_the_event_name_is_a_valid_dns_subdomain(node: str) -> None:
    """An Event's name starts with the Node name, which is truncated if it is too long.

    The result must be valid even if the cut comes right after a "-" or a ".".
    """
    name = make_event(NodeEvent("A", "B", "C"), node, EVENT_TIME)["metadata"]["name"]

    assert SUBDOMAIN.fullmatch(name)
    assert len(name) <= 253


def test_a_node_event_is_in_the_default_namespace() -> None:
    event = make_event(NodeEvent("A", "B", "C"), "node-1", EVENT_TIME)

    assert (event["metadata"]["namespace"], event["regarding"]["uid"]) == ("default", "node-1")


class Agent:
    """A recorder with a manual clock, and an API server that fails while ``status`` is set."""

    def __init__(self, nodes=3, status=0):
        self.nodes = nodes
        self.status = status
        self.now = 0.0
        self.requests = []
        self.recorder = EventRecorder(self, "node-1", lambda: self.now)

    def create_event(self, event, timeouts):
        assert timeouts
        self.requests.append(event["regarding"]["name"])
        if self.status:
            raise StatusError(self.status, "no")

    def record(self, count, namespace="shop", prefix="s", **fields):
        for number in range(count):
            key = Key(namespace, f"{prefix}{number}")
            self.recorder.record(NodeEvent("A", "B", "C", key, **fields))

    def run(self, seconds, is_current=lambda _: True):
        """Step once a second, and return the names of the objects that Events were sent about."""
        for _ in range(seconds):
            self.now += 1
            self.recorder.step(is_current, lambda: self.nodes)
            for thread in threading.enumerate():
                if thread.name == "event":
                    thread.join(DEADLINE)
        requests, self.requests = self.requests, []
        return requests


@pytest.mark.parametrize("event", [EVENT, NodeEvent("A", "B", "About the node.")])
def test_5000_agents_that_find_a_problem_at_once_spread_their_requests(event):
    """25 requests a second are expected, and 100 would be 15 standard deviations more."""
    agents = [Agent(nodes=5000) for _ in range(5000)]
    for agent in agents:
        agent.recorder.record(event)

    per_second = [sum(len(agent.run(1)) for agent in agents) for _ in range(5)]

    assert sum(per_second) > 0
    assert max(per_second) < 100


def test_many_problems_at_once_are_all_reported_soon_without_more_requests():
    agents = [Agent(nodes=1000) for _ in range(1000)]
    for agent in agents:
        agent.record(5)

    requests = Counter(name for agent in agents for name in agent.run(10))

    assert len(requests) == 5
    assert requests.total() < 400


@pytest.mark.parametrize("is_outage", [False, True])
@pytest.mark.parametrize(("nodes", "seconds"), [(0, 5), (3, 6), (5000, 205), (10**6, 205)])
def test_a_problem_that_only_one_node_finds_is_reported(nodes, seconds, is_outage):
    agent = Agent(nodes)
    agent.record(1, is_outage=is_outage)

    assert agent.run(seconds) == ["s0"]


def test_a_duplicate_is_dropped_for_ten_minutes():
    agent = Agent()
    batches = []
    for seconds in (10, 580, 20, 10):
        agent.recorder.record(EVENT)
        batches.append(agent.run(seconds))

    assert batches == [["web"], [], [], ["web"]]


def test_events_over_the_rate_limit_are_sent_later_once_each():
    agent = Agent()
    agent.record(40)
    first, rest = agent.run(9), agent.run(1200)

    assert (len(first), len(rest), len({*first, *rest})) == (16, 24, 40)


def test_one_namespace_cannot_hold_up_another():
    agent = Agent()
    agent.record(100, "tenant")
    agent.run(20)
    agent.record(1, prefix="web")
    agent.now += 6
    agent.record(100, "tenant", "newer")

    assert "web0" in agent.run(10)


def test_outages_do_not_delay_other_events():
    agent = Agent()
    agent.record(100, is_outage=True)
    agent.run(10)
    agent.record(10, prefix="typo")
    agent.recorder.record(NodeEvent("A", "B", "About the node."))

    assert {"node-1", *(f"typo{number}" for number in range(10))} <= set(agent.run(8))


def test_past_outages_are_not_reported_late_and_do_not_delay_a_new_one():
    agent = Agent()
    agent.record(100, is_outage=True)
    agent.run(60)
    agent.record(1, prefix="new", is_outage=True)

    assert (agent.run(6), agent.run(1200)) == (["new0"], [])


def test_an_event_outlasts_a_long_sync():
    agent = Agent()
    agent.record(1, is_outage=True)
    agent.now += 300

    assert agent.run(1) == ["s0"]


def test_each_failing_port_of_a_service_is_reported():
    agent = Agent()
    for port in ("80", "443"):
        agent.record(1, is_outage=True, problem=port)

    assert agent.run(7) == ["s0", "s0"]


@pytest.mark.parametrize("is_outage", [False, True])
@pytest.mark.parametrize(
    ("status", "expected"), [(500, ["s0"]), (429, ["s0"]), (409, []), (422, [])]
)
def test_an_event_is_sent_again_only_after_a_failure_that_can_pass(status, expected, is_outage):
    agent = Agent(status=status)
    agent.record(1, is_outage=is_outage)

    assert [agent.run(590), agent.run(30)] == [["s0"], expected]


def test_events_that_keep_failing_do_not_starve_the_rest():
    agent = Agent(status=500)
    agent.record(20)

    assert len(set(agent.run(1200))) == 20


def test_an_outdated_event_is_not_sent():
    agent = Agent()
    agent.record(20)

    assert agent.run(10, lambda event: event.service.name == "s19") == ["s19"]
    assert agent.run(600) == []


def test_a_missing_permission_causes_no_retries_and_one_log_line():
    agent = Agent(status=403)
    with structlog.testing.capture_logs() as logs:
        agent.record(20)
        requests = agent.run(1300)

    assert (len(requests), len(logs)) == (20, 1)


def test_retries_resume_once_a_namespace_that_denied_an_event_accepts_one():
    agent = Agent(status=403)
    agent.record(2)
    agent.run(700)
    agent.status = 0
    agent.record(1, prefix="new")

    assert sorted(agent.run(600)) == ["new0", "s0", "s1"]
