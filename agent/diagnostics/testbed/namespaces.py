"""Network namespaces for the demo, tests and benchmarks, and the servers and clients in them.

Namespace names include the PID of the process that created them, so that ``sweep`` can clean up
after a process that was killed. ``NamespaceError`` is raised if a namespace can't be created or
entered, or if a process in it fails.
"""

import contextlib
import os
import re
import secrets
import select
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

import msgspec
from pyroute2 import netns

from agent.linux.subprocess_runner import PYTHON_MODULE, python_environment

RUN_DIR = Path("/run/netns")
_OWNED_NAME_PATTERN = re.compile(r"onenth-(?P<pid>[0-9]+)-.+")


class NamespaceError(Exception):
    """A namespace cannot be created or entered, or a command in it failed."""


class Namespace:
    """A network namespace, created by ``create`` and removed by ``close``."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = RUN_DIR / name

    @classmethod
    def create(cls, name: str) -> Namespace:
        """Create a namespace. Its loopback interface is still down."""
        done = _ip_netns("add", name)
        if done.returncode:
            raise NamespaceError(
                f"cannot create network namespace {name}: {done.stderr.strip()}; this needs root"
                f" with CAP_SYS_ADMIN and a writable {RUN_DIR}"
            )
        return cls(name)

    def call[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function inside the namespace, on a temporary thread, and return its result.

        Any sockets and child processes that the function creates stay in the namespace.
        """

        def inside() -> T:
            try:
                netns.setns(str(self.path), flags=0, fork=False)
            except OSError as error:
                raise NamespaceError(f"cannot enter {self.path}: {error}") from error
            return function(*args, **kwargs)

        # Leaving the block waits for the function to finish, even after Ctrl-C.
        with ThreadPoolExecutor(1, thread_name_prefix="namespace") as pool:
            return pool.submit(inside).result()

    def popen(self, argv: Sequence[str], **options: Any) -> subprocess.Popen[str]:
        """Start a process in the namespace, by default in text mode and in a new session.

        ``options`` are passed to ``subprocess.Popen``.
        """
        options = {"text": True, "start_new_session": True} | options
        return self.call(lambda: subprocess.Popen(list(argv), **options))

    def run(
        self, argv: Sequence[str], *, stdin: str = "", timeout: float = 120.0, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in the namespace, capturing its output as text.

        Raises:
            NamespaceError: ``check`` is set and the command exited with a nonzero status.
            subprocess.TimeoutExpired: The command took longer than ``timeout`` seconds.
        """
        done = self.call(
            subprocess.run,
            list(argv),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        if check and done.returncode:
            output = (done.stderr or done.stdout).strip()
            raise NamespaceError(
                f"{' '.join(argv)} in {self.name} exited with status {done.returncode}: {output}"
            )
        return done

    def ip(self, *commands: str) -> str:
        """Run ``ip`` commands, such as ``link set lo up``, as one batch and return the output."""
        return self.run(["ip", "-batch", "-"], stdin="\n".join(commands)).stdout

    def write_sysctl(self, name: str, value: int | str) -> None:
        """Set a sysctl in the namespace. ``name`` is a path such as ``net/ipv4/ip_forward``."""
        self.call(Path("/proc/sys", name).write_text, f"{value}\n", encoding="ascii")

    def pids(self) -> list[int]:
        """Return the PIDs of all processes in the namespace, no matter who started them."""
        return [int(pid) for pid in _ip_netns("pids", self.name).stdout.split()]

    def close(self, *, grace: float = 2.0) -> None:
        """Stop the namespace's processes and delete it, if it exists.

        The processes get SIGTERM, and then SIGKILL if they are still running after ``grace``
        seconds.
        """
        if not self.path.exists():
            return
        for number, seconds in ((signal.SIGTERM, grace), (signal.SIGKILL, 2.0)):
            pids = self.pids()
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            end = time.monotonic() + seconds
            while pids and time.monotonic() < end:
                time.sleep(0.01)
                pids = self.pids()
        _ip_netns("delete", self.name)


def is_in_user_namespace() -> bool:
    """Return whether this process is outside the initial user namespace (user_namespaces(7))."""
    mapping = Path("/proc/self/uid_map")
    return mapping.exists() and mapping.read_text("ascii").split() != ["0", "0", "4294967295"]


def owned_name(label: str) -> str:
    """Return a unique namespace name of the form ``onenth-PID-RANDOM-LABEL``."""
    return f"onenth-{os.getpid()}-{secrets.token_hex(3)}-{label}"


def sweep() -> list[str]:
    """Remove the namespaces whose creating process has exited, and return their names."""
    removed = []
    for name in netns.listnetns(str(RUN_DIR)):
        match = _OWNED_NAME_PATTERN.fullmatch(name)
        if match and not Path("/proc", match["pid"]).exists():
            Namespace(name).close(grace=0.2)
            removed.append(name)
    return removed


def _ip_netns(command: str, name: str) -> subprocess.CompletedProcess[str]:
    argv = ["ip", "netns", command, name]
    try:
        return subprocess.run(argv, capture_output=True, text=True, check=False)
    except FileNotFoundError as error:
        raise NamespaceError("ip command not found; install the iproute2 package") from error


class Tally(msgspec.Struct, frozen=True):
    """A report from ``agent.diagnostics.testbed.load_client`` on one batch of requests."""

    answers: dict[str, int]  # reply counts by server name
    peers: dict[str, int]  # reply counts by the source IP that the server saw
    #: Failure counts by reason: "refused", "timeout", "reset", "unreachable" or an errno name.
    failures: dict[str, int]
    seconds: float  # how long the client waited for the batch to finish
    #: With ``--each``, every connection's outcome in order: a server name, or a failure such as
    #: ``!refused``.
    each: tuple[str, ...] = ()

    @property
    def answered(self) -> int:
        """The number of connections that got a reply from any server."""
        return sum(self.answers.values())

    @property
    def failed(self) -> int:
        """The number of connections that got no reply, for any reason."""
        return sum(self.failures.values())


class Child:
    """A child process that is stopped at the end of a ``with`` block."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the process with SIGTERM, or with SIGKILL if it hasn't exited in three seconds."""
        with self.process:  # closes the pipes
            self.process.terminate()
            try:
                self.process.wait(3.0)
            except subprocess.TimeoutExpired:
                self.process.kill()

    def read_line(self, timeout: float) -> str:
        """Return the next line of the process's stdout, including the newline.

        Raises:
            NamespaceError: The process exited, or printed nothing within ``timeout`` seconds.
        """
        stream = self.process.stdout
        command = self.process.args
        if stream is None or not select.select([stream], [], [], timeout)[0]:
            raise NamespaceError(f"{command!r} printed nothing for {timeout} s")
        if line := stream.readline():
            return line
        raise NamespaceError(f"{command!r} exited with status {self.process.wait()}")


class LoadClient(Child):
    """A running ``agent.diagnostics.testbed.load_client``."""

    def tally(self, timeout: float = 60.0) -> Tally:
        """Wait up to ``timeout`` seconds for the client's next report."""
        return msgspec.json.decode(self.read_line(timeout), type=Tally)

    def ask(self, timeout: float = 60.0) -> Tally:
        """Send a request on every open connection, and return the report.

        The client must have been started with ``--hold``, which keeps its connections open.
        """
        if self.process.stdin:
            self.process.stdin.write("ask\n")
            self.process.stdin.flush()
        return self.tally(timeout)


def start_server(
    namespace: Namespace, name: str, *, ports: Sequence[int], protocols: Sequence[str] = ("tcp",)
) -> Child:
    """Start ``echo_server``. Call ``read_line`` to wait until it is listening."""
    options = [f"--port={port}" for port in ports]
    options += [f"--name={name}", f"--protocol={','.join(protocols)}"]
    return Child(start_module(namespace, "echo_server", options))


def start_module(namespace: Namespace, module: str, argv: Sequence[str]) -> subprocess.Popen[str]:
    """Run one of this package's modules in the namespace, with pipes for its stdin and stdout."""
    command = [*PYTHON_MODULE, f"agent.diagnostics.testbed.{module}", *argv]
    environment = python_environment(os.environ)
    return namespace.popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
