"""Run child processes, such as iptables, nft or part of onenth, with a timeout and no shell.

Each child runs in its own session, so a signal sent to the agent's process group, such as Ctrl-C,
doesn't interrupt a rule update. The agent lets the child finish before shutting down.
"""

import contextlib
import errno
import os
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from agent.errors import (
    CpuTimeoutError,
    KernelError,
    RestoreError,
    RestoreErrorKind,
    ToolMissingError,
    ToolTimeoutError,
    as_kernel_error,
)
from agent.text import truncate

#: Directories that are searched before PATH.
DIRECTORIES = ("/usr/sbin", "/sbin")
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: The only environment variables that children inherit from the agent. Both are for iptables.
_INHERITED_VARIABLES = ("XTABLES_LOCKFILE", "XTABLES_LIBDIR")
#: The command prefix for running a Python module. Without ``-P``, Python would import from the
#: working directory first, where other users may be able to create files.
PYTHON_MODULE = (sys.executable, "-P", "-m")
#: Maps the errno of a failed spawn to the resource limit that the user should raise.
_LIMITS = {
    errno.EMFILE: "the open file limit (ulimit -n)",
    errno.ENFILE: "fs.file-max",
    errno.ENOMEM: "the agent's memory limit",
    errno.EAGAIN: "the process limit (pids.max, ulimit -u)",
}
#: How much of a child's stderr to quote in an error message.
_MAX_STDERR_CHARS = 4096


class ToolResult(NamedTuple):
    """A process's exit status, stdout and stderr. A status of -N means killed by signal N."""

    status: int
    out: str
    err: str


class Runner(Protocol):
    """The interface for running a command to completion and capturing its output."""

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        """Run ``argv`` for at most ``timeout`` seconds. A nonzero exit status doesn't raise.

        Raises:
            ToolMissingError: The binary is missing or can't be executed.
            ToolTimeoutError: The process timed out and was killed. This is a ``CpuTimeoutError`` if
                it spent most of that time on the CPU.
            KernelError: The process couldn't start because of a file, memory or process limit.
        """


class SubprocessRunner:
    """Runs programs with a minimal environment, in the network namespace of the calling thread."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._environment = {"PATH": _PATH, "LC_ALL": "C", "LANG": "C"} | {
            name: environment[name] for name in _INHERITED_VARIABLES if name in environment
        }

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        """Run a command as described in ``Runner.run``, escaping invalid UTF-8 in its output."""
        return ChildProcess(argv, self._environment).wait(stdin=stdin, timeout=timeout)


class ChildProcess:
    """A running program, for callers that need to choose its environment or to kill it early.

    The process starts immediately, with ``environment`` as its entire environment. Its working
    directory is ``/``. Errors are raised as described in ``Runner.run``.
    """

    def __init__(self, argv: Sequence[str], environment: Mapping[str, str]) -> None:
        self._argv = argv
        try:
            self._process = subprocess.Popen(
                argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=environment,
                cwd="/",
                start_new_session=True,
                encoding="utf-8",
                errors="backslashreplace",
            )
        except OSError as error:
            raise _start_error(argv[0], error) from error

    def wait(self, *, stdin: str = "", timeout: float) -> ToolResult:
        """Send ``stdin``, and wait up to ``timeout`` seconds for the process to exit. Call once."""
        with as_kernel_error(f"running {self._argv[0]}"), self._process as process:
            try:
                out, err = process.communicate(stdin, timeout)
            except BaseException as error:
                self.kill()
                if isinstance(error, subprocess.TimeoutExpired):
                    raise _timeout_error(self._argv, process.pid, timeout) from error
                raise
        return ToolResult(process.returncode, out, err)

    def kill(self) -> None:
        """Kill the process and its children, unless it has exited. Safe to call from any thread."""
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):  # ``wait`` has just reaped it
                os.killpg(self._process.pid, signal.SIGKILL)


def run_transaction(runner: Runner, argv: Sequence[str], text: str, timeout: float) -> ToolResult:
    """Pass a transaction to a tool that writes rules. A nonzero exit status doesn't raise.

    Raises:
        RestoreError: The tool didn't start or timed out. Only a write can be ``TOO_SLOW``: a read
            that times out is no reason to shrink transactions, or to blame their contents.
    """
    try:
        return runner.run(argv, stdin=text, timeout=timeout)
    except KernelError as error:
        is_too_slow = isinstance(error, CpuTimeoutError)
        kind = RestoreErrorKind.TOO_SLOW if is_too_slow else RestoreErrorKind.BROKEN
        raise RestoreError(str(error), kind, is_transient=error.is_transient) from error


def _timeout_error(argv: Sequence[str], pid: int, timeout: float) -> ToolTimeoutError:
    """Reap a process that was killed after ``timeout`` seconds, and return the error to raise."""
    _, _, usage = os.wait4(pid, 0)
    cpu_seconds = usage.ru_utime + usage.ru_stime
    error_type = CpuTimeoutError if cpu_seconds > timeout / 2 else ToolTimeoutError
    return error_type(
        f"{' '.join(argv)} did not exit within {timeout:g} s and was killed,"
        f" after using {cpu_seconds:.1f} s of CPU time"
    )


def _start_error(program: str, error: OSError) -> KernelError:
    text = f"{program} cannot be started: {error.strerror}"
    if limit := _LIMITS.get(error.errno or 0):
        return KernelError(f"{text}; raise {limit}", is_transient=True)
    return ToolMissingError(f"{text}; install it or correct its permissions")


def cpu_seconds_with_children() -> float:
    """Return the CPU time of the calling thread and of all child processes that have exited."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.thread_time() + children.ru_utime + children.ru_stime


def find(name: str) -> Path | None:
    """Look for an executable in /usr/sbin, /sbin and then PATH, returning None if not found.

    Relative PATH entries are ignored.
    """
    directories = [*DIRECTORIES, *os.environ.get("PATH", "").split(os.pathsep)]
    path = shutil.which(name, path=os.pathsep.join(filter(os.path.isabs, directories)))
    return Path(path) if path else None


def python_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return ``environment`` with PYTHONPATH set so that a child imports our ``agent`` package.

    Empty and relative PYTHONPATH entries are dropped, because they would allow imports from the
    working directory.
    """
    package_directory = str(Path(__file__).resolve().parents[2])
    inherited = filter(os.path.isabs, environment.get("PYTHONPATH", "").split(os.pathsep))
    return {**environment, "PYTHONPATH": os.pathsep.join([package_directory, *inherited])}


def stderr_excerpt(stderr: str) -> str:
    """Trim stderr for use in an error message, cutting out the middle if it is too long."""
    return truncate(stderr.strip(), _MAX_STDERR_CHARS, keep_end=True)
