"""Classify ``iptables-restore`` failures, and find the input line that caused them.

The legacy and nft backends report errors differently (as of iptables 1.8.9 and 1.8.11):

- For an invalid option, both print ``Error occurred at line: 3`` and exit with status 2.
- If a chain operation fails, such as deleting a missing chain, legacy prints ``line 3 failed`` and
  exits with status 1.
- If the kernel rejects a table, legacy only points to the COMMIT line, whether the cause is a bad
  rule, a concurrent writer or a memory shortage.
- nft prints one line per kernel error, such as ``line 4: RULE_APPEND failed (Invalid argument):
  rule in chain FOO``. It exits with status 4. On legacy, the same status instead means that
  another process holds the xtables lock.
- nft reports an oversized transaction at its COMMIT line: ``line 9 failed: Message too long``.
"""

import re

from agent.errors import PRIVILEGE_REMEDY, RestoreErrorKind
from agent.linux.tool_failures import (
    LOCKED,
    MISSING_MODULE,
    OWNED_TABLE,
    TRANSIENT_ERRORS,
    find_cause,
)
from agent.proxy.iptables.kernel.backend_choice import PRIVILEGE_ERRORS

_NFT_ERROR = re.compile(r"line (?P<line>\d+): (?P<what>\w+) failed \((?P<why>[^)]*)\)")
_LINE = re.compile(r"(?:Error occurred at line: |\bline |COMMIT expected at line )(?P<line>\d+)")
#: The message for EMLINK, with which nf_tables rejects jumps that are nested too deeply.
TOO_DEEP = "Too many links"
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
    " target module: load it on the node (docs/compatibility.md), or set"
    " iptables.backend to legacy"
)
_UNPARSABLE = "Parsing nftables rule failed"
_UNPARSABLE_ADVICE = (
    "another program has added a native nftables rule to that chain, which iptables can't parse:"
    " find it with 'nft list ruleset' and move it to a table of its own"
)
_BROKEN = (
    "you must be root",
    "Permission denied",
    "Operation not permitted",
    "unable to initialize table",
    "Could not fetch rule set generation id",
    "Failed to initialize nft",
)


def classify(status: int, stderr: str) -> RestoreErrorKind:
    """Classify a failed iptables-restore run from its exit status and stderr."""
    cause = find_cause(status, stderr)
    if cause and cause.kind is RestoreErrorKind.TOO_LARGE:
        return cause.kind
    if status < 0 or _contains_any(stderr, _BROKEN):  # negative: killed by a signal
        return RestoreErrorKind.BROKEN
    if _contains_any(stderr, LOCKED):
        return RestoreErrorKind.LOCKED
    if errors := list(_NFT_ERROR.finditer(stderr)):
        return RestoreErrorKind.INPUT if any(map(_is_permanent, errors)) else RestoreErrorKind.BUSY
    return cause.kind if cause else _classify_other_error(status, stderr)


def _is_permanent(error: re.Match[str]) -> bool:
    """Return whether one of the nft backend's per-line errors would recur on a retry."""
    if error["why"] == _BUSY:
        return error["what"].endswith("_DEL")  # rules still jump to the chain
    return error["why"] not in TRANSIENT_ERRORS


def _classify_other_error(status: int, stderr: str) -> RestoreErrorKind:
    """Classify an error that is neither a known host problem nor a per-line nft kernel error."""
    if _contains_any(stderr, TRANSIENT_ERRORS):
        return RestoreErrorKind.BUSY
    if _LINE.search(stderr):
        return RestoreErrorKind.INPUT
    if _BUSY in stderr:
        return RestoreErrorKind.BUSY
    # Blame the input only for status 2, which means an invalid parameter (xtables.h). Blaming it
    # wrongly is costly: the agent may react by leaving out a healthy Service's rules.
    return RestoreErrorKind.INPUT if status == 2 else RestoreErrorKind.BROKEN


def rejected_line(stderr: str, text: str) -> str:
    """Return the line of the input ``text`` that an error blames, or "" if that is a COMMIT."""
    match = _LINE.search(stderr)
    number = int(match["line"]) if match else 0
    line = "".join(text.split("\n", number)[number - 1 : number])
    return "" if line == "COMMIT" else line


def advice(status: int, stderr: str) -> str:
    """Return a troubleshooting hint for any failed iptables command, or "" if there is none."""
    for phrase, hint in ((_OWNED, OWNED_TABLE.advice), (_UNPARSABLE, _UNPARSABLE_ADVICE)):
        if phrase in stderr:
            return hint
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


def _contains_any(stderr: str, phrases: tuple[str, ...]) -> bool:
    return any(phrase in stderr for phrase in phrases)
