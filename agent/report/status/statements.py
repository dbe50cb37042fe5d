"""Turn what agents report into statements for the first line of ``status`` and ``verify``.

The commands on a node use these directly. The kubectl plugin adds the names of the nodes.
"""

import re
from collections.abc import Iterable, Iterator, Sequence

from agent.conditions import Impact
from agent.first_line import Rank, Statement, first_line
from agent.proxy.state.failures import OUTAGE_REASONS, Reason
from agent.report.checks.findings import Finding, FindingKind
from agent.report.conditions import CONDITIONS, FailoverCondition, ProxyCondition
from agent.report.status.document import (
    ActiveCondition,
    AgentState,
    FailingService,
    FailureCount,
    Status,
    UnservedPart,
)
from agent.text import format_age, pluralize, unique

#: Nodes count failures every 5 s, so a longer pause means that they have stopped for now.
_CURRENT_SECONDS = 10
#: Calls to a wrong address are no longer stray ones if they go on for this long.
_PERSISTENT_SECONDS = 30
_REASON_TEXTS: dict[str, str] = {
    Reason.NO_ENDPOINTS: "no ready endpoints",
    Reason.NO_LOCAL_ENDPOINTS: "the traffic policy is Local, and the pods are on other nodes",
    Reason.REFUSED: "they are refused",
}
_MISSING = {Reason.WRONG_PORT: "(no such port)", Reason.UNALLOCATED_IP: "(no such Service)"}
_AFFECTS_SERVICES = {
    each.value.reason for each in CONDITIONS if each.value.impact is Impact.SERVICES
}
#: The findings whose own text makes no sense without their heading.
_FINDING_TEXTS = {
    FindingKind.DRIFT: "another program changed the rules",
    FindingKind.DRIFT_REPAIRED: "the agent had to repair changed rules",
    FindingKind.QUARANTINED: "the kernel rejected the rules of some Services",
    FindingKind.FIREWALL: "a firewall rule stops connections",
}
#: The findings that needn't make any connection fail.
_LESSER_FINDINGS = {
    FindingKind.DRIFT_REPAIRED,
    FindingKind.BOTH_BACKENDS,
    FindingKind.LEFTOVER,
    FindingKind.LOOPBACK_OPEN,
}


def status_line(status: Status) -> str:
    """Return the first line of ``onenth status``."""
    statements = [
        *unreachable_statements(status.other_nodes.ejected),
        *agent_statements(status),
        *failure_statements(not_ejected(status)),
        *unserved_statements(status.unserved),
    ]
    return first_line(statements, all_clear=status.summary or status.state.value)


def unreachable_statements(nodes: Sequence[str], state: str = "unreachable") -> Iterator[Statement]:
    """Name the nodes that are in a ``state`` such as "down", if there are any."""
    if nodes:
        verb = "is" if len(nodes) == 1 else "are"
        yield Statement(Rank.CAUSE, "", nodes, f"{verb} {state}", noun="node")


def is_own_problem(condition: ActiveCondition) -> bool:
    """Return whether a condition degrades the agent, other than by avoiding a dead node."""
    return condition.degrades and condition.reason != FailoverCondition.NODES_EJECTED.value.reason


def agent_statements(status: Status) -> list[Statement]:
    """Say why an agent isn't healthy, unless it only avoids dead nodes."""
    if status.state is AgentState.HEALTHY:
        return []
    if status.state is AgentState.STARTING:
        return [Statement(Rank.CAUSE, "the agent is still starting")]
    if not any(condition.degrades for condition in status.conditions):
        return [Statement(Rank.PROBLEM, "the agent is degraded", detail=status.summary)]
    return condition_statements(status.conditions)


def condition_statements(conditions: Iterable[ActiveCondition]) -> list[Statement]:
    """Describe the conditions that are a node's own problem, once for both IP families."""
    return _distinct(_condition_statement(each) for each in conditions if is_own_problem(each))


def _condition_statement(condition: ActiveCondition) -> Statement:
    rank = Rank.CAUSE if condition.reason in _AFFECTS_SERVICES else Rank.PROBLEM
    if condition.reason == ProxyCondition.KERNEL_PROBLEM.value.reason and condition.details:
        return Statement(rank, condition.details[0].partition(" (should be: ")[0])

    # Other statements may contradict "Services work".
    text, _, detail = condition.summary.removeprefix("Services work, but ").partition(": ")
    text = re.sub(r"^[A-Z](?=[a-z ])", lambda letter: letter[0].lower(), text)
    return Statement(rank, text, detail=detail or condition.digest)


def finding_statements(findings: Iterable[Finding]) -> list[Statement]:
    """Describe one node's findings, with one statement for those that differ only in detail."""
    return _distinct(map(_finding_statement, findings))


def _finding_statement(finding: Finding) -> Statement:
    rank = Rank.PROBLEM if finding.kind in _LESSER_FINDINGS else Rank.CAUSE
    if finding.kind is FindingKind.KERNEL_SETTING:  # the text ends with the setting
        return Statement(rank, finding.text)
    text, _, detail = finding.text.partition(": ")
    if finding.kind in _FINDING_TEXTS:
        return Statement(rank, _FINDING_TEXTS[finding.kind], detail=finding.service or detail)
    return Statement(rank, text, detail=detail)


def _distinct(statements: Iterable[Statement]) -> list[Statement]:
    by_text: dict[str, Statement] = {}
    for statement in statements:
        by_text.setdefault(statement.text, statement)
    return list(by_text.values())


def unserved_statements(parts: Iterable[UnservedPart]) -> Iterator[Statement]:
    """Name the addresses and ports that nodes refuse to serve, if there are any."""
    if names := unique(f"{part.subject} of {part.object}" for part in parts):
        yield Statement(Rank.PROBLEM, "not served:", names)


def is_current(row: FailureCount) -> bool:
    """Return whether connections are failing now, which a single failure doesn't show."""
    return row.idle <= _CURRENT_SECONDS and row.connections > 1


def has_wildcard(services: Iterable[str]) -> bool:
    """Return whether a name such as ``shop/*`` stands for more Services than a node can list."""
    return any("*" in service for service in services)


def not_ejected(status: Status) -> list[FailingService]:
    """Return a node's failures, except those at endpoints that it has since ejected."""

    def is_over(row: FailingService) -> bool:
        avoided = {ip for family in status.families for ip in family.ejected.get(row.service, ())}
        return bool(row.endpoints) and avoided.issuperset(row.endpoints)

    return [row for row in status.failing_services if not is_over(row)]


def failure_statements(rows: Sequence[FailureCount]) -> Iterator[Statement]:
    """Say where connections fail or, if none do, where they just did. Pass the worst row first."""
    failures = [row for row in rows if row.reason in OUTAGE_REASONS]
    if current := [row for row in failures if is_current(row)]:
        # Without the cluster's DNS, clients can't reach any Service.
        current.sort(key=lambda row: (row.service != "kube-system/kube-dns", "*" in row.service))
        names = unique(row.service for row in current)
        text = "connections fail to" + (" at least" if has_wildcard(names) else "")
        yield Statement(Rank.OUTAGE, text, names, noun="Service", detail=_reason_text(current))
    elif failures:
        count = sum(row.connections for row in failures)
        age = format_age(min(row.idle for row in failures))
        yield Statement(
            Rank.RECENT,
            f"{pluralize(count, 'connection')} to",
            unique(row.service for row in failures),
            f"failed {age} ago" if count == 1 else f"failed, the last {age} ago",
            noun="Service",
        )

    for reason, missing in _MISSING.items():
        calls = [row for row in rows if row.reason == reason]
        persistent = [row for row in calls if row.age - row.idle >= _PERSISTENT_SECONDS]
        rank = Rank.PROBLEM if persistent else Rank.NOTE
        if shown := list(filter(is_current, persistent or calls)):
            yield Statement(rank, "nothing serves calls to", _ports(shown), missing)
        elif persistent:  # a quiet client, between two of its calls
            age = format_age(min(row.idle for row in persistent))
            yield Statement(rank, "calls to", _ports(persistent), f"failed {age} ago {missing}")


def _ports(rows: Iterable[FailureCount]) -> list[str]:
    return unique(f"{row.service} {row.port}" for row in rows)


def _reason_text(rows: Sequence[FailureCount]) -> str:
    """Return why the connections fail, if that is the same for all of the rows."""
    reason, *others = unique(row.reason for row in rows)
    if others:
        return ""
    if reason in _REASON_TEXTS:
        return _REASON_TEXTS[reason]
    # If only one client is affected, the endpoints needn't be at fault.
    endpoints = unique(endpoint for row in rows for endpoint in row.endpoints)
    if len(endpoints) != 1 or any(row.hint for row in rows):
        return "no reply"
    return f"no reply from {endpoints[0]}"
