"""Compose the first line of ``onenth explain``. The rest of its output has the details."""

from collections.abc import Iterator

from agent.addresses import split_endpoint
from agent.diagnostics.explain import Explanation
from agent.diagnostics.node_matrix import Traffic
from agent.diagnostics.probe import summary
from agent.diagnostics.probe.judge import Verdict
from agent.diagnostics.recent_failures import outage_statements
from agent.first_line import Rank, Statement, first_line
from agent.text import pluralize


def verdict(target: str, explanation: Explanation) -> str:
    """Return the cause if connections to ``target`` fail, or else what was seen to work."""
    traffic = explanation.traffic
    if explanation.ignored:  # which names the address
        return first_line([Statement(Rank.CAUSE, explanation.ignored[0].partition(". ")[0])])
    if cause := next(_causes(explanation), None):
        return first_line([cause], scope=target)

    statements = []
    if explanation.why_untested:
        text = f"no path could be tested: {explanation.why_untested}"
        statements.append(Statement(Rank.PROBLEM, text))
    elif traffic:
        statements += _unknown_paths(traffic)
    statements += [Statement(Rank.PROBLEM, each.text) for each in explanation.findings[:1]]
    statements += outage_statements(explanation.failures)
    if explanation.ejected:
        statements.append(Statement(Rank.NOTE, "failover avoids", explanation.ejected))

    if traffic is None:
        rules = (rule for port in explanation.ports for rule in port.destinations)
        endpoints = {endpoint for rule in rules for endpoint in rule.all_endpoints}
        result = f"the rules lead to {pluralize(len(endpoints), 'endpoint')}"
    else:
        result = summary.tally(traffic.cells) or summary.success(
            cell.path.destination for cell in traffic.cells
        )
    return first_line(statements, all_clear=result, scope=target)


def _causes(explanation: Explanation) -> Iterator[Statement]:
    """Yield the proven faults, with causes before their symptoms."""
    for port in explanation.ports:
        for rule in port.destinations:
            if rule.is_blocked and not rule.all_endpoints:
                yield Statement(Rank.CAUSE, "no endpoints; 'kubectl onenth explain' says why")
            elif not rule.all_endpoints:
                yield Statement(Rank.CAUSE, "the rules are incomplete; run 'onenth verify'")
    if explanation.has_fault:
        yield from (Statement(Rank.CAUSE, each.text) for each in explanation.findings)
    if explanation.traffic:
        yield from _failed_traffic(explanation.traffic)


def _failed_traffic(traffic: Traffic) -> Iterator[Statement]:
    """Yield the failures that name a rule, then the dead endpoints, and then the other failures."""
    failed = [cell for cell in traffic.cells if cell.verdict is Verdict.FAIL]
    for cell in failed:
        if cell.fate.has_cause:
            text = f"connections from {cell.path.source.label} fail: {cell.fate.text}"
            yield Statement(Rank.CAUSE, text)
    if dead := [str(each.target) for each in traffic.connections if each.has_failed]:
        yield Statement(Rank.CAUSE, "connections to", dead, "fail even from their own node")
    for cell in failed:
        path = f"from {cell.path.source.label} to {cell.fate.endpoint or cell.path.label}"
        yield Statement(Rank.CAUSE, f"connections {path} fail: {cell.fate.text}")


def _unknown_paths(traffic: Traffic) -> Iterator[Statement]:
    groups = summary.inconclusive(
        traffic.cells,
        describe=lambda source: source.label,
        host_of=lambda cell: split_endpoint(cell.fate.endpoint)[0],
    )
    for group in groups[:1]:
        yield Statement(Rank.PROBLEM if group.is_suspect else Rank.NOTE, group.text)
