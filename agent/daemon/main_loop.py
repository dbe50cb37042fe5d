"""The main loop, which applies queued events and gives each component its turn.

The main thread owns the Service state and programs the kernel's rules. Background threads run the
API watches, the HTTP servers, conntrack cleanup and failover (detecting dead nodes and resetting
their connections). They affect the Service state only by queuing events for the main loop.

If a thread dies, the process exits so that it gets restarted. Otherwise, part of the agent would
stop working without anyone noticing.
"""

import contextlib
import threading
import time

import msgspec

from agent import logs
from agent.daemon.components import Components
from agent.daemon.event_queue import EventQueue
from agent.daemon.shutdown import Signals, StoppedError
from agent.proxy.config.loader import FileWatch
from agent.proxy.sync.controller import STEP_PERIOD
from agent.report.http.http_server import BindError

log = logs.get()


class MainLoop:
    """Drives the components until a signal arrives, the configuration changes or a thread dies."""

    def __init__(
        self, components: Components, events: EventQueue, signals: Signals, file_watch: FileWatch
    ) -> None:
        self._components = components
        self._events = events
        self._signals = signals
        self._file_watch = file_watch
        self._has_dead_thread = False

    def run(self) -> int:
        """Start the threads, run the main loop until it ends, and return the exit code."""
        code = self._run_until_stopped()

        # Before exiting, put back the endpoints that failover removed because their node was
        # unreachable. Once the agent is gone, nothing would restore them when the node recovers.
        with self._signals.postponed(), contextlib.suppress(StoppedError):
            self._components.controller.restore_ejected()
        if signal := self._signals.stop:
            log.info("stopped, leaving rules in place", signal=signal.name)
        return code

    def _run_until_stopped(self) -> int:
        threading.excepthook = self._thread_died
        try:
            self._components.start()
            while not self._signals.is_stopping():
                self._components.watchdog.record_progress()
                self._handle_events()
                if self._has_dead_thread:
                    return 1
                if changed := self._file_watch.changed_settings():
                    log.warning("configuration changed, exiting for restart", keys=changed)
                    return 1
                with self._components.ruleset.reusing_reading():
                    self._step()
        except BindError as error:
            log.error("cannot bind address, exiting", error=str(error))  # noqa: TRY400  a traceback wouldn't help
            return 1
        except StoppedError:
            log.info("sync interrupted between two transactions")
        return 0

    def _step(self) -> None:
        """Let each component do the work that is due."""
        components = self._components
        components.controller.step()
        components.failover.step()
        components.reporting.health.step()
        unbound_ports = components.reporting.health_ports.failed
        components.reporting.reporter.step(components.cleaners, unbound_ports)
        components.full_audit.step()
        if components.controller.ready:
            components.reporting.send_events()
            components.kernel_check.step()

    def _handle_events(self) -> None:
        """Pass queued events to the controller, then log the status if SIGUSR1 requested it.

        If the queue is empty, wait for an event. The wait ends after ``STEP_PERIOD`` seconds, or
        sooner if the controller or an audit has work scheduled.
        """
        controller = self._components.controller
        due_at = min(controller.next_due_at(), self._components.full_audit.due_at)
        timeout = min(max(due_at - time.monotonic(), 0.0), STEP_PERIOD)
        for event in self._events.batch(timeout):
            if self._signals.is_stopping():
                break
            controller.handle(event)

        if self._signals.log_status:
            self._signals.log_status = False
            status = self._components.reporting.reporter.status()
            log.info("status", status=msgspec.to_builtins(status))

    def _thread_died(self, failure: threading.ExceptHookArgs) -> None:
        log.error("thread died, exiting", exc_info=failure.exc_value)
        self._has_dead_thread = True
        self._events.put(None)  # wake the main loop
