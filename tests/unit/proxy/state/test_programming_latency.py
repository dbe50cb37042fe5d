"""Tests for the trigger times from which network programming latency is measured.

An EndpointSlice's ``last-change-trigger-time`` annotation says when the Pod or Service changed. The
agent buffers these times until the next successful sync.
"""

import pytest

from agent.proxy.cluster.objects import ANNOTATION_TRIGGER_TIME, EndpointSlice
from agent.proxy.state import endpoint_slices
from agent.proxy.state.endpoint_slices import PendingTriggerTimes, trigger_time
from tests.support.decoded import endpoint_slice


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1970-01-01T00:01:40Z", 100.0),
        ("1970-01-01T00:01:40.5Z", 100.5),
        ("1970-01-01T00:01:40.123456789Z", 100.123456),
        ("1970-01-01T01:01:40+01:00", 100.0),
        ("1970-01-01T00:01:40", None),  # ambiguous without a time zone
        ("yesterday", None),
        ("", None),
        (None, None),
    ],
)
def test_the_trigger_time_is_parsed_from_the_annotation(
    text: str | None, expected: float | None
) -> None:
    """The format is RFC 3339 with fractions of any length. A malformed time is ignored."""
    annotations = {} if text is None else {ANNOTATION_TRIGGER_TIME: text}
    slice_ = endpoint_slice(metadata={"name": "s", "annotations": annotations})

    assert trigger_time(slice_) == expected


def slice_triggered_at(seconds: int) -> EndpointSlice:
    """Build a slice whose trigger time is ``seconds`` (0 to 59) after the Unix epoch."""
    moment = f"1970-01-01T00:00:{seconds:02}Z"
    return endpoint_slice(metadata={"name": "s", "annotations": {ANNOTATION_TRIGGER_TIME: moment}})


def test_trigger_times_after_startup_are_returned_once() -> None:
    """Changes from before startup are ignored: their latency would include agent downtime."""
    times = PendingTriggerTimes(since=10.0)
    for seconds in (9, 10, 11, 12):
        times.note(slice_triggered_at(seconds))
    times.note(endpoint_slice())

    assert times.take() == [11.0, 12.0]
    assert times.take() == []


def test_the_number_of_pending_times_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """When the buffer is full, the first times are kept because they have the highest latency."""
    monkeypatch.setattr(endpoint_slices, "MAX_TRIGGER_TIMES", 2)
    times = PendingTriggerTimes(since=0.0)
    for seconds in (1, 2, 3):
        times.note(slice_triggered_at(seconds))

    assert times.take() == [1.0, 2.0]
