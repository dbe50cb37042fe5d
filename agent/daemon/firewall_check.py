"""Periodically check whether a firewall on the node blocks connections to Services.

A background thread first does a cheap check for other programs' rules that can drop packets. If
there are any, and the firewall or the Service rules have changed, it runs a *trace*: a low-priority
child process reads all rules and simulates connections through them. Using a separate process keeps
the trace from delaying syncs, and frees its memory afterward.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING

import msgspec

from agent import logs
from agent.errors import InspectionError, KernelError, ReadError
from agent.kernel.subprocess_runner import NICE, PYTHON_MODULE, ChildProcess, python_environment
from agent.kernel.worker import Worker
from agent.node_checks.firewall_query import (
    FirewallRequest,
    FirewallResponse,
    NodePortRoles,
    firewall_versions,
    load_balancer_node_ports,
)
from agent.sync.events import DestinationsChanged, FirewallsChecked, HealthPortsChanged, Synced

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from agent.modes.interface import ProxyMode
    from agent.state.model import Family
    from agent.sync.events import SyncEvent

_TRACE_COMMAND = (NICE, "-n19", *PYTHON_MODULE, "agent.diagnostics.commands.firewalls")
#: The only environment variables that the child inherits. Others may hold settings or secrets.
_INHERITED_ENV_VARS = (
    "PATH",
    "PYTHONPATH",
    "PYTHONDONTWRITEBYTECODE",
    "XTABLES_LOCKFILE",
    "XTABLES_LIBDIR",
)
_TRACE_TIMEOUT_SECONDS = 600.0
#: The minimum time between checks, and the polling interval while waiting for the first sync.
_MIN_PERIOD_SECONDS = 1.0
_FAILURE_EVENT = "cannot check firewalls, retrying"


class FirewallCheck(Worker):
    """A thread that checks the firewalls at most once every ``period`` seconds.

    Results are queued for the main loop with ``submit``, as one event per IP family.
    """

    cpu_share = 0.01  # the thread and the child process may each use 1% of a core

    def __init__(
        self,
        modes: Sequence[ProxyMode],
        families: Sequence[Family],
        submit: Callable[[FirewallsChecked], None],
        *,
        period: float,
    ) -> None:
        super().__init__("firewalls", _FAILURE_EVENT)
        self._modes = modes
        self._families = families
        self._submit = submit
        self._period = max(period, _MIN_PERIOD_SECONDS)

        # Written by the main thread in ``observe``, and read by the worker thread.
        self._health_ports: dict[Family, dict[int, str]] = {family: {} for family in families}
        self._load_balancer_ports = dict.fromkeys(families, frozenset[int]())
        self._sync_counts = dict.fromkeys(families, 0)

        # Identifies the rules as of the last successful trace, so that we can tell if they changed.
        self._checked: object = None
        self._next_trace_at = 0.0
        self._last_error: str | None = None  # remembered to avoid logging it repeatedly
        self._process: ChildProcess | None = None
        self.wake()

    def observe(self, event: SyncEvent) -> None:
        """Track the node ports of health checks and load balancers, and count syncs.

        A new sync count tells ``_check`` that the Service rules may have changed.
        """
        if isinstance(event, Synced):
            self._sync_counts[event.family] += 1
        elif isinstance(event, HealthPortsChanged):
            ports = {port: str(service) for service, (port, _) in event.ports.items()}
            self._health_ports[event.family] = ports
        elif isinstance(event, DestinationsChanged):
            before = (entry.port for change in event.changes for entry in change.before)
            after = (entry.port for change in event.changes for entry in change.after)
            unchanged = self._load_balancer_ports[event.family] - load_balancer_node_ports(before)
            self._load_balancer_ports[event.family] = unchanged | load_balancer_node_ports(after)

    def interrupt(self) -> None:
        """Kill any running trace, so that it doesn't hold up shutdown."""
        if process := self._process:
            process.kill()

    def step(self) -> float:
        """Run a check if the first sync is done. Return the seconds until the next step."""
        if not any(self._sync_counts.values()):
            return _MIN_PERIOD_SECONDS
        self._check()
        return self._period

    def _check(self) -> None:
        """Run a trace if the node has a firewall and any rules have changed since the last one."""
        try:
            versions = firewall_versions(self._modes, self._families)
        except ReadError:  # assume that there is a firewall, and that it has changed
            self._checked = None
            self._trace_if_due()
            return

        state = versions, dict(self._sync_counts)
        if not versions:
            self._checked = None
            self._publish({})
        elif state != self._checked and self._trace_if_due():
            self._checked = state

    def _trace_if_due(self) -> bool:
        """Run a trace unless that would exceed ``cpu_share``. Return whether it gave a result."""
        started = time.monotonic()
        if started < self._next_trace_at:
            return False
        try:
            response = self._trace()
        except InspectionError as error:
            # A failed trace doesn't report its CPU time, so assume that it was busy throughout.
            self._next_trace_at = started + (time.monotonic() - started) / self.cpu_share
            if str(error) != self._last_error and not self.is_stopping:
                logs.get().warning(_FAILURE_EVENT, error=str(error))
            self._last_error = str(error)
            return False

        self._last_error = None
        self._next_trace_at = time.monotonic() + response.cpu_seconds / self.cpu_share
        self._publish(response.blocking_rules)
        return True

    def _trace(self) -> FirewallResponse:
        """Run the child process. Raises InspectionError if it fails."""
        roles = {
            family: NodePortRoles(self._health_ports[family], self._load_balancer_ports[family])
            for family in self._families
        }
        request = msgspec.json.encode(FirewallRequest(roles))
        env = {name: os.environ[name] for name in _INHERITED_ENV_VARS if name in os.environ}
        try:
            self._process = ChildProcess(_TRACE_COMMAND, python_environment(env))
            if self.is_stopping:  # ``interrupt`` may have run before the process existed
                self._process.kill()
            result = self._process.wait(stdin=request.decode(), timeout=_TRACE_TIMEOUT_SECONDS)
            return msgspec.json.decode(result.out, type=FirewallResponse)
        except KernelError as error:
            raise InspectionError(str(error)) from error
        except msgspec.DecodeError as error:
            raise InspectionError(result.last_error_line) from error

    def _publish(self, blocking_rules: dict[Family, dict[str, str]]) -> None:
        for family in self._families:
            self._submit(FirewallsChecked(family, blocking_rules.get(family, {})))
