"""Tests for shell completion, both by querying onenth directly and in real bash, zsh and fish."""

import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from agent.cli.main import cli
from tests.support import programs
from tests.support.paths import ROOT

SHELLS = ("bash", "zsh", "fish")


@pytest.fixture(name="program")
def _program(tmp_path: Path) -> Path:
    """Create an ``onenth`` executable that runs this checkout, and return its path."""
    path = tmp_path / "bin/onenth"
    path.parent.mkdir()
    path.write_text(f'#!/bin/sh\nPYTHONPATH="{ROOT}" exec "{sys.executable}" -m agent "$@"\n')
    path.chmod(path.stat().st_mode | stat.S_IXUSR)
    return path


def completions(words: str, program: Path) -> list[str]:
    """Return onenth's completions for the last word of a command line, using Click's protocol."""
    parts = words.split(" ")
    environment = os.environ | {
        "_ONENTH_COMPLETE": "bash_complete",
        "COMP_WORDS": words,
        "COMP_CWORD": str(len(parts) - 1),
    }
    process = subprocess.run(
        [str(program)], env=environment, capture_output=True, text=True, check=True
    )
    return [line.partition(",")[2] for line in process.stdout.splitlines() if line]


def in_bash(words: list[str], program: Path) -> list[str]:
    """Load the completion script in bash, and return its candidates for the last of ``words``."""
    quoted = " ".join(f"'{word}'" for word in words)
    script = f"""
        eval "$(onenth completion bash)"
        COMP_WORDS=({quoted}); COMP_CWORD={len(words) - 1}
        _onenth_completion onenth
        printf '%s\\n' "${{COMPREPLY[@]}}"
    """
    path = f"{program.parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-c", script],
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout.split()


@pytest.mark.parametrize("shell", SHELLS)
def test_every_shell_gets_a_script(shell: str) -> None:
    """The script must set ``_ONENTH_COMPLETE``, which switches onenth into completion mode."""
    result = CliRunner().invoke(cli, ["completion", shell])

    assert result.exit_code == 0
    assert f"_ONENTH_COMPLETE={shell}_complete" in result.output
    assert "onenth" in result.output


def test_commands_options_and_choices_are_completed(program: Path) -> None:
    assert completions("onenth ver", program) == ["verify", "version"]
    assert "--timeout" in completions("onenth verify --time", program)
    assert completions("onenth top --sort e", program) == ["established"]
    assert completions("onenth explain x --proto ", program) == ["tcp", "udp", "sctp"]
    assert completions("onenth run --config ", program) == [""]  # the shell completes paths


def test_completion_works_in_bash(program: Path) -> None:
    programs.require("bash")

    assert in_bash(["onenth", "ex"], program) == ["explain"]
    assert in_bash(["onenth", "verify", "--li"], program) == ["--limit"]
    assert in_bash(["onenth", "run", "--disp"], program) == ["--dispatch"]


def in_zsh(words: list[str], program: Path) -> list[str]:
    """Load the completion script in zsh, and return its candidates for the last of ``words``.

    zsh's completion system needs a terminal, so stubs that print the candidates replace it.
    """
    quoted = " ".join(f"'{word}'" for word in words)
    script = f"""
        compdef() {{ :; }}
        compadd() {{ print -rl -- ${{(P)@[-1]}}; }}
        _describe() {{ print -rl -- ${{(P)3}}; }}
        eval "$(onenth completion zsh)"
        words=({quoted}); CURRENT={len(words)}
        _onenth_completion
    """
    return run_shell(["zsh", "-f", "-c", script], program)


def run_shell(command: list[str], program: Path) -> list[str]:
    """Run a shell with ``program`` in its PATH, and return the lines of its stdout."""
    programs.require(command[0])
    path = f"{program.parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        command, env=os.environ | {"PATH": path}, capture_output=True, text=True, check=True
    )
    return done.stdout.splitlines()


def test_completion_works_in_zsh(program: Path) -> None:
    first, *rest = in_zsh(["onenth", "ver"], program)

    assert first.startswith("verify:Have the running agent audit")
    assert rest[0].startswith("version:Print the versions")
    assert in_zsh(["onenth", "top", "--sort", "e"], program) == ["established"]


def test_completion_works_in_fish(program: Path) -> None:
    def in_fish(line: str) -> list[str]:
        script = f"onenth completion fish | source; complete -C '{line}'"
        candidates = run_shell(["fish", "--no-config", "-c", script], program)
        return [offered.partition("\t")[0] for offered in candidates]

    assert in_fish("onenth ver") == ["verify", "version"]
    assert in_fish("onenth verify --li") == ["--limit"]
