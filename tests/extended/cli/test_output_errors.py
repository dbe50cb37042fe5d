"""Tests for how commands exit when stdout is a closed pipe or a full disk (``/dev/full``)."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT)}


def test_closed_pipe_exits_with_status_1_and_no_message() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    argv = [sys.executable, "-m", "agent", "config"]
    done = subprocess.run(
        argv, stdout=writer, stderr=subprocess.PIPE, env=ENVIRONMENT, timeout=60, check=False
    )
    os.close(writer)

    assert (done.returncode, done.stderr) == (1, b"")


@pytest.mark.parametrize("command", ["config", "version", "completion bash"])
def test_a_full_disk_produces_a_one_line_error(command: str) -> None:
    """The exit status is 2, because commands such as ``verify`` use 1 to mean "problems found"."""
    with Path("/dev/full").open("w", encoding="utf-8") as full:
        done = subprocess.run(
            [sys.executable, "-m", "agent", *command.split()],
            stdout=full, stderr=subprocess.PIPE, env=ENVIRONMENT, text=True, timeout=60,
            check=False,
        )  # fmt: skip

    assert done.returncode == 2
    assert done.stderr == "Error: cannot write the output: No space left on device\n"
