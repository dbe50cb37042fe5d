"""Test ``fan_out``, which runs calls in parallel with a timeout, at most ``bound`` at a time."""

import threading
from collections.abc import Callable

import pytest

from kubectl_onenth.api.fan_out import fan_out
from tests.support.wait import DEADLINE


def test_calls_run_concurrently_up_to_the_limit() -> None:
    """The calls block on a barrier, so they can only succeed if three of them run at once."""
    barrier = threading.Barrier(3, timeout=DEADLINE)

    results = fan_out([barrier.wait] * 6, bound=3, timeout=DEADLINE)

    assert sorted(result.result() for _, result in results) == [0, 0, 1, 1, 2, 2]


def test_calls_beyond_the_limit_are_not_started_early() -> None:
    """With a limit of two, at most two of the five calls may start before the first result."""
    started: list[None] = []

    next(fan_out([lambda: started.append(None)] * 5, bound=2, timeout=DEADLINE))

    assert len(started) <= 2


def test_hung_call_times_out_and_frees_its_slot() -> None:
    """A call that times out is abandoned, so that the next call can start.

    Only one call may run at a time here, and the first blocks until the second runs. The first then
    finishes late, but must still be reported as timed out.
    """
    release = threading.Event()
    calls: list[Callable[[], object]] = [release.wait, release.set]

    results = list(fan_out(calls, bound=1, timeout=0.05))

    assert [position for position, _ in results] == [0, 1]
    assert isinstance(results[0][1].exception(), TimeoutError)
    assert release.wait(DEADLINE)


def test_an_exception_reaches_the_caller() -> None:
    """If the exception were lost in its thread, the call would seem to have timed out."""
    ((_, result),) = fan_out([lambda: 1 // 0], bound=1, timeout=DEADLINE)

    with pytest.raises(ZeroDivisionError):
        result.result()
