"""Capped exponential backoff, without jitter."""

#: Prevents a float overflow. Any realistic maximum delay is reached well before this exponent.
_MAX_EXPONENT = 64


def backoff_delay(retries: int, *, initial: float, maximum: float, factor: float = 2.0) -> float:
    """Return how long to wait before the next retry, in seconds.

    ``retries`` is the number of consecutive retries so far, so 0 gives the initial delay.
    """
    return min(initial * factor ** min(retries, _MAX_EXPONENT), maximum)
