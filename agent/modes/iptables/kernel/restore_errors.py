"""Classify ``iptables-restore`` failures, and find the input line that caused them.

The legacy and nft backends report errors differently (as of iptables 1.8.9 and 1.8.11):

- For an invalid option, both print ``Error occurred at line: 3`` and exit with status 2.
- If a chain operation fails, such as deleting a missing chain, legacy prints ``line 3 failed`` and
  exits with status 1.
- If the *kernel* rejects a table, legacy only points to the COMMIT line, whether the cause is a bad
  rule, a concurrent writer or a memory shortage.
- nft prints one line per kernel error, such as ``line 4: RULE_APPEND failed (Invalid argument):
  rule in chain FOO``. It exits with status 4. On legacy, the same status instead means that
  another process holds the xtables lock.
- nft reports a jump to a missing chain at the COMMIT line, so we search the input for the jump.
- nft also reports an oversized transaction at its COMMIT line: ``line 9 failed: Message too long``.
"""

from __future__ import annotations

import re

from agent.errors import PRIVILEGE_REMEDY, RestoreErrorKind
from agent.kernel.subprocess_runner import LOCKED, TRANSIENT_ERRORS
from agent.kernel.tool_failures import MISSING_MODULE, OWNED_TABLE, find_cause
from agent.modes.iptables.kernel.backend_choice import PRIVILEGE_ERRORS

#: The kind of error and its 1-based input line number, which is None if unknown.
RestoreFailure = tuple[RestoreErrorKind, int | None]
_NFT_ERROR = re.compile(r"line (?P<line>\d+): (?P<what>\w+) failed \((?P<why>[^)]*)\)")
_LINE = re.compile(r"(?:Error occurred at line: |\bline |COMMIT expected at line )(?P<line>\d+)")
_MISSING_CHAIN = re.compile(r"Chain '(?P<chain>[^']+)' does not exist")
_BUSY = "Device or resource busy"
#: EPERM for a specific input line means that another process owns the nftables table. A missing
#: privilege would have made iptables fail before it sent any line to the kernel.
_OWNED = "failed (Operation not permitted)"
_NO_MODULE = ("Couldn't load match", "missing kernel module", "unknown option", "to initialize")
#: Matches ENOENT from adding a rule. Either the kernel lacks a match or target that the rule uses,
#: or the chain has been deleted. The error doesn't say which, so the advice below covers both.
_NOT_FOUND = re.compile(r"RULE_(APPEND|INSERT) failed \(No such file or directory\)")
_NO_COMPAT = (
    "unless another program deleted the chain, the kernel is missing nft_compat or a match or"
    " target module: load it on the node (docs/reference/compatibility.md), or set"
    " iptables.backend to legacy"
)
_BROKEN = (
    "you must be root",
    "Permission denied",
    "Operation not permitted",
    "unable to initialize table",
    "Could not fetch rule set generation id",
    "Failed to initialize nft",
)


def parse(status: int, stderr: str, text: str) -> RestoreFailure:
    """Classify a failed iptables-restore run from its exit status, stderr and input ``text``."""
    cause = find_cause(status, stderr)
    match = _LINE.search(stderr)
    line = int(match["line"]) if match else None

    if cause and cause.kind is RestoreErrorKind.TOO_LARGE:
        return cause.kind, line
    if status < 0 or _contains_any(stderr, _BROKEN):  # negative: killed by a signal
        return RestoreErrorKind.BROKEN, None
    if _contains_any(stderr, LOCKED):
        return RestoreErrorKind.LOCKED, None
    if errors := list(_NFT_ERROR.finditer(stderr)):
        return _classify_nft_errors(errors)
    if cause:  # the cause is on the host, so don't blame the input line that iptables names
        return cause.kind, None
    return _classify_other_error(status, stderr, text, line)


def _classify_other_error(status: int, stderr: str, text: str, line: int | None) -> RestoreFailure:
    """Classify an error that is neither a known host problem nor a per-line nft kernel error."""
    if _contains_any(stderr, TRANSIENT_ERRORS):
        return RestoreErrorKind.BUSY, None
    if line is not None:
        return RestoreErrorKind.INPUT, _line_of_jump(stderr, text, line) or line
    if _BUSY in stderr:
        return RestoreErrorKind.BUSY, None
    # Blame the input only for status 2, which means an invalid parameter (xtables.h). Blaming it
    # wrongly is costly: the agent may react by leaving out a healthy Service's rules.
    kind = RestoreErrorKind.INPUT if status == 2 else RestoreErrorKind.BROKEN
    return kind, None


def advice(status: int, stderr: str) -> str:
    """Return a troubleshooting hint for any failed iptables command, or "" if there is none."""
    if _OWNED in stderr:
        return OWNED_TABLE.advice
    if _contains_any(stderr, PRIVILEGE_ERRORS):
        return PRIVILEGE_REMEDY
    if cause := find_cause(status, stderr):
        return cause.advice
    if _contains_any(stderr, LOCKED):
        return "run 'lslocks' on the node to find the process that holds the lock"
    if _contains_any(stderr, _NO_MODULE):
        return MISSING_MODULE
    return _NO_COMPAT if _NOT_FOUND.search(stderr) else ""


def deduplicate_errors(stderr: str) -> str:
    """Drop duplicate lines from ``stderr``, and keep only the first line for each kernel errno.

    A missing module makes many rules fail in the same way. Listing them all would get the log
    message truncated before the troubleshooting hint at its end.
    """
    lines: dict[str, str] = {}
    for line in stderr.splitlines():
        error = _NFT_ERROR.search(line)
        lines.setdefault(error["why"] if error else line, line)
    return "\n".join(lines.values())


def rejected_table(kind: RestoreErrorKind, number: int | None, text: str) -> str:
    """Return the name of the table that was rejected as a whole, or "" if there is none.

    A table was rejected as a whole if iptables-restore blamed its COMMIT line rather than a rule.
    ``kind`` and the line ``number`` come from ``parse``, and ``text`` is the input that failed.
    Only errors caused by the input (kind INPUT) count.
    """
    lines = text.splitlines()[: number or 0]
    if kind is not RestoreErrorKind.INPUT or lines[-1:] != ["COMMIT"]:
        return ""
    return [line[1:] for line in lines if line.startswith("*")][-1]


def _contains_any(stderr: str, phrases: tuple[str, ...]) -> bool:
    return any(phrase in stderr for phrase in phrases)


def _classify_nft_errors(errors: list[re.Match[str]]) -> RestoreFailure:
    """Classify the nft backend's per-line errors, and pick the line to report.

    If any error is permanent, return INPUT (bad input) with the line of the first such error.
    Otherwise, return BUSY (worth retrying) with the line of the first error.
    """
    for error in errors:
        # EBUSY on a deletion means that rules still jump to the chain, so retrying won't help.
        has_jumps = error["why"] == _BUSY and error["what"].endswith("_DEL")
        if has_jumps or error["why"] not in (*TRANSIENT_ERRORS, _BUSY):
            return RestoreErrorKind.INPUT, int(error["line"])
    return RestoreErrorKind.BUSY, int(errors[0]["line"])


def _line_of_jump(stderr: str, text: str, commit: int) -> int | None:
    """Return the input line number of the jump that caused a "Chain does not exist" error.

    iptables blames the COMMIT line, whose number is ``commit``, so look for the last jump to the
    missing chain before it. Returns None if there is no such jump, or if ``stderr`` reports a
    different error.
    """
    missing = _MISSING_CHAIN.search(stderr)
    if not missing:
        return None
    jump = re.compile(rf" -[jg] {re.escape(missing['chain'])}(?: |$)")
    lines = enumerate(text.splitlines()[:commit], 1)
    return max((number for number, line in lines if jump.search(line)), default=None)
