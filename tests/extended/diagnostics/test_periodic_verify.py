"""Tests for ``onenth verify --watch``, which verifies a node's rules periodically.

Each *check* runs ``verify`` in a subprocess, and succeeds if that prints a JSON report, even one
with findings (detected problems). Most tests substitute a command that prints a canned report.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
import urllib.request
from typing import TYPE_CHECKING

import pytest
from aiohttp.test_utils import make_mocked_request
from prometheus_client import generate_latest
from structlog.testing import capture_logs

from agent.config.loader import load
from agent.diagnostics.commands.periodic_verify import (
    CHECK_TIMEOUT_SECONDS,
    PeriodicVerifier,
    check,
)
from tests.support.fakes.dumps import DumpEditor, rules_for, sample_store, saved
from tests.support.fakes.serving import free_ports
from tests.support.paths import ROOT

if TYPE_CHECKING:
    from pathlib import Path

FINDING = '{"family": "IPv4", "kind": "probability", "service": "shop/web", "rule": ""}'
PROBE = make_mocked_request("GET", "/livez")

#: A script that raises SIGTERM in a background thread during an hour-long wait between checks.
#: Such a signal doesn't interrupt the main thread's sleep, so the verifier has to poll for it.
SIGNAL_IN_A_THREAD = """
import signal, threading
from agent.config.loader import load
from agent.diagnostics.commands.periodic_verify import PeriodicVerifier

config = load("--healthz-bind-address=", "--metrics-bind-address=").config
periodic = PeriodicVerifier(config, 3600, [])
periodic.check = threading.Timer(0.2, signal.raise_signal, [signal.SIGTERM]).start
periodic.run()
"""


def command_printing(text: str, status: int = 0) -> list[str]:
    """Return the argv of a command that prints ``text`` and exits with ``status``."""
    return [sys.executable, "-c", f"print({text!r}); raise SystemExit({status})"]


def fake_verify_command(*findings: str, warning: str = "") -> list[str]:
    """Return the argv of a fake ``verify`` that reports the given JSON-encoded findings."""
    warnings = f'"{warning}"' if warning else ""
    text = f'{{"findings": [{", ".join(findings)}], "warnings": [{warnings}]}}'
    return command_printing(text, status=bool(findings))


def verifier(argv: list[str]) -> PeriodicVerifier:
    """Return a verifier that runs ``argv``, with a 10-second interval and no HTTP servers."""
    config = load("--healthz-bind-address=", "--metrics-bind-address=").config
    return PeriodicVerifier(config, 10, argv)


def metrics(periodic: PeriodicVerifier) -> dict[str, float]:
    """Map each exported series, written as ``name{labels}``, to its value."""
    lines = generate_latest(periodic.registry).decode().splitlines()
    pairs = [line.rpartition(" ") for line in lines if line[0] != "#"]
    return {name: float(value) for name, _, value in pairs}


@pytest.mark.parametrize(
    ("argv", "reason"),
    [
        ([sys.executable, "-c", "import sys; sys.exit('no iptables here')"], "no iptables here"),
        (command_printing("no json"), "verify printed no report"),
        (command_printing("[]"), "verify printed no report"),
        (["/nowhere/onenth"], "No such file"),
        ([sys.executable, "-c", "import time; time.sleep(60)"], "did not exit within 0.5 s"),
    ],
)
def test_a_check_without_a_report_is_an_error(argv: list[str], reason: str) -> None:
    with pytest.raises(RuntimeError, match=reason):
        check(argv, timeout=0.5 if "sleep" in argv[-1] else 30)


def test_metrics_show_the_findings_of_the_last_check() -> None:
    """Findings are counted by IP family and kind. A check without findings removes those series."""
    periodic = verifier(fake_verify_command(FINDING, FINDING, FINDING.replace("IPv4", "IPv6")))
    with capture_logs() as logged:
        periodic.check()
    values = metrics(periodic)
    assert values['onenth_observe_findings{ip_family="IPv4",kind="probability"}'] == 2
    assert values['onenth_observe_findings{ip_family="IPv6",kind="probability"}'] == 1
    assert values["onenth_observe_ok"] == 0
    assert values["onenth_observe_duration_seconds"] > 0
    assert [line["service"] for line in logged if line["event"] == "finding"] == ["shop/web"] * 3

    periodic._argv = fake_verify_command()
    periodic.check()
    values = metrics(periodic)
    assert not [name for name in values if name.startswith("onenth_observe_findings{")]
    assert values["onenth_observe_ok"] == 1
    assert values['onenth_observe_checks_total{result="findings"}'] == 1
    assert values['onenth_observe_checks_total{result="failed"}'] == 0


def test_a_warning_is_logged_once() -> None:
    periodic = verifier(fake_verify_command(warning="no Node"))
    with capture_logs() as logged:
        periodic.check()
        periodic.check()

    assert [line["reason"] for line in logged if line["log_level"] == "warning"] == ["no Node"]


def test_health_needs_a_recent_successful_check() -> None:
    """``/healthz`` fails if the last success is older than three intervals plus the check timeout.

    ``/readyz`` passes as soon as one check has succeeded. A failed check doesn't change the
    ``onenth_observe_ok`` metric, which shows whether the last report was free of findings.
    """
    periodic = verifier(fake_verify_command())
    assert asyncio.run(periodic._readyz(PROBE)).status == 503
    periodic.check()
    assert asyncio.run(periodic._readyz(PROBE)).status == 200
    periodic._argv = command_printing("no json")
    periodic.check()
    assert metrics(periodic)["onenth_observe_ok"] == 1

    maximum = 3 * 10 + CHECK_TIMEOUT_SECONDS
    periodic._succeeded_at = time.monotonic() - maximum + 60
    assert asyncio.run(periodic._healthz(PROBE)).status == 200
    periodic._succeeded_at = time.monotonic() - maximum
    assert asyncio.run(periodic._healthz(PROBE)).status == 503


def test_liveness_needs_only_a_recent_check() -> None:
    """Even a failed check counts, because restarting the container wouldn't fix the failure."""
    periodic = verifier(fake_verify_command())
    periodic._argv = command_printing("no json")
    periodic._succeeded_at = periodic._ended_at = time.monotonic() - 3600
    assert asyncio.run(periodic._livez(PROBE)).status == 503
    periodic.check()
    assert asyncio.run(periodic._livez(PROBE)).status == 200


def test_verify_watch_serves_metrics_until_a_signal(tmp_path: Path) -> None:
    """Run the real command on a broken iptables dump, and expect a finding in its metrics.

    This also shows that ``--from-file`` is passed on to the ``verify`` subprocess.
    """
    broken = DumpEditor(saved(rules_for(sample_store())))
    broken.drop("-A PREROUTING .*KUBE-SERVICES")
    (tmp_path / "saved.txt").write_text(str(broken))
    (port,) = free_ports(1)
    argv = [
        *(sys.executable, "-m", "agent", "verify", "--watch", "--from-file", "saved.txt"),
        *(
            f"--metrics-bind-address=127.0.0.1:{port}",
            "--healthz-bind-address=",
            "--logging-format=json",
        ),
    ]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(
        argv,
        cwd=tmp_path,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        next(line for line in process.stdout if "rules verified" in line)
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as response:
            text = response.read().decode()
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=30) == 0

    assert 'onenth_observe_findings{ip_family="IPv4",kind=' in text


def test_signal_delivered_to_another_thread_ends_the_wait_between_checks() -> None:
    subprocess.run([sys.executable, "-c", SIGNAL_IN_A_THREAD], cwd=ROOT, check=True, timeout=60)
