"""Servers and clients as child processes in namespaces, and what they report."""

from __future__ import annotations

import select
import subprocess
import sys
from typing import TYPE_CHECKING, Self

import msgspec

from agent.testbed.namespaces import NamespaceError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.testbed.namespaces import Namespace


class Tally(msgspec.Struct, frozen=True):
    """The outcomes of some connections."""

    answers: dict[str, int]  # answered connections by the server's name
    peers: dict[str, int]  # answered connections by the source address that the server saw
    #: Connections without an answer by reason: refused, timeout, reset, unreachable, or the name of
    #: an errno.
    failures: dict[str, int]
    seconds: float  # from the first connection to the last answer
    #: All outcomes in order, if the client was asked for them; !reason is a failure.
    each: tuple[str, ...] = ()

    @property
    def answered(self) -> int:
        """Number of answered connections."""
        return sum(self.answers.values())

    @property
    def failed(self) -> int:
        """Number of connections without an answer."""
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
        """Send SIGTERM, and SIGKILL after three seconds."""
        with self.process:  # closes the pipes
            self.process.terminate()
            try:
                self.process.wait(3.0)
            except subprocess.TimeoutExpired:
                self.process.kill()

    def read_line(self, timeout: float) -> str:
        """Return the next line that the process prints.

        Raises:
            NamespaceError: it printed nothing within ``timeout`` seconds, or exited.
        """
        stream, command = self.process.stdout, self.process.args
        if stream is None or not select.select([stream], [], [], timeout)[0]:
            raise NamespaceError(f"{command!r} printed nothing for {timeout} s")
        if line := stream.readline():
            return line
        raise NamespaceError(f"{command!r} exited with status {self.process.wait()}")


class Client(Child):
    """A running ``agent.testbed.load_client``."""

    def tally(self, timeout: float = 60.0) -> Tally:
        """Return the next report of the client."""
        return msgspec.json.decode(self.read_line(timeout), type=Tally)

    def ask(self, timeout: float = 60.0) -> Tally:
        """Send a request on every open connection, and return who answers (option ``hold``)."""
        if self.process.stdin:
            self.process.stdin.write("ask\n")
            self.process.stdin.flush()
        return self.tally(timeout)


def start_server(
    namespace: Namespace, name: str, *, ports: Sequence[int], protocols: Sequence[str] = ("tcp",)
) -> Child:
    """Start ``agent.testbed.echo_server``. It prints a line as soon as it listens."""
    options = [f"--port={port}" for port in ports]
    options += [f"--name={name}", f"--protocol={','.join(protocols)}"]
    return Child(_start(namespace, "echo_server", options))


def start_client(
    namespace: Namespace,
    address: str,
    port: int,
    *,
    each: bool = False,
    hold: bool = False,
    **options: float | str,
) -> Client:
    """Start ``agent.testbed.load_client``, which has a flag for each option."""
    argv = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    argv += ["--each"] * each + ["--hold"] * hold
    return Client(_start(namespace, "load_client", [address, str(port), *argv]))


def _start(namespace: Namespace, module: str, argv: Sequence[str]) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", f"agent.testbed.{module}", *argv]
    return namespace.popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
