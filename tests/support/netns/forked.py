"""Start ``onenth`` quickly by forking a process that has already imported it.

A new interpreter spends up to 2 s of CPU time on imports, and the tests start about a thousand
processes. A fork runs the same code in its own process and session, with three differences: the
modules are already imported, all forks share a hash seed, and interpreter cleanup is skipped on
exit. Benchmarks, and tests for which these differences matter, start a new interpreter instead.
"""

import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from pyroute2 import netns

from agent.cli.main import COMMANDS, HIDDEN_COMMANDS, main
from agent.diagnostics.testbed.namespaces import Namespace

#: Where imports are lazy, a preloaded process would hide one that fails or comes too late.
CAN_FORK = sys.version_info < (3, 15)
_TIMEOUT_SECONDS = 120
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(
    [
        __name__,
        "structlog",
        "agent.failover.wiring",
        "agent.nftables.mode",
        "agent.proxy.cluster.client",
        *(f"agent.cli.{command}" for command in (*COMMANDS, *HIDDEN_COMMANDS)),
    ]
)


class ForkedProcess:
    """A forked ``onenth`` process that offers a subset of the ``subprocess.Popen`` interface.

    Args:
        namespace: The network namespace to run in.
        arguments: The subcommand and its options.
        streams: The files for standard input, output and error. Output is appended.
        directory: The working directory.
        environment: The complete environment. No variables are inherited.
    """

    def __init__(
        self,
        namespace: Namespace,
        arguments: Sequence[str],
        *,
        streams: tuple[Path, Path, Path],
        directory: Path,
        environment: Mapping[str, str],
    ) -> None:
        self.args = ["onenth", *arguments]
        self._process = _CONTEXT.Process(
            target=_become_onenth, args=(namespace.path, self.args, streams, directory, environment)
        )
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """Return the exit status, -N if signal N killed the process, or None if it is running."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its exit status as ``poll`` does.

        Raises:
            subprocess.TimeoutExpired: The process is still running after ``timeout`` seconds.
        """
        self._process.join(timeout)
        status = self.poll()
        if status is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return status

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL, unless the process has exited."""
        self._process.kill()


def run_onenth(
    namespace: Namespace,
    *arguments: str,
    stdin: str = "",
    check: bool = False,
    environment: dict[str, str] | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run an onenth command in a namespace, and return its exit status and output.

    With ``check``, the test fails unless the exit status is 0. ``environment`` adds variables.
    """
    variables = os.environ | (environment or {})
    if CAN_FORK:
        done = _run_forked(namespace, arguments, stdin, variables)
    else:
        argv, pipe = [sys.executable, "-m", "agent", *arguments], subprocess.PIPE
        with namespace.popen(argv, env=variables, stdin=pipe, stdout=pipe, stderr=pipe) as process:
            try:
                output, errors = process.communicate(stdin, _TIMEOUT_SECONDS)
            finally:
                process.kill()
        done = subprocess.CompletedProcess(argv, process.returncode, output, errors)
    assert not (check and done.returncode), f"exit status {done.returncode}: {done.stderr}"
    return done


def _run_forked(
    namespace: Namespace, arguments: Sequence[str], stdin: str, environment: Mapping[str, str]
) -> subprocess.CompletedProcess[str]:
    with tempfile.TemporaryDirectory() as directory:
        source, output, errors = (Path(directory, name) for name in ("stdin", "stdout", "stderr"))
        source.write_text(stdin, "utf-8")
        process = ForkedProcess(
            namespace,
            arguments,
            streams=(source, output, errors),
            directory=Path.cwd(),
            environment=environment,
        )
        try:
            status = process.wait(_TIMEOUT_SECONDS)
        finally:
            process.kill()
        return subprocess.CompletedProcess(
            process.args, status, output.read_text("utf-8"), errors.read_text("utf-8")
        )


def _become_onenth(
    namespace: Path,
    argv: list[str],
    streams: tuple[Path, Path, Path],
    directory: Path,
    environment: Mapping[str, str],
) -> None:
    """Set up the forked child's namespace, environment and streams, and then run the CLI."""
    gc.freeze()  # Keep the collector from triggering copy-on-write of the preloaded modules.
    netns.setns(str(namespace), flags=0, fork=False)
    os.setsid()
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    source, output, errors = streams
    sys.stdin = source.open(encoding="utf-8")
    sys.stdout = output.open("a", encoding="utf-8")
    sys.stderr = errors.open("a", encoding="utf-8", buffering=1)
    for descriptor, stream in enumerate((sys.stdin, sys.stdout, sys.stderr)):
        os.dup2(stream.fileno(), descriptor)
    sys.argv = argv
    main()
