"""Simulate other programs, such as firewalls, that modify a node's rules."""

from collections.abc import Sequence

from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.subprocess_runner import SubprocessRunner, ToolResult

#: The event that the agent logs when it detects that another program changed its rules.
REPAIRED = "rules were modified externally, restoring them"


class InterferingRunner(SubprocessRunner):
    """Runs another program's ``command`` right after each of onenth's, except for dry runs."""

    def __init__(self, *command: str) -> None:
        super().__init__()
        self._command = command

    def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
        result = super().run(argv, stdin=stdin, timeout=timeout)
        if "--check" not in argv:
            assert super().run(self._command, timeout=timeout).status == 0
        return result


def restore(namespace: Namespace, backend: str, table: str, *lines: str) -> None:
    """Apply ``iptables-restore`` lines to an IPv4 table without flushing the table first."""
    text = "\n".join([f"*{table}", *lines, "COMMIT", ""])
    program = [f"xtables-{backend}-multi", "iptables-restore", "--noflush"]
    namespace.run([*program, "-w"], stdin=text)
