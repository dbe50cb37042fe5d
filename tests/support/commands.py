"""Run the onenth CLI in-process."""

from click.testing import CliRunner, Result

from agent.cli.main import cli


def onenth(*argv: str, stdin: str | None = None) -> Result:
    """Invoke the CLI in-process, and return its exit code and captured output."""
    return CliRunner().invoke(cli, list(argv), input=stdin)
