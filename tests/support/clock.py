"""A clock that tests set by hand."""


class Clock:
    """A replacement for ``time.monotonic`` that returns ``now``, in seconds."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now
