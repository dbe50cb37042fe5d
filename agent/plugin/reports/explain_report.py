"""``kubectl onenth explain``: group the nodes that treat a connection alike."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.inspect.connections import NEVER_CHECKED, ONLY_RULES_CHECKED
from agent.inspect.explain_target import service_argument
from agent.inspect.reachability import Reachability
from agent.inspect.sender import Origin
from agent.plugin.reports.answers import NoAnswer, answered
from agent.plugin.reports.cluster_report import (
    ClusterReport,
    Remark,
    group_nodes,
    remark_lines,
    remarks,
    soundness,
    unchecked_nodes,
    with_unchecked,
)
from agent.plugin.reports.conclusion import Conclusion
from agent.plugin.reports.connect_report import ConnectReport, conclude
from agent.plugin.reports.diagnosis import (
    DELETED,
    DEPENDS_ON_CLIENT,
    Diagnosis,
    diagnose,
    diagnose_arrival,
)
from agent.plugin.reports.lines import (
    MAX_ITEMS,
    MAX_NAMES,
    Line,
    advice,
    first_items,
    node_list,
    paragraph,
    share_of_nodes,
    shortened,
    some_names,
)
from agent.plugin.reports.service_pods import compare_with_pods
from agent.text import counted
from agent.trace.result import Step, TableTrace, Trace
from agent.trace.text import trace_text

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from agent.inspect.explain_target import ExplainTarget, ServiceDestination
    from agent.plugin.reports.arrivals import Arrival
    from agent.plugin.reports.connect_plan import Attempt, ConnectPlan
    from agent.plugin.reports.node_traces import NodeTrace, NodeTraces
    from agent.plugin.reports.nodes import ClusterNode
    from agent.plugin.reports.service_facts import ServiceFacts
    from agent.plugin.reports.service_pods import ServicePods

_FAILING = (Reachability.FAILS, Reachability.PARTLY, Reachability.KERNEL)
_MAX_TRACE_LINES = 12
_SENDERS = {Origin.POD: "a pod", Origin.NODE: "the node itself", Origin.OUTSIDE: "outside"}


class NodeGroup(msgspec.Struct, frozen=True):
    """Nodes with the same diagnosis. Those that differ have the ``trace`` of their first node."""

    nodes: list[str]
    diagnosis: Diagnosis
    trace: Trace | None = None


class DestinationReport(msgspec.Struct, frozen=True):
    """The groups of nodes for one port in one IP family, or for one half of the path."""

    title: str
    groups: list[NodeGroup]


class ExplainReport(ClusterReport, frozen=True):
    """What the nodes do with connections to a target.

    Attributes:
        conclusions: from pods and real connections, the certain ones first.
        connections: None without ``--connect``.
        not_checked: sentences about what the result says nothing about.
    """

    conclusions: list[Conclusion]
    connections: ConnectReport | None
    destinations: list[DestinationReport]
    warnings: list[Remark]
    not_checked: list[str]
    next_step: str

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield what the verdict is about, the other results, and what was not checked."""
        items = [list(_conclusion_lines(each)) for each in self.conclusions]
        destinations = self._destinations(wide=wide)
        if self.conclusions and self.conclusions[0].text in self.verdict:
            items[0] = _notes(self.conclusions[0])
            yield from (*first_items(items, MAX_ITEMS, wide=wide), *destinations)
        else:
            yield from (*destinations, *first_items(items, MAX_ITEMS, wide=wide))
        if self.connections:
            yield Line()
            yield from self.connections.lines(wide=wide)
        yield from remark_lines("Warnings", self.warnings, wide=wide)
        if texts := [text for text in (*self.not_checked, self.next_step) if text]:
            yield Line()
            yield from (line for text in texts for line in advice(text))

    def _destinations(self, *, wide: bool) -> Iterator[Line]:
        """Yield the groups. Destinations with the same text share it."""
        titles: dict[tuple[Line, ...], list[str]] = {}
        for destination in self.destinations:
            groups = destination.groups
            items = [[*_group_lines(group, alone=len(groups) == 1, wide=wide)] for group in groups]
            body = tuple(first_items(items, MAX_ITEMS, wide=wide))
            titles.setdefault(body, []).append(destination.title)
        for body, equal in titles.items():
            yield Line()
            for title in equal:
                yield from paragraph(title, style="bold")
            yield from body


class Evidence(NamedTuple):
    """Everything that the plugin has collected for ``explain``.

    Attributes:
        nodes: the nodes of the clients, by name.
        answers: of these nodes.
        services: the Services that their rules name, by ``namespace/name``.
        deleted: the names of those that the API server does not have.
        client: the pod of ``--from pod/NAME``; empty without that option.
        arrivals: the answers of the endpoints' nodes about the packets of that pod.
        pods: of the Services with a selector.
        not_checked: sentences about what is missing here, and why.
        plan: of ``--connect``; None without that option.
        connected: the answers of the nodes in that plan.
    """

    target: ExplainTarget
    nodes: Mapping[str, ClusterNode]
    answers: Mapping[str, NodeTraces | NoAnswer]
    services: Mapping[str, ServiceFacts] = {}
    deleted: Collection[str] = ()
    client: str = ""
    arrivals: Sequence[tuple[Arrival, NodeTraces | NoAnswer]] = ()
    pods: Mapping[str, ServicePods] = {}
    not_checked: Sequence[str] = ()
    plan: ConnectPlan | None = None
    connected: Mapping[str, NodeTraces | NoAnswer] = {}


def explain_report(evidence: Evidence) -> ExplainReport:
    """Return the report for the answers of the nodes."""
    answers = answered(evidence.answers)
    destinations = [*_client_side(evidence, answers), *_endpoint_side(evidence)]
    destinations.sort(key=lambda each: not any(group.diagnosis.is_fault for group in each.groups))
    of_arrivals = [(arrival.node, answer) for arrival, answer in evidence.arrivals]
    of_rules = [*evidence.answers.items(), *of_arrivals]
    unchecked = unchecked_nodes([*of_rules, *evidence.connected.items()])
    groups = [group for destination in destinations for group in destination.groups]
    total = len({node for node, _ in of_rules})
    connections = _connections(evidence)
    conclusions = _conclusions(evidence, connections.attempts if connections else ())
    has_faults = bool(conclusions) or any(group.diagnosis.is_fault for group in groups)
    is_clear = not (unchecked or has_faults) and all(g.diagnosis.is_expected for g in groups)
    verdict = _verdict(groups, total)
    if answers and not any(answer.traces for answer in answers.values()):
        verdict = f"no rules on {share_of_nodes(list(answers), total)}"  # it can be headless
    rules_fail = any(group.diagnosis.result in _FAILING for group in groups)
    if conclusions and (conclusions[0].is_certain or not rules_fail):
        verdict = conclusions[0].text
    limits = [NEVER_CHECKED if connections else ONLY_RULES_CHECKED]
    return ExplainReport(
        verdict=with_unchecked(f"{evidence.target.text}: {verdict}", unchecked),
        result=soundness(unchecked, has_faults=has_faults),
        unchecked=unchecked,
        conclusions=conclusions,
        connections=connections,
        destinations=destinations,
        warnings=remarks({node: [each.message] for node, each in answers.items() if each.traces}),
        not_checked=[*evidence.not_checked, *(limits if groups and not has_faults else ())],
        next_step=_next_step(evidence) if is_clear else "",
    )


def _connections(evidence: Evidence) -> ConnectReport | None:
    if evidence.plan is None or not answered(evidence.answers):
        return None
    nodes = len({*evidence.answers, *evidence.connected})
    return ConnectReport(evidence.plan.attempts(evidence.connected), nodes, evidence.plan.total)


def _conclusions(evidence: Evidence, attempts: Sequence[Attempt]) -> list[Conclusion]:
    """Return what pods and real connections show, the certain causes first."""
    traces = (trace for answer in answered(evidence.answers).values() for trace in answer.traces)
    ports = {trace.destination.service.partition(":") for trace in traces}
    conclusions: list[Conclusion] = []
    for name, pods in evidence.pods.items():
        if pods.selected or not evidence.services[name].has_addresses:  # users can write slices
            port_names = {port for service, _, port in ports if service == name}
            conclusions += compare_with_pods(pods, port_names, attempts)
    conclusions += conclude(attempts)
    return [
        Conclusion(shortened(each.text), tuple(map(shortened, each.notes)), each.is_certain)
        for each in sorted(dict.fromkeys(conclusions), key=lambda each: not each.is_certain)
    ]


def _passes_as_expected(diagnosis: Diagnosis) -> bool:
    return diagnosis.result is Reachability.PASSES and diagnosis.is_expected


def _client_side(evidence: Evidence, answers: Mapping[str, NodeTraces]) -> list[DestinationReport]:
    """Return a report for each destination that the nodes have rules for."""
    reports = []
    for example, traces in _by_destination(evidence, answers):
        destination = example.destination
        name = destination.service.partition(":")[0]
        service = evidence.services.get(name)
        diagnoses: list[tuple[str, Diagnosis, Trace | None]] = []
        for node, answer in answers.items():
            trace = traces.get(node)
            if trace and trace.has_rules and name in evidence.deleted:
                diagnoses.append((node, DELETED, None))
            elif trace:
                where = evidence.nodes[node]
                expected = service.expectations(destination, trace.family, where) if service else ()
                diagnoses.append((node, diagnose(trace, expected), trace.trace))
            else:
                diagnoses.append((node, _without_rules(answer), None))
        reports.append(DestinationReport(_title(example, evidence.client), _groups(diagnoses)))
    if reports:
        for missing in _ports_without_rules(evidence, answers):
            diagnoses = [(node, _without_rules(answer), None) for node, answer in answers.items()]
            title = f"{missing.service} = {missing.label}"
            reports.append(DestinationReport(title, _groups(diagnoses)))
    elif answers:
        diagnoses = [(node, _without_rules(answer), None) for node, answer in answers.items()]
        reports.append(DestinationReport(evidence.target.text, _groups(diagnoses)))
    return reports


def _by_destination(
    evidence: Evidence, answers: Mapping[str, NodeTraces]
) -> list[tuple[NodeTrace, dict[str, NodeTrace]]]:
    """Return a trace of each destination, with the traces of all nodes that have one.

    A destination that only outdated nodes have is left out, because the others rightly lack it.
    """
    traces: dict[tuple[str, str], dict[str, NodeTrace]] = {}
    for node, answer in answers.items():
        for trace in answer.traces:
            traces.setdefault((trace.family.value, trace.destination.label), {})[node] = trace
    pairs = [
        (max(by_node.values(), key=lambda trace: trace.has_rules), by_node)
        for _, by_node in sorted(traces.items())
    ]
    if service := evidence.services.get(evidence.target.service):
        return [pair for pair in pairs if service.has_cluster_ip(pair[0].destination)]
    return [pair for pair in pairs if pair[0].has_rules] or pairs


def _ports_without_rules(
    evidence: Evidence, answers: Mapping[str, NodeTraces]
) -> list[ServiceDestination]:
    """Return the ports of the target's Service that no node has, in the traced IP families."""
    service = evidence.services.get(evidence.target.service)
    if service is None:
        return []
    traces = [trace for answer in answers.values() for trace in answer.traces]
    labels = {trace.destination.label for trace in traces}
    return [
        destination
        for family in dict.fromkeys(trace.family for trace in traces)
        for destination in service.cluster_ips(evidence.target, family)
        if destination.label not in labels
    ]


def _without_rules(answer: NodeTraces) -> Diagnosis:
    if answer.traces:
        return Diagnosis(Reachability.FAILS, "no rule has this address and port")
    return Diagnosis(Reachability.FAILS, answer.message)


def _title(trace: NodeTrace, client: str) -> str:
    destination = trace.destination
    name = f"{destination.service} = " if destination.service else ""
    family = "" if destination.address else f" ({trace.family.value})"
    sender = _SENDERS.get(trace.sender.origin, trace.sender.source)
    if client:
        sender = f"{client} ({trace.sender.source})"
    return shortened(f"{name}{destination.label}{family}, from {sender}")


def _endpoint_side(evidence: Evidence) -> list[DestinationReport]:
    """Return a report for the packets that arrive at the nodes of the endpoints."""
    by_source: dict[str, list[tuple[Arrival, NodeTrace]]] = {}
    for arrival, answer in evidence.arrivals:
        for trace in () if isinstance(answer, NoAnswer) else answer.traces:
            if arrival.is_traced_by(trace):
                by_source.setdefault(arrival.source, []).append((arrival, trace))
    reports = []
    for source, pairs in by_source.items():
        diagnoses = [(arrival, diagnose_arrival(trace), trace.trace) for arrival, trace in pairs]
        stopped: dict[Diagnosis, list[str]] = {}
        for arrival, diagnosis, _ in diagnoses:
            stopped.setdefault(diagnosis, []).append(arrival.label)
        groups = _groups([(a.node, _with_endpoints(d, stopped[d]), t) for a, d, t in diagnoses])
        reports.append(DestinationReport(f"On the nodes of the endpoints, from {source}", groups))
    return reports


def _with_endpoints(diagnosis: Diagnosis, endpoints: Sequence[str]) -> Diagnosis:
    """Add the endpoints that a fault affects."""
    if diagnosis.is_expected:
        return diagnosis
    notes = (f"affects {some_names(endpoints)}", *diagnosis.notes)
    return msgspec.structs.replace(diagnosis, notes=notes)


def _groups(diagnoses: Sequence[tuple[str, Diagnosis, Trace | None]]) -> list[NodeGroup]:
    """Return the nodes by diagnosis: first the expected ones, then the failing ones."""
    by_diagnosis = group_nodes((node, diagnosis) for node, diagnosis, _ in diagnoses)
    first_traces = {diagnosis: trace for _, diagnosis, trace in reversed(diagnoses)}
    groups = []
    for diagnosis, nodes in by_diagnosis.items():
        differs = len(by_diagnosis) > 1 and not diagnosis.is_expected
        has_trace = (differs or len(diagnoses) == 1) and diagnosis != DEPENDS_ON_CLIENT
        trace = first_traces[diagnosis] if has_trace else None
        groups.append(NodeGroup(nodes, diagnosis, trace))
    return sorted(groups, key=lambda group: _rank(group.diagnosis))


def _rank(diagnosis: Diagnosis) -> int:
    if _passes_as_expected(diagnosis):
        return 0
    return 1 if diagnosis.result in _FAILING and not diagnosis.intent else 2


def _verdict(groups: Sequence[NodeGroup], total: int) -> str:
    """Return the worst result, with the number of its nodes."""

    def nodes(condition: Callable[[Diagnosis], object]) -> set[str]:
        return {node for group in groups if condition(group.diagnosis) for node in group.nodes}

    failing = nodes(lambda each: each.result in _FAILING and not each.intent)
    uncertain = nodes(lambda each: each.result is Reachability.DEPENDS and not each.intent)
    outdated = nodes(lambda each: each.is_outdated or each.result is Reachability.STALE)
    others = (uncertain | outdated) - failing
    more = f", and may fail on {len(others):,} more" if others else ""
    verdicts = (
        (nodes(lambda each: each == DELETED), "the rules of a deleted Service remain on {}"),
        (failing, "connections fail on {}" + more),
        (uncertain, "connections may fail on {}"),
        (outdated, "the rules differ from the EndpointSlices on {}"),
        (nodes(lambda each: each.is_fault), "connections are dropped on {}, as its policy intends"),
        (nodes(lambda _: True), "connections pass on {}"),
    )
    texts = (text.format(share_of_nodes(list(names), total)) for names, text in verdicts if names)
    return next(texts, "no node has answered")


def _next_step(evidence: Evidence) -> str:
    """Return what to check if no node has a fault."""
    service = next(iter(evidence.services), None)
    if service is None:
        return ""
    command = f"kubectl onenth top {service_argument(service)}"
    text = f"If connections still fail, '{command}' shows failing endpoints."
    if evidence.client:
        return text
    return f"{text} --from pod/NAME checks a client's whole path, also to itself."


def _conclusion_lines(conclusion: Conclusion) -> Iterator[Line]:
    yield Line()
    yield from paragraph(conclusion.text, style="red" if conclusion.is_certain else "yellow")
    yield from _notes(conclusion)


def _notes(conclusion: Conclusion) -> list[Line]:
    return [line for note in conclusion.notes for line in paragraph(note, 2)]


def _group_lines(group: NodeGroup, *, alone: bool, wide: bool) -> Iterator[Line]:
    """Yield a group. Its nodes have no names if they are all nodes, or many without a fault."""
    diagnosis = group.diagnosis
    nodes = node_list(group.nodes, wide=wide)
    is_many = diagnosis.is_expected and len(group.nodes) > MAX_NAMES
    if (is_many or (alone and len(group.nodes) > 1)) and not wide:
        nodes = counted(len(group.nodes), "node")
    intent = f" [intended: {diagnosis.intent}]" if diagnosis.intent else ""
    style = ("", "red", "yellow")[_rank(diagnosis)]
    yield from paragraph(f"{nodes}: {diagnosis.text}{intent}", 2, style)
    for note in diagnosis.notes[:MAX_ITEMS]:
        yield from paragraph(note, 6)
    if wide and diagnosis.endpoints:
        yield from paragraph(f"endpoints: {', '.join(diagnosis.endpoints)}", 6)
    if group.trace:
        trace = group.trace if wide else _stopped_paths(group.trace)
        lines = [[Line(f"      {shortened(line)}", "dim")] for line in trace_text(trace)]
        yield from first_items(lines, _MAX_TRACE_LINES, wide=wide)


def _stopped_paths(trace: Trace) -> Trace:
    """Return the rules of a trace that drop or reject the packet."""
    rules = {outcome.by for outcome in trace.outcomes if outcome.by}
    tables = []
    for table in trace.tables:
        paths = {
            steps[-1].rule: (steps[-1:], probability)
            for steps, probability in table.paths
            if steps and isinstance(steps[-1], Step) and steps[-1].rule in rules
        }
        if paths:
            tables.append(TableTrace(table.table, table.hook, list(paths.values())))
    return Trace(tables, trace.outcomes)
