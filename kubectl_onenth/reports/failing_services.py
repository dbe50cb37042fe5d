"""Merge the nodes' failing Services into one table, for ``status`` and ``top``."""

from typing import TYPE_CHECKING

from agent.report.agent_status import FailureCount, worst_first
from agent.text import abbreviate_list, group_by, truncate, unique
from kubectl_onenth.reports.lines import Line, first_items, format_age, node_list, table
from kubectl_onenth.reports.responses import check_counts

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from agent.report.agent_status import FailingService

_COLUMNS = ("SERVICE", "PORT", "REASON", "CONNECTIONS", "SINCE", "LAST", "NODES")
_MAX_ROWS = 20


class FailingRow(FailureCount, frozen=True):
    """A ``FailingService``, summed over the ``nodes`` that report it."""

    nodes: list[str]


def check_failing(services: Iterable[FailingService]) -> None:
    """Raise ValueError if a node has sent a number that is out of range."""
    for each in services:
        check_counts((each.connections, each.age, each.idle))


def merge_failing(by_node: Mapping[str, Iterable[FailingService]]) -> list[FailingRow]:
    """Return a row for each Service port and reason, the worst first."""
    reports = [(node, each) for node, services in by_node.items() for each in services]
    groups = group_by(reports, lambda report: (report[1].service, report[1].port, report[1].reason))
    return worst_first(
        FailingRow(
            service=truncate(service),
            port=truncate(port),
            reason=truncate(reason),
            connections=sum(each.connections for _, each in group),
            age=max(each.age for _, each in group),
            idle=min(each.idle for _, each in group),
            nodes=[node for node, _ in group],
        )
        for (service, port, reason), group in groups.items()
    )


def failing_verdict(rows: Iterable[FailingRow]) -> str:
    """Return a clause that names the Services whose connections fail, or "" if there are none."""
    names = unique(row.service for row in rows if not row.is_recovered)
    return f"connections fail to {abbreviate_list(names)}" if names else ""


def failing_lines(rows: Sequence[FailingRow], *, wide: bool) -> Iterator[Line]:
    """Yield a blank line and the table, or nothing if there are no rows."""
    if rows:
        header, *lines = table(_COLUMNS, [_cells(row, wide=wide) for row in rows])
        yield from (Line(), header)
        yield from first_items([[line] for line in lines], _MAX_ROWS, wide=wide)


def _cells(row: FailingRow, *, wide: bool) -> tuple[list[str], str]:
    ages = map(format_age, (row.age, row.idle))
    cells = [row.service, row.port, row.reason, f"{row.connections:,}", *ages]
    style = "yellow" if row.is_recovered else "red"
    return [*cells, node_list(row.nodes, wide=wide)], style
