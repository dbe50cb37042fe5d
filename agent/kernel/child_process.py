"""Run a part of onenth in a process of its own.

Such a process does not hold the agent's interpreter lock, and its memory is free afterwards.
"""

from __future__ import annotations

import subprocess
from typing import TYPE_CHECKING

from agent.errors import KernelError, ToolTimeoutError
from agent.kernel.subprocess_runner import ToolResult, python_environment

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class ChildProcess:
    """A running Python program that imports this copy of the agent. One thread calls ``wait``.

    Args:
        argv: usually ``PYTHON_MODULE``, the name of a module, and its arguments.
        environment: all of its variables.
        niceness: lowers its priority, as in nice(1).

    Raises:
        KernelError: it cannot be started.
    """

    def __init__(
        self, argv: Sequence[str], environment: Mapping[str, str], *, niceness: int = 0
    ) -> None:
        nice = ["/usr/bin/nice", f"-n{niceness}"] if niceness else []
        try:
            self._process = subprocess.Popen(
                [*nice, *argv],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=python_environment(environment),
                encoding="utf-8",
                errors="replace",
            )
        except OSError as error:
            raise KernelError(str(error)) from error

    def wait(self, stdin: str = "", *, timeout: float | None = None) -> ToolResult:
        """Send it text, and return its result when it has exited.

        Raises:
            ToolTimeoutError: it did not exit within ``timeout`` seconds, and was killed.
        """
        with self._process as process:
            try:
                out, err = process.communicate(stdin, timeout)
            except subprocess.TimeoutExpired as error:
                raise ToolTimeoutError(str(error)) from error
            finally:
                self.kill()
        return ToolResult(process.returncode, out, err)

    def kill(self) -> None:
        """Kill it, unless it has exited. Any thread may call this."""
        self._process.kill()
