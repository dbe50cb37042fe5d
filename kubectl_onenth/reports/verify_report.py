"""The report printed by ``kubectl onenth verify``.

The plugin runs ``onenth verify`` on each node. This module merges the results, listing each finding
once with the affected nodes.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec

from agent.diagnostics.probe.model import SuspectAddress
from agent.report.checks.findings import Finding
from agent.report.status.document import UnservedPart
from agent.text import abbreviate_list, in_namespace, pluralize, truncate, unique
from kubectl_onenth.reports.cluster_report import (
    ClusterReport,
    NodeNote,
    OverallResult,
    assess,
    group_nodes,
    group_notes,
    note_lines,
)
from kubectl_onenth.reports.lines import (
    MAX_ITEMS,
    Line,
    first_items,
    format_node_count,
    node_list,
    paragraph,
)
from kubectl_onenth.reports.responses import (
    CommandOutput,
    InvalidResponseError,
    NoResponse,
    decode_json,
    successful_responses,
)
from kubectl_onenth.reports.unserved import merge_unserved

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
        other_namespaces: The number of findings hidden by the namespace filter.
        inconclusive: The probes that failed without proving that their node is to blame.
        not_checked: The checks that responding nodes were unable to perform.
    """

    findings: list[SharedFinding]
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
        yield from note_lines("Inconclusive", self.inconclusive, wide=wide)
        yield from note_lines("Not served", self.unserved, wide=wide)
        yield from note_lines("Warnings", self.warnings, wide=wide)
        yield from note_lines("Checks that could not be run", self.not_checked, wide=wide)


def verify_report(
    responses: Mapping[str, NodeVerification | NoResponse],
    namespace: str,
    is_isolated: Callable[[str], bool],
) -> VerifyReport:
    """Merge the nodes' results into one report.

    Args:
        responses: Each node's result, or the reason there is none, keyed by node name.
        namespace: Hide findings about Services outside this namespace; empty to show all. Findings
            that aren't about a particular Service are always shown.
        is_isolated: Takes a Service's name, and returns whether a NetworkPolicy selects its pods.
    """
    results = successful_responses(responses)
    all_findings = _shared_findings(results)
    findings = [
        shared for shared in all_findings if in_namespace(shared.finding.service, namespace)
    ]
    gaps = group_notes({node: result.not_checked for node, result in results.items()})
    verdict = _verdict(findings, list(results), total=len(responses), has_gaps=bool(gaps))
    inconclusive = group_notes({node: result.inconclusive for node, result in results.items()})
    if inconclusive and not findings:
        nodes = list({node for note in inconclusive for node in note.nodes})
        verdict = f"no findings, but probes failed on {format_node_count(nodes, len(responses))}"
    suspects = unique(
        truncate(each.address)
        for result in results.values()
        for each in result.suspects[:_MAX_SUSPECTS]
        if not (findings or (each.is_silent and is_isolated(each.service.partition(":")[0])))
    )
    if suspects:
        verdict += f", and connections to {abbreviate_list(suspects)} may fail"
    refused, unserved = merge_unserved(
        {
            node: [part for part in result.unserved if in_namespace(part.object, namespace)]
            for node, result in results.items()
        }
    )
    verdict = "; ".join(filter(None, (verdict, refused)))
    scope = f"namespace {namespace}: " if namespace else ""
    verdict, overall, unchecked = assess(
        scope + verdict, responses.items(), has_faults=bool(findings), needs_all_nodes=False
    )
    return VerifyReport(
        verdict,
        OverallResult.INCOMPLETE if suspects else overall,
        unchecked,
        findings=findings,
        other_namespaces=len(all_findings) - len(findings),
        inconclusive=inconclusive,
        unserved=unserved,
        warnings=group_notes({node: result.warnings for node, result in results.items()}),
        not_checked=gaps,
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


def _verdict(
    findings: Sequence[SharedFinding], checked: Sequence[str], *, total: int, has_gaps: bool
) -> str:
    """Return the report's headline. ``has_gaps`` means that some checks could not be run."""
    if findings:
        nodes = list({node for shared in findings for node in shared.nodes})
        return f"{pluralize(len(findings), 'finding')} on {format_node_count(nodes, total)}"
    if not checked:
        return "no node responded"
    extent = " in what was checked" if has_gaps else ""
    return f"no problems found{extent} on {format_node_count(checked, total)}"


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
