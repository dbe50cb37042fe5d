"""Tests for the watchdog that terminates the agent if its main loop stops making progress."""

import subprocess
import sys

from tests.support.paths import ROOT

_HANGING_LOOP = """
import threading
from agent.daemon import watchdog

watchdog.EXIT_AFTER_SECONDS = 0.2
def deadlock():
    threading.Event().wait()
watchdog.Watchdog(60).record_progress()
deadlock()
"""


def test_a_hung_process_prints_its_stacks_and_exits() -> None:
    """Exiting gets the agent restarted even under systemd, which has no liveness probes."""
    command = [sys.executable, "-c", _HANGING_LOOP]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert "in deadlock" in done.stderr
