"""Tests for deriving new failures from successive readings of a set with counters."""

import pytest

from agent.failover.counting.tally import DNS, TCP, Patience, Silences, Tally

KEY = ("10.96.0.1", 80, 6)


def increases(*readings: tuple[int, float] | None, patience: Patience | None = None) -> list[int]:
    """Take a ``(count, time of expiry)`` every 5 s from time 0. None is a missing element."""
    tally = Tally(patience)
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


def test_deleted_element_is_forgotten_long_before_it_would_expire() -> None:
    assert increases((3, 600), None, None, None, (3, 600)) == [3, 0, 0, 0, 3]


def test_refresh_whose_packet_is_not_counted_yet_is_no_new_element() -> None:
    assert increases((3, 100), (3, 125), (4, 125)) == [3, 0, 1]


def test_handshakes_fail_only_once_the_silence_has_outlasted_a_reading() -> None:
    assert increases((3, 600), (5, 600), (5, 600), patience=TCP) == [0, 3, 2]


def test_handshakes_in_flight_at_each_reading_never_fail() -> None:
    assert increases((1, 600), (1, 605), (2, 610), patience=TCP) == [0, 0, 0]


def test_dns_answer_may_take_longer_than_one_reading() -> None:
    assert increases((9, 600), (50, 600), (1, 610), patience=DNS) == [0, 0, 0]


def test_dns_queries_all_count_once_more_are_lost_than_one_lookup_sends() -> None:
    counts = 4, 4, 4, 6, 6, 6, 6
    assert increases(*((count, 600) for count in counts), patience=DNS) == [0, 0, 0, 0, 0, 6, 0]


def unanswered(*readings: tuple[int, int, int], has_answered: bool = True) -> list[int]:
    """Take an endpoint's count, its one client's count and the new recoveries every 5 s."""
    silences, endpoint = Silences(TCP), (*KEY[:2], "10.1.0.1")
    return [
        sum(
            count.connections
            for count in silences.advance(
                {endpoint: (total, 600)},
                {(*endpoint, "10.1.0.9"): (own, 120)},
                recovered={KEY: recovered},
                answered=lambda keys: keys if has_answered else (),
                now=5.0 * step,
            )
        )
        for step, (total, own, recovered) in enumerate(readings)
    ]


def test_each_recovery_cancels_one_unanswered_handshake() -> None:
    assert unanswered((10, 10, 4), (20, 20, 5), (20, 20, 0)) == [0, 1, 10]


@pytest.mark.parametrize(("has_answered", "expected"), [(True, 0), (False, 3)])
def test_client_is_shut_out_only_if_the_endpoint_has_served_others_meanwhile(
    *, has_answered: bool, expected: int
) -> None:
    assert unanswered((3, 9, 0), (4, 10, 0), has_answered=has_answered) == [0, expected]
