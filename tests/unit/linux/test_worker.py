"""Tests for CPU throttling, backoff and shutdown in ``Worker``, a background thread's loop."""

from types import SimpleNamespace
from unittest.mock import patch

from agent.errors import KernelError
from agent.linux.worker import Worker
from tests.support.wait import until


class ScriptedWorker(Worker):
    """A worker that is woken during each run, and records the next delay instead of sleeping.

    Each of ``costs`` is the CPU time that one run pretends to use, in seconds, or None to make
    that run fail.
    """

    cpu_share = 0.25
    min_delay_seconds = 0.5
    error: Exception = KernelError("no answer")

    def __init__(self, *costs: float | None) -> None:
        super().__init__("scripted", "step failed")
        self.costs = list(costs)
        self.delays: list[float] = []
        self.cpu_seconds = 0.0

    def run_once(self) -> None:
        if not self.costs:
            return
        self.wake()
        cost = self.costs.pop(0)
        if cost is None:
            raise self.error
        self.cpu_seconds += cost

    def sleep_unless_stopped(self, seconds: float) -> bool:
        self.delays.append(seconds)
        return True


def delays_after(*costs: float | None) -> list[float]:
    """Run one run per cost, and return the delay that followed each run, in seconds."""
    worker = ScriptedWorker(*costs)
    clocks = SimpleNamespace(monotonic=lambda: 0.0, thread_time=lambda: worker.cpu_seconds)
    with patch("agent.linux.worker.time", clocks):
        worker.wake()
        worker.start()
        try:
            until(lambda: len(worker.delays) == len(costs))
        finally:
            worker.stop()
    return worker.delays[: len(costs)]


def test_delay_keeps_the_worker_within_its_cpu_share() -> None:
    """To use 25% of a core, the worker sleeps three times as long as it ran, and at least 0.5 s."""
    assert delays_after(2.0, 0.125, 1.0) == [6.0, 0.5, 3.0]


def test_delay_after_a_costly_run_stays_below_the_maximum() -> None:
    with patch.object(ScriptedWorker, "max_cooldown_seconds", 4.0):
        assert delays_after(2.0, 1.0) == [4.0, 3.0]


def test_failed_run_is_retried_with_backoff() -> None:
    """The delay doubles up to a minute, and a successful run resets it."""
    failures = [None] * 8
    assert delays_after(*failures, 0.0, None, 0.0) == [1, 2, 4, 8, 16, 32, 60, 60, 0.5, 1, 0.5]


def test_a_run_that_raises_an_os_error_is_retried() -> None:
    with patch.object(ScriptedWorker, "error", OSError("Too many open files")):
        assert delays_after(None, 0.0) == [1.0, 0.5]
