"""Tests for deriving new failures from successive readings of a set with counters."""

import pytest

from agent.failover.tally import Tally

KEY = ("10.96.0.1", 80, 6)


def increases(*readings: tuple[int, float] | None, awaits_reply: bool = False) -> list[int]:
    """Take a ``(count, time of expiry)`` every 5 s from time 0. None is a missing element."""
    tally = Tally(awaits_reply=awaits_reply)
    return [
        tally.advance({KEY: reading} if reading else {}, 5.0 * step).get(KEY, 0)
        for step, reading in enumerate(readings)
    ]


def test_each_failure_is_reported_once() -> None:
    assert increases((3, 120), (3, 120), (7, 130)) == [3, 0, 4]


def test_element_that_a_dump_misses_is_not_counted_again() -> None:
    assert increases((3, 120), None, (4, 130)) == [3, 0, 1]


@pytest.mark.parametrize("count", [1, 3])
def test_element_that_expires_and_returns_between_readings_starts_over(count: int) -> None:
    assert increases((3, 2), (count, 124)) == [3, count]


def test_refresh_whose_packet_is_not_counted_yet_is_no_new_element() -> None:
    assert increases((3, 100), (3, 125), (4, 125)) == [3, 0, 1]


def test_handshakes_fail_only_once_the_silence_has_outlasted_a_reading() -> None:
    assert increases((3, 600), (5, 600), (5, 600), awaits_reply=True) == [0, 3, 2]


def test_handshakes_in_flight_at_each_reading_never_fail() -> None:
    assert increases((1, 600), (1, 605), (2, 610), awaits_reply=True) == [0, 0, 0]
