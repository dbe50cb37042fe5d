"""Merge the nodes' failing Services into one table, for ``status`` and ``top``."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec

from agent.errors import InspectionError
from agent.proxy.state.failures import MISDIRECTED_REASONS, first_named
from agent.report.status.document import QUIET_SECONDS, FailingService, FailureCount, worst_first
from agent.text import abbreviate_list, group_by, truncate, unique
from kubectl_onenth.objects.pod_object import PodObject
from kubectl_onenth.reports.lines import Line, first_items, format_age, node_list, table
from kubectl_onenth.reports.responses import check_counts

_MAX_ROWS = 20
#: The pods of up to this many nodes are listed in order to name clients.
_MAX_NODE_LOOKUPS = 10

#: A node's name, and what it reports.
type _Report = tuple[str, FailingService]


class FailingRow(FailureCount, frozen=True, kw_only=True):
    """A ``FailingService``, summed over the ``nodes`` that report it.

    Each of its ``clients`` is a pod's ``namespace/name``, or else an IP.
    """

    nodes: list[str]


class ClientNames:
    """Names the clients that are pods on the node that reports them.

    ``list_pods`` is ``ClusterClient.pods``. We list one node's pods, because the API server has an
    index for that, whereas it would go through all pods to find an IP.
    """

    def __init__(self, list_pods: Callable[..., Sequence[PodObject]]) -> None:
        self._list_pods = list_pods
        self._pods: dict[str, Sequence[PodObject]] = {}

    def name(self, ip: str, node: str, until: str) -> str:
        """Return the pod that had ``ip`` at the time ``until`` ("" for now), or else the IP."""
        if node not in self._pods and len(self._pods) < _MAX_NODE_LOOKUPS:
            try:
                self._pods[node] = self._list_pods("", field_selector=f"spec.nodeName={node}")
            except InspectionError:  # the IP will have to do
                self._pods[node] = ()

        # A finished pod still lists its IP, which may have gone to a newer pod.
        owners = [
            (pod.metadata.creation_timestamp or "", f"{pod.namespace}/{pod.name}")
            for pod in self._pods.get(node, ())
            if ip in pod.ips.values() and not pod.spec.host_network
        ]
        return max((each for each in owners if not until or each[0] <= until), default=("", ip))[1]


def check_failing(services: Iterable[FailingService]) -> None:
    """Raise ValueError if a node has sent a number that is out of range."""
    for each in services:
        check_counts((each.connections, each.age, each.idle))


def merge_failing(
    by_node: Mapping[str, Iterable[FailingService]], names: ClientNames | None = None
) -> list[FailingRow]:
    """Return a row for each outage of a Service port and reason, the worst first."""
    reports = [(node, each) for node, services in by_node.items() for each in services]
    groups = group_by(reports, lambda report: (report[1].service, report[1].port, report[1].reason))
    outages = [outage for group in groups.values() for outage in _outages(group)]

    # Name the clients in the order of the rows, as there may not be enough lookups for all.
    rows = [_row(outage) for outage in outages]
    reports_of = {id(row): outage for row, outage in zip(rows, outages, strict=True)}
    return [
        msgspec.structs.replace(row, clients=_clients(reports_of[id(row)], names))
        for row in worst_first(rows)
    ]


def _outages(reports: Iterable[_Report]) -> list[list[_Report]]:
    """Split reports wherever there was a quiet minute on all nodes. The latest come first."""
    outages: list[list[_Report]] = []
    age = 0
    for node, each in sorted(reports, key=lambda report: report[1].idle):
        if not outages or each.idle > age + QUIET_SECONDS:
            outages.append([])
        outages[-1].append((node, each))
        age = max(age, each.age)
    return outages


def _row(reports: Sequence[_Report]) -> FailingRow:
    services = [each for _, each in reports]
    return FailingRow(
        service=truncate(services[0].service),
        port=truncate(services[0].port),
        reason=truncate(services[0].reason),
        connections=sum(each.connections for each in services),
        age=max(each.age for each in services),
        idle=services[0].idle,
        endpoints=first_named(truncate(ip) for each in services for ip in each.endpoints),
        hint=truncate(services[0].hint) if all(each.hint for each in services) else "",
        nodes=sorted({node for node, _ in reports}),
    )


def _clients(reports: Sequence[_Report], names: ClientNames | None) -> tuple[str, ...]:
    seen = {ip: (node, each.until) for node, each in reversed(reports) for ip in each.clients}
    latest = first_named(ip for _, each in reports for ip in each.clients)
    return tuple(truncate(names.name(ip, *seen[ip]) if names else ip) for ip in latest)


def failing_verdict(rows: Iterable[FailingRow]) -> str:
    """Return clauses that name what clients fail to reach, or "" if there is nothing."""
    groups = group_by(
        (row for row in rows if not row.is_harmless), lambda row: row.reason in MISDIRECTED_REASONS
    )
    clauses = {
        "connections fail to": unique(row.service for row in groups.get(False, ())),
        "nothing serves calls to": [f"{r.service} {r.port}" for r in groups.get(True, ())],
    }
    return "; ".join(f"{text} {abbreviate_list(names)}" for text, names in clauses.items() if names)


def failing_lines(rows: Sequence[FailingRow], *, wide: bool, ended: bool = False) -> Iterator[Line]:
    """Yield a blank line and a table of ongoing or ``ended`` outages, or nothing without rows."""
    if not rows:
        return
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


def _cells(row: FailingRow, *, wide: bool, ended: bool) -> tuple[list[str], str]:
    ages = (format_age(age) + (" ago" if ended else "") for age in (row.age, row.idle))
    cells = [row.service, row.port, row.reason, f"{row.connections:,}", *ages]
    style = "yellow" if row.is_harmless else "red"
    return [*cells, node_list(row.nodes, wide=wide)], "" if ended else style
