"""A base class for background threads that run a task repeatedly, within a CPU budget.

Workers compete with the main thread for the GIL. After each run of its task, a worker therefore
sleeps in proportion to the CPU time it used, no matter how often it is woken.
"""

import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from concurrent.futures import Future

from agent import logs, monotonic
from agent.backoff import backoff_delay
from agent.conditions import Cases
from agent.errors import KernelError, as_kernel_error

#: A task that has been failing for this long has outlasted several retries.
_LASTING_SECONDS = 10.0


def retry_seconds(retries: int) -> float:
    """Return the delay after a failed run: one second, doubled for each retry, up to a minute."""
    return backoff_delay(retries, initial=1.0, maximum=60.0)


def run_in_background[T](name: str, task: Callable[[], T]) -> Future[T]:
    """Run ``task`` once in a new thread. The future gets its result or KernelError."""
    future = Future[T]()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            with as_kernel_error(name):
                future.set_result(task())
        except KernelError as error:
            future.set_exception(error)

    # Use a daemon thread, not an executor, so that a hung task can't keep Python from exiting.
    threading.Thread(target=run, name=name, daemon=True).start()
    return future


class Worker(ABC):
    """A thread that calls ``run_once`` when woken, or after the delay that it last returned.

    Args:
        name: The thread's name.
        failure: The event to log if ``run_once`` raises KernelError or OSError. The run is retried
            with backoff.
    """

    #: The maximum fraction of one core that the worker may use, in the range (0, 1].
    cpu_share: float
    #: The minimum time from the end of a successful run to the start of the next.
    min_delay_seconds = 0.0
    #: The longest pause that ``cpu_share`` may impose.
    max_cooldown_seconds = math.inf

    def __init__(self, name: str, failure: str) -> None:
        self._failure_event = failure
        self._failing: dict[str, tuple[float, str]] = {}  # since when, and the latest error
        self._woken = monotonic.Event()
        self._stopping = monotonic.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread in the caller's network namespace. Nothing runs until ``wake``."""
        self._thread.start()

    def stop(self) -> None:
        """Ask the thread to stop, and block until it has exited."""
        self._stopping.set()
        self._woken.set()
        if self._thread.is_alive():
            self._thread.join()

    def wake(self) -> None:
        """Request a run, from any thread. Requests made before it starts are coalesced."""
        self._woken.set()

    @abstractmethod
    def run_once(self) -> float | None:
        """Run the task once. Return the seconds until the next run, or None to await ``wake``."""

    @property
    def is_stopping(self) -> bool:
        """Whether ``stop`` has been called, in which case a run should return early."""
        return self._stopping.is_set()

    def sleep_unless_stopped(self, seconds: float) -> bool:
        """Sleep and return True, or return False as soon as ``stop`` is called.

        ``wake`` doesn't cut the sleep short.
        """
        return not self._stopping.wait(seconds)

    def record_failure(self, task: str, error: Exception) -> float:
        """Note that a task has failed, and return for how many seconds it has been failing."""
        now = time.monotonic()
        since, _ = self._failing.get(task, (now, ""))
        self._failing[task] = since, str(error)
        return now - since

    def record_success(self, task: str) -> None:
        """Forget a task's failures."""
        self._failing.pop(task, None)

    def is_failing(self, task: str) -> bool:
        """Return whether a task failed the last time that it ran."""
        return task in self._failing

    def lasting_errors(self) -> list[str]:
        """Return the latest error of each task that keeps failing. Any thread may call this."""
        limit = time.monotonic() - _LASTING_SECONDS
        return [error for since, error in self._failing.copy().values() if since <= limit]

    def _run(self) -> None:
        retries = 0
        self._woken.wait()
        while True:
            self._woken.clear()
            if self.is_stopping:
                return

            started = time.thread_time()
            min_delay = self.min_delay_seconds
            try:
                delay = self.run_once()
                retries = 0
                self.record_success("run")
            except (KernelError, OSError) as error:
                delay = min_delay = retry_seconds(retries)
                retries += 1
                self.record_failure("run", error)
                logs.get().warning(self._failure_event, error=str(error), retry_seconds=delay)

            # Stay within ``cpu_share``: at 5%, for example, sleep for 19 times the run's CPU time.
            cooldown = (time.thread_time() - started) * (1 / self.cpu_share - 1)
            cooldown = max(min_delay, min(cooldown, self.max_cooldown_seconds))
            cooldown_end = time.monotonic() + cooldown
            self._woken.wait(delay)  # usually outlasts the cooldown, so a poll sleeps only once
            self.sleep_unless_stopped(cooldown_end - time.monotonic())


def lasting_cases(workers: Iterable[Worker]) -> Cases:
    """Return a condition's case for each error with which one of ``workers`` keeps failing."""
    return {error: {"error": error} for worker in workers for error in worker.lasting_errors()}
