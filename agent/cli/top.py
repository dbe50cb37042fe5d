"""``onenth top``: show new and established connections per endpoint."""

import contextlib
import fnmatch
import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import click
import msgspec
import yaml

from agent.addresses import Family
from agent.cli.common import (
    EXIT_CANNOT_INSPECT,
    Failure,
    Seconds,
    backend_option,
    exit_on_read_error,
    family_option,
    namespace_option,
    output_option,
    print_result,
    print_styled,
)
from agent.diagnostics.programmed import Absence
from agent.diagnostics.readers.reader import detect_reader
from agent.diagnostics.top.meter import ConnectionMeter
from agent.diagnostics.top.reading import Reading
from agent.diagnostics.top.statistics import EndpointRow, Row, format_served
from agent.linux.subprocess_runner import SubprocessRunner
from agent.proxy.config.click_options import default_config
from agent.report.status.document import FailingService
from agent.text import in_namespace

SORT_KEYS: dict[str, Callable[[Row], tuple[Any, ...]]] = {
    "rate": lambda row: (-row.per_second, -row.total, row.service),
    "established": lambda row: (-row.established, -row.per_second, row.service),
    "total": lambda row: (-row.total, row.service),
    "name": lambda row: (row.service, row.family),
}
#: Width of the SERVICE column, in characters.
_NAME_WIDTH = 32
#: How many failing Services are listed above the table.
_MAX_FAILING = 5
#: The arguments of ``click.style`` for each kind of line.
_STYLES: dict[str, dict[str, Any]] = {
    "": {},
    "bold": {"bold": True},
    "dim": {"dim": True},
    "red": {"fg": "red"},
}
# Terminal control sequences (see "XTerm Control Sequences").
_ENTER_FULL_SCREEN = "\x1b[?1049h\x1b[?25l"  # switch to the alternate screen, and hide the cursor
_LEAVE_FULL_SCREEN = "\x1b[?25h\x1b[?1049l"
_CLEAR_SCREEN = "\x1b[H\x1b[J"


def selector(pattern: str, namespace: str) -> Callable[[str], bool] | None:
    """Return the test for a ``namespace/name:port`` to be shown, or None if all are.

    It must contain ``pattern`` or match it as a glob, and be in ``namespace``, unless that's empty.
    """

    def is_wanted(service: str) -> bool:
        matches = pattern in service or fnmatch.fnmatchcase(service, pattern)
        return matches and in_namespace(service, namespace)

    return is_wanted if pattern or namespace else None


def lines(screen: Reading, *, endpoints: bool, limit: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the lines of an 80-column table as ``(text, key of _STYLES)`` pairs.

    Args:
        screen: The measurement to show.
        endpoints: Whether to list the endpoints under each Service port.
        limit: Truncate the table to this many lines, including the header. 0 means no limit.
    """
    failing = list(_failing_lines(screen.failing_services))
    yield from failing
    numbers = f"{'NEW/S':>7} {'TOTAL':>8} {'EST':>6} {'UNANS':>5}"
    yield f"{'SERVICE':<{_NAME_WIDTH}} {numbers} {'SHARE':>6} {'STATE':>10}", "bold"
    shown = len(failing) + 1
    for row in screen.rows:
        for line in _row_lines(row, endpoints=endpoints):
            if limit and shown >= limit - 1:
                yield f"... {len(screen.rows):,} Services in total", "dim"
                return
            yield line
            shown += 1

    if not screen.rows and screen.hidden:
        yield f"none of {screen.hidden:,} Services matches the filter", "dim"
    elif not screen.rows:
        yield "no Service has endpoints here", "dim"


def _failing_lines(services: Sequence[FailingService]) -> Iterator[tuple[str, str]]:
    for service in services[:_MAX_FAILING]:
        yield str(service), "dim" if service.is_harmless else "red"
    if len(services) > _MAX_FAILING:
        yield f"... and {len(services) - _MAX_FAILING:,} more (-o json shows all)", "dim"
    if services:
        yield "", ""


def _row_lines(row: Row, *, endpoints: bool) -> Iterator[tuple[str, str]]:
    name = f"{row.service} (v6)" if row.family == "IPv6" else row.service
    failure = _failure_label(row.endpoints)
    yield _format_line(name, row, row.lower_bounds, "", failure), "red" if failure else ""

    for part in row.endpoints if endpoints else ():
        share = "" if part.proportion is None else f"{part.proportion:.1%}"
        failure = "ejected" if part.ejected else _failure_label([part])
        line = _format_line(f"  {part.endpoint}", part, row.lower_bounds, share, failure)
        yield line, "red" if failure else "dim"


def _failure_label(endpoints: Sequence[EndpointRow]) -> str:
    """Return a short label for how endpoints are failing, such as "REFUSES", or "" if none is."""
    if any(endpoint.unresponsive for endpoint in endpoints):
        return "NO ANSWER"
    if any(endpoint.refusing for endpoint in endpoints):
        return "REFUSES"
    ejected = sum(endpoint.ejected for endpoint in endpoints)
    return f"{ejected} ejected" if ejected else ""


def _format_line(
    name: str, counts: Row | EndpointRow, lower_bounds: Sequence[str], share: str, state: str
) -> str:
    if len(name) > _NAME_WIDTH:
        name = f"{name[:14]}…{name[-17:]}"
    rate, total = format_served(counts.per_second, counts.total, lower_bounds)
    served = f"{rate:>7} {total:>8}"
    current = f"{counts.established:>6} {counts.unanswered:>5}"
    return f"{name:<{_NAME_WIDTH}} {served} {current} {share:>6} {state:>10}".rstrip()


@click.command
@click.option(
    "--interval",
    type=Seconds(0),
    default=2.0,
    show_default=True,
    help="Time between updates, such as 5 (seconds) or 1m30s. With --once, 0 prints totals without"
    " rates.",
)
@click.option(
    "--sort",
    "order",
    type=click.Choice(SORT_KEYS),
    default="rate",
    show_default=True,
    help="Column to sort Services by.",
)
@namespace_option
@click.option("--filter", "pattern", default="", help="Filter Service ports by substring or glob.")
@click.option("--endpoints/--no-endpoints", default=True, help="Show every endpoint.")
@click.option(
    "--max-idle",
    type=click.IntRange(0),
    metavar="N",
    help="Show at most N idle Service ports per IP family, which is faster.",
)
@click.option("--once", is_flag=True, help="Print one interval and exit.")
@output_option
@family_option
@backend_option
def top(
    *,
    interval: float,
    order: str,
    namespace: str,
    pattern: str,
    endpoints: bool,
    max_idle: int | None,
    once: bool,
    output: str,
    family: str | None,
    backend: str,
) -> None:
    """Watch how connections are distributed over endpoints.

    NEW/S, TOTAL and SHARE count the connections that each endpoint served, according to conntrack.
    TOTAL starts with those that it still holds: open ones, and those closed in the last 10 to
    120 s. ≥ (lower_bounds in JSON) marks figures that may be too low, because the interval is
    longer or a client reuses its ports. EST counts established connections, and UNANS unanswered
    ones.

    STATE flags endpoints that refuse connections, are unresponsive, or were ejected because their
    node is unreachable. Services at which connections failed in the last minute are listed first.

    Requires root. Without --once, -o json prints each update as one line. The exit status is 2 if
    the rules or conntrack cannot be read, or if onenth is not this node's Service proxy.

    \b
    Example: onenth top -n shop --sort established
    Example: onenth top --once -o json
    """
    if not (once or interval):
        raise click.UsageError("--interval 0 needs --once")

    families = (Family(family),) if family else tuple(Family)
    with exit_on_read_error("connections"):
        reader = detect_reader(default_config().with_backend(backend), SubprocessRunner())
        if isinstance(reader, Absence):
            raise Failure(f"{reader}, and top only reads onenth's rules", EXIT_CANNOT_INSPECT)
        meter = ConnectionMeter(reader, families, selector(pattern, namespace), max_idle)

        def update() -> Reading:
            reading = meter.read()
            reading.rows.sort(key=SORT_KEYS[order])
            return reading

        if output == "text" and not once:
            _watch(update, interval, endpoints=endpoints)
            return

        if interval:  # a rate needs two samples
            meter.start()
            time.sleep(interval)
        heading = {"backend": reader.where.removeprefix("iptables-")}
        if not once:
            with contextlib.suppress(KeyboardInterrupt):
                while True:
                    _print_update(output, heading | msgspec.to_builtins(update()))
                    time.sleep(interval)
            return
        screen = update()

    text = (line for line, _ in lines(screen, endpoints=endpoints))
    print_result(output, heading | msgspec.to_builtins(screen), text)


def _print_update(output: str, result: dict[str, Any]) -> None:
    """Print one update of a stream, as a line of JSON or as a YAML document."""
    is_json = output == "json"
    click.echo(json.dumps(result) if is_json else yaml.safe_dump(result, explicit_start=True))


def _watch(update: Callable[[], Reading], interval: float, *, endpoints: bool) -> None:
    """Redraw the table until Ctrl-C. If stdout isn't a terminal, append each update instead."""
    with contextlib.suppress(KeyboardInterrupt):
        while not sys.stdout.isatty() or os.environ.get("TERM") == "dumb":
            click.echo("\n".join(line for line, _ in lines(update(), endpoints=endpoints)) + "\n")
            time.sleep(interval)

        click.echo(_ENTER_FULL_SCREEN, nl=False)
        try:
            while True:
                _redraw(update(), endpoints=endpoints)
                time.sleep(interval)
        finally:
            click.echo(_LEAVE_FULL_SCREEN, nl=False)


def _redraw(screen: Reading, *, endpoints: bool) -> None:
    width, height = shutil.get_terminal_size()
    shown = list(lines(screen, endpoints=endpoints, limit=height))[:height]
    text = "\n".join(click.style(line[:width], **_STYLES[style]) for line, style in shown)
    click.echo(_CLEAR_SCREEN, nl=False)
    print_styled(text, nl=False)
