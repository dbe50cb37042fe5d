"""Test how ``NftRunner`` classifies and explains failures of nft(8)."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from agent.errors import RestoreError, RestoreErrorKind
from agent.linux.nft.runner import NftRunner
from agent.linux.subprocess_runner import ToolResult

REJECTED = "/dev/stdin:2:1-9: Error: Could not process rule:"


class FailingRunner:
    """A fake subprocess runner that returns the given exit status and stderr for every command."""

    def __init__(self, status: int, stderr: str) -> None:
        self._result = ToolResult(status, "", stderr)

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        del argv, stdin, timeout
        return self._result


@pytest.mark.parametrize(
    ("status", "stderr", "kind", "advice"),
    [
        (1, "netlink: Error: Could not process rule: Message too long", "too large", "wmem_max"),
        (2, "utils.c:87: Memory allocation failure", "busy", "memory limit"),
        (-9, "", "broken", "memory limit"),
        (-11, "", "broken", "nft must be 1.1.3 or newer"),
        (3, "Unable to initialize Netlink socket: Too many open files", "busy", "ulimit -n"),
        (1, "/dev/stdin:1:9-11: Error: Could not resolve protocol name", "broken", "netbase"),
        (1, "something new", "broken", "something new"),
        (1, f"{REJECTED} No such file or directory", "input", "kernel module"),
        (1, f"{REJECTED} Numerical result out of range", "input", "Numerical result"),
    ],
)
def test_only_a_rejected_command_is_classified_as_an_input_error(
    monkeypatch: pytest.MonkeyPatch, status: int, stderr: str, kind: str, advice: str
) -> None:
    """Resource shortages, crashes and unknown errors must not be blamed on a Service's rules.

    An input error can get a Service quarantined (left without rules). Whatever the kind of error,
    the message must give the cause or suggest a fix.
    """
    monkeypatch.setattr("agent.linux.nft.runner.find", Path)
    nft = NftRunner(FailingRunner(status, stderr))
    with pytest.raises(RestoreError, match=advice) as caught:
        nft.write("add table ip onenth\n", table="ip onenth")

    assert caught.value.kind is RestoreErrorKind(kind)
