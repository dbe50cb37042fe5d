"""Compose the first line of ``status``, ``explain`` and ``verify``.

Its reader has just been paged, so the line alone must be true and enough for the next step. Each
command lists what it knows as statements, and this module decides their order and how much of them
fits. Doubts and details belong below the line.
"""

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from agent.text import MAX_NAMES, pluralize, wrap_paragraph

MAX_CHARS = 120
#: However long the scope is, the first statement's text is never cut to less than this.
_MIN_TEXT_CHARS = 60
#: A detail is left out rather than cut to less than this.
_MIN_DETAIL_CHARS = 30


class Rank(enum.IntEnum):
    """What a statement is about, in the order of the line."""

    #: Why connections fail, such as a dead node or a firewall rule.
    CAUSE = enum.auto()
    #: Connections that fail now.
    OUTAGE = enum.auto()
    #: A fault that isn't known to make any connection fail.
    PROBLEM = enum.auto()
    #: Connections that failed within the last minute, but don't now.
    RECENT = enum.auto()
    #: Something that couldn't be checked, and may be broken.
    UNKNOWN = enum.auto()
    #: Something that doesn't contradict "healthy", such as an outage that has ended.
    NOTE = enum.auto()


class Statement(NamedTuple):
    """One clause of the line: ``text``, then a list of ``names`` if there are any, then ``after``.

    Attributes:
        names: The most important first. Those that don't fit are counted.
        noun: What each name is, such as ``Service``. It lets a count replace all of the names.
        detail: Follows the first statement after a colon, as far as the others leave room.
    """

    rank: Rank
    text: str
    names: Sequence[str] = ()
    after: str = ""
    noun: str = ""
    detail: str = ""

    def clause(self, shown: int = MAX_NAMES) -> str:
        """Return the statement with up to ``shown`` of its names."""
        return " ".join(filter(None, (self.text, self._name_list(shown), self.after)))

    def _name_list(self, shown: int) -> str:
        if not self.names:
            return ""
        if not shown and self.noun:
            return pluralize(len(self.names), self.noun)
        items = list(self.names[: max(shown, 1)])
        if omitted := len(self.names) - len(items):
            items.append(f"{omitted:,} more")
        return " and ".join(filter(None, (", ".join(items[:-1]), items[-1])))


def first_line(
    statements: Iterable[Statement], *, all_clear: str = "", scope: str = "", suffix: str = ""
) -> str:
    """Join statements into at most ``MAX_CHARS`` characters, unless a name is too long for that.

    They are sorted by rank, and otherwise keep their order, so pass the worst first. Those that
    don't fit are counted, except for notes. The first is always included, but a long ``text`` is
    cut at a word. The caller must therefore show every statement's details below the line.

    Args:
        statements: What the command knows.
        all_clear: Opens the line if no statement contradicts it, such as ``healthy on 3 nodes``.
        scope: What the line is about, such as a Service's name. It is followed by a colon.
        suffix: Ends the line whatever else fits, such as the size of a sample.
    """
    ordered = sorted(statements, key=lambda statement: statement.rank)
    if all_clear and all(statement.rank is Rank.NOTE for statement in ordered):
        ordered.insert(0, Statement(Rank.NOTE, all_clear))
    if not ordered:
        raise ValueError("a first line needs a statement or all_clear")

    start, end = f"{scope}: " if scope else "", f" {suffix}" if suffix else ""
    room = MAX_CHARS - len(start) - len(end)
    name_counts = _name_counts(ordered, room)
    spare = room - len(_join(ordered, name_counts))
    first = ordered[0]
    if spare < 0:
        width = max(len(first.text) + spare, _MIN_TEXT_CHARS)
        ordered[0] = first._replace(text=_shorten(first.text, width))
    detail = _shorten(first.detail, max(spare - len(": "), _MIN_DETAIL_CHARS))
    detail = f": {detail}" if detail and len(f": {detail}") <= spare else ""
    return start + _join(ordered, name_counts, detail) + end


def _join(statements: Sequence[Statement], name_counts: Sequence[int], detail: str = "") -> str:
    """Join one statement for each count, with that many of its names, and count the others."""
    clauses = [each.clause(count) for each, count in zip(statements, name_counts, strict=False)]
    clauses[0] += detail
    if omitted := sum(each.rank is not Rank.NOTE for each in statements[len(clauses) :]):
        clauses.append(f"{pluralize(omitted, 'more problem')} below")
    return "; ".join(clauses)


def _name_counts(statements: Sequence[Statement], room: int) -> list[int]:
    """Return how many names to show for each of the leading statements that fit in ``room``.

    Each problem gets a name before any gets a second one. Notes take what room is left.
    """
    counts = [1]

    def choose(index: int, options: Iterable[int]) -> bool:
        """Give a statement the first count with which the line fits. Return whether one did."""
        for option in options:
            candidate = [*counts[:index], option, *counts[index + 1 :]]
            if len(_join(statements, candidate)) <= room:
                counts[:] = candidate
                return True
        return False

    most_first = range(MAX_NAMES, 0, -1)
    problems = sum(each.rank is not Rank.NOTE for each in statements)
    while len(counts) < problems and choose(len(counts), (1, 0)):
        pass
    for index in range(len(counts)):
        choose(index, most_first)
    while problems <= len(counts) < len(statements) and choose(len(counts), most_first):
        pass
    return counts


def _shorten(text: str, width: int) -> str:
    """Cut text at a word. The first word is kept however long it is, since it may be a name."""
    if len(text) <= width:
        return text
    lines = wrap_paragraph(text, 0, 0, width - len("..."))
    return f"{lines[0].rstrip(',;:.')}..." if len(lines) > 1 else text
