"""Assemble the report that ``kubectl onenth explain`` prints as text, JSON or YAML."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.explain_target import service_argument
from agent.text import truncate
from kubectl_onenth.explain.checks.conclusion import Conclusion, has_fault
from kubectl_onenth.explain.facts.node_groups import DestinationGroups, group_by_destination
from kubectl_onenth.explain.output.caveats import brief_caveats, list_caveats, unchecked_subjects
from kubectl_onenth.explain.output.connect_report import ConnectReport, connect_report
from kubectl_onenth.explain.output.group_lines import destination_lines
from kubectl_onenth.explain.output.verdict import verdict_text
from kubectl_onenth.reports.cluster_report import (
    ClusterReport,
    NodeNote,
    assess,
    group_notes,
    note_lines,
    unchecked_nodes,
)
from kubectl_onenth.reports.lines import MAX_ITEMS, Line, advice, first_items, paragraph
from kubectl_onenth.reports.responses import successful_responses

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kubectl_onenth.explain.facts.model import Facts


class ExplainReport(ClusterReport, frozen=True):
    """Whether a client can reach a target and, if not, why.

    Attributes:
        conclusions: What the checks found in API objects, rules and real connections, with definite
            failures first.
        connections: The results of ``--connect``. None without that flag, or if none of the nodes
            that handle the client's connections responded.
        destinations: For each address and port, the nodes grouped by how they handle connections.
        warnings: What ``onenth explain`` printed to stderr on the nodes.
        not_checked: Sentences describing API errors, assumptions and what the checks don't cover.
        brief_caveats: A condensed form of ``not_checked``, shown unless ``-o wide`` is given.
        next_step: What to try if nothing was found, or an empty string.
    """

    conclusions: list[Conclusion]
    connections: ConnectReport | None
    destinations: list[DestinationGroups]
    warnings: list[NodeNote]
    not_checked: list[str]
    brief_caveats: list[str]
    next_step: str

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield the conclusions, node groups, connection results, warnings and caveats."""
        # The first conclusion's text is already in the report's headline, so show only its notes.
        if self.conclusions:
            yield from _note_lines(self.conclusions[0], wide=wide)
        items = [_conclusion_lines(conclusion, wide=wide) for conclusion in self.conclusions[1:]]
        yield from first_items(items, MAX_ITEMS, wide=wide)

        yield from destination_lines(self.destinations, wide=wide)
        if self.connections:
            yield Line()
            yield from self.connections.lines(wide=wide)
        yield from note_lines("Warnings", self.warnings, wide=wide)

        caveats = self.brief_caveats
        if wide:
            caveats = [text for text in (*self.not_checked, self.next_step) if text]
        if caveats:
            yield Line()
        for caveat in caveats:
            yield from advice(caveat)


def explain_report(facts: Facts, conclusions: list[Conclusion]) -> ExplainReport:
    """Build the report from the collected facts. ``conclusions`` must be ordered by severity."""
    responses = [*facts.trace_responses(), *facts.connections.responses]
    warnings = {}
    for node, response in successful_responses(facts.client_responses).items():
        if response.traces:
            warnings[node] = [response.message]

    errors = [truncate(error) for error in facts.errors]
    caveats = list_caveats(facts, conclusions)
    subjects = unchecked_subjects(facts, conclusions)
    not_checked = errors + caveats
    if subjects:
        not_checked.append(f"Not checked: {'; '.join(subjects.values())}.")

    return ExplainReport(
        *assess(verdict_text(facts, conclusions), responses, has_faults=has_fault(conclusions)),
        conclusions=conclusions,
        connections=connect_report(facts),
        destinations=group_by_destination(facts),
        warnings=group_notes(warnings),
        not_checked=not_checked,
        brief_caveats=errors + brief_caveats(caveats, subjects),
        next_step="" if unchecked_nodes(responses) or conclusions else _next_step(facts),
    )


def _next_step(facts: Facts) -> str:
    """Suggest looking for failing endpoints with ``kubectl onenth top``.

    Returns "" if the target has no Service with a cluster IP.
    """
    service = next(iter(facts.services), None)
    if service is None or facts.is_dns_only:
        return ""
    command = f"kubectl onenth top {service_argument(service)}"
    return f"If connections still fail, '{command}' shows failing endpoints."


def _conclusion_lines(conclusion: Conclusion, *, wide: bool) -> list[Line]:
    style = "red" if conclusion.is_fault else "yellow"
    return [Line(), *paragraph(conclusion.text, style=style), *_note_lines(conclusion, wide=wide)]


def _note_lines(conclusion: Conclusion, *, wide: bool) -> Iterator[Line]:
    return first_items([paragraph(note, 2) for note in conclusion.notes], 2 * MAX_ITEMS, wide=wide)
