"""Build the report for ``kubectl onenth top``: connections per endpoint, summed across nodes."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from agent.addresses import split_endpoint
from agent.diagnostics.top.statistics import EndpointRow, Row, format_served
from agent.first_line import Rank, Statement, first_line
from agent.linux.nft.chain import MAX_COMMENT
from agent.report.status.document import FailingService
from agent.report.status.statements import failure_statements
from agent.text import pluralize, truncate
from kubectl_onenth.objects.nodes import NodeSample
from kubectl_onenth.objects.service_facts import ServiceFacts
from kubectl_onenth.reports.cluster_report import (
    ClusterReport,
    overall_result,
    sample_suffix,
    unchecked_nodes,
    unchecked_statements,
)
from kubectl_onenth.reports.failing_services import (
    FailingRow,
    check_failing,
    failing_lines,
    merge_failing,
)
from kubectl_onenth.reports.lines import (
    Line,
    format_node_count,
    node_list,
    paragraph,
    section,
    table,
)
from kubectl_onenth.reports.pod_names import PodNames
from kubectl_onenth.reports.responses import (
    NoResponse,
    check_counts,
    check_endpoints,
    successful_responses,
)

_COLUMNS = ("SERVICE", "NEW/S", "SHARE", "TOTAL", "EST", "UNANS", "STATE")
_FAILURE_PHRASES = {
    "ejected": "is ejected by",
    "NO ANSWER": "does not reply to",
    "REFUSES": "refuses connections from",
}


class NodeConnections(msgspec.Struct, frozen=True):
    """The fields of ``onenth top --once -o json`` that the plugin reads."""

    rows: tuple[Row, ...]
    failing_services: tuple[FailingService, ...] = ()

    def __post_init__(self) -> None:
        check_failing(self.failing_services)
        parts = [part for row in self.rows for part in row.endpoints]
        check_endpoints(part.endpoint for part in parts)
        for part in parts:
            check_counts((part.per_second, part.total, part.established, part.unanswered))


class EndpointTotals(msgspec.Struct, kw_only=True):
    """One endpoint's connection counts, summed across all nodes.

    Attributes:
        per_second: The rate of new connections.
        total: The number of connections that it served, as far as the nodes remember them.
        unanswered: The number of connections still waiting for their first reply.
        failures: Maps each failure state to the nodes that report it. The states are ``REFUSES``,
            ``NO ANSWER`` and ``ejected`` (avoided because the endpoint's node is unreachable).
    """

    endpoint: str
    pod: str = ""
    node: str = ""
    per_second: float = 0.0
    total: int = 0
    established: int = 0
    unanswered: int = 0
    failures: dict[str, list[str]] = {}

    def add(self, node: str, row: EndpointRow) -> None:
        """Add what one node reports for this endpoint."""
        self.per_second += row.per_second
        self.total += row.total
        self.established += row.established
        self.unanswered += row.unanswered
        if failure := _failure_state(row):
            self.failures.setdefault(failure, []).append(node)


class PortTotals(msgspec.Struct, frozen=True):
    """The per-endpoint totals of a Service port (``namespace/name:port``) in one IP family.

    ``lower_bounds`` has the figures that may be too low on any node, as in ``Row``.
    """

    service: str
    family: str
    endpoints: list[EndpointTotals]
    lower_bounds: list[str]

    @property
    def per_second(self) -> float:
        """The rate of new connections across all of the port's endpoints."""
        return sum(endpoint.per_second for endpoint in self.endpoints)

    @property
    def has_failures(self) -> bool:
        """Whether any node reports one of the endpoints as failing."""
        return any(endpoint.failures for endpoint in self.endpoints)


class TopReport(ClusterReport, frozen=True):
    """Connection counts by Service port. Ports with failures come first, then the busiest."""

    ports: list[PortTotals]
    failing_services: list[FailingRow]

    def details(self, *, wide: bool) -> Iterator[Line]:
        """Yield the failing Services, the table, and a section on failing endpoints."""
        yield from failing_lines(self.failing_services, wide=wide)
        header = (*_COLUMNS, "POD", "NODE") if wide else _COLUMNS
        rows = [
            (cells[: len(header)], style)
            for port in self.ports
            for cells, style in _table_rows(port)
        ]
        if rows:
            yield Line()
            yield from table(header, rows)
        yield from section(
            "Failing endpoints", list(_failure_paragraphs(self.ports, wide=wide)), wide=wide
        )


def top_report(
    responses: Mapping[str, NodeConnections | NoResponse],
    name: str,
    service: ServiceFacts | None,
    clients: PodNames,
    sample: NodeSample | None,
) -> TopReport:
    """Sum the nodes' connection counts for the selected Services.

    Args:
        responses: Each node's response, by node name.
        name: What to include: ``namespace/name:port``, ``namespace/name``, a namespace, or an empty
            string for everything.
        service: The selected Service, used to look up each endpoint's pod and node. None unless
            ``name`` refers to a single Service.
        clients: Names the clients whose connections fail.
        sample: The nodes that were asked, unless all were.
    """
    results = successful_responses(responses)
    rows = [
        (node, row) for node in results for row in results[node].rows if _matches(row.service, name)
    ]
    failing = merge_failing(
        {
            node: [each for each in result.failing_services if _matches(each.target, name)]
            for node, result in results.items()
        },
        clients,
    )
    ports = _sum_ports(rows, service)

    statements = list(failure_statements(failing))
    if service and service.is_dns_only:
        text = "connections are not counted, because the Service has no cluster IP"
        statements = [Statement(Rank.CAUSE, text)]
    elif statements and statements[0].rank is Rank.OUTAGE:
        if service:  # the line starts with its name
            statements[0] = Statement(Rank.OUTAGE, "connections fail", detail=statements[0].detail)
    else:
        statements.append(Statement(Rank.OUTAGE, _verdict(ports, list(results), len(responses))))
    unchecked = unchecked_nodes(responses.items())
    scope = name if "/" in name else f"namespace {name}" if name else "all namespaces"
    statements += unchecked_statements(unchecked)
    has_faults = any(port.has_failures for port in ports)
    return TopReport(
        first_line(statements, scope=scope, suffix=sample_suffix(sample)),
        overall_result(responses.items(), has_faults=has_faults, needs_all_nodes=False),
        unchecked,
        sample=sample,
        ports=ports,
        failing_services=failing,
    )


def _matches(port: str, name: str) -> bool:
    # In nftables mode, a row's name comes from a comment in the ruleset, which may be truncated.
    is_same_port = port in {name, name[:MAX_COMMENT]}
    return not name or is_same_port or port.startswith((f"{name}/", f"{name}:"))


def _sum_ports(rows: Iterable[tuple[str, Row]], service: ServiceFacts | None) -> list[PortTotals]:
    # Group the rows by (Service port, IP family), then by endpoint, then by reporting node.
    parts: dict[tuple[str, str], dict[str, dict[str, EndpointRow]]] = {}
    lower_bounds: dict[tuple[str, str], set[str]] = {}
    for node, row in rows:
        by_endpoint = parts.setdefault((row.service, row.family), {})
        lower_bounds.setdefault((row.service, row.family), set()).update(row.lower_bounds)
        for part in row.endpoints:
            by_endpoint.setdefault(part.endpoint, {})[node] = part

    ports = [
        PortTotals(
            *key,
            endpoints=[_sum_endpoint(*item, service) for item in sorted(by_endpoint.items())],
            lower_bounds=sorted(lower_bounds[key]),
        )
        for key, by_endpoint in sorted(parts.items())
    ]
    return sorted(ports, key=lambda port: (not port.has_failures, -port.per_second))


def _sum_endpoint(
    endpoint: str, by_node: Mapping[str, EndpointRow], service: ServiceFacts | None
) -> EndpointTotals:
    result = EndpointTotals(endpoint=endpoint)
    if service:
        result.pod, result.node = service.location(split_endpoint(endpoint)[0])
    for node, row in by_node.items():
        result.add(node, row)
    return result


def _failure_state(row: EndpointRow) -> str:
    """Return a failing endpoint's label for the STATE column, or "" if it isn't failing."""
    states = {"ejected": row.ejected, "NO ANSWER": row.unresponsive, "REFUSES": row.refusing}
    return next((state for state, applies in states.items() if applies), "")


def _verdict(ports: Sequence[PortTotals], checked: Sequence[str], total: int) -> str:
    if not checked:
        return "no node responded"
    nodes = format_node_count(checked, total)
    if not ports:
        return f"no Service has endpoints on {nodes}"
    failing = {totals.endpoint for port in ports for totals in port.endpoints if totals.failures}
    if failing:
        return pluralize(len(failing), "endpoint is failing", "endpoints are failing")
    bound = "at least " if any("per_second" in port.lower_bounds for port in ports) else ""
    rate = sum(port.per_second for port in ports)
    return f"{bound}{rate:,.1f} new connections per second on {nodes}"


def _table_rows(port: PortTotals) -> Iterator[tuple[list[str], str]]:
    """Yield ``(cells, style)`` for a Service port's summary row, then for each endpoint's row."""
    name = port.service + (" (v6)" if port.family == "IPv6" else "")
    rate = port.per_second
    yield [truncate(name), *_number_cells(port, port.endpoints, ""), "", "", ""], ""
    for totals in port.endpoints:
        share = f"{totals.per_second / rate:.0%}" if rate else "-"
        state = [", ".join(totals.failures), totals.pod or "-", totals.node or "-"]
        cells = [f"  {totals.endpoint}", *_number_cells(port, [totals], share), *state]
        yield cells, "red" if totals.failures else "dim"


def _number_cells(port: PortTotals, endpoints: Sequence[EndpointTotals], share: str) -> list[str]:
    """Return the cells from NEW/S to UNANS, summed over some of a port's endpoints."""
    rate, total = format_served(
        sum(each.per_second for each in endpoints),
        sum(each.total for each in endpoints),
        port.lower_bounds,
    )
    established = sum(each.established for each in endpoints)
    return [rate, share, total, str(established), str(sum(each.unanswered for each in endpoints))]


def _failure_paragraphs(ports: Iterable[PortTotals], *, wide: bool) -> Iterator[list[Line]]:
    """Yield a paragraph per endpoint and failure state, naming the nodes that report it.

    An endpoint that backs several Service ports is not repeated.
    """
    reporters: dict[str, set[str]] = {}
    for port in ports:
        for totals in port.endpoints:
            where = " on ".join(filter(None, (totals.pod and f"pod {totals.pod}", totals.node)))
            name = f"{totals.endpoint} ({where})" if where else totals.endpoint
            for state, nodes in totals.failures.items():
                reporters.setdefault(f"{name} {_FAILURE_PHRASES[state]}", set()).update(nodes)
    for failure, names in reporters.items():
        yield paragraph(f"{failure} {node_list(sorted(names), wide=wide)}", 2)
