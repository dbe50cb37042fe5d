"""Handle signals so that the agent stops between rule transactions, never during one."""

import contextlib
import signal
from collections.abc import Callable, Iterator, Sequence

from agent.linux.subprocess_runner import SubprocessRunner, ToolResult


class Signals:
    """Installs the agent's signal handlers, and records which signals have arrived.

    The handlers run in the main thread. They only set a flag and call the ``wake`` callback to
    unblock the main loop. A signal that arrives just before the loop blocks can fail to wake it, so
    the loop must also poll the flags at least once per second.

    Attributes:
        stop: The signal that requested shutdown, or None. SIGTERM and SIGINT do so, as does SIGHUP
            unless ``ignore_hangup`` is set.
        log_status: Whether SIGUSR1 has asked for the status to be logged. The main loop clears it.
    """

    def __init__(self, wake: Callable[[], None], *, ignore_hangup: bool) -> None:
        self.stop: signal.Signals | None = None
        self.log_status = False
        self._wake = wake
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
            signal.signal(number, self._record)
        signal.signal(signal.SIGHUP, signal.SIG_IGN if ignore_hangup else self._record)

    def is_stopping(self) -> bool:
        """Return whether a signal has requested shutdown."""
        return self.stop is not None

    @contextlib.contextmanager
    def postponed(self) -> Iterator[None]:
        """Temporarily clear ``stop``, so that cleanup code can run commands during shutdown.

        ``CancellableRunner`` would otherwise refuse to start them. A new signal received inside the
        block still cancels the remaining commands.
        """
        earlier = self.stop
        self.stop = None
        try:
            yield
        finally:
            self.stop = earlier or self.stop

    def _record(self, number: int, _frame: object) -> None:
        if number == signal.SIGUSR1:
            self.log_status = True
        else:
            self.stop = signal.Signals(number)
        self._wake()


class StoppedError(Exception):
    """A shutdown signal interrupted a sync. Transactions already committed stay in place."""


class CancellableRunner(SubprocessRunner):
    """A subprocess runner that starts no new commands once shutdown has been requested.

    A sync can take a hundred transactions, each of which may wait for the xtables lock, so shutdown
    can't wait for all of them. Stopping between transactions is safe, because they are ordered so
    that packets never hit a half-programmed Service (see ``agent.proxy.iptables.sync.planner``).

    ``record_progress`` is called before each command, so that the watchdog doesn't mistake a long
    sync for a hang.
    """

    def __init__(self, signals: Signals, record_progress: Callable[[], None]) -> None:
        super().__init__()
        self._signals = signals
        self._record_progress = record_progress

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        """Run a command, or raise ``StoppedError`` if shutdown has been requested."""
        if self._signals.stop is not None:
            raise StoppedError
        self._record_progress()
        return super().run(argv, stdin=stdin, timeout=timeout)
