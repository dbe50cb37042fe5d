"""Detect a hung main loop, and exit the process if it doesn't recover."""

import faulthandler
import math
import sys
import time

from agent import logs

#: The process exits after this long without progress. The limit is high because a node can be
#: starved of CPU for minutes, and a restart would only add load. The liveness probe in deploy/
#: likewise has to fail for 900 seconds before the kubelet restarts the agent.
EXIT_AFTER_SECONDS = 900.0
#: Minimum time between resets of the ``EXIT_AFTER_SECONDS`` timer. Each reset spawns a thread.
_RENEWAL_SECONDS = 10.0


class Watchdog:
    """Tracks the main loop's progress. Starting an iteration or a subprocess counts as progress.

    After about ``EXIT_AFTER_SECONDS`` without progress, the process dumps its threads' stacks and
    exits with status 1. This gets a hung agent restarted even under systemd, which has no liveness
    probe.

    Args:
        timeout: Seconds without progress after which ``is_hung`` returns True.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._progress_at = math.inf  # never report a hang before the main loop has started
        self._renewed_at = -math.inf

    def record_progress(self) -> None:
        """Mark the main loop as alive, and restart the exit timer unless that was done recently."""
        self._progress_at = now = time.monotonic()
        if now - self._renewed_at >= _RENEWAL_SECONDS:
            self._renewed_at = now
            try:
                faulthandler.dump_traceback_later(EXIT_AFTER_SECONDS, exit=True, file=sys.stderr)
            except RuntimeError as error:  # the timer thread can't start, e.g. due to a PID limit
                logs.get().warning("cannot start the watchdog, retrying", error=str(error))

    def is_hung(self) -> bool:
        """Return whether there has been no progress for ``timeout`` seconds. Thread-safe."""
        return time.monotonic() - self._progress_at > self._timeout

    def close(self) -> None:
        """Cancel the timer that would exit the process."""
        faulthandler.cancel_dump_traceback_later()
