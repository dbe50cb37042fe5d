"""Tests for the errors and warnings of ``make kind`` (``hack/kind.sh``), using stub binaries.

The cases that need a real cluster are in ``e2e/extended/test_make_kind.py``.
"""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from agent.cli.status import as_text
from agent.report.conditions import FailoverCondition
from agent.report.status.document import AgentState, FamilyStatus, Status
from tests.support.paths import ROOT
from tests.support.report.conditions import active

PROGRAMS = ("docker", "kind", "kubectl")


@pytest.mark.parametrize("missing", PROGRAMS)
def test_error_names_the_missing_program(tmp_path: Path, missing: str) -> None:
    stubs = {name: "true" for name in PROGRAMS if name != missing}
    for name, real in {"dirname": "dirname", **stubs}.items():
        (tmp_path / name).symlink_to(str(shutil.which(real)))
    environment = {"PATH": str(tmp_path), "KIND_CLUSTER": "onenth"}
    command = [str(ROOT / "hack/kind.sh"), "create"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert done.returncode == 1
    assert done.stderr.startswith(f"{missing} is not installed: see https://")


def test_empty_cluster_name_is_rejected() -> None:
    """kind would fall back to its default name, and could delete an unrelated cluster."""
    command = [str(ROOT / "hack/kind.sh"), "delete"]
    environment = {**os.environ, "KIND_CLUSTER": ""}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stderr.partition(":")[0]) == (1, "KIND_CLUSTER is empty")


def create(directory: Path, kubectl: str = "", make: str = "") -> subprocess.CompletedProcess[str]:
    """Run ``hack/kind.sh create`` with stub binaries written to ``directory``.

    ``kubectl`` and ``make`` are the shell code of those stubs. docker and kind do nothing.
    """
    for name, code in {"docker": "", "kind": "", "kubectl": kubectl, "make": make}.items():
        (directory / name).write_text(f"#!/bin/sh\n{code}\n")
        (directory / name).chmod(0o755)
    environment = {"KIND_CLUSTER": "onenth", "IMAGE": "onenth", "MAKE": "make"}
    environment["PATH"] = f"{directory}:{os.environ['PATH']}"
    command = [str(ROOT / "hack/kind.sh"), "create"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def output_with(directory: Path, failover_error: str) -> str:
    """Run the script with a fake ``onenth status``, and return the script's stdout as one line.

    ``failover_error`` is the reason why failover (routing around dead endpoints) is unavailable, or
    "" if it works.
    """
    family = FamilyStatus("IPv4", failover="eject")
    conditions = (
        active(FailoverCondition.UNAVAILABLE, error=failover_error) if failover_error else ()
    )
    status = Status(
        AgentState.HEALTHY,
        "",
        "iptables",
        {},
        "",
        "",
        {},
        (family,),
        (),
        (),
        {},
        conditions=conditions,
    )
    (directory / "status").write_text("\n".join(as_text(status)))
    done = create(directory, f'case "$*" in *"onenth status") cat {directory}/status ;; esac')
    assert done.returncode == 0, done.stderr
    return " ".join(done.stdout.split())


def test_unavailable_failover_is_reported_before_the_next_steps(tmp_path: Path) -> None:
    """The script ends by suggesting commands for trying out failover, so it has to warn first."""
    error = "the kernel rejected 'numgen random mod 5', which is a reason that needs two lines"
    before_next_steps = output_with(tmp_path, error).partition("kubectl apply")[0]
    assert "failover is unavailable" in before_next_steps
    assert error in before_next_steps


def test_working_failover_gets_no_warning(tmp_path: Path) -> None:
    assert "Warning" not in output_with(tmp_path, "")


@pytest.mark.parametrize("step", ["rollout status", "wait pod"])
def test_timeout_suggests_running_the_command_again(tmp_path: Path, step: str) -> None:
    done = create(tmp_path, f'case "$*" in *"{step}"*) exit 1 ;; esac')
    assert done.returncode == 1
    assert "run 'make kind' again" in done.stderr


@pytest.mark.parametrize(("status", "is_shown"), [(0, False), (1, True)])
def test_build_log_is_shown_only_on_failure(tmp_path: Path, status: int, *, is_shown: bool) -> None:
    done = create(tmp_path, make=f"echo Unpacking gcc >&2; exit {status}")
    assert (done.returncode, "Unpacking gcc" in done.stdout + done.stderr) == (status, is_shown)
