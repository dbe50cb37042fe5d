"""Tests for building and rate-limiting the Kubernetes Events that the agent posts."""

import datetime as dt
import queue
import re
import threading
from typing import Any

import kubernetes_validate
import pytest
import structlog.testing

from agent.proxy.cluster.api_errors import StatusError
from agent.proxy.cluster.event_recorder import EventRecorder, NodeEvent, make_event
from agent.proxy.cluster.objects import Key
from tests.support.wait import DEADLINE

EVENT_TIME = dt.datetime(2026, 1, 2, 3, 4, 5, 678, tzinfo=dt.UTC)
SUBDOMAIN = re.compile(r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*")
EVENT = NodeEvent("ServiceQuarantined", "Sync", "It was refused.", Key("shop", "web"), "uid-1")


def test_an_event_about_a_service_is_in_its_namespace() -> None:
    event = make_event(EVENT, "node-1", EVENT_TIME)
    kubernetes_validate.validate(event, "1.36", strict=True)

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


def test_events_are_deduplicated_and_rate_limited() -> None:
    """Within any ten minutes, duplicates are dropped and at most 64 Events are sent.

    The same Event is recorded at 0, 1, 599 and 601 seconds, so only the first and last are sent. A
    burst of distinct Events follows at 602 seconds. Only 63 of them are sent, because the Event
    from a second earlier counts toward the limit.
    """
    sent: queue.Queue[str] = queue.Queue()

    class FakeClient:
        def create_event(self, event: dict[str, Any], timeouts: object) -> None:
            assert timeouts
            sent.put(event["note"])

    times = iter((0.0, 1.0, 599.0, 601.0, *[602.0] * 1000))
    events = EventRecorder(FakeClient(), "node-1", clock=lambda: next(times))  # type: ignore[arg-type]
    for _ in range(4):
        events.record(EVENT)
    assert [sent.get(timeout=DEADLINE), sent.get(timeout=DEADLINE)] == [EVENT.note] * 2
    for number in range(1000):
        events.record(NodeEvent("A", "B", str(number)))

    assert {sent.get(timeout=DEADLINE) for _ in range(63)} == {str(number) for number in range(63)}
    assert sent.empty()


def test_one_namespace_cannot_exhaust_the_rate_limit() -> None:
    """A namespace is capped at 16 Events, which leaves room for other namespaces and the Node."""
    sent: queue.Queue[str] = queue.Queue()

    class FakeClient:
        def create_event(self, event: dict[str, Any], timeouts: object) -> None:
            assert timeouts
            sent.put(event["note"])

    events = EventRecorder(FakeClient(), "node-1")  # type: ignore[arg-type]
    for number in range(100):
        events.record(NodeEvent("A", "B", "tenant", Key("tenant", f"s{number}")))
    events.record(NodeEvent("A", "B", "shop", Key("shop", "web")))
    events.record(NodeEvent("A", "B", "node"))

    assert sorted(sent.get(timeout=DEADLINE) for _ in range(18)) == [
        "node",
        "shop",
        *["tenant"] * 16,
    ]


class Retries:
    """A recorder with a manual clock, and an API server that fails while ``status`` is set."""

    def __init__(self, status=0):
        self.status = status
        self.now = 0.0
        self.requests = []
        self.recorder = EventRecorder(self, "node-1", lambda: self.now)

    def create_event(self, event, timeouts):
        assert timeouts
        self.requests.append(event["regarding"]["name"])
        if self.status:
            raise StatusError(self.status, "no")

    def record(self, count, namespace="shop"):
        for number in range(count):
            self.recorder.record(NodeEvent("A", "B", "C", Key(namespace, f"s{number}")))
        return self._take_requests()

    def later(self, seconds, is_current=lambda _: True):
        self.now += seconds
        self.recorder.retry(is_current)
        return self._take_requests()

    def _take_requests(self):
        for thread in threading.enumerate():
            if thread.name == "event":
                thread.join(DEADLINE)
        requests, self.requests = self.requests, []
        return requests


def test_events_over_the_limit_are_sent_once_each_in_later_windows():
    retries = Retries()
    batches = [retries.record(40), *(retries.later(300) for _ in range(6))]

    assert [len(batch) for batch in batches] == [16, 0, 16, 0, 8, 0, 0]
    assert len(set().union(*batches)) == 40


@pytest.mark.parametrize(
    ("status", "expected"), [(500, ["s0"]), (429, ["s0"]), (409, []), (422, [])]
)
def test_an_event_is_sent_again_only_after_a_failure_that_can_pass(status, expected):
    retries = Retries(status)
    retries.record(1)

    assert [retries.later(300), retries.later(300)] == [[], expected]


def test_events_that_keep_failing_do_not_starve_the_rest():
    retries = Retries(500)

    assert len({*retries.record(20), *retries.later(600), *retries.later(600)}) == 20


def test_an_outdated_event_is_not_sent():
    retries = Retries()
    retries.record(20)

    assert retries.later(600, lambda event: event.service.name == "s19") == ["s19"]
    assert retries.later(600) == []


def test_a_missing_permission_causes_no_retries_and_one_log_line():
    retries = Retries(403)
    with structlog.testing.capture_logs() as logs:
        retries.record(20)
        requests = retries.later(600) + retries.later(600)

    assert (requests, len(logs)) == ([], 1)


def test_retries_resume_once_a_namespace_that_denied_an_event_accepts_one():
    retries = Retries(403)
    retries.record(3)
    retries.later(600)
    retries.status = 0
    retries.record(1)

    assert sorted(retries.later(600)) == ["s1", "s2"]
