"""Compose the first line of ``kubectl onenth explain``, from the most severe conclusion.

A fault stands alone, since the failures that clients had are only its symptoms. Anything else is
followed by those failures. The line goes on to say that connections pass only if every probe did,
and the conclusion is a mere note.
"""

import itertools
from collections.abc import Iterator, Sequence

from agent.diagnostics.probe import summary
from agent.diagnostics.probe.judge import Verdict
from agent.diagnostics.probe.model import Origin
from agent.diagnostics.recent_failures import outage_statements
from agent.first_line import Rank, Statement, first_line
from agent.report.status.document import FailureCount
from agent.text import fitting_list, group_by, pluralize, truncate, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, nodes_text
from kubectl_onenth.explain.facts import Facts
from kubectl_onenth.reports.cluster_report import (
    sample_suffix,
    unchecked_nodes,
    unchecked_statements,
)
from kubectl_onenth.reports.lines import format_node_count


def verdict(
    facts: Facts, conclusions: Sequence[Conclusion], failures: Sequence[FailureCount]
) -> str:
    """Return the first line. ``conclusions`` must be ordered by severity."""
    lead = conclusions[0] if conclusions else None
    named = lead.unchecked if lead else ()
    responses = (
        (node, each) for node, each in facts.evidence.responses.items() if node not in named
    )
    unchecked = unchecked_statements(unchecked_nodes(responses))

    if lead and lead.is_fault:
        others = sum(conclusion.is_fault for conclusion in conclusions[1:])
        more = (
            [Statement(Rank.NOTE, f"{pluralize(others, 'more finding')} below")] if others else []
        )
        rest = [*unchecked, *more]
    else:
        outages = outage_statements(failures)
        result = _result(facts, lead, has_outage=bool(outages))
        if lead and lead.severity is not Severity.NOTE:  # which probably explains the outage
            outages = [statement._replace(rank=Rank.NOTE) for statement in outages]
        rest = [*outages, *([Statement(Rank.NOTE, result)] if result else []), *unchecked]
        rest += _without_rules(facts)

    def line(*statements: Statement) -> str:
        return first_line(statements, scope=facts.target.text, suffix=sample_suffix(facts.sample))

    if lead is None:
        return line(*rest)

    # Use the longest wording that isn't cut. A mere note should also leave room for what follows.
    lines = {
        text: line(Statement(Rank.CAUSE, text), *rest) for text in _wordings(facts, conclusions)
    }
    uncut = [each for text, each in lines.items() if text in each] or [*lines.values()][-1:]
    sequel = rest[0].text if rest and lead.severity is Severity.NOTE else ""
    return next((each for each in uncut if sequel in each), uncut[0])


def _wordings(facts: Facts, conclusions: Sequence[Conclusion]) -> list[str]:
    """Word the first conclusion, at decreasing length. Name the IP family if the other works."""
    first = conclusions[0]
    brief = truncate(first.brief or first.text)
    failing = {conclusion.family for conclusion in conclusions if conclusion.is_fault}
    working = {port.family for port in facts.ports} - failing
    if facts.connect:
        by_family = group_by(facts.evidence.cells, lambda cell: cell.path.destination.family)
        verdicts = {family: {c.verdict for c in cells} for family, cells in by_family.items()}
        working = {family for family in working if verdicts.get(family) == {Verdict.PASS}}
    if not (first.is_fault and first.family and len(failing) == 1 and working):
        return [first.text, brief]
    family = first.family.value
    contrast = f"{working.pop().value} works, but {family} does not"
    return [
        f"{contrast}: {first.text}",
        f"{family} fails: {first.text}",
        f"{family} fails: {brief}",
    ]


def _without_rules(facts: Facts) -> Iterator[Statement]:
    """Say where the clients of a headless or ExternalName Service connect to."""
    ips = unique(endpoint.ip for endpoint in facts.endpoints())
    if facts.service and facts.service.is_headless:
        yield Statement(Rank.NOTE, "headless, so clients connect directly to", ips)
    elif facts.service and facts.service.external_name:
        addresses = fitting_list(ips) or "not resolved"
        yield Statement(Rank.NOTE, f"an alias for {facts.service.external_name} ({addresses})")


def _result(facts: Facts, lead: Conclusion | None, *, has_outage: bool) -> str:
    """Say what was seen to work, or return "" if ``lead`` leaves that in doubt."""
    evidence = facts.evidence
    if lead and (lead.severity is not Severity.NOTE or not evidence.reports):
        return ""
    if not evidence.reports:
        return "" if evidence.responses else "no connection was checked"

    prefix = "otherwise " if lead else ""
    if evidence.cells and has_outage:
        return "" if summary.tally(evidence.cells) else "probes get through now"
    if evidence.cells:
        return _matrix_result(facts, prefix)

    # kube-proxy's nodes weren't compared.
    nodes = [name for name, report in evidence.reports.items() if report.absence is None]
    if not nodes or facts.is_dns_only:
        return f"{prefix}the objects look right, but no rules were compared"
    place = format_node_count(nodes, len(evidence.responses))
    place = facts.client.node if facts.client.node in nodes else place
    return f"{prefix}the rules are up to date" + ("" if lead else f" on {place}")


def _matrix_result(facts: Facts, prefix: str) -> str:
    """Sum up a matrix in which no cell failed, and say what it left out."""
    cells = [cell for cell in facts.evidence.cells if not cell.is_obsolete]
    if tally := summary.tally(cells):
        return tally

    limits = list(untested_parts(facts))
    own = (cell.path.destination for cell in cells)
    text = summary.success(each for each in own if not facts.is_for_dns(each))
    if not prefix:
        # A node doesn't pass if a Local traffic policy makes it drop some of the traffic.
        pairs = itertools.product(facts.destinations, facts.client_nodes)
        dropping = unique(node.name for d, node in pairs if facts.lacks_local_endpoint(d, node))
        passing = unique(cell.node for cell in cells if cell.node not in dropping)
        text += f" on {format_node_count(passing, len(facts.client_nodes))}"
        if dropping:
            limits.insert(0, f"a Local traffic policy drops some on {nodes_text(facts, dropping)}")
    return prefix + (f"{text}, but {' and '.join(limits)}" if limits else text)


def untested_parts(facts: Facts) -> Iterator[str]:
    """Yield a clause for the endpoints, and for the kind of client, that got no probe."""
    cells = [cell for cell in facts.evidence.cells if not cell.is_obsolete]
    own = [cell for cell in cells if not facts.is_for_dns(cell.path.destination)]
    obsolete = (facts.endpoint_of(cell) for cell in facts.evidence.cells if cell.is_obsolete)
    endpoints = set(facts.endpoints()).difference(obsolete)
    reached = endpoints.intersection(map(facts.endpoint_of, own))
    if (reached or endpoints.isdisjoint(facts.first_endpoints)) and len(reached) < len(endpoints):
        yield f"only {len(reached)} of {len(endpoints):,} endpoints were probed"

    # A pod's connections are forwarded, so they meet other firewall rules than a node's own.
    is_for_pods = not (facts.client.origin or all(each.is_external for each in facts.destinations))
    if is_for_pods and not any(cell.path.source.origin is Origin.POD for cell in cells):
        yield "no client pod was tested"
