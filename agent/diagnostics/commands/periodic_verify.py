"""``onenth verify --watch``: verify the node's rules periodically, typically alongside kube-proxy.

Results are logged and exported as metrics. Each check runs in a subprocess, so that the memory
needed for a large ruleset is released between checks.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections import Counter as Tally
from typing import TYPE_CHECKING, Any

from prometheus_client import CollectorRegistry, Counter, Gauge

from agent import __version__, logs
from agent.errors import KernelError
from agent.kernel.subprocess_runner import PYTHON_MODULE, ChildProcess, python_environment
from agent.serve.http_server import HttpServer
from agent.serve.metrics_route import metrics_route
from agent.serve.responses import text

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aiohttp import web

    from agent.config.loader import LoadedConfig
    from agent.config.settings import Config

#: A check that runs longer than this is killed and counted as failed.
CHECK_TIMEOUT_SECONDS = 120.0
#: /livez and /healthz fail if no check completes for this many intervals plus the check timeout.
_MAX_MISSED_INTERVALS = 3
#: Maximum number of findings (problems reported by verify) to log per check.
_MAX_LOGGED_FINDINGS = 20
#: How often to look for a shutdown signal while sleeping between checks.
_SIGNAL_POLL_SECONDS = 0.2

log = logs.get(component=__name__)


def check(argv: Sequence[str], timeout: float = CHECK_TIMEOUT_SECONDS) -> dict[str, Any]:
    """Run ``argv``, an ``onenth verify -o json`` command line, and return the decoded report.

    Raises:
        RuntimeError: The command couldn't start, exceeded ``timeout`` seconds or printed no report.
    """
    try:
        result = ChildProcess(argv, python_environment(os.environ)).wait(timeout=timeout)
        report = json.loads(result.out)
    except ValueError as error:
        raise RuntimeError(result.err.strip()[-1000:] or "verify printed no report") from error
    except KernelError as error:
        raise RuntimeError(str(error)) from error
    if not isinstance(report, dict):
        raise RuntimeError("verify printed no report")  # noqa: TRY004  not an argument check
    return report


class PeriodicVerifier:
    """Runs a verify command repeatedly, and serves metrics and health endpoints.

    ``argv`` must print a JSON report. ``interval`` is the delay between checks, in seconds.
    """

    def __init__(self, config: Config, interval: float, argv: Sequence[str]) -> None:
        self._interval = interval
        self._argv = argv
        self._is_stopping = False
        self._succeeded_at = self._ended_at = time.monotonic()
        self._is_ready = False
        self._warnings: list[str] = []
        self.registry = CollectorRegistry()
        self._add_metrics()

        probes = {"/livez": self._livez, "/healthz": self._healthz, "/readyz": self._readyz}
        metrics = {"/metrics": metrics_route(self.registry)}
        self.servers = [
            HttpServer(name, address, routes, hard_fail=config.bind_address_hard_fail)
            for name, address, routes in (
                ("health", config.healthz_bind_address, probes),
                ("metrics", config.metrics_bind_address, metrics),
            )
            if address
        ]

    def _add_metrics(self) -> None:
        def gauge(name: str, description: str, *labels: str) -> Gauge:
            return Gauge(f"onenth_{name}", description, labels, registry=self.registry)

        gauge("build_info", "Version of onenth. The value is always 1.", "version").labels(
            __version__
        ).set(1)
        self._findings = gauge(
            "observe_findings", "Number of findings in the last check.", "ip_family", "kind"
        )
        self._ok = gauge("observe_ok", "1 if the last check had no findings, 0 otherwise.")
        self._timestamp = gauge(
            "observe_last_timestamp_seconds", "Unix timestamp of the last successful check."
        )
        self._duration = gauge("observe_duration_seconds", "Duration of the last check in seconds.")
        self._checks = Counter(
            "onenth_observe_checks", "Total number of checks.", ["result"], registry=self.registry
        )
        for result in ("ok", "findings", "failed"):
            self._checks.labels(result)

    def run(self) -> None:
        """Run checks until SIGTERM or SIGINT.

        Raises:
            BindError: An HTTP server can't bind its address, and ``bindAddressHardFail`` is set.
        """
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._stop)
        try:
            for server in self.servers:
                server.start()
            while not self._is_stopping:
                self.check()
                self._wait_for_next_check()
        finally:
            for server in self.servers:
                server.stop()
        log.info("stopped")

    def _stop(self, _signal: int, _frame: object) -> None:
        self._is_stopping = True

    def _wait_for_next_check(self) -> None:
        """Sleep in short steps, because ``time.sleep`` resumes after a signal is handled."""
        deadline = time.monotonic() + self._interval
        while not self._is_stopping and (remaining := deadline - time.monotonic()) > 0:
            time.sleep(min(remaining, _SIGNAL_POLL_SECONDS))

    def check(self) -> None:
        """Run one check, log its result and update the metrics. A failed check doesn't raise."""
        started = time.monotonic()
        try:
            report = check(self._argv)
        except RuntimeError as error:
            self._checks.labels("failed").inc()
            log.warning("cannot verify the rules", error=str(error))
            return
        finally:
            self._ended_at = time.monotonic()
            self._duration.set(self._ended_at - started)

        self._succeeded_at = time.monotonic()
        self._is_ready = True
        findings = report["findings"]
        result = "findings" if findings else "ok"
        self._checks.labels(result).inc()
        self._timestamp.set_to_current_time()
        self._ok.set(not findings)
        self._findings.clear()
        for labels, count in Tally((f["family"], f["kind"]) for f in findings).items():
            self._findings.labels(*labels).set(count)

        # Warnings tend to repeat on every check, so log them only when they change.
        warnings = [*report["warnings"], *report.get("not_checked", ())]
        if warnings != self._warnings:
            self._warnings = warnings
            for warning in self._warnings:
                log.warning("incomplete verification", reason=warning)

        for finding in findings[:_MAX_LOGGED_FINDINGS]:
            finding.pop("endpoints", None)  # The list can be long, and the message summarizes it.
            log.warning("finding", **{key: value for key, value in finding.items() if value})
        log.info("rules verified", result=result, findings=len(findings))

    async def _livez(self, _: web.Request) -> web.Response:
        # A failed check still counts as alive, since a container restart wouldn't fix the failure.
        return self._health_response("check", self._ended_at)

    async def _healthz(self, _: web.Request) -> web.Response:
        return self._health_response("successful check", self._succeeded_at)

    def _health_response(self, what: str, completed_at: float) -> web.Response:
        age = time.monotonic() - completed_at
        if age > _MAX_MISSED_INTERVALS * self._interval + CHECK_TIMEOUT_SECONDS:
            return text(503, f"no {what} for {age:.0f} s")
        return text(200, "ok")

    async def _readyz(self, _: web.Request) -> web.Response:
        return text(200, "ok") if self._is_ready else text(503, "no successful check yet")


def watch_rules(loaded: LoadedConfig, interval: float) -> None:
    """Rerun this command without ``--watch``, ``interval`` seconds apart, until signaled."""
    config = loaded.config
    logs.setup(config.logging.format, config.logging.verbosity)
    loaded.log_settings()
    argv = [*PYTHON_MODULE, "agent", *sys.argv[1:], "--watch=0", "--output=json"]
    PeriodicVerifier(config, interval, argv).run()
