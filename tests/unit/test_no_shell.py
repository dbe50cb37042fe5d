"""Static checks that the agent never uses a shell, ``eval`` or unsafe deserialization."""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING

import pytest

from tests.support.paths import ROOT

if TYPE_CHECKING:
    from pathlib import Path

AGENT = ROOT / "agent"
FILES = sorted(AGENT.rglob("*.py"))
#: The only modules outside agent/testbed that may spawn processes.
SPAWN_ALLOWLIST = {
    "kernel/subprocess_runner.py",
    "kernel/child_process.py",
    "cluster/exec_plugin.py",
    "cli/demo.py",
}
#: Matches the qualified names of APIs that spawn a process without a shell. ``subprocess_exec`` may
#: have any prefix, because it is a method and the event loop variable can have any name.
SPAWN_APIS = re.compile(r"(subprocess|multiprocessing)\..*|.*(subprocess_exec|ProcessPoolExecutor)")
FORBIDDEN_IMPORTS = {"pickle", "marshal", "shelve", "pty", "commands", "dill", "jsonpickle"}
FORBIDDEN = re.compile(
    r"eval|exec|compile|__import__|os\.(system|popen|(exec|spawn|posix_spawn|fork)\w*)"
    r"|subprocess\.get(status)?output|.*subprocess_shell|yaml\.(unsafe|full)_load|tempfile\.mktemp"
)


def relative_path(file: Path) -> str:
    return file.relative_to(AGENT).as_posix()


class Module:
    """The imports, calls and names found in a module's source code.

    ``names`` has every name and attribute that the module reads, with import aliases resolved.
    """

    def __init__(self, source: str) -> None:
        nodes = list(ast.walk(ast.parse(source)))
        self.imports: dict[str, str] = {}  # maps each local name to its qualified name
        for node in nodes:
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                self.imports |= {
                    name.asname or name.name: prefix + name.name for name in node.names
                }
        self.calls = [node for node in nodes if isinstance(node, ast.Call)]
        self.names = {
            self.full_name(node)
            for node in nodes
            if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load)
        }

    def full_name(self, node: ast.expr) -> str:
        """Resolve a name through the module's imports, such as ``run`` to ``subprocess.run``.

        An expression other than a name or attribute, such as a call, is written as ``()``.
        """
        if isinstance(node, ast.Attribute):
            return f"{self.full_name(node.value)}.{node.attr}"
        return self.imports.get(node.id, node.id) if isinstance(node, ast.Name) else "()"

    @property
    def spawns_processes(self) -> bool:
        return any(map(SPAWN_APIS.fullmatch, self.names))


def looks_like_string(node: ast.expr) -> bool:
    """Return whether an expression is a string literal, an f-string or possible ``%`` formatting.

    Every binary operator counts as formatting except ``+``, which may be concatenating lists.
    """
    if isinstance(node, ast.JoinedStr | ast.BinOp):
        return not isinstance(node, ast.BinOp) or not isinstance(node.op, ast.Add)
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


@pytest.mark.parametrize(
    "source",
    [
        "import subprocess; subprocess.run(argv)",
        "import subprocess as children; children.run(argv)",
        "from subprocess import run; run(argv)",
        "import asyncio; asyncio.create_subprocess_exec(*argv)",
        "from asyncio import create_subprocess_exec as start; later(start, *argv)",
        "import asyncio; asyncio.get_running_loop().subprocess_exec(protocol, *argv)",
    ],
)
def test_each_way_to_spawn_a_process_is_detected(source: str) -> None:
    """The checker itself must not be fooled by import aliases or event loop methods."""
    assert Module(source).spawns_processes


@pytest.mark.parametrize("file", FILES, ids=relative_path)
def test_no_module_uses_eval_a_shell_or_pickle(file: Path) -> None:
    """Even without a shell, only agent/testbed and ``SPAWN_ALLOWLIST`` may spawn processes."""
    module = Module(file.read_text("utf-8"))
    assert {name.partition(".")[0] for name in module.imports.values()} & FORBIDDEN_IMPORTS == set()
    assert list(filter(FORBIDDEN.fullmatch, module.names)) == []
    if not relative_path(file).startswith("testbed/"):
        assert module.spawns_processes is (relative_path(file) in SPAWN_ALLOWLIST)
    for call in module.calls:
        given = {keyword.arg: keyword.value for keyword in call.keywords}
        assert "shell" not in given, f"line {call.lineno}"
        if module.full_name(call.func) == "yaml.load":
            assert "SafeLoader" in ast.unparse(given["Loader"]), f"line {call.lineno}"


@pytest.mark.parametrize(
    "file",
    [file for file in FILES if re.search(r"\b(kernel|nft|diagnostics)/", relative_path(file))],
    ids=relative_path,
)
def test_commands_are_passed_as_argument_lists(file: Path) -> None:
    """Calls to ``runner.run`` and ``Popen`` must not format a command or its arguments inline."""
    module = Module(file.read_text("utf-8"))
    for call in module.calls:
        if not module.full_name(call.func).endswith(("runner.run", "Popen")):
            continue
        argv = call.args[0]
        assert not looks_like_string(argv), f"line {call.lineno}"
        for word in argv.elts if isinstance(argv, ast.List) else ():
            assert not isinstance(word, ast.JoinedStr | ast.BinOp), f"line {word.lineno}"
