"""Tests for the token bucket rate limiter."""

from agent.proxy.sync.rate_limit import RateLimit
from tests.support.clock import Clock


def test_allows_a_burst_and_then_a_steady_rate() -> None:
    """The bucket starts full, refills at two tokens per second, and never holds more than five."""
    clock = Clock(50.0)
    limit = RateLimit(2.0, 5, clock)

    def allowed_after(seconds: float) -> int:
        clock.now += seconds
        return sum(limit.take() for _ in range(20))

    assert [allowed_after(seconds) for seconds in (0, 0.25, 0.25, 1, 1000)] == [5, 0, 1, 2, 5]
