"""Export the connection counts that ``onenth top`` shows as Prometheus metrics.

This is off unless ``metrics.connections`` is set. The rule counters are read by a background
thread, never during a scrape. The thread is limited to 2% of a core, however many rules there are.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import msgspec

from agent import logs
from agent.diagnostics.commands.connection_meter import ConnectionMeter, Reading
from agent.diagnostics.registry import READERS
from agent.errors import HostError, ReadError
from agent.kernel.subprocess_runner import SubprocessRunner
from agent.kernel.worker import Worker

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.config.settings import Config
    from agent.modes.interface import ProxyMode
    from agent.serve.metrics import Metrics
    from agent.state.model import Family

#: The time between readings, unless the CPU limit requires a longer one.
_INTERVAL_SECONDS = 30.0
_FAILURE_EVENT = "connection metrics unavailable"


#: One metric's samples, keyed by their label values.
_Series = dict[tuple[str, ...], float]


class _Values(msgspec.Struct):
    """The current samples of each metric.

    ``service_split`` holds the p-values from testing whether each Service port's connections are
    spread evenly across its endpoints.
    """

    service_new: _Series = {}
    service_established: _Series = {}
    service_split: _Series = {}
    endpoint_new: _Series = {}
    endpoint_established: _Series = {}


class ConnectionMetrics(Worker):
    """A background worker that periodically reads the counters and caches them for scrapes."""

    cpu_share = 0.02

    def __init__(self, metrics: Metrics, meter: ConnectionMeter, *, per_endpoint: bool) -> None:
        super().__init__("connections", _FAILURE_EVENT)
        self._meter = meter
        self._log = logs.get(component="connections")
        self._values = _Values()
        self._last_reason = ""
        self.wake()
        metrics.service_new_connections.read_from(lambda: self._values.service_new or None)
        metrics.service_established_connections.read_from(
            lambda: self._values.service_established or None
        )
        metrics.service_split.read_from(lambda: self._values.service_split or None)
        if per_endpoint:
            metrics.endpoint_new_connections.read_from(lambda: self._values.endpoint_new or None)
            metrics.endpoint_established_connections.read_from(
                lambda: self._values.endpoint_established or None
            )

    def cpu_time(self) -> float:
        """Return the clock that ``Worker`` uses to enforce the CPU limit.

        We use elapsed time, since the thread's CPU time omits the subprocess that dumps the rules.
        """
        return time.monotonic()

    def step(self) -> float:
        """Take a reading, logging any failure, and return the seconds until the next one."""
        try:
            reading = self._meter.read()
        except (ReadError, HostError) as error:
            reason = f"cannot read the rule counters: {error}"
        else:
            reason = reading.not_counted
            self._add(reading)
        if reason and reason != self._last_reason:  # don't repeat the same warning
            self._log.warning(_FAILURE_EVENT, reason=reason)
        self._last_reason = reason
        return _INTERVAL_SECONDS

    def _add(self, reading: Reading) -> None:
        """Update the metrics from a reading, dropping series of deleted Services and endpoints."""
        last = self._values
        values = _Values()
        for row in reading.rows:
            service = (row.family, row.service, row.protocol)
            if row.p is not None:
                values.service_split[*service, "local" if row.local else "all"] = row.p
            for stats in row.endpoints:
                endpoint = (*service, stats.endpoint)
                new = round(stats.per_second * reading.seconds)
                _increase(values.service_new, service, new, before=last.service_new)
                _increase(values.endpoint_new, endpoint, new, before=last.endpoint_new)
                if stats.established is not None:
                    # Assign rather than add, to avoid double counting. A Service port with a Local
                    # traffic policy can have two rows (all endpoints and local endpoints), and both
                    # report a local endpoint's established connections.
                    values.endpoint_established[endpoint] = stats.established

        for labels, count in values.endpoint_established.items():
            _increase(values.service_established, labels[:-1], count, before={})
        self._values = values


def make_worker(
    config: Config, mode: ProxyMode, families: Sequence[Family], metrics: Metrics
) -> ConnectionMetrics:
    """Create the worker for an agent that has ``metrics.connections`` enabled."""
    reader = READERS[mode.name](mode, config, SubprocessRunner())
    meter = ConnectionMeter(reader, families, since_written=False)
    return ConnectionMetrics(metrics, meter, per_endpoint=config.metrics.connections == "endpoint")


def _increase(series: _Series, labels: tuple[str, ...], amount: float, *, before: _Series) -> None:
    """Add ``amount`` to ``series[labels]``, which starts at its value in ``before``, or at 0."""
    series[labels] = series.get(labels, before.get(labels, 0.0)) + amount
