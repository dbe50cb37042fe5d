"""Build the report for ``kubectl onenth status``: what fails, and each node agent's health."""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from agent.first_line import Rank, Statement, first_line
from agent.report.status.document import UNANSWERED_ADVICE, AgentState, Status
from agent.report.status.statements import (
    agent_statements,
    is_own_problem,
    not_ejected,
    unserved_statements,
)
from agent.text import abbreviate_list, format_age, truncate, unique
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.causes import Observations, cluster_statements, dead_nodes
from kubectl_onenth.reports.cluster_report import (
    ClusterReport,
    NodeNote,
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
from kubectl_onenth.reports.lines import Line, format_node_count, table
from kubectl_onenth.reports.pod_names import PodNames
from kubectl_onenth.reports.responses import (
    NoResponse,
    check_counts,
    parse_time,
    successful_responses,
)

HEALTHY = "Healthy"
_DEGRADED = "Degraded"
_NOT_READY = "the agent's pod is not ready"


class NodeStatus(Status, frozen=True):
    """The output of ``onenth status -o json``, with range checks because nodes are untrusted."""

    def __post_init__(self) -> None:
        check_counts(self.pending.values())
        check_failing((*self.failing_services, *self.past_failures))
        for family in self.families:
            check_counts((family.services, family.endpoints))


class NodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """One node's row in the table. None or an empty string means that a value is unknown.

    Attributes:
        health: ``Healthy``, ``Degraded``, ``NotReady``, or why the node couldn't be queried, such
            as ``Timeout``.
        sync_age: Seconds since the most recent sync of any IP family, by the node's own clock.
        pending: The number of changes waiting to be synced.
        quarantined: The number of Services whose rules the kernel rejected.
        ejected: The number of other nodes that this node considers unreachable and avoids.
        is_down: Whether the node doesn't respond, and others have ejected it.
        problems: What is wrong with the node itself. Ejecting others makes it ``Degraded`` too.
        notes: Limitations, such as those of failover. They don't make the node unhealthy.
    """

    node: str
    mode: str = ""
    version: str = ""
    health: str
    sync_age: int | None = None
    pending: int | None = None
    quarantined: int | None = None
    ejected: int | None = None
    services: int | None = None
    endpoints: int | None = None
    failover: str = ""
    pod: str = ""
    is_down: bool = False
    problems: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


class StatusReport(ClusterReport, frozen=True):
    """A row for each node, plus the rows' problems and notes grouped by message."""

    nodes: list[NodeRow]
    problems: list[NodeNote]
    notes: list[NodeNote]
    unserved: list[NodeNote]
    failing_services: list[FailingRow]
    past_failures: list[FailingRow]

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield the problems and the failing Services, then the nodes, then the lesser matters."""
        yield from note_lines("Problems", self.problems, wide=wide)
        yield from failing_lines(self.failing_services, wide=wide)
        yield from note_lines("Not served", self.unserved, wide=wide)
        yield Line()
        yield from _node_table(self.nodes, wide=wide)
        yield from failing_lines(self.past_failures, wide=wide, ended=True)
        yield from note_lines("Notes", self.notes, wide=wide)


def status_report(
    responses: Mapping[ClusterNode, Status | NoResponse],
    names: PodNames,
    versions: Mapping[str, str],
) -> StatusReport:
    """Build the report from each node's response and agent version, listing healthy nodes last."""
    by_name = {node.name: response for node, response in responses.items()}
    statuses = successful_responses(by_name)
    observed = {node: _observations(node, response) for node, response in responses.items()}
    down = dead_nodes(observed)
    rows = [_node_row(node, response, versions, down) for node, response in responses.items()]
    rows.sort(key=lambda row: (not row.is_down, _health(row) == HEALTHY))

    failing = merge_failing({name: each.failing_services for name, each in statuses.items()}, names)
    statements = [
        *cluster_statements(observed, names),
        *unserved_statements(part for each in statuses.values() for part in each.unserved),
    ]
    all_clear = f"healthy on {format_node_count(list(statuses), len(rows))}"
    has_faults = any(row.problems or row.health == _DEGRADED for row in rows)
    return StatusReport(
        first_line(statements, all_clear=all_clear if statuses else "no node responded"),
        overall_result(by_name.items(), has_faults=has_faults, needs_all_nodes=False),
        unchecked_nodes(by_name.items()),
        nodes=rows,
        problems=group_notes({row.node: row.problems for row in rows}),
        notes=group_notes({row.node: row.notes for row in rows}),
        unserved=group_notes({name: map(str, each.unserved) for name, each in statuses.items()}),
        failing_services=failing,
        past_failures=merge_failing(
            {name: each.past_failures for name, each in statuses.items()}, names
        ),
    )


def _observations(node: ClusterNode, response: Status | NoResponse) -> Observations | NoResponse:
    if isinstance(response, NoResponse):
        return response
    problems = agent_statements(response)
    if node.agent and not node.agent.is_ready:
        problems = problems or [Statement(Rank.PROBLEM, _NOT_READY)]
    return Observations(problems, response.other_nodes.ejected, not_ejected(response))


def _node_row(
    node: ClusterNode,
    response: Status | NoResponse,
    versions: Mapping[str, str],
    down: Sequence[str],
) -> NodeRow:
    pod = node.agent.name if node.agent else ""
    if isinstance(response, NoResponse):
        health, version = response.cause.value, response.version
        is_down = node.name in down
        return NodeRow(node=node.name, health=health, version=version, pod=pod, is_down=is_down)

    problems = tuple(map(truncate, unique(_problems(response))))
    health = HEALTHY if response.state is AgentState.HEALTHY else _DEGRADED
    if node.agent and not node.agent.is_ready:
        health, problems = "NotReady", problems or (_NOT_READY,)

    families = response.families
    quarantined = {item.service for family in families for item in family.quarantined}
    ages = (_seconds_between(family.last_sync, response.at) for family in families)
    return NodeRow(
        node=node.name,
        mode=truncate(response.mode),
        version=versions.get(node.name, ""),
        health=health,
        sync_age=min((age for age in ages if age is not None), default=None),
        pending=sum(response.pending.values()),
        quarantined=len(quarantined),
        ejected=len(response.other_nodes.ejected),
        services=max((family.services for family in families), default=0),
        endpoints=sum(family.endpoints for family in families),
        failover=next((family.failover for family in families), ""),
        pod=pod,
        problems=problems,
        notes=tuple(map(truncate, unique(_notes(response)))),
    )


def _notes(status: Status) -> Iterator[str]:
    for condition in status.conditions:
        if not is_own_problem(condition):
            yield from condition.brief_details
    unserved = {(part.object, part.reason) for part in status.unserved}
    for invalid in status.invalid_objects:
        if reasons := [text for text in invalid.reasons if (invalid.object, text) not in unserved]:
            yield f"{invalid.kind} {invalid.object}: {'; '.join(reasons)}"
    others = status.other_nodes
    if names := abbreviate_list(others.unanswered_names, total=others.unanswered):
        yield f"no reply to probes from {names}: {UNANSWERED_ADVICE}"
    for group in others.unprotected:
        names = abbreviate_list(group.names, total=group.count)
        yield f"failover leaves {names} unprotected: {group.advice}"
    if status.failures_not_counted:
        yield f"failed connections are not counted, as {status.failures_not_counted}"


def _problems(status: Status) -> Iterator[str]:
    """Yield the summary and details of each thing that is wrong with an agent's own node."""
    if status.state is not AgentState.HEALTHY and not any(c.degrades for c in status.conditions):
        yield status.summary or status.state.value
    for condition in filter(is_own_problem, status.conditions):
        yield condition.summary
        yield from condition.brief_details


def _seconds_between(earlier: str, later: str) -> int | None:
    """Return the seconds between two RFC 3339 timestamps, or None if either is empty or invalid."""
    start, end = parse_time(earlier), parse_time(later)
    return None if start is None or end is None else max(0, int(end - start))


def _node_table(rows: Sequence[NodeRow], *, wide: bool) -> Iterator[Line]:
    """Yield the table of nodes. Without ``wide``, it has only the counts that show a problem."""
    cells = [_cells(row) for row in rows]
    columns = ["NODE", "MODE", "VERSION", "HEALTH"]
    if any(row.problems and row.pending for row in rows):
        columns += ["SYNCED", "PENDING"]
    if any(row.quarantined for row in rows):
        columns += ["QUARANTINED"]
    if wide:
        columns = list(cells[0])
    texts = ([each[column] for column in columns] for each in cells)
    return table(columns, list(zip(texts, map(_row_style, rows), strict=True)))


def _cells(row: NodeRow) -> dict[str, str]:
    values = {
        "NODE": row.node,
        "MODE": row.mode,
        "VERSION": row.version,
        "HEALTH": _health(row),
        "SYNCED": None if row.sync_age is None else format_age(row.sync_age),
        "PENDING": row.pending,
        "QUARANTINED": row.quarantined,
        "EJECTED": row.ejected,
        "SERVICES": row.services,
        "ENDPOINTS": row.endpoints,
        "FAILOVER": truncate(row.failover),
        "POD": row.pod,
    }
    return {name: "-" if value in {None, ""} else str(value) for name, value in values.items()}


def _health(row: NodeRow) -> str:
    """Return the table's word for a node, which blames a dead one and not those that avoid it."""
    if row.is_down:
        return "Down"
    return HEALTHY if row.health == _DEGRADED and not row.problems else row.health


def _row_style(row: NodeRow) -> str:
    if row.problems or row.is_down:
        return "red"
    return "" if _health(row) == HEALTHY else "yellow"
