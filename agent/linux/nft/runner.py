"""Run the ``nft`` binary, and turn its failures into errors that explain the cause."""

import re
from pathlib import Path

from agent.errors import (
    PRIVILEGE_REMEDY,
    ReadError,
    RestoreError,
    RestoreErrorKind,
    ToolMissingError,
)
from agent.linux import nftables_netlink
from agent.linux.subprocess_runner import Runner, ToolResult, find, run_transaction, stderr_excerpt
from agent.linux.tool_failures import (
    MISSING_MODULE,
    OWNED_TABLE,
    TRANSIENT_ERRORS,
    Cause,
    find_cause,
    is_transient_failure,
)

#: The default timeout for one nft invocation, in seconds.
TIMEOUT = 120.0
_VERSION = re.compile(r"v(\d+(?:\.\d+)+)")
_NOT_PERMITTED = "Operation not permitted"
#: Matches errors that mean our commands were rejected. Most cite a line number. The rest come from
#: the kernel's final check of the jumps between chains, which isn't tied to a line.
_INPUT_ERROR = re.compile(
    r":\d+:\d+(-\d+)?: Error: |Could not process rule: (Too many links|Operation not supported)"
)
_NO_MODULE = re.compile(r"Could not process rule: (No such file|Operation not supported)")
#: Captures an error's position in the input: line, first column and last column, all 1-based.
_ERROR_POSITION = re.compile(r":(\d+):(\d+)-(\d+): Error: ")
_MAX_EXPRESSION_CHARS = 120


def is_installed() -> bool:
    """Return whether ``nft`` is in /usr/sbin, /sbin or PATH."""
    return find("nft") is not None


def find_program() -> Path:
    """Return the path of ``nft``. Raises ToolMissingError if it is not installed."""
    path = find("nft")
    if path is None:
        raise ToolMissingError(
            "nft was not found in /usr/sbin, /sbin or PATH: install the nftables package, or set"
            " mode to iptables"
        )
    return path


class NftRunner:
    """Runs the nft binary.

    If nft can't start or times out, ``write`` raises RestoreError and the other methods raise
    KernelError.
    """

    def __init__(self, runner: Runner) -> None:
        """Search for nft, and raise ToolMissingError if it is not installed."""
        self.program = find_program()
        self._runner = runner

    def run(self, *arguments: str, stdin: str = "", timeout: float | None = None) -> ToolResult:
        """Run nft and return its exit status and output. A nonzero status doesn't raise."""
        argv = [str(self.program), *arguments]
        return self._runner.run(argv, stdin=stdin, timeout=timeout or TIMEOUT)

    def version(self) -> str:
        """Return nft's version, such as ``1.0.6``, or ``unknown`` if it can't be parsed."""
        match = _VERSION.search(self.run("--version").out)
        return match[1] if match else "unknown"

    def output(self, *arguments: str, timeout: float | None = None) -> str:
        """Run nft and return its stdout. Raises ReadError on a nonzero exit status."""
        finished = self.run(*arguments, timeout=timeout)
        if finished.status != 0:
            raise ReadError(
                f"{self.program} {' '.join(arguments)} failed: {error_text(finished)}",
                is_transient=is_transient_failure(finished.status, finished.err),
            )
        return finished.out

    def write(self, commands: str, *, table: str, check: bool = False) -> None:
        """Apply commands in one transaction.

        Args:
            commands: An nft(8) script, such as ``add table ip onenth``.
            table: The table's family and name, used only in error messages.
            check: Do a dry run, in which the kernel validates the commands but changes nothing.

        Raises:
            RestoreError: nft failed. The kind is INPUT if a command was rejected, TOO_LARGE if the
                transaction doesn't fit in a netlink message, TOO_SLOW if nft timed out on the CPU,
                and BUSY if a retry may succeed. It is BROKEN for other failures, including other
                timeouts and a failure to start nft.
        """
        arguments = ("--check", "--file", "-") if check else ("--file", "-")
        finished = run_transaction(self._runner, [str(self.program), *arguments], commands, TIMEOUT)
        if finished.status == 0:
            return

        what = f"{self.program} {' '.join(arguments)} ({table})"
        reason = " ".join(stderr_excerpt(finished.err).split()) or "no error message"
        if expression := unsupported_expression(commands, finished.err):
            error_name = finished.err.strip().partition("\n")[0].rpartition(": ")[2]
            reason = f"the kernel rejected '{expression}' ({error_name})"
        text = f"{what} failed with status {finished.status}: {reason}"
        kind, advice = cause_of(finished.status, finished.err)
        is_transient = is_transient_failure(finished.status, finished.err)
        raise RestoreError(f"{text}; {advice}" if advice else text, kind, is_transient=is_transient)


def error_text(finished: ToolResult) -> str:
    """Return up to 400 characters of stderr on one line, or else what the exit status means."""
    cause = find_cause(finished.status, "")
    meaning = cause.advice if cause else f"exit status {finished.status}"
    return " ".join(finished.err.split())[:400] or meaning


def unsupported_expression(commands: str, stderr: str) -> str:
    """Return the part of ``commands`` that the kernel doesn't support, or "" for other errors.

    This is the text that nft underlines in its first error, such as ``numgen random mod 2``,
    truncated if it is long. nft underlines the whole rule if the kernel didn't identify an
    expression.
    """
    first_error = stderr.strip().partition("\n")[0]
    position = _ERROR_POSITION.search(first_error)
    if position is None or not _NO_MODULE.search(first_error):
        return ""

    number, first, last = map(int, position.groups())
    line = "".join(commands.split("\n")[number - 1 : number])
    return line[first - 1 : last].strip(" .")[:_MAX_EXPRESSION_CHARS]


def cause_of(status: int, stderr: str) -> Cause:
    """Classify an nft failure from its exit status and stderr.

    ``RestoreErrorKind.INPUT`` is reserved for rejected commands. Callers may react to it by leaving
    out those commands, which would be the wrong response to any other failure.
    """
    # nft echoes rejected commands, so stderr can contain names that users have chosen. Callers must
    # keep the phrases matched below out of those, as a name without spaces does.
    if cause := find_cause(status, stderr):
        return cause
    if _NOT_PERMITTED in stderr:
        # Either we lack CAP_NET_ADMIN, or another process owns the table. Reading from
        # nftables also needs CAP_NET_ADMIN, so if a read succeeds, the cause must be ownership.
        has_privilege = nftables_netlink.is_readable()
        return OWNED_TABLE if has_privilege else Cause(RestoreErrorKind.BROKEN, PRIVILEGE_REMEDY)
    if any(phrase in stderr for phrase in TRANSIENT_ERRORS):
        return Cause(RestoreErrorKind.BUSY, "")
    if _INPUT_ERROR.search(stderr):
        return Cause(RestoreErrorKind.INPUT, MISSING_MODULE if _NO_MODULE.search(stderr) else "")
    return Cause(RestoreErrorKind.BROKEN, "")
