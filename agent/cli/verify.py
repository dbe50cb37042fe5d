"""``onenth verify``: have the agent audit its rules, and report each problem as a finding."""

import sys
from collections.abc import Iterator, Sequence

import click
import msgspec

from agent.cli.common import (
    EXIT_CANNOT_INSPECT,
    EXIT_FINDINGS,
    EXIT_OK,
    Failure,
    Seconds,
    exit_on_read_error,
    namespace_option,
    output_option,
    print_notes,
    print_result,
)
from agent.cli.status import failure_lines
from agent.diagnostics.firewalls import add_probes
from agent.diagnostics.verify import verify_node
from agent.diagnostics.verify_report import FamilySummary, Verification
from agent.errors import InspectionError
from agent.first_line import Rank, Statement, first_line
from agent.linux.subprocess_runner import SubprocessRunner
from agent.proxy.config.loader import LoadedConfig, settings_options
from agent.report.checks.findings import Finding
from agent.report.status.statements import (
    condition_statements,
    failure_statements,
    finding_statements,
    unreachable_statements,
    unserved_statements,
)
from agent.text import group_by, in_namespace, pluralize, wrap_paragraph


def as_text(report: Verification, *, limit: int = 0) -> Iterator[str]:
    """Yield the first line, up to ``limit`` findings (0 for all), and what was checked."""
    yield _first_line(report)
    shown = report.findings[:limit] if limit else report.findings
    yield from _finding_lines(shown)
    if len(shown) < len(report.findings):
        yield ""
        yield f"... and {len(report.findings) - len(shown):,} more (--limit 0 shows all)"
    yield from failure_lines(report.failing_services)

    yield ""
    yield f"node {report.node}"
    where = report.mode if report.backend == report.mode else f"{report.mode}-{report.backend}"
    for family in report.families:
        yield from _family_lines(family, where)
    if report.watches:
        ages = ", ".join(f"{kind} {seconds} s ago" for kind, seconds in report.watches.items())
        yield from wrap_paragraph(f"last heard from the API server: {ages}", 0, 2)
    if report.probed:
        yield from wrap_paragraph(f"probed: {', '.join(report.probed)}", 0, 2)
    for part in report.unserved:
        yield from wrap_paragraph(f"not served: {part}", 0, 2)
    for text in report.not_checked:
        yield from wrap_paragraph(f"not checked: {text}", 0, 2)
    for text in report.inconclusive:
        yield from wrap_paragraph(f"inconclusive: {text}", 0, 2)


def _first_line(report: Verification) -> str:
    statements = [
        *unreachable_statements(report.ejected_nodes),
        *finding_statements(report.findings),
        *condition_statements(report.conditions),
        *failure_statements(report.failing_services),
        *unserved_statements(report.unserved),
    ]
    if not report.findings and (addresses := [each.address for each in report.suspects]):
        statements.append(Statement(Rank.PROBLEM, "connections to", addresses, "may fail"))
    elif not report.findings and report.inconclusive:
        advice = "see 'kubectl onenth explain --connect'"
        statements.append(Statement(Rank.UNKNOWN, "some probes failed", detail=advice))
    extent = " in what was checked" if report.not_checked else ""
    return first_line(statements, all_clear=f"no problems found{extent}")


def _family_lines(family: FamilySummary, where: str) -> Iterator[str]:
    counts = f"{pluralize(family.rules, 'rule')}, {pluralize(family.services, 'Service')}"
    yield f"{family.family}, {where}: {counts}"
    yield f"  failover: {family.failover}"
    for service, endpoints in family.ejected.items():
        yield from wrap_paragraph(f"ejected from {service}: {', '.join(endpoints)}", 2, 4)


def _finding_lines(findings: Sequence[Finding]) -> Iterator[str]:
    groups = group_by(findings, lambda finding: finding.service)
    for service, group in groups.items():
        yield ""
        yield service or "all Services"
        for finding in group:
            yield f"  {finding.heading}"
            yield from wrap_paragraph(finding.text, 4, 6)
            if finding.rule:
                yield from wrap_paragraph(f"is:        {finding.rule}", 4, 15)
            if finding.expected:
                yield from wrap_paragraph(f"should be: {finding.expected}", 4, 15)


@click.command
@output_option
@namespace_option
@click.option(
    "--connect", is_flag=True, help="Also probe a few Services and node ports, to test firewalls."
)
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=50,
    show_default=True,
    help="Maximum number of findings to show. 0 shows all.",
)
@click.option(
    "--timeout",
    type=Seconds(0.001),
    default="1m",
    show_default=True,
    help="How long to wait for the agent.",
)
@settings_options("clusterCIDR")
def verify(
    *, loaded: LoadedConfig, output: str, namespace: str, connect: bool, limit: int, timeout: float
) -> None:
    """Have the running agent audit and repair its rules.

    Also checks routes, sysctls, the agent's watches and other proxies' leftovers. Run it as root on
    the node, or in the agent's container. Exits with 0 if no problems are found, 1 if any are, even
    if they were repaired, and 2 if no agent answers, every probe of an address failed without a
    proven cause, or full-size packets are lost.

    \b
    Example: onenth verify --connect
    Example: onenth verify -n shop -o json
    """
    try:
        report = verify_node(timeout)
    except InspectionError as error:
        raise Failure(str(error), EXIT_CANNOT_INSPECT) from error
    if connect:
        with exit_on_read_error():
            add_probes(report, loaded.config, SubprocessRunner())
    report.findings = [item for item in report.findings if in_namespace(item.service, namespace)]
    report.unserved = [part for part in report.unserved if in_namespace(part.object, namespace)]
    failing = report.failing_services
    report.failing_services = [row for row in failing if in_namespace(row.service, namespace)]

    print_notes(*(f"warning: {text}" for text in report.warnings))
    status = EXIT_CANNOT_INSPECT if report.suspects else EXIT_OK
    status = EXIT_FINDINGS if report.findings else status
    result = {"ok": status == EXIT_OK, **msgspec.to_builtins(report)}
    print_result(output, result, as_text(report, limit=limit))
    sys.exit(status)
