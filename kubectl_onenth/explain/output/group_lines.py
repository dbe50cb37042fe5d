"""Format the node groups in the output of ``kubectl onenth explain``.

A node group is a set of nodes that handle connections to a destination in the same way. A trace is
the simulated path of a packet through a node's rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.trace.result import Step, Steps, TableTrace, Trace
from agent.diagnostics.trace.text import trace_text
from agent.text import MAX_NAMES, pluralize, truncate
from kubectl_onenth.reports.lines import MAX_ITEMS, Line, first_items, node_list, paragraph

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from fractions import Fraction

    from kubectl_onenth.explain.facts.diagnosis import Diagnosis
    from kubectl_onenth.explain.facts.node_groups import DestinationGroups, NodeGroup

_MAX_TRACE_LINES = 12


def destination_lines(destinations: Iterable[DestinationGroups], *, wide: bool) -> Iterator[Line]:
    """Yield a section for each destination: its title, followed by its node groups.

    Destinations with identical output share one section, which lists all of their titles. Long
    lists and traces are abbreviated unless ``wide`` (``-o wide``) is set.
    """
    titles_by_body: dict[tuple[Line, ...], list[str]] = {}
    for destination in destinations:
        items = []
        for group in destination.groups:
            nodes = _group_label(group, is_only_group=len(destination.groups) == 1, wide=wide)
            items.append(list(_group_lines(group, nodes, wide=wide)))
        body = tuple(first_items(items, MAX_ITEMS, wide=wide))
        titles_by_body.setdefault(body, []).append(destination.title)

    for body, titles in titles_by_body.items():
        yield Line()
        for title in titles:
            yield from paragraph(title, style="bold")
        yield from body


def _group_label(group: NodeGroup, *, is_only_group: bool, wide: bool) -> str:
    """Return a group's node names, or just a count such as "50 nodes" if names wouldn't help.

    Names don't help if there are several nodes and they are all in this group, or if the group is
    large and behaves as expected. With ``wide``, the names are always listed.
    """
    count = len(group.nodes)
    covers_all_nodes = is_only_group and count > 1
    is_large_and_expected = group.diagnosis.is_expected and count > MAX_NAMES
    if (covers_all_nodes or is_large_and_expected) and not wide:
        return pluralize(count, "node")
    return node_list(group.nodes, wide=wide)


def _group_lines(group: NodeGroup, nodes: str, *, wide: bool) -> Iterator[Line]:
    diagnosis = group.diagnosis
    text = f"{nodes}: {diagnosis.text}"
    if diagnosis.intent:
        text += f" [intended: {diagnosis.intent}]"
    yield from paragraph(text, 2, _diagnosis_style(diagnosis))
    yield from first_items([paragraph(note, 6) for note in diagnosis.notes], MAX_ITEMS, wide=wide)
    if wide and diagnosis.endpoints:
        yield from paragraph(f"endpoints: {', '.join(diagnosis.endpoints)}", 6)

    if group.trace:
        trace = group.trace if wide else _trim_to_stopping_rules(group.trace)
        lines = [[Line(f"      {truncate(line)}", "dim")] for line in trace_text(trace)]
        yield from first_items(lines, _MAX_TRACE_LINES, wide=wide)


def _diagnosis_style(diagnosis: Diagnosis) -> str:
    if diagnosis.is_healthy:
        return ""
    return "red" if diagnosis.is_fault else "yellow"


def _trim_to_stopping_rules(trace: Trace) -> Trace:
    """Reduce a trace to the rules that drop or reject the packet, or whose effect is unknown."""
    rules = {outcome.by for outcome in trace.outcomes}
    tables = []
    for table in trace.tables:
        paths: dict[Steps, Fraction] = {}
        for steps, probability in table.paths:
            last_step = steps[-1] if steps else None
            if isinstance(last_step, Step) and last_step.rule in rules:
                paths[steps[-1:]] = paths.get(steps[-1:], 0) + probability
        if paths:
            tables.append(TableTrace(table.table, table.hook, list(paths.items())))
    return Trace(tables, trace.outcomes)
