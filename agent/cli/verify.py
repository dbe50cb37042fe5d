"""``onenth verify``: check a node's Service rules, and report each problem as a *finding*."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click
import msgspec

from agent.cli.common import (
    DESIRED_STATE_SETTINGS,
    EXIT_FINDINGS,
    EXIT_OK,
    diff_option,
    namespace_option,
    output_option,
    print_notes,
    print_result,
)
from agent.cli.node_settings import resolve_node_config
from agent.cli.rule_source_options import rule_source_options
from agent.config.loader import settings_options
from agent.diagnostics.commands.verify import FamilySummary, Verification, verify_rules
from agent.text import group_by, in_namespace, pluralize, wrap_paragraph

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from agent.config.loader import LoadedConfig
    from agent.diagnostics.commands.actual_state import RuleSource
    from agent.node.findings import Finding


def as_text(report: Verification, *, limit: int = 0) -> Iterator[str]:
    """Yield the text output, wrapped to 80 columns, with up to ``limit`` findings (0 for all)."""
    if report.node:
        yield f"node {report.node}"
    for family in report.families:
        yield from _family_lines(family)
    if report.source:
        yield f"compared with {report.source}"
    for problem in report.problems:
        yield from wrap_paragraph(f"problem: {problem}", 0, 2)
    for text in report.not_checked:
        yield from wrap_paragraph(f"not checked: {text}", 0, 2)

    shown = report.findings[:limit] if limit else report.findings
    yield from _finding_lines(shown)
    if len(shown) < len(report.findings):
        yield ""
        yield f"... and {len(report.findings) - len(shown):,} more (--limit 0 shows all)"
    for item in report.diff:
        yield ""
        yield from item.lines()
    yield ""
    if report.findings:
        yield pluralize(len(report.findings), "finding")
    else:
        yield "no problems found in what was checked" if report.not_checked else "no problems found"


def _family_lines(family: FamilySummary) -> Iterator[str]:
    counts = f"{pluralize(family.rules, 'rule')}, {pluralize(family.services, 'Service port')}"
    yield f"{family.where}: {counts if family.has_proxy_rules else 'no Service proxy'}"
    if family.unused_chains:
        chains = pluralize(family.unused_chains, "chain")
        yield f"  {chains} left by removed endpoints, pending deletion"
    if family.failover:
        yield f"  failover: {family.failover}"
    for cluster_ip, endpoints in family.ejected.items():
        yield from wrap_paragraph(f"ejected from {cluster_ip}: {', '.join(endpoints)}", 2, 4)


def _finding_lines(findings: Sequence[Finding]) -> Iterator[str]:
    groups = group_by(findings, lambda finding: finding.service)
    for service, group in groups.items():
        yield ""
        yield service or "all Services"
        for finding in group:
            place = f"{finding.family.value} {finding.table} {finding.chain}".rstrip()
            if finding.number:
                place += f" rule {finding.number}"
            yield f"  {place} [{finding.kind.value}]"
            yield from wrap_paragraph(finding.text, 4, 6)
            if finding.rule:
                yield from wrap_paragraph(f"is:        {finding.rule}", 4, 15)
            if finding.expected:
                yield from wrap_paragraph(f"should be: {finding.expected}", 4, 15)


@click.command
@rule_source_options
@output_option
@namespace_option
@diff_option
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=50,
    show_default=True,
    help="Maximum number of findings to show. 0 shows all.",
)
@settings_options(*DESIRED_STATE_SETTINGS)
def verify(
    *,
    loaded: LoadedConfig,
    options: RuleSource,
    output: str,
    namespace: str,
    diff: bool,
    limit: int,
) -> None:
    """Check onenth's or kube-proxy's rules in the kernel.

    With --kubeconfig, --api-server or --manifests, the rules are also compared with the Services.
    Without --from-file, running in a pod or setting $KUBECONFIG is enough. Skipped checks are
    listed. Exits with 0 if no problems are found, 1 if any are, and 2 if the rules cannot be read.

    \b
    Example: onenth verify
    Example: onenth verify --from-file saved.txt -o json
    Example: onenth verify --config /var/lib/kube-proxy/config.conf --diff
    """
    loaded = resolve_node_config(loaded)

    # Check the rules against the ``failover`` setting only if the user set it explicitly. Checking
    # against the default would report false problems if the running agent uses another value.
    level = None if loaded.sources["failover"] == "default" else loaded.config.failover_level
    report = verify_rules(options, loaded.config, print_notes, failover=level, diff=diff)
    findings = tuple(f for f in report.findings if in_namespace(f.service, namespace))
    diffs = tuple(item for item in report.diff if in_namespace(item.change.service, namespace))
    report = msgspec.structs.replace(report, findings=findings, diff=diffs)

    print_notes(*(f"warning: {text}" for text in report.warnings))
    result = {"ok": report.ok, **msgspec.to_builtins(report)}
    print_result(output, result, as_text(report, limit=limit))
    sys.exit(EXIT_OK if report.ok else EXIT_FINDINGS)
