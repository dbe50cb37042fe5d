"""Tests for finding and running binaries such as iptables, with shell scripts as stand-ins."""

import contextlib
import os
import subprocess
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.errors import CpuTimeoutError, ToolMissingError, ToolTimeoutError
from agent.linux import subprocess_runner
from agent.linux.subprocess_runner import PYTHON_MODULE, SubprocessRunner, python_environment
from tests.support.wait import until


def script(directory: Path, body: str) -> str:
    """Write an executable shell script named ``tool``, and return its path."""
    path = directory / "tool"
    path.write_text(f"#!/bin/sh\n{body}\n", encoding="ascii")
    path.chmod(0o755)
    return str(path)


def test_cpu_time_includes_child_processes(tmp_path: Path) -> None:
    tool = script(tmp_path, "i=0; while [ $i -lt 50000 ]; do i=$((i + 1)); done")
    before = subprocess_runner.cpu_seconds_with_children() - time.thread_time()
    SubprocessRunner().run([tool], timeout=60)

    assert subprocess_runner.cpu_seconds_with_children() - time.thread_time() > before + 0.005


def test_input_output_and_status_pass_through(tmp_path: Path) -> None:
    tool = script(tmp_path, 'cat; echo "$1" >&2; exit 3')
    result = SubprocessRunner().run([tool, "a b; c"], stdin="in\n", timeout=60)

    assert (result.status, result.out, result.err) == (3, "in\n", "a b; c\n")


def test_a_program_gets_a_minimal_environment(tmp_path: Path) -> None:
    """The child inherits XTABLES_LOCKFILE, which iptables reads. PATH and the locale are fixed."""
    environment = {"XTABLES_LOCKFILE": "/l", "LC_ALL": "de_DE.UTF-8", "SECRET": "x", "PATH": "/x"}
    tool = script(tmp_path, "exec /usr/bin/env")
    lines = SubprocessRunner(environment).run([tool], timeout=60).out.splitlines()

    assert sorted(line for line in lines if not line.startswith(("PWD=", "SHLVL=", "_="))) == [
        "LANG=C",
        "LC_ALL=C",
        "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "XTABLES_LOCKFILE=/l",
    ]


def test_a_program_runs_in_its_own_session(tmp_path: Path) -> None:
    """Signals sent to the agent's process group must not reach the child.

    Fields 5 and 6 of /proc/PID/stat are the process group ID and the session ID.
    """
    tool = script(tmp_path, "cut -d' ' -f5,6 /proc/$$/stat; echo $$")
    group_and_session, pid = SubprocessRunner().run([tool], timeout=60).out.splitlines()

    assert group_and_session == f"{pid} {pid}"
    assert int(pid) != os.getpgrp()


def test_a_program_that_hangs_is_killed_with_its_children(tmp_path: Path) -> None:
    """Any surviving process would show up in /proc with the script's path in its command line."""
    tool = script(tmp_path, 'tail -f "$0" & wait')
    with pytest.raises(ToolTimeoutError, match=r"tool did not exit within 0.5 s and was killed"):
        SubprocessRunner().run([tool], timeout=0.5)

    until(lambda: not _any_cmdline_contains(tool))


@pytest.mark.parametrize(("cpu_seconds", "is_cpu_bound"), [(0.06, True), (0.04, False)])
def test_a_timeout_tells_whether_most_of_it_was_spent_on_the_cpu(
    monkeypatch: pytest.MonkeyPatch, cpu_seconds: float, *, is_cpu_bound: bool
) -> None:
    """The CPU time is faked, because a busy machine may not give a real process half of a core."""
    usage = Mock(ru_utime=cpu_seconds / 2, ru_stime=cpu_seconds / 2)
    monkeypatch.setattr(os, "wait4", lambda pid, options: (*os.waitpid(pid, options), usage))
    with pytest.raises(ToolTimeoutError) as caught:
        SubprocessRunner().run(["sleep", "60"], timeout=0.1)

    assert isinstance(caught.value, CpuTimeoutError) is is_cpu_bound


def _any_cmdline_contains(text: str) -> bool:
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if text.encode() in (path / "cmdline").read_bytes():
                return True
    return False


@pytest.mark.parametrize("exists", [False, True])
def test_a_program_that_cannot_be_started_is_reported_as_missing(
    tmp_path: Path, *, exists: bool
) -> None:
    """The file either doesn't exist or isn't executable."""
    path = tmp_path / "tool"
    if exists:
        path.write_text("", encoding="ascii")

    with pytest.raises(ToolMissingError, match=str(path)):
        SubprocessRunner().run([str(path)], timeout=60)


def test_invalid_utf8_in_the_output_is_escaped(tmp_path: Path) -> None:
    """Another program's rule comments can put arbitrary bytes in iptables-save output."""
    tool = script(tmp_path, r"printf 'a\377b\n'")

    assert SubprocessRunner().run([tool], timeout=60).out == "a\\xffb\n"


def test_programs_are_searched_in_fixed_directories_before_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The search also skips non-executable files, and empty or relative PATH entries."""
    first, second = tmp_path / "first", tmp_path / "second"
    for directory in (first, second):
        directory.mkdir()
        script(directory, "exit 0")
    monkeypatch.setattr(subprocess_runner, "DIRECTORIES", (str(first),))
    monkeypatch.setenv("PATH", f":.:{second}")
    monkeypatch.chdir(second)

    assert subprocess_runner.find("tool") == first / "tool"
    (first / "tool").chmod(0o644)
    assert subprocess_runner.find("tool") == second / "tool"
    monkeypatch.setenv("PATH", ":.")
    assert subprocess_runner.find("tool") is None


def test_python_imports_nothing_from_the_working_directory(tmp_path: Path) -> None:
    """A file in the working directory, such as click.py, must not shadow the real module.

    This holds even if PYTHONPATH includes the working directory, as "." or as an empty entry.
    """
    for module in ("agent", "click"):
        (tmp_path / f"{module}.py").write_text("raise SystemExit(99)")
    environment = python_environment({**os.environ, "PYTHONPATH": ":."})
    argv = [*PYTHON_MODULE, "agent", "--help"]
    done = subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, check=False)

    assert done.returncode == 0
