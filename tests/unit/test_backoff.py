"""Tests for the exponential backoff between retries."""

from agent.backoff import backoff_delay


def test_delay_doubles_up_to_its_limit() -> None:
    """Even a million retries yield the maximum delay rather than an overflow."""
    delays = [backoff_delay(retries, initial=0.5, maximum=3.0) for retries in (0, 1, 2, 3, 10**6)]

    assert delays == [0.5, 1.0, 2.0, 3.0, 3.0]
