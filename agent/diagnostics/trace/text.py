"""Format a packet's simulated paths through the rules for an 80-column terminal.

A path with a probability of 0 is *conditional*: it depends on a match that the tracer can't
evaluate, such as a session affinity lookup.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.trace.result import Condition, Outcome, PathEnd
from agent.text import probability_text, wrap_paragraph

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from fractions import Fraction

    from agent.diagnostics.trace.result import Steps, Trace

#: Maximum number of branches or outcomes to list before summarizing the rest.
MAX_SHOWN = 12


def trace_text(trace: Trace) -> Iterator[str]:
    """Yield a section of text, line by line, for each table and hook where the trace has steps.

    A section lists the steps that all paths start with, then the rest of each path (its *branch*).
    """
    for table in trace.tables:
        yield f"{table.hook}, table {table.table}"
        common = _common_prefix_length(steps for steps, _ in table.paths)
        first_steps, _ = table.paths[0]
        yield from _step_lines(first_steps[:common], 2)
        if len(table.paths) > 1:
            branches = [(steps[common:], probability) for steps, probability in table.paths]
            yield from _branch_lines(branches)


def _common_prefix_length(paths: Iterable[Steps]) -> int:
    length = 0
    for steps in zip(*paths, strict=False):
        if len(set(steps)) > 1:
            break
        length += 1
    return length


def _branch_lines(paths: Sequence[tuple[Steps, Fraction]]) -> Iterator[str]:
    """Yield the lines for up to ``MAX_SHOWN`` alternative paths, conditional ones first."""
    # Session affinity adds a path for every endpoint. Collapse those paths into one line.
    for seconds in {_affinity_seconds(steps) for steps, _ in paths} - {0}:
        yield f"  if session affinity applies ({seconds} s): the client's previous endpoint"

    shown = [path for path in paths if not _affinity_seconds(path[0])]
    shown.sort(key=lambda path: path[1] > 0)
    for steps, probability in shown[:MAX_SHOWN]:
        if probability == 1:
            yield "  otherwise"
        elif probability:
            yield f"  probability {probability_text(probability)}"
        else:
            yield "  may match"
        yield from _step_lines(steps, 4) if steps else ["    no rule changes the packet"]
    if len(shown) > MAX_SHOWN:
        yield f"  ... and {len(shown) - MAX_SHOWN} more"


def _affinity_seconds(steps: Steps) -> int:
    """Return the timeout of the session affinity match that the steps start with, or 0 if none."""
    return steps[0].affinity_seconds if steps and isinstance(steps[0], Condition) else 0


def _step_lines(steps: Steps, indent: int) -> Iterator[str]:
    for step in steps:
        if isinstance(step, Condition):
            yield from wrap_paragraph(f"if {step.text}:", indent, indent + 4)
            continue
        # Omit the table name, which is already in the heading.
        yield from wrap_paragraph(
            f"{step.rule.in_table}: {step.effect.value} {step.detail}", indent, indent + 4
        )
        yield from wrap_paragraph(step.summary, indent + 4, indent + 4)


def outcome_text(outcome: Outcome, *, with_is: bool = True) -> str:
    """Describe an outcome as a verb phrase, such as "[is] dropped by filter FORWARD rule 3"."""
    if outcome.end is not PathEnd.PASSED:
        by = f" by {outcome.by}" if outcome.by is not None else ""
        why = f": {outcome.why}" if outcome.why else ""
        return f"{'is ' if with_is else ''}{outcome.end.value}{by}{why}"
    target = f"to {outcome.endpoint}" if outcome.endpoint else "to its original destination"
    if outcome.masqueraded:
        return f"passes {target}, masqueraded"
    source = f"from {outcome.source}" if outcome.source else "source IP preserved"
    return f"passes {target}, {source}"
