"""Tests for signal handling, which stops the agent between rule transactions, never during one."""

import signal
import subprocess
import sys
from types import SimpleNamespace
from typing import cast

import pytest

from agent.daemon.shutdown import CancellableRunner, Signals, StoppedError
from tests.support.paths import ROOT

#: A script that blocks on the event queue like the main loop, and sends itself SIGHUP followed by
#: the signal named in its argument. It prints the wake-up event (None), the shutdown signal, and
#: whether a status log was requested. It runs as a subprocess because signals are process-wide.
WAITER = """
import os, signal, sys, threading, time
from agent.daemon.event_queue import EventQueue
from agent.daemon.shutdown import Signals
events = EventQueue()
signals = Signals(lambda: events.put(None), ignore_hangup=True)
def send():
    time.sleep(0.3)
    os.kill(os.getpid(), signal.SIGHUP)
    os.kill(os.getpid(), signal.Signals[sys.argv[1]])
threading.Thread(target=send, daemon=True).start()
print(events.get(timeout=60), signals.stop and signals.stop.name, signals.log_status)
"""


@pytest.mark.parametrize(
    ("name", "state"),
    [("SIGTERM", "SIGTERM False"), ("SIGINT", "SIGINT False"), ("SIGUSR1", "None True")],
)
def test_a_signal_wakes_the_main_loop(name: str, state: str) -> None:
    """SIGTERM and SIGINT request shutdown, while SIGUSR1 asks the agent to log its status.

    The ``WAITER`` script sends itself SIGHUP first. That must have no effect, because the script
    sets ``ignore_hangup``.
    """
    done = subprocess.run(
        [sys.executable, "-c", WAITER, name],
        cwd=ROOT, capture_output=True, text=True, timeout=90, check=False,
    )  # fmt: skip

    assert (done.returncode, done.stdout) == (0, f"None {state}\n"), done.stderr


def test_no_subprocess_starts_after_a_shutdown_signal() -> None:
    signals = SimpleNamespace(stop=None)
    runner = CancellableRunner(cast("Signals", signals), lambda: None)
    before = runner.run(["/bin/echo", "one"], timeout=60)
    signals.stop = signal.SIGTERM

    assert before.out == "one\n"
    with pytest.raises(StoppedError):
        runner.run(["/bin/echo", "two"], timeout=60)
