"""Wait for another thread with a timeout that ignores the wall clock.

In a Python built for an old glibc, such as conda-forge's, the timeouts of ``threading`` and
``queue`` follow the wall clock. Setting it back by an hour would stall the agent's timers for an
hour. ``poll`` always uses the monotonic clock.
"""

import contextlib
import os
import select
import weakref

#: ``poll`` accepts a little under 25 days.
_MAX_WAIT_SECONDS = 24 * 24 * 3600


class Event:
    """Like ``threading.Event``. It takes no lock, so a signal handler may set it."""

    def __init__(self) -> None:
        self._is_set = False
        self._fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        # Daemon threads may still be waiting when the process exits.
        weakref.finalize(self, os.close, self._fd).atexit = False

    def is_set(self) -> bool:
        """Return whether the event is set."""
        return self._is_set

    def set(self) -> None:
        """Set the event, and wake all threads that wait for it."""
        if not self._is_set:
            self._is_set = True
            os.eventfd_write(self._fd, 1)

    def clear(self) -> None:
        """Reset the event. Call this only from the one thread that waits for it."""
        self._is_set = False
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self._fd)

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the event is set or ``timeout`` seconds pass. Return whether it is set."""
        if self._is_set or (timeout is not None and timeout <= 0):
            return self._is_set
        poller = select.poll()
        poller.register(self._fd, select.POLLIN)
        milliseconds = None if timeout is None else min(timeout, _MAX_WAIT_SECONDS) * 1000
        return bool(poller.poll(milliseconds))
