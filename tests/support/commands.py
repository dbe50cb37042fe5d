"""Run the onenth CLI in-process, against the sample cluster of ``tests.support.fakes.dumps``."""

from __future__ import annotations

from click.testing import CliRunner, Result

from agent.cli.main import cli
from tests.support.fakes.dumps import rules_for, sample_store, saved

VALID_DUMP = saved(rules_for(sample_store()))


def onenth(*argv: str, stdin: str | None = None) -> Result:
    """Invoke the CLI in-process, and return its exit code and captured output."""
    return CliRunner().invoke(cli, list(argv), input=stdin)
