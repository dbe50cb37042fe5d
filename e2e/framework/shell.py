"""Run subprocesses and poll for conditions in the end-to-end tests."""

import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.support.wait import until

#: The default timeout for commands and polling, in seconds. It is generous enough that only a
#: failing test reaches it, even on a busy machine.
TIMEOUT = 300.0


class CommandError(Exception):
    """A command failed. The message includes its output."""


def run(
    *argv: str,
    stdin: str = "",
    timeout: float = TIMEOUT,
    check: bool = True,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run a command without a shell, wait for it to exit, and capture its output as text.

    Raises:
        CommandError: The command couldn't start, timed out, or exited nonzero with ``check`` set.
    """
    try:
        result = subprocess.run(
            argv, input=stdin, capture_output=True, text=True, errors="backslashreplace",
            timeout=timeout, check=False, env=env, cwd=cwd,
        )  # fmt: skip
    except subprocess.TimeoutExpired as error:
        raise CommandError(f"{_abbreviate(argv)} timed out after {timeout:g} s") from error
    except OSError as error:
        raise CommandError(f"cannot run {argv[0]}: {error.strerror}") from error
    if check and result.returncode != 0:
        output = (result.stderr + result.stdout).strip()[-4000:]
        raise CommandError(f"{_abbreviate(argv)} exited with status {result.returncode}: {output}")
    return result


def wait_for[T](
    what: str,
    poll: Callable[[], T],
    *,
    timeout: float = TIMEOUT,
    accept: Callable[[T], bool] = bool,
) -> T:
    """Call ``poll`` until ``accept`` returns True for its result, and return that result.

    Polling continues if ``poll`` raises CommandError, OSError or AssertionError.

    Raises:
        AssertionError: ``timeout`` seconds have passed. The message includes ``what``, which
            describes the awaited condition, and the last result or error.
    """
    results: list[T] = []
    seen: object = None

    def is_accepted() -> bool:
        nonlocal seen
        try:
            seen = result = poll()
        except (CommandError, OSError, AssertionError) as error:
            seen = error
            return False
        results[:] = [result]
        return accept(result)

    until(is_accepted, timeout, lambda: f"{what}; last seen: {seen!s:.4000}", min_pause=0.3)
    return results[0]


def wait_equal(what: str, poll: Callable[[], object], expected: object) -> None:
    """Call ``poll`` until it returns ``expected``. See ``wait_for``."""
    wait_for(what, poll, accept=lambda result: result == expected)


def _abbreviate(argv: Sequence[str]) -> str:
    return " ".join(arg if len(arg) < 200 else arg[:100] + "..." for arg in argv)
