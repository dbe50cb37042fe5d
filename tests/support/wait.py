"""Wait for a condition, or check that it stays true."""

import time
from collections.abc import Callable
from typing import Any

#: Default timeout in seconds. Only a failing test waits this long, so it can be generous enough
#: for the agent to start on an overloaded machine.
DEADLINE = 90.0


def until(
    true: Callable[[], Any],
    seconds: float = DEADLINE,
    what: Callable[[], object] = lambda: "",
    *,
    min_pause: float = 0.02,
) -> Any:
    """Call the function ``true`` until it returns a truthy value, and return that value.

    Polling must not starve the agent under test of CPU. So the delay after each check is at least
    as long as the check itself took, and grows as the wait goes on. It is at least ``min_pause``
    seconds and at most 0.5 s.

    Raises:
        AssertionError: ``seconds`` passed without success. The message includes ``what()``.
    """
    started = checked = time.monotonic()
    while not (result := true()):
        now = time.monotonic()
        assert now < started + seconds, f"timed out after {seconds} s: {what()}"
        time.sleep(min(max(min_pause, now - checked, (now - started) / 10), 0.5))
        checked = time.monotonic()
    return result


def stays(true: Callable[[], Any], seconds: float) -> bool:
    """Call ``true()`` every 100 ms for ``seconds``, and return whether it was always truthy."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        if not true():
            return False
        time.sleep(0.1)
    return True
