"""Build the paragraphs, lists and tables in the kubectl plugin's text output.

Much of the content comes from nodes and is untrusted, so it must go through ``printable`` before it
reaches a terminal. Throughout, ``wide`` means ``-o wide``, which turns off abbreviation.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from agent.text import MAX_NAMES, abbreviate_list, pluralize, wrap_paragraph

#: The number of items that a long section is cut down to, unless ``-o wide`` is given.
MAX_ITEMS = 5


class Line(NamedTuple):
    """A line of output and its Rich style, such as ``bold red``. The default is a blank line."""

    text: str = ""
    style: str = ""


def paragraph(text: str, indent: int = 0, style: str = "") -> list[Line]:
    """Wrap text at 80 columns, indenting continuation lines by two extra spaces."""
    lines = wrap_paragraph(text, indent, indent + 2, limit=len(text))  # -o wide lists every node
    return [Line(line, style) for line in lines]


def advice(text: str, indent: int = 0) -> list[Line]:
    """Wrap a suggested fix or other hint into dimmed, evenly indented lines."""
    return [Line(line, "dim") for line in wrap_paragraph(text, indent, indent)]


def node_list(nodes: Sequence[str], *, wide: bool) -> str:
    """Return "a, b" for a few nodes, or "10 nodes (a, b, c and 7 more)" for many."""
    names = ", ".join(nodes) if wide else abbreviate_list(nodes)
    return names if len(nodes) <= MAX_NAMES else f"{pluralize(len(nodes), 'node')} ({names})"


def format_node_count(nodes: Sequence[str], total: int) -> str:
    """Return "2 of 50 nodes", "all 50 nodes", or the name of the only node."""
    if len(nodes) < total:
        return f"{len(nodes):,} of {pluralize(total, 'node')}"
    return nodes[0] if total == 1 else f"all {total:,} nodes"


def first_items(items: Sequence[Sequence[Line]], limit: int, *, wide: bool) -> Iterator[Line]:
    """Yield the lines of the first ``limit`` items, followed by "... and N more".

    All items are shown if ``wide`` is set, or if only one would be omitted.
    """
    shown = items if wide or len(items) <= limit + 1 else items[:limit]
    for item in shown:
        yield from item
    if len(shown) < len(items):
        yield Line(f"  ... and {len(items) - len(shown):,} more (-o wide shows all)", "dim")


def section(title: str, items: Sequence[Sequence[Line]], *, wide: bool) -> Iterator[Line]:
    """Yield a blank line, the title and the first few items. Yield nothing if there are none."""
    if items:
        yield Line()
        yield Line(title, "bold")
        yield from first_items(items, MAX_ITEMS, wide=wide)


def table(header: Sequence[str], rows: Sequence[tuple[Sequence[str], str]]) -> Iterator[Line]:
    """Yield a table in the style of ``kubectl get``. Each row is a ``(cells, style)`` pair."""
    all_rows = [(header, "bold"), *rows]
    columns = zip(*(cells for cells, _ in all_rows), strict=True)
    widths = [max(map(len, column)) for column in columns]
    for cells, style in all_rows:
        yield Line("  ".join(map(str.ljust, cells, widths, strict=True)).rstrip(), style)
