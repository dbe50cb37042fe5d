"""The report printed by ``kubectl onenth verify``.

The plugin runs ``onenth verify`` on each node. This module merges the results, listing each finding
once with the affected nodes.
"""

from collections.abc import Callable, Iterator, Mapping

import msgspec

from agent.diagnostics.probe.model import SuspectAddress
from agent.first_line import Rank, Statement, first_line
from agent.report.checks.findings import Finding
from agent.report.status.document import ActiveCondition, FailingService, UnservedPart
from agent.report.status.statements import (
    condition_statements,
    finding_statements,
    unserved_statements,
)
from agent.text import in_namespace, pluralize, truncate, unique
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.causes import Observations, cluster_statements
from kubectl_onenth.reports.cluster_report import (
    ClusterReport,
    NodeNote,
    OverallResult,
    group_nodes,
    group_notes,
    note_lines,
    overall_result,
    unchecked_nodes,
)
from kubectl_onenth.reports.failing_services import (
    FailingRow,
    check_failing,
    failing_lines,
    merge_failing,
)
from kubectl_onenth.reports.lines import (
    MAX_ITEMS,
    Line,
    first_items,
    format_node_count,
    node_list,
    paragraph,
)
from kubectl_onenth.reports.pod_names import PodNames
from kubectl_onenth.reports.responses import (
    CommandOutput,
    InvalidResponseError,
    NoResponse,
    decode_json,
    successful_responses,
)

#: A node probes no more addresses than this. Each one that it reports can cost API requests.
_MAX_SUSPECTS = 12


class NodeVerification(msgspec.Struct, frozen=True):
    """The fields of ``onenth verify -o json`` that the plugin reads."""

    findings: tuple[Finding, ...]
    inconclusive: tuple[str, ...] = ()
    suspects: tuple[SuspectAddress, ...] = ()
    unserved: tuple[UnservedPart, ...] = ()
    warnings: tuple[str, ...] = ()
    not_checked: tuple[str, ...] = ()
    conditions: tuple[ActiveCondition, ...] = ()
    ejected_nodes: tuple[str, ...] = ()
    failing_services: tuple[FailingService, ...] = ()

    def __post_init__(self) -> None:
        check_failing(self.failing_services)


def decode_verification(output: CommandOutput) -> NodeVerification:
    """Parse one node's output of ``onenth verify -o json``.

    Raises:
        InvalidResponseError: The output is malformed, or the command failed. The command exits with
            status 1 both when it has findings and when it crashes, so status 1 without findings
            counts as a failure.
    """
    result = decode_json(output, NodeVerification)
    if output.exit_code and not (result.findings or result.suspects):
        reason = (
            output.message or f"it exited with status {output.exit_code} but reported no findings"
        )
        raise InvalidResponseError(f"the command failed: {reason}")
    return result


class SharedFinding(msgspec.Struct, frozen=True):
    """A finding, and the names of the nodes that reported it.

    Details that can vary between nodes, such as the rule's text and the suggested fix,
    come from the first node that reported the finding.
    """

    nodes: list[str]
    finding: Finding


class VerifyReport(ClusterReport, frozen=True):
    """The merged results of ``onenth verify`` from all nodes that responded.

    Attributes:
        failing_services: They don't affect the result, since the nodes may be in order.
        other_namespaces: The number of findings hidden by the namespace filter.
        inconclusive: The probes that failed without proving that their node is to blame.
        not_checked: The checks that responding nodes were unable to perform.
    """

    findings: list[SharedFinding]
    failing_services: list[FailingRow]
    other_namespaces: int
    inconclusive: list[NodeNote]
    unserved: list[NodeNote]
    warnings: list[NodeNote]
    not_checked: list[NodeNote]

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield the report's body: the findings, most widespread first, then other sections."""
        items = [list(_finding_lines(shared, wide=wide)) for shared in self.findings]
        yield from first_items(items, 2 * MAX_ITEMS, wide=wide)
        if self.other_namespaces:
            hidden = pluralize(self.other_namespaces, "finding")
            yield Line()
            yield Line(f"{hidden} in other namespaces (-A shows all)", "yellow")
        yield from failing_lines(self.failing_services, wide=wide)
        yield from note_lines("Inconclusive", self.inconclusive, wide=wide)
        yield from note_lines("Not served", self.unserved, wide=wide)
        yield from note_lines("Warnings", self.warnings, wide=wide)
        yield from note_lines("Checks that could not be run", self.not_checked, wide=wide)


def verify_report(
    responses: Mapping[ClusterNode, NodeVerification | NoResponse],
    namespace: str,
    names: PodNames,
    is_isolated: Callable[[str], bool],
) -> VerifyReport:
    """Merge the nodes' results into one report.

    Args:
        responses: Each node's result, or the reason there is none.
        namespace: Hide what is about Services outside this namespace; empty to show all. Findings
            that aren't about a particular Service are always shown.
        names: Names the pods whose connections fail.
        is_isolated: Takes a Service's name, and returns whether a NetworkPolicy selects its pods.
    """
    by_name = {node.name: response for node, response in responses.items()}
    results = successful_responses(by_name)
    all_findings = _shared_findings(results)
    findings = [each for each in all_findings if in_namespace(each.finding.service, namespace)]
    observed = {node: _observations(response, namespace) for node, response in responses.items()}
    failing = merge_failing(
        {node.name: each.failures for node, each in successful_responses(observed).items()}, names
    )
    unserved = {
        node: [part for part in result.unserved if in_namespace(part.object, namespace)]
        for node, result in results.items()
    }
    suspects = unique(
        truncate(each.address)
        for result in results.values()
        for each in result.suspects[:_MAX_SUSPECTS]
        if not (findings or (each.is_silent and is_isolated(each.service.partition(":")[0])))
    )
    gaps = group_notes({node: result.not_checked for node, result in results.items()})

    statements = cluster_statements(observed, names)
    statements += unserved_statements(part for parts in unserved.values() for part in parts)
    if suspects:
        statements.append(Statement(Rank.PROBLEM, "connections to", suspects, "may fail"))
    elif not findings and (nodes := [node for node in results if results[node].inconclusive]):
        statements.append(Statement(Rank.UNKNOWN, "some probes failed on", nodes, noun="node"))
    extent = " in what was checked" if gaps else ""
    all_clear = f"no problems found{extent} on {format_node_count(list(results), len(responses))}"
    verdict = first_line(
        statements,
        all_clear=all_clear if results else "no node responded",
        scope=f"namespace {namespace}" if namespace else "",
    )

    overall = overall_result(by_name.items(), has_faults=bool(findings), needs_all_nodes=False)
    return VerifyReport(
        verdict,
        OverallResult.INCOMPLETE if suspects else overall,
        unchecked_nodes(by_name.items()),
        findings=findings,
        failing_services=failing,
        other_namespaces=len(all_findings) - len(findings),
        inconclusive=group_notes({node: result.inconclusive for node, result in results.items()}),
        unserved=group_notes({node: map(str, parts) for node, parts in unserved.items()}),
        warnings=group_notes({node: result.warnings for node, result in results.items()}),
        not_checked=gaps,
    )


def _observations(
    result: NodeVerification | NoResponse, namespace: str
) -> Observations | NoResponse:
    if isinstance(result, NoResponse):
        return result
    findings = (each for each in result.findings if in_namespace(each.service, namespace))
    return Observations(
        [*finding_statements(findings), *condition_statements(result.conditions)],
        result.ejected_nodes,
        [each for each in result.failing_services if in_namespace(each.service, namespace)],
    )


def _shared_findings(results: Mapping[str, NodeVerification]) -> list[SharedFinding]:
    """Group findings across nodes, ignoring the fields that can vary from node to node."""
    examples: dict[Finding, Finding] = {}
    pairs = []
    for node, result in results.items():
        for finding in result.findings:
            identity = msgspec.structs.replace(finding, rule="", expected="", endpoints=())
            examples.setdefault(identity, finding)
            pairs.append((node, identity))
    return [SharedFinding(nodes, examples[key]) for key, nodes in group_nodes(pairs).items()]


def _finding_lines(shared: SharedFinding, *, wide: bool) -> Iterator[Line]:
    finding = shared.finding
    yield Line()
    title = f"{finding.service or 'all Services'}: {finding.heading}"
    yield from paragraph(truncate(title), style="bold")
    nodes = node_list(shared.nodes, wide=wide)
    yield from paragraph(f"{nodes}: {truncate(finding.text)}", 2, "red")
    for label, text in (("is:", finding.rule), ("should be:", finding.expected)):
        if text:
            yield from paragraph(f"{label} {truncate(text)}", 6)
