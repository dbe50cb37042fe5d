"""Assemble the report that ``kubectl onenth explain`` prints as text, JSON or YAML."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from agent.diagnostics.node_report import NodeReport
from agent.diagnostics.probe import judge, plan
from agent.diagnostics.probe.judge import Verdict
from agent.diagnostics.probe.model import MAX_ENDPOINTS, Origin
from agent.diagnostics.programmed import Absence
from agent.diagnostics.target import Destination
from agent.proxy.state.model import Algorithm
from agent.report.status.document import QUIET_SECONDS
from agent.text import MAX_NAMES, abbreviate_list, group_by, pluralize, truncate, unique
from kubectl_onenth.explain.checks.conclusion import (
    Conclusion,
    Severity,
    has_fault,
    nodes_text,
    pod_list,
)
from kubectl_onenth.explain.checks.rules import describe_difference
from kubectl_onenth.explain.compare import rule_for
from kubectl_onenth.explain.evidence import can_be_tried
from kubectl_onenth.explain.facts import Facts
from kubectl_onenth.explain.matrix import MAX_SAMPLE_NODES
from kubectl_onenth.explain.verdict import untested_parts, verdict
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.cluster_report import (
    ClusterReport,
    OverallResult,
    group_nodes,
    group_notes,
    overall_result,
    unchecked_nodes,
)
from kubectl_onenth.reports.failing_services import FailingRow, failing_lines
from kubectl_onenth.reports.lines import (
    MAX_ITEMS,
    Line,
    advice,
    first_items,
    node_list,
    paragraph,
    table,
)

#: Maximum number of a node's remarks on what it skipped.
_MAX_SKIPPED = 5


class NodeGroup(msgspec.Struct, frozen=True):
    """The nodes that have the same result."""

    nodes: list[str]
    text: str
    has_failed: bool


class Section(msgspec.Struct, frozen=True):
    """What the nodes' rules, probes or connections show."""

    title: str
    groups: list[NodeGroup]


class MatrixCell(msgspec.Struct, frozen=True):
    """The verdict on the path from a client on a node to an address or an endpoint."""

    node: str
    client: str
    destination: str
    verdict: Verdict
    text: str


class ExplainReport(ClusterReport, frozen=True):
    """Whether a client can reach a target and, if not, why.

    Attributes:
        conclusions: What the checks found, with definite failures first.
        failures: The real connections that failed in the last hour, on the nodes that were asked.
        sections: Each destination's rules, with the nodes grouped by result.
        traffic: Likewise for the probes and plain connections. The conclusions cover any that
            didn't pass, so the text only has these with ``-o wide``.
        matrix: The cells that ``--connect`` probed.
        caveats: Sentences about API errors, assumptions and what the checks don't cover.
    """

    conclusions: list[Conclusion]
    failures: list[FailingRow]
    sections: list[Section]
    traffic: list[Section]
    matrix: list[MatrixCell]
    caveats: list[str]

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield the conclusions, the sections and the caveats."""
        for first in self.conclusions[:1]:
            if first.text not in self.verdict:
                yield from paragraph(f"In full: {first.text}", 2)
            yield from _note_lines(first, wide=wide)
        items = [_conclusion_lines(conclusion, wide=wide) for conclusion in self.conclusions[1:]]
        yield from first_items(items, MAX_ITEMS, wide=wide)
        by_end = group_by(self.failures, lambda row: row.idle > QUIET_SECONDS)
        for ended in (False, True):
            yield from failing_lines(by_end.get(ended, ()), wide=wide, ended=ended)

        # Sections with the same content share it.
        items = []
        shown = [*self.sections, *(self.traffic if wide else ())]
        for body, sections in group_by(shown, lambda each: _body(each, wide=wide)).items():
            titles = [paragraph(section.title, style="bold") for section in sections]
            items.append([Line(), *first_items(titles, MAX_ITEMS, wide=wide), *body])
        yield from first_items(items, 2 * MAX_ITEMS, wide=wide)
        if wide and self.matrix:
            yield Line()
            yield from _matrix_lines(self.matrix)

        if self.caveats:
            yield Line()
        yield from first_items([advice(text) for text in self.caveats], MAX_ITEMS, wide=wide)


def _matrix_lines(cells: Sequence[MatrixCell]) -> Iterator[Line]:
    """Yield a table with a row for each client, in which "-" marks a path that isn't probed."""
    columns = unique(cell.destination for cell in cells)
    rows = []
    for client, row in group_by(cells, lambda cell: (cell.node, cell.client)).items():
        verdicts = {cell.destination: cell.verdict.value for cell in row}
        style = "red" if any(cell.verdict is Verdict.FAIL for cell in row) else ""
        rows.append(([*client, *(verdicts.get(column, "-") for column in columns)], style))
    return table(["NODE", "CLIENT", *columns], rows)


def _conclusion_lines(conclusion: Conclusion, *, wide: bool) -> list[Line]:
    style = "red" if conclusion.is_fault else "yellow"
    return [Line(), *paragraph(conclusion.text, style=style), *_note_lines(conclusion, wide=wide)]


def _note_lines(conclusion: Conclusion, *, wide: bool) -> Iterator[Line]:
    return first_items([paragraph(note, 2) for note in conclusion.notes], 2 * MAX_ITEMS, wide=wide)


def _body(section: Section, *, wide: bool) -> tuple[Line, ...]:
    items = []
    for group in section.groups:
        nodes = node_list(group.nodes, wide=wide)
        if len(group.nodes) > MAX_NAMES and not (wide or group.has_failed):
            nodes = pluralize(len(group.nodes), "node")
        items.append(paragraph(f"{nodes}: {group.text}", 2, "red" if group.has_failed else ""))
    return tuple(first_items(items, MAX_ITEMS, wide=wide))


def explain_report(
    facts: Facts, conclusions: list[Conclusion], failures: list[FailingRow]
) -> ExplainReport:
    """Build the report. ``conclusions`` must be ordered by severity."""
    traffic = _probe_section(facts), _connection_section(facts)
    responses = facts.evidence.responses.items()
    result = overall_result(
        responses,
        has_faults=has_fault(conclusions),
        needs_all_nodes=not any(node.name in facts.evidence.reports for node in facts.client_nodes),
    )
    line = verdict(facts, conclusions, failures)
    caveats = list_caveats(facts, conclusions)
    if facts.evidence.cells and not has_fault(conclusions):
        caveats[:0] = (
            f"{each.capitalize()}." for each in untested_parts(facts) if each not in line
        )
    is_untested = any(each.severity is Severity.UNTESTED for each in conclusions)
    cells = [cell for cell in facts.evidence.cells if not facts.is_for_dns(cell.path.destination)]
    is_suspect = not has_fault(conclusions) and judge.suspected_outages(cells)
    return ExplainReport(
        line,
        OverallResult.INCOMPLETE if is_untested or is_suspect else result,
        unchecked_nodes(responses),
        sample=facts.sample,
        conclusions=conclusions,
        failures=failures,
        sections=[section for section in _rule_sections(facts) if section.groups],
        traffic=[section for section in traffic if section.groups],
        matrix=[_matrix_cell(facts, cell) for cell in facts.evidence.cells],
        caveats=caveats,
    )


def _groups(results: Iterable[tuple[str, tuple[str, bool]]]) -> list[NodeGroup]:
    """Group ``(node, (text, has_failed))`` pairs, with failures first."""
    groups = [
        NodeGroup(nodes, truncate(text), has_failed)
        for (text, has_failed), nodes in group_nodes(results).items()
    ]
    return sorted(groups, key=lambda group: not group.has_failed)


def _label(facts: Facts, destination: Destination) -> str:
    is_dual_stack = len({each.family for each in facts.destinations}) > 1
    family = f" ({destination.family.value})" if is_dual_stack and not destination.address else ""
    return destination.label + family


def _rule_sections(facts: Facts) -> Iterator[Section]:
    reports = facts.evidence.reports
    for destination in facts.destinations:
        if destination.has_rules:
            nodes = [node for node in facts.translating_nodes(destination) if node.name in reports]
            results = (
                (node.name, _describe_rules(facts, destination, node, reports[node.name]))
                for node in nodes
            )
            title = " = ".join(filter(None, (destination.service, _label(facts, destination))))
            yield Section(truncate(title), _groups(results))


def _describe_rules(
    facts: Facts, destination: Destination, node: ClusterNode, report: NodeReport
) -> tuple[str, bool]:
    """Return where a node's rules send the client's connections, and whether that is wrong."""
    if report.absence is Absence.KUBE_PROXY:
        return f"not compared with the endpoints, because {report.absence}", False
    if difference := facts.evidence.differences.get((node.name, destination)):
        return describe_difference(difference), True
    rule, port = rule_for(report, destination), facts.port_of(destination)
    if rule is None or port is None:
        return "no rules", False

    shares = rule.local_endpoints if facts.has_local_policy(destination) else rule.endpoints
    text = "no endpoints"
    if len(shares) == 1:
        text = "all to 1 endpoint"
    elif shares:
        fractions = " or ".join(unique(shares.values())[:MAX_NAMES])
        text = f"{fractions} to each of {len(shares):,} endpoints"
        text += "" if rule.algorithm is Algorithm.RANDOM else f" ({rule.algorithm})"

    intents = [port.service.expectation(destination, node).intent] if port.endpoints else []
    if port.service.source_ranges(destination):
        intents.append(port.service.describe_source_ranges(destination))
    return text + "".join(f" [intended: {intent}]" for intent in intents if intent), False


def _matrix_cell(facts: Facts, cell: judge.Cell) -> MatrixCell:
    client = facts.describe(cell.path.source)
    column = cell.path.label if cell.path.aim else _label(facts, cell.path.destination)
    return MatrixCell(cell.node, client, column, cell.verdict, truncate(cell.text))


def _probe_section(facts: Facts) -> Section:
    """Sum up the matrix. A node's paths are named, unless all of them passed."""
    results = []
    for node, row in group_by(facts.evidence.cells, lambda cell: cell.node).items():
        groups = group_by(row, lambda cell: (cell.text, cell.verdict is Verdict.FAIL))
        for (text, has_failed), same in groups.items():
            sources = abbreviate_list(unique(facts.describe(cell.path.source) for cell in same))
            path = (
                f"from {sources} to {abbreviate_list(unique(cell.path.label for cell in same))}: "
            )
            has_passed = all(cell.verdict is Verdict.PASS for cell in row)
            results.append((node, (text if has_passed else path + text, has_failed)))

    kinds = {Origin.NODE: "nodes", Origin.POD: "pods", Origin.OUTSIDE: "outside"}
    clients = [facts.describe(source) for source in facts.client.sources if source.ip]
    clients = unique(clients or (kinds[c.path.source.origin] for c in facts.evidence.cells))
    return Section(f"Probes from {', '.join(clients)}", _groups(results))


def _connection_section(facts: Facts) -> Section:
    attempts = facts.evidence.attempts
    summaries = []
    for node, own in group_by(attempts, lambda attempt: attempt.node).items():
        counts = Counter(attempt.connection.result.value for attempt in own)
        text = ", ".join(f"{count} {result}" for result, count in sorted(counts.items()))
        summaries.append((node, (text, any(attempt.connection.has_failed for attempt in own))))
    title = f"Plain connections to {pluralize(len(attempts), 'endpoint')}"
    return Section(title, _groups(summaries))


def list_caveats(facts: Facts, conclusions: Sequence[Conclusion]) -> list[str]:
    """Return the assumptions and limitations as distinct sentences, most important first."""
    evidence = facts.evidence
    skipped = {
        name: report.probes.skipped[:_MAX_SKIPPED] for name, report in evidence.reports.items()
    }
    caveats = [f"On {nodes_text(facts, note.nodes)}: {note.text}" for note in group_notes(skipped)]
    caveats += facts.caveats
    testable = set(filter(can_be_tried, facts.endpoints()))
    if facts.connect and len(testable) > MAX_ENDPOINTS:
        tried = {each.endpoint for each in (evidence.first_round or evidence).attempts}
        caveats.append(plan.describe_connections(len(tried & testable), len(testable)))
    if facts.is_dns_only and not (facts.destinations or conclusions):
        caveats.append("To test it, specify both a port (svc/NAME:PORT) and --connect.")
    if evidence.had_transient_failure:
        caveats.append("A failure did not recur, as is normal while pods start or stop.")

    if evidence.reports and not (has_fault(conclusions) or evidence.is_outdated):
        caveats += _cluster_caveats(facts)
        if facts.connect:
            caveats.append(_not_checked(facts))
        else:
            caveats.insert(0, _advice(facts))
    return unique(map(truncate, caveats))


def _advice(facts: Facts) -> str:
    options = "--connect" if facts.client.origin else "--connect, and --from pod/NAME for a client,"
    return f"Nothing was sent. Add {options} to test firewalls, policies and servers."


def _not_checked(facts: Facts) -> str:
    subjects = ["responses to requests", "the MTU for UDP", "rules inside the client"]
    if any(destination.protocol == "tcp" for destination in facts.destinations):
        subjects.append("the rest of the handshake")
    if facts.client.origin is None:
        subjects.insert(0, "other pods and their DNS (--from pod/NAME)")
        tested = {c.node for c in facts.evidence.cells if c.path.source.origin is Origin.POD}
        untested = [node.name for node in facts.client_nodes if node.name not in tested]
        if tested and untested:
            subjects.append(f"any client pod on {nodes_text(facts, untested)}")
    if len(facts.client_nodes) > MAX_SAMPLE_NODES:
        subjects.append(f"each endpoint from more than {MAX_SAMPLE_NODES} nodes (--node)")
    if any(destination.is_external for destination in facts.destinations):
        subjects.append("the network in front of the nodes")
    return f"Not checked: {', '.join(subjects)}."


def _cluster_caveats(facts: Facts) -> Iterator[str]:
    if any(report.has_cilium for report in facts.evidence.reports.values()):
        yield "Cilium bypasses these rules for pods, whose connections get no failover."

    serving = {endpoint.pod for endpoint in facts.endpoints()}
    for service in unique(port.service for port in facts.ports if port.endpoints):
        pods = facts.pods.selected_by(service) or ()
        if unused := [pod.name for pod in pods if pod.name not in serving]:
            yield f"Selected but not currently serving these ports: {pod_list(unused)}."
