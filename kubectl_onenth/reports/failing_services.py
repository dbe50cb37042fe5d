"""Merge the nodes' failing Services into one table, for ``status``, ``verify`` and ``top``."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from agent.proxy.state.failures import first_named, severity
from agent.report.status.document import QUIET_SECONDS, FailingService, FailureCount, worst_first
from agent.text import format_age, group_by, truncate, unique
from kubectl_onenth.reports.lines import Line, first_items, node_list, table
from kubectl_onenth.reports.pod_names import PodNames, name_or_ip
from kubectl_onenth.reports.responses import check_counts

_MAX_ROWS = 20


class FailingRow(FailureCount, frozen=True, kw_only=True):
    """A ``FailingService``, summed over the ``nodes`` that report it.

    Each of its ``clients`` and ``endpoints`` is a pod's ``namespace/name``, or else an IP.
    """

    nodes: list[str]


def check_failing(services: Iterable[FailingService]) -> None:
    """Raise ValueError if a node has sent a number that is out of range."""
    for each in services:
        check_counts((each.connections, each.age, each.idle))


def merge_failing(
    by_node: Mapping[str, Iterable[FailingService]], names: PodNames | None = None
) -> list[FailingRow]:
    """Return a row for each outage of a Service port and reason, the worst first."""
    reports = [_report(node, each) for node, failures in by_node.items() for each in failures]
    groups = group_by(reports, lambda report: (report.service, report.port, report.reason))
    outages = [outage for group in groups.values() for outage in _outages(group)]

    # Name the pods in the order of the rows, as there may not be enough lookups for all.
    rows = [_sum(outage) for outage in outages]
    reports_of = {id(row): outage for row, outage in zip(rows, outages, strict=True)}
    return [
        _with_pods(row, reports_of[id(row)], names) if names else row for row in worst_first(rows)
    ]


class _Report(FailingService, frozen=True, kw_only=True):
    """One node's part of a row."""

    nodes: list[str]


def _report(node: str, failure: FailingService) -> _Report:
    return _Report(**msgspec.structs.asdict(failure), nodes=[node])


def _outages[Part: FailureCount](parts: Iterable[Part]) -> list[list[Part]]:
    """Split the parts wherever there was a quiet minute in all of them. The latest come first."""
    outages: list[list[Part]] = []
    age = 0
    for part in sorted(parts, key=lambda each: each.idle):
        if not outages or part.idle > age + QUIET_SECONDS:
            outages.append([])
        outages[-1].append(part)
        age = max(age, part.age)
    return outages


def _sum(parts: Sequence[_Report | FailingRow]) -> FailingRow:
    """Add up the parts of a Service port's outage, of which the latest comes first."""
    return FailingRow(
        service=truncate(parts[0].service),
        port=truncate(parts[0].port),
        reason=truncate(", ".join(unique(part.reason for part in parts))),
        connections=sum(part.connections for part in parts),
        age=max(part.age for part in parts),
        idle=parts[0].idle,
        clients=first_named(truncate(ip) for part in parts for ip in part.clients),
        endpoints=first_named(truncate(ip) for part in parts for ip in part.endpoints),
        hint=truncate(parts[0].hint) if all(part.hint for part in parts) else "",
        nodes=sorted({node for part in parts for node in part.nodes}),
    )


def _with_pods(row: FailingRow, reports: Sequence[_Report], names: PodNames) -> FailingRow:
    """Replace a row's IPs with pods, going by the latest report that has each."""
    clients = {truncate(ip): each for each in reversed(reports) for ip in each.clients}
    endpoints = {truncate(ip): each for each in reversed(reports) for ip in each.endpoints}
    pods = {ip: names.client(ip, clients[ip].nodes[0], clients[ip]) for ip in row.clients}
    pods |= {ip: names.endpoint(ip, endpoints[ip]) for ip in row.endpoints}

    def named(ips: Iterable[str]) -> tuple[str, ...]:
        return first_named(name_or_ip(pods[ip], ip) for ip in ips)

    return msgspec.structs.replace(row, clients=named(row.clients), endpoints=named(row.endpoints))


def failing_lines(rows: Sequence[FailingRow], *, wide: bool, ended: bool = False) -> Iterator[Line]:
    """Yield a blank line and a table of ongoing or ``ended`` outages, or nothing without rows.

    An outage of a Service port has one row, or with ``wide`` one for each reason.
    """
    if not rows:
        return
    rows = rows if wide else list(_by_port(rows))
    times = ("BEGAN", "ENDED") if ended else ("SINCE", "LAST")
    columns = "SERVICE", "PORT", "REASON", "CONNECTIONS", *times, "NODES"
    header, *lines = table(columns, [_cells(row, wide=wide, ended=ended) for row in rows])
    yield Line()
    if ended:
        yield Line("Ended in the last hour", "bold")
    yield header
    items = [
        [line, Line(f"  {row.parties}", "dim")] if row.parties else [line]
        for line, row in zip(lines, rows, strict=True)
    ]
    yield from first_items(items, _MAX_ROWS, wide=wide)


def _by_port(rows: Iterable[FailingRow]) -> Iterator[FailingRow]:
    """Merge the rows of each Service port's outage. Only the most severe reasons count."""
    for group in group_by(rows, lambda row: (row.service, row.port)).values():
        for outage in _outages(group):
            worst = max(severity(row.reason) for row in outage)
            yield _sum([row for row in outage if severity(row.reason) == worst])


def _cells(row: FailingRow, *, wide: bool, ended: bool) -> tuple[list[str], str]:
    ages = (format_age(age) + (" ago" if ended else "") for age in (row.age, row.idle))
    cells = [row.service, row.port, row.reason, f"{row.connections:,}", *ages]
    style = "red" if severity(row.reason.partition(",")[0]) else "yellow"
    return [*cells, node_list(row.nodes, wide=wide)], "" if ended else style
