"""Options and error handling for commands that read rules from the kernel or a saved dump."""

from __future__ import annotations

import contextlib
import functools
import gc
from typing import TYPE_CHECKING, Any

import click

from agent.cli.common import EXIT_CANNOT_INSPECT, Failure, backend_option, family_option
from agent.diagnostics.commands.actual_state import RuleSource
from agent.diagnostics.trace.tracer import TraceLimitError
from agent.errors import InspectionError, KernelError, ParseError, ReadError
from agent.state.model import Family

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


def rule_source_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--from-file``, ``--backend``, ``--node-address`` and the IP family options.

    The command receives their values as a single ``RuleSource`` named ``options``. If the
    command fails to read the rules, it prints an error and exits with status 2.
    """

    @functools.wraps(command)
    def run(
        *, family: str, backend: str, from_file: str, node_address: tuple[str, ...], **rest: Any
    ) -> None:
        options = RuleSource(
            file=from_file,
            family=Family(family) if family else None,
            backend=backend,
            addresses=node_address,
        )
        with exit_on_read_error():
            try:
                command(options=options, **rest)
            except (ValueError, RecursionError) as error:
                # Most values are parsed on first use. Those from the kernel are always valid.
                if not from_file or isinstance(error, ParseError):
                    raise
                reason = "the dump has a value that is malformed or nested too deeply"
                raise InspectionError(f"{reason} ({error}). Pass an unedited dump") from error

    for option in (
        click.option(
            "--node-address",
            multiple=True,
            metavar="ADDR",
            help="The node's IP address, for use with --from-file.",
        ),
        backend_option,
        family_option,
        click.option(
            "--from-file",
            metavar="FILE",
            default="",
            type=click.Path(allow_dash=True),
            help="Read the rules from a file (- for stdin) instead of the kernel. Accepts the"
            " output of iptables-save or nft -j list ruleset.",
        ),
    ):
        run = option(run)
    return run


@contextlib.contextmanager
def exit_on_read_error() -> Iterator[None]:
    """Turn errors in reading, parsing or tracing rules into a Failure with exit status 2.

    Also disables the cyclic garbage collector inside the block. The collector would waste time
    scanning up to hundreds of thousands of parsed rules, which have no reference cycles.
    """
    gc.disable()
    try:
        yield
    except (InspectionError, KernelError, ReadError, ParseError, TraceLimitError) as error:
        raise Failure(f"cannot inspect the rules: {error}", EXIT_CANNOT_INSPECT) from error
    finally:
        gc.enable()
