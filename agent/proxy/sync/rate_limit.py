"""A non-blocking token bucket rate limiter."""

from collections.abc import Callable


class RateLimit:
    """Allows an average of ``rate`` actions per second, in bursts of up to ``burst``."""

    def __init__(self, rate: float, burst: int, clock: Callable[[], float]) -> None:
        self._rate = rate
        self._burst = burst
        self._clock = clock
        self._tokens = float(burst)
        self._refilled_at = clock()

    def take(self) -> bool:
        """Consume a token and return True, or return False if none is available yet."""
        now = self._clock()
        self._tokens = min(self._tokens + (now - self._refilled_at) * self._rate, self._burst)
        self._refilled_at = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
