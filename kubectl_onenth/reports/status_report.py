"""Build the report for ``kubectl onenth status``: a table of each node agent's health."""

import datetime as dt
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from agent.report.status.document import (
    UNANSWERED_ADVICE,
    AgentState,
    Status,
)
from agent.text import abbreviate_list, truncate, unique
from kubectl_onenth.objects.nodes import ClusterNode
from kubectl_onenth.reports.cluster_report import (
    ClusterReport,
    NodeNote,
    assess,
    group_notes,
    note_lines,
)
from kubectl_onenth.reports.failing_services import (
    ClientNames,
    FailingRow,
    check_failing,
    failing_lines,
    failing_verdict,
    merge_failing,
)
from kubectl_onenth.reports.lines import Line, format_age, format_node_count, table
from kubectl_onenth.reports.responses import NoResponse, check_counts
from kubectl_onenth.reports.unserved import merge_unserved

HEALTHY = "Healthy"
_COLUMNS = ("NODE", "MODE", "VERSION", "HEALTH", "SYNCED", "PENDING", "QUARANTINED", "EJECTED")
_WIDE_COLUMNS = ("SERVICES", "ENDPOINTS", "FAILOVER", "POD")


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
        problems: Why the node is not healthy.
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
        """Yield the nodes, the failing Services, and the sections of problems and notes."""
        header = (*_COLUMNS, *_WIDE_COLUMNS) if wide else _COLUMNS
        rows = [(_cells(row)[: len(header)], _row_style(row)) for row in self.nodes]
        yield Line()
        yield from table(header, rows)
        yield from failing_lines(self.failing_services, wide=wide)
        yield from failing_lines(self.past_failures, wide=wide, ended=True)
        yield from note_lines("Problems", self.problems, wide=wide)
        yield from note_lines("Not served", self.unserved, wide=wide)
        yield from note_lines("Notes", self.notes, wide=wide)


def status_report(
    responses: Sequence[tuple[ClusterNode, Status | NoResponse]],
    clients: ClientNames | None = None,
    versions: Mapping[str, str] | None = None,
) -> StatusReport:
    """Build the report from each node's response and agent version, listing healthy nodes last."""
    rows = [_node_row(node, response, versions or {}) for node, response in responses]
    rows.sort(key=lambda row: row.health == HEALTHY)
    by_name = [(node.name, response) for node, response in responses]
    healthy = [row.node for row in rows if row.health == HEALTHY]

    if with_problems := [row.node for row in rows if row.problems]:
        verdict = f"problems on {format_node_count(with_problems, len(rows))}"
    elif healthy:
        verdict = f"healthy on {format_node_count(healthy, len(rows))}"
    else:
        verdict = "no node responded"

    statuses = {name: status for name, status in by_name if isinstance(status, Status)}
    failing = merge_failing(
        {name: each.failing_services for name, each in statuses.items()}, clients
    )
    past = merge_failing({name: each.past_failures for name, each in statuses.items()}, clients)
    refused, unserved = merge_unserved({name: each.unserved for name, each in statuses.items()})
    clauses = verdict, _ejection_verdict(statuses.values()), refused, failing_verdict(failing)
    verdict = "; ".join(filter(None, clauses))

    return StatusReport(
        *assess(verdict, by_name, has_faults=bool(with_problems), needs_all_nodes=False),
        nodes=rows,
        problems=group_notes({row.node: row.problems for row in rows}),
        notes=group_notes({row.node: row.notes for row in rows}),
        unserved=unserved,
        failing_services=failing,
        past_failures=past,
    )


def _ejection_verdict(statuses: Iterable[Status]) -> str:
    """Name the ejected nodes, since those that report a problem are the ones that still work."""
    names = sorted({truncate(name) for status in statuses for name in status.other_nodes.ejected})
    return f"ejected as unreachable: {abbreviate_list(names)}" if names else ""


def _node_row(
    node: ClusterNode, response: Status | NoResponse, versions: Mapping[str, str]
) -> NodeRow:
    pod = node.agent.name if node.agent else ""
    if isinstance(response, NoResponse):
        return NodeRow(
            node=node.name, health=response.cause.value, version=response.version, pod=pod
        )

    problems = tuple(map(truncate, unique(_problems(response))))
    health = "Degraded" if problems else HEALTHY
    if node.agent and not node.agent.is_ready:
        health, problems = "NotReady", problems or ("the agent's pod is not ready",)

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
        if not condition.degrades:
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
    """Yield an unhealthy agent's summary followed by the details, or nothing if it is healthy."""
    if status.state is AgentState.HEALTHY:
        return
    yield status.summary or status.state.value
    for condition in status.conditions:
        if condition.degrades:
            yield condition.summary
            yield from condition.brief_details


def _seconds_between(earlier: str, later: str) -> int | None:
    """Return the seconds between two RFC 3339 timestamps, or None if either is empty or invalid."""
    try:
        difference = dt.datetime.fromisoformat(later) - dt.datetime.fromisoformat(earlier)
    except ValueError, TypeError:  # TypeError: only one has a time zone
        return None
    return max(0, int(difference.total_seconds()))


def _cells(row: NodeRow) -> list[str]:
    age = None if row.sync_age is None else format_age(row.sync_age)
    state = (row.health, age, row.pending, row.quarantined, row.ejected)
    wide = (row.services, row.endpoints, truncate(row.failover), row.pod)
    values = (row.node, row.mode, row.version, *state, *wide)
    return ["-" if value in {None, ""} else str(value) for value in values]


def _row_style(row: NodeRow) -> str:
    if row.problems:
        return "red"
    return "" if row.health == HEALTHY else "yellow"
