"""Options, errors and exit codes that several commands share."""

import contextlib
import json
import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import click
import yaml

from agent.build import build_version
from agent.errors import InspectionError, KernelError
from agent.proxy.config.value_types import parse_duration
from agent.text import MAX_PARAGRAPH_CHARS, printable, truncate, wrap_paragraph

EXIT_RUNTIME_ERROR = 1
EXIT_USAGE = 2
#: The node is missing a prerequisite, such as a privilege or a binary.
EXIT_HOST_ERROR = 3
#: Exit codes of diagnostic commands such as ``verify``. ``EXIT_FINDINGS`` means that the command
#: found a problem or a difference.
EXIT_OK, EXIT_FINDINGS, EXIT_CANNOT_INSPECT = range(3)

output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(["text", "json", "yaml"]),
    default="text",
    show_default=True,
    help="Output format.",
)
backend_option = click.option(
    "--backend",
    type=click.Choice(["auto", "legacy", "nft"]),
    default="auto",
    show_default=True,
    help="iptables backend to inspect. auto selects the backend with the Service rules.",
)

namespace_option = click.option(
    "-n", "--namespace", default="", help="Show only Services in this namespace."
)


class Failure(click.ClickException):
    """An error that Click prints as ``Error: <message>`` before exiting with status ``code``."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(_sanitized(truncate(message, MAX_PARAGRAPH_CHARS).split("\n")))
        self.exit_code = code  # type: ignore[misc]  # a ClassVar, but Click reads it per instance


class Seconds(click.FloatRange):
    """A Click type for durations of up to a day: ``30s``, ``1m30s``, or a number of seconds."""

    name = "duration"

    def __init__(self, minimum: float) -> None:
        super().__init__(min=minimum, max=86_400)

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Convert to seconds. Raises click.BadParameter if malformed or out of range."""
        if isinstance(value, str) and value[-1:].isalpha():
            try:
                value = parse_duration(value)
            except ValueError as error:
                self.fail(str(error), param, ctx)
        seconds: float = super().convert(value, param, ctx)
        return seconds


def family_option[C: Callable[..., Any]](command: C) -> C:
    """Add ``--family``, ``-4`` and ``-6`` to a command.

    The command receives ``family`` as ``"IPv4"``, ``"IPv6"``, or None for both.
    """
    families = click.Choice(["IPv4", "IPv6"])
    for option in (
        click.option("-6", "family", flag_value="IPv6", help="Only IPv6."),
        click.option("-4", "family", flag_value="IPv4", help="Only IPv4."),
        click.option("--family", type=families, help="Only this IP family."),
    ):
        command = option(command)
    return command


def version_option[C: Callable[..., Any]](program: str) -> Callable[[C], C]:
    """Return a ``--version`` option. Unlike Click's, it identifies the build only when asked."""

    def print_and_exit(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
        if is_given and not context.resilient_parsing:
            print_version(program)
            context.exit()

    return click.option(
        "--version",
        is_flag=True,
        is_eager=True,
        expose_value=False,
        callback=print_and_exit,
        help="Show the version and exit.",
    )


def print_version(program: str) -> None:
    """Print the line by which kubectl plugins up to 0.2.0 recognize another build."""
    click.echo(f"{program}, version {build_version()}")


def print_styled(text: str, *, nl: bool = True) -> None:
    """Print text that has ``click.style`` codes, which are kept only on a terminal.

    The variables ``NO_COLOR`` and ``FORCE_COLOR`` override that, as they do for other programs.
    """
    color = True if os.environ.get("FORCE_COLOR") else None
    click.echo(text, nl=nl, color=False if os.environ.get("NO_COLOR") else color)


@contextlib.contextmanager
def exit_on_read_error(subject: str = "rules") -> Iterator[None]:
    """Turn an error in reading from the kernel into a Failure with exit status 2."""
    try:
        yield
    except (InspectionError, KernelError) as error:
        raise Failure(f"cannot read the {subject}: {error}", EXIT_CANNOT_INSPECT) from error


def print_notes(*notes: str) -> None:
    """Print each note to stderr as a wrapped paragraph, keeping stdout machine-readable."""
    for note in notes:
        click.echo(_sanitized(wrap_paragraph(note, 0, 2)), err=True)


def print_result(output: str, result: Any, lines: Iterable[str]) -> None:
    """Print a command's result to stdout, escaping unprintable characters.

    Args:
        output: The format: ``text``, ``json`` or ``yaml``.
        result: The data to serialize as JSON or YAML.
        lines: The text version of the result. Not consumed for the other formats.
    """
    if output == "yaml":
        click.echo(yaml.safe_dump(result, sort_keys=False), nl=False)
    else:
        click.echo(json.dumps(result, indent=2) if output == "json" else _sanitized(lines))


def _sanitized(lines: Iterable[str]) -> str:
    """Join lines that may quote rules or objects, making them safe to send to a terminal."""
    return "\n".join(printable(truncate(line, MAX_PARAGRAPH_CHARS)) for line in lines)
