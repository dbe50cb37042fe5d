"""Print the kubectl plugin's reports, warnings and progress bar.

Reports quote output from nodes, which is untrusted and could contain terminal escape sequences.
Every line of a text report or warning is therefore sanitized with ``printable``.
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator

import msgspec
from rich.console import Console
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress
from rich.text import Text

from agent.cli.common import print_result
from agent.text import printable
from kubectl_onenth.reports.cluster_report import ClusterReport
from kubectl_onenth.reports.lines import Line

TEXT_FORMATS = ("text", "wide")


class Terminal:
    """Prints a command's output in the format selected with ``-o``, such as ``wide``."""

    def __init__(self, output: str) -> None:
        self._output = output
        self._console = Console(highlight=False)
        self._is_live = False

    @property
    def can_refresh(self) -> bool:
        """Whether a live display is possible: the format is text or wide, and stdout is a TTY."""
        return self._output in TEXT_FORMATS and self._console.is_terminal

    def progress[T](self, items: Iterable[T], total: int) -> Iterator[T]:
        """Yield ``items`` while showing a progress bar on stderr.

        The bar is hidden if stderr isn't a TTY, ``total`` is below 2, or ``refresh`` is running.
        """
        console = Console(stderr=True)
        columns = ("Querying nodes", BarColumn(), MofNCompleteColumn())
        if self._is_live or total < 2 or not console.is_terminal:
            yield from items
            return
        with Progress(*columns, console=console, transient=True) as bar:
            yield from bar.track(items, total)

    def warn(self, text: str) -> None:
        """Print a warning to stderr, or drop it if ``refresh`` has taken over the screen."""
        if not self._is_live:
            Console(stderr=True).print(_sanitized_text([Line(f"Warning: {text}")]), soft_wrap=True)

    def show(self, report: ClusterReport) -> None:
        """Print a report to stdout once, in the selected format."""
        if self._output in TEXT_FORMATS:
            self._console.print(_sanitized_text(self._lines(report)), soft_wrap=True)
        else:
            fields = msgspec.to_builtins(report, enc_hook=str)
            print_result(self._output, fields, ())

    def refresh(self, measure: Callable[[], ClusterReport], interval: float) -> None:
        """Run a full-screen live display, like top(1), until the user presses Ctrl-C.

        Args:
            measure: Produces the next report, and normally blocks while the nodes collect data.
            interval: The minimum time between redraws, in seconds.
        """
        live = Live(console=self._console, auto_refresh=False, screen=True)
        with contextlib.suppress(KeyboardInterrupt):
            report = measure()
            self._is_live = True
            with live:
                while True:
                    live.update(_sanitized_text(self._visible_lines(report)), refresh=True)

                    # measure() returns immediately if every node fails, so avoid a busy loop.
                    next_redraw = time.monotonic() + interval
                    report = measure()
                    time.sleep(max(0, next_redraw - time.monotonic()))

    def _lines(self, report: ClusterReport) -> list[Line]:
        return list(report.lines(wide=self._output == "wide"))

    def _visible_lines(self, report: ClusterReport) -> list[Line]:
        """Return the report's lines, truncated to the terminal's height."""
        lines = self._lines(report)
        height = self._console.size.height
        if len(lines) <= height:
            return lines
        rest = Line(f"... and {len(lines) - height + 1:,} more lines (--once shows all)", "dim")
        return [*lines[: height - 1], rest]


def _sanitized_text(lines: Iterable[Line]) -> Text:
    parts = (Text(printable(line.text), line.style) for line in lines)
    return Text("\n", no_wrap=True).join(parts)
