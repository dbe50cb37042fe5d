"""Assemble the report that ``kubectl onenth explain`` prints as text, JSON or YAML.

The *verdict* is the one-line summary at the top. The most severe conclusion determines it:

- A *fault* (a definite failure), an untested client or an inconclusive result stands alone.
- A *note* (anything less severe) is followed by "otherwise connections pass", or the like.
- With no conclusions, the verdict says what works, and on which nodes.

The verdict says "connections pass" only if every cell of the matrix passed.
"""

import itertools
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
from agent.text import MAX_NAMES, abbreviate_list, group_by, pluralize, truncate, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault, nodes_text
from kubectl_onenth.explain.checks.rules import describe_difference
from kubectl_onenth.explain.compare import rule_for
from kubectl_onenth.explain.evidence import can_be_tried
from kubectl_onenth.explain.facts import Facts
from kubectl_onenth.explain.matrix import MAX_SAMPLE_NODES
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.cluster_report import (
    ClusterReport,
    OverallResult,
    assess,
    group_nodes,
    group_notes,
)
from kubectl_onenth.reports.lines import (
    MAX_ITEMS,
    Line,
    advice,
    first_items,
    format_node_count,
    node_list,
    paragraph,
    pod_list,
    table,
)

#: Maximum number of a node's remarks on what it skipped.
_MAX_SKIPPED = 5
_NOTHING_COMPARED = "the objects look right, but no rules were compared"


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
        sections: The evidence, with the nodes grouped by result.
        matrix: The cells that ``--connect`` probed.
        caveats: Sentences about API errors, assumptions and what the checks don't cover.
    """

    conclusions: list[Conclusion]
    sections: list[Section]
    matrix: list[MatrixCell]
    caveats: list[str]

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield the conclusions, the sections and the caveats."""
        # The first conclusion's text is already in the report's headline, so show only its notes.
        if self.conclusions:
            yield from _note_lines(self.conclusions[0], wide=wide)
        items = [_conclusion_lines(conclusion, wide=wide) for conclusion in self.conclusions[1:]]
        yield from first_items(items, MAX_ITEMS, wide=wide)

        # Sections with the same content share it.
        items = []
        for body, sections in group_by(self.sections, lambda each: _body(each, wide=wide)).items():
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


def explain_report(facts: Facts, conclusions: list[Conclusion]) -> ExplainReport:
    """Build the report. ``conclusions`` must be ordered by severity."""
    sections = [*_rule_sections(facts), _probe_section(facts), _connection_section(facts)]
    responses = facts.evidence.responses.items()
    verdict, result, unchecked = assess(
        _verdict(facts, conclusions),
        responses,
        has_faults=has_fault(conclusions),
        needs_all_nodes=not any(node.name in facts.evidence.reports for node in facts.client_nodes),
    )
    is_untested = any(each.severity is Severity.UNTESTED for each in conclusions)
    cells = [cell for cell in facts.evidence.cells if not facts.is_for_dns(cell.path.destination)]
    is_suspect = not has_fault(conclusions) and judge.suspected_outages(cells)
    return ExplainReport(
        verdict,
        OverallResult.INCOMPLETE if is_untested or is_suspect else result,
        unchecked,
        conclusions=conclusions,
        sections=[section for section in sections if section.groups],
        matrix=[_matrix_cell(facts, cell) for cell in facts.evidence.cells],
        caveats=list_caveats(facts, conclusions),
    )


def _verdict(facts: Facts, conclusions: Sequence[Conclusion]) -> str:
    target = facts.target.text
    if has_fault(conclusions):
        return f"{target}: {_first_fault(facts, conclusions)}"

    result = _result_without_fault(facts, conclusions)
    addresses = abbreviate_list(unique(endpoint.ip for endpoint in facts.endpoints()))
    if facts.service and facts.service.is_headless:
        result = f"headless, so clients connect directly to {addresses}; {result}"
    elif facts.service and facts.service.external_name:
        name = facts.service.external_name
        result = f"an alias for {truncate(name)} ({addresses or 'not resolved'}); {result}"
    return f"{target}: {result}"


def _first_fault(facts: Facts, conclusions: Sequence[Conclusion]) -> str:
    """Describe the first fault. If only one of two IP families fails, start by saying which."""
    failing = {conclusion.family for conclusion in conclusions if conclusion.is_fault}
    working = {port.family for port in facts.ports} - failing
    if facts.connect:
        by_family = group_by(facts.evidence.cells, lambda cell: cell.path.destination.family)
        verdicts = {family: {c.verdict for c in cells} for family, cells in by_family.items()}
        working = {family for family in working if verdicts.get(family) == {Verdict.PASS}}
    first = conclusions[0]
    if first.family and len(failing) == 1 and working:
        return f"{working.pop().value} works, but {first.family.value} does not: {first.text}"
    return first.text


def _result_without_fault(facts: Facts, conclusions: Sequence[Conclusion]) -> str:
    evidence = facts.evidence
    nodes = list(evidence.reports)
    if conclusions and (conclusions[0].severity is not Severity.NOTE or not nodes):
        return conclusions[0].text
    if not nodes:
        return "no node responded" if evidence.responses else "no connection was checked"

    prefix = f"{conclusions[0].text}; otherwise " if conclusions else ""
    if evidence.cells:
        return prefix + _matrix_result(facts, with_nodes=not conclusions)

    # kube-proxy's nodes weren't compared.
    nodes = [name for name in nodes if evidence.reports[name].absence is None]
    if not nodes or facts.is_dns_only:
        return prefix + _NOTHING_COMPARED
    place = format_node_count(nodes, len(evidence.responses))
    place = facts.client.node if facts.client.node in nodes else place
    return f"{prefix}the rules are up to date" + ("" if conclusions else f" on {place}")


def _matrix_result(facts: Facts, *, with_nodes: bool) -> str:
    """Sum up a matrix in which no cell failed, and say what it left out."""
    cells = [cell for cell in facts.evidence.cells if not cell.is_obsolete]
    destinations = facts.destinations
    own = [cell for cell in cells if not facts.is_for_dns(cell.path.destination)]
    limits = []
    obsolete = (facts.endpoint_of(cell) for cell in facts.evidence.cells if cell.is_obsolete)
    endpoints = set(facts.endpoints()).difference(obsolete)
    reached = endpoints.intersection(map(facts.endpoint_of, own))
    if (reached or endpoints.isdisjoint(facts.first_endpoints)) and len(reached) < len(endpoints):
        limits.append(f"only {len(reached)} of {len(endpoints):,} endpoints were probed")
    # A pod's connections are forwarded, so they meet other firewall rules than a node's own.
    is_for_pods = not (facts.client.origin or all(each.is_external for each in destinations))
    if is_for_pods and not any(cell.path.source.origin is Origin.POD for cell in cells):
        limits.append("no client pod was tested")
    if summary := judge.summary(cells, facts.describe):
        return "; ".join((summary, *limits))

    text = judge.success(cell.path.destination for cell in own)
    if with_nodes:
        # A node doesn't pass if a Local traffic policy makes it drop some of the traffic.
        pairs = itertools.product(destinations, facts.client_nodes)
        dropping = unique(node.name for d, node in pairs if facts.lacks_local_endpoint(d, node))
        passing = unique(cell.node for cell in cells if cell.node not in dropping)
        text += f" on {format_node_count(passing, len(facts.client_nodes))}"
        if dropping:
            limits.insert(0, f"a Local traffic policy drops some on {nodes_text(facts, dropping)}")
    return f"{text}, but {' and '.join(limits)}" if limits else text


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
    """Sum up the matrix. Only the cells that didn't pass are listed with their destinations."""
    cells = facts.evidence.cells
    if any(cell.verdict is Verdict.FAIL for cell in cells):
        cells = [cell for cell in cells if cell.verdict is not Verdict.UNKNOWN]  # for brevity
    results = []
    for same in group_by(cells, lambda cell: (cell.verdict, cell.text, cell.fate.rule)).values():
        verdict, text, rule = same[0].verdict, same[0].text, same[0].fate.rule
        if verdict is not Verdict.PASS:
            text = f"to {abbreviate_list(unique(cell.path.label for cell in same))}: {text}"
        elif all(facts.is_for_dns(cell.path.destination) for cell in same):
            continue
        text += f". The rule: {rule}" if rule and verdict is Verdict.UNKNOWN else ""
        results += [(cell.node, (text, verdict is Verdict.FAIL)) for cell in same]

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

    if evidence.reports and not has_fault(conclusions):
        caveats += _cluster_caveats(facts)
        if facts.connect:
            caveats.append(_not_checked(facts))
        else:
            caveats.insert(0, _next_step(facts))
    return unique(map(truncate, caveats))


def _next_step(facts: Facts) -> str:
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
