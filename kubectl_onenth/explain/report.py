"""Assemble the report that ``kubectl onenth explain`` prints as text, JSON or YAML.

The *verdict* is the one-line summary at the top. The most severe conclusion determines it:

- A *fault* (a definite failure) or an inconclusive result is reported on its own.
- A *note* (anything less severe) is followed by "otherwise connections pass", or the like.
- With no conclusions, the verdict says what works, and on which nodes.

The verdict says "connections pass" only if real TCP connections were accepted.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.probe import plan
from agent.diagnostics.probe.model import Origin, Outcome
from agent.diagnostics.programmed import Absence
from agent.state.model import Algorithm
from agent.text import MAX_NAMES, abbreviate_list, group_by, pluralize, truncate, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault, nodes_text
from kubectl_onenth.explain.checks.rules import describe_difference
from kubectl_onenth.explain.compare import rule_for
from kubectl_onenth.explain.evidence import can_be_tried
from kubectl_onenth.reports.cluster_report import ClusterReport, assess, group_nodes, group_notes
from kubectl_onenth.reports.lines import (
    MAX_ITEMS,
    Line,
    advice,
    first_items,
    format_node_count,
    node_list,
    paragraph,
    pod_list,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.diagnostics.node_report import NodeReport
    from agent.diagnostics.probe.model import ProbeResult
    from agent.diagnostics.target import Destination
    from kubectl_onenth.explain.facts import Facts
    from kubectl_onenth.objects.nodes import ClusterNode

#: Maximum number of a node's remarks on what it skipped.
_MAX_SKIPPED = 5
_NOTHING_COMPARED = "the objects look right, but no rules were compared"


class NodeGroup(msgspec.Struct, frozen=True):
    """The nodes that have the same result."""

    nodes: list[str]
    text: str
    has_failed: bool


class Section(msgspec.Struct, frozen=True):
    """What the nodes' rules, probes or connections show. ``is_detail`` hides it without -o wide."""

    title: str
    groups: list[NodeGroup]
    is_detail: bool = False


class ExplainReport(ClusterReport, frozen=True):
    """Whether a client can reach a target and, if not, why.

    Attributes:
        conclusions: What the checks found, with definite failures first.
        sections: The evidence, with the nodes grouped by result.
        caveats: Sentences about API errors, assumptions and what the checks don't cover.
    """

    conclusions: list[Conclusion]
    sections: list[Section]
    caveats: list[str]

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield the conclusions, the sections and the caveats."""
        # The first conclusion's text is already in the report's headline, so show only its notes.
        if self.conclusions:
            yield from _note_lines(self.conclusions[0], wide=wide)
        items = [_conclusion_lines(conclusion, wide=wide) for conclusion in self.conclusions[1:]]
        yield from first_items(items, MAX_ITEMS, wide=wide)

        # Sections with the same content share it.
        shown = (section for section in self.sections if wide or not section.is_detail)
        items = []
        for body, sections in group_by(shown, lambda each: _body(each, wide=wide)).items():
            titles = [paragraph(section.title, style="bold") for section in sections]
            items.append([Line(), *first_items(titles, MAX_ITEMS, wide=wide), *body])
        yield from first_items(items, 2 * MAX_ITEMS, wide=wide)

        if self.caveats:
            yield Line()
        yield from first_items([advice(text) for text in self.caveats], MAX_ITEMS, wide=wide)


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
    sections = [*_rule_sections(facts), *_probe_sections(facts), *_connection_sections(facts)]
    responses = facts.evidence.responses.items()
    return ExplainReport(
        *assess(_verdict(facts, conclusions), responses, has_faults=has_fault(conclusions)),
        conclusions=conclusions,
        sections=[section for section in sections if section.groups],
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
    if facts.connect and facts.client.ips:  # few probes are sent as a client
        passed = (r.probe for r in facts.evidence.probes if r.probe.source.ip and not r.has_failed)
        working &= {p.destination.family for p in passed if p.destination in facts.destinations}
    first = conclusions[0]
    if first.family and len(failing) == 1 and working:
        return f"{working.pop().value} works, but {first.family.value} does not: {first.text}"
    return first.text


def _result_without_fault(facts: Facts, conclusions: Sequence[Conclusion]) -> str:
    evidence = facts.evidence
    nodes = list(evidence.reports)
    if conclusions and (conclusions[0].severity is Severity.INCONCLUSIVE or not nodes):
        return conclusions[0].text
    if not nodes:
        return "no node responded" if evidence.responses else "no connection was checked"

    success = _success(facts)
    if conclusions:
        return f"{conclusions[0].text}; otherwise {success}"
    if success == _NOTHING_COMPARED:
        return success
    if not facts.connect:  # kube-proxy's nodes weren't compared
        nodes = [name for name in nodes if evidence.reports[name].absence is None]
    if facts.client.node in nodes:
        return f"{success} on {facts.client.node}"

    # A pod's connections are forwarded, so they meet other firewall rules than a node's own.
    is_for_pods = not all(destination.is_external for destination in facts.destinations)
    is_partial = facts.connect and facts.client.origin is None and is_for_pods
    caveat = ", but no client pod was tested" if is_partial else ""
    return f"{success} on {format_node_count(nodes, len(evidence.responses))}{caveat}"


def _success(facts: Facts) -> str:
    """Return the strongest claim that the evidence supports."""
    evidence = facts.evidence
    probes = [each for each in evidence.probes if not facts.is_for_dns(each.probe.destination)]
    outcomes = {each.fate.outcome for each in probes if each.probe.destination.protocol == "tcp"}
    tcp = (attempt for attempt in evidence.attempts if attempt.endpoint.protocol == "tcp")
    if Outcome.ACCEPTED in outcomes or any(attempt.is_accepted for attempt in tcp):
        return "connections pass"
    if any(each.fate.outcome in {Outcome.FORWARDED, Outcome.ACCEPTED} for each in probes):
        return "the rules let connections pass"
    has_rules = any(report.absence is None for report in evidence.reports.values())
    return "the rules are up to date" if has_rules and not facts.is_dns_only else _NOTHING_COMPARED


def _groups(results: Iterable[tuple[str, tuple[str, bool]]]) -> list[NodeGroup]:
    """Group ``(node, (text, has_failed))`` pairs, with failures first."""
    groups = [
        NodeGroup(nodes, truncate(text), has_failed)
        for (text, has_failed), nodes in group_nodes(results).items()
    ]
    return sorted(groups, key=lambda group: not group.has_failed)


def _title(facts: Facts, destination: Destination) -> str:
    is_dual_stack = len({each.family for each in facts.destinations}) > 1
    family = f" ({destination.family.value})" if is_dual_stack and not destination.address else ""
    name = f"{destination.service} = " if destination.service else ""
    return truncate(f"{name}{destination.label}{family}")


def _rule_sections(facts: Facts) -> Iterator[Section]:
    reports = facts.evidence.reports
    for destination in facts.destinations:
        if destination.has_rules:
            nodes = [node for node in facts.translating_nodes(destination) if node.name in reports]
            results = (
                (node.name, _describe_rules(facts, destination, node, reports[node.name]))
                for node in nodes
            )
            yield Section(_title(facts, destination), _groups(results))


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
    if ranges := port.service.source_ranges(destination):
        intents.append(f"loadBalancerSourceRanges allows only {abbreviate_list(ranges)}")
    return text + "".join(f" [intended: {intent}]" for intent in intents if intent), False


def _probe_sections(facts: Facts) -> Iterator[Section]:
    by_path = group_by(facts.evidence.probes, lambda r: (r.probe.source, r.probe.destination))
    for (source, destination), results in by_path.items():
        title = f"Probes from {facts.client.describe(source)} to {_title(facts, destination)}"
        groups = _groups((result.node, _describe_probe(result)) for result in results)
        is_side_issue = destination not in facts.destinations and source.origin is not Origin.POD
        is_working_dns = facts.is_for_dns(destination) and not any(r.has_failed for r in results)
        yield Section(title, groups, is_detail=is_side_issue or is_working_dns)


def _describe_probe(result: ProbeResult) -> tuple[str, bool]:
    text = result.fate.text
    if result.fate.outcome is Outcome.FORWARDED:
        text = "forwarded, and no reply is expected"
    if result.place != result.node and result.has_failed:
        text += f" (on {result.place})"
    return text, result.has_failed


def _connection_sections(facts: Facts) -> Iterator[Section]:
    attempts = facts.evidence.attempts
    tried = len({attempt.endpoint for attempt in attempts})
    total = len(set(filter(can_be_tried, facts.endpoints())))
    endpoints = f"{tried} of " * (tried < total) + pluralize(total, "endpoint")

    summaries = []
    for node, own in group_by(attempts, lambda attempt: attempt.node).items():
        counts = Counter(attempt.connection.result.value for attempt in own)
        text = ", ".join(f"{count} {result}" for result, count in sorted(counts.items()))
        summaries.append((node, (text, any(attempt.connection.has_failed for attempt in own))))
    yield Section(f"Direct connections from nodes to {endpoints}", _groups(summaries))


def list_caveats(facts: Facts, conclusions: Sequence[Conclusion]) -> list[str]:
    """Return the assumptions and limitations as distinct sentences, most important first."""
    evidence = facts.evidence
    skipped = {
        name: report.probes.skipped[:_MAX_SKIPPED] for name, report in evidence.reports.items()
    }
    caveats = [f"On {nodes_text(facts, note.nodes)}: {note.text}" for note in group_notes(skipped)]
    caveats += facts.caveats
    if facts.is_dns_only and not (facts.destinations or conclusions):
        caveats.append("To test it, specify both a port (svc/NAME:PORT) and --connect.")
    if evidence.had_transient_failure:
        caveats.append("A failure did not recur, as is normal while pods start or stop.")

    if evidence.reports and not has_fault(conclusions):
        caveats += _cluster_caveats(facts)
        if facts.connect:
            caveats += [*_coverage(facts), _not_checked(facts)]
        else:
            caveats.insert(0, _next_step(facts))
    return unique(map(truncate, caveats))


def _next_step(facts: Facts) -> str:
    options = "--connect" if facts.client.origin else "--connect, and --from pod/NAME for a client,"
    return f"Nothing was sent. Add {options} to test firewalls, policies and servers."


def _coverage(facts: Facts) -> Iterator[str]:
    """Say which destinations and endpoints the probes didn't cover."""
    paths = [plan.Path(facts.client.source(each), each) for each in facts.all_destinations]
    yield from plan.unprobed(paths)
    if facts.client.origin is Origin.POD and facts.client.pod:
        own = (each for each in facts.evidence.probes if each.probe.source.origin is Origin.POD)
        endpoints = set(facts.endpoints())
        reached = endpoints.intersection(map(facts.endpoint_of, own))
        if 0 < len(reached) < len(endpoints):
            count = f"{len(reached)} of {pluralize(len(endpoints), 'endpoint')}"
            yield f"The probes from pod {facts.client.pod.name} covered {count}."


def _not_checked(facts: Facts) -> str:
    subjects = ["responses to requests", "the MTU", "rules inside the client"]
    if facts.client.origin is None:
        subjects.insert(0, "a pod's own path and DNS (--from pod/NAME)")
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
