"""Run ``onenth demo`` against the real kernel, and check its output and its cleanup."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from agent.cli.demo import run
from agent.diagnostics.testbed.namespaces import RUN_DIR, Namespace
from tests.support.netns.running import BACKENDS
from tests.support.netns.shim import without_iptables
from tests.support.paths import ROOT
from tests.support.wait import DEADLINE


def start_demo(*flags: str, prefix: Sequence[str] = ()) -> subprocess.Popen[str]:
    """Start the demo with an invalid ``ONENTH_NODE_IP``, which it must not pass on to its agent.

    ``prefix`` is a wrapper command to run the demo under. Stderr is merged into stdout.
    """
    return subprocess.Popen(
        [*prefix, sys.executable, "-m", "agent", "demo", *flags],
        env=os.environ | {"PYTHONPATH": str(ROOT), "ONENTH_NODE_IP": "nonsense"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def namespaces_of(process: subprocess.Popen[str]) -> list[Path]:
    return list(RUN_DIR.glob(f"onenth-{process.pid}-*"))


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize("backend", BACKENDS)
def test_demo_passes_all_checks(backend: str) -> None:
    """The demo shows that load is balanced evenly, and that Services work after the agent stops.

    It also demonstrates failover: some connections fail with retries off, and none with retries on.
    """
    process = start_demo("--backend", backend, "--connections", "600")
    output, _ = process.communicate(timeout=DEADLINE)

    assert process.returncode == 0, output
    assert output.count("evenly distributed") == 2
    assert "600 of 600 connections were answered" in output
    assert re.findall(r"--probability (\S+)", output) == ["0.33333333349", "0.50000000000"]
    assert "ok      the rule goes away when nf_conntrack_tcp_be_liberal is set" in output
    assert "invalid_dropped_packets_total  5\n" in output
    assert "90 established connections continue" in output
    assert "the connect timeout is 250 ms" in output
    assert re.search(r"failover: none +[1-9]\d* of 300 connections failed", output)
    assert re.search(r"failover: retry +0 of 300 connections failed", output)
    assert f"with iptables-{backend}" in output
    assert "exit code 0" in output
    assert output.rstrip().endswith("All namespaces were removed.")
    assert namespaces_of(process) == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_demo_removes_its_namespaces_and_processes(number: signal.Signals) -> None:
    process = start_demo("--connections", "100000")
    assert process.stdout is not None
    assert any("ready after" in line for line in process.stdout)
    pids = [pid for path in namespaces_of(process) for pid in Namespace(path.name).pids()]
    process.send_signal(number)
    output, _ = process.communicate(timeout=DEADLINE)

    assert process.returncode not in {0, None}
    assert "Traceback" not in output
    assert namespaces_of(process) == []
    assert pids
    assert [pid for pid in pids if Path("/proc", str(pid)).exists()] == []


def test_demo_reports_why_the_agent_cannot_start(tmp_path: Path) -> None:
    """With iptables missing, the demo relays the agent's error and still removes its namespaces."""
    process = start_demo(prefix=without_iptables(tmp_path))
    output, _ = process.communicate(timeout=DEADLINE)

    assert process.returncode == 1, output
    assert "the agent is not ready" in output
    assert "install the iptables package" in output
    assert namespaces_of(process) == []


def test_an_uneven_distribution_fails_the_check(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The demo reports a failure for each of its two statistical checks of load balancing.

    The test makes any distribution count as uneven by allowing a negative deviation.

    It also simulates a machine that doesn't support failover (retrying failed connection attempts).
    The demo must report that it skipped that step.
    """
    monkeypatch.setattr("agent.cli.demo._Demo._has_failover", lambda _: False)
    monkeypatch.setattr("agent.cli.demo.MAX_DEVIATIONS", -1)
    failed = run("nft", connections=90)
    shown = capsys.readouterr().out

    assert [claim.partition(" (")[0] for claim in failed] == [
        "all answered, and evenly distributed"
    ] * 2
    assert "skipped: this machine doesn't support failover" in shown
    assert "All namespaces were removed" in shown
