"""Run ``kubectl onenth explain``: read the objects, query the nodes, check, and report.

Objects and nodes are read at different times, and pods come and go, so a change in between can look
like a failure. After any failure, we therefore pause and look again, and report what recurs.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.text import abbreviate_list, truncate, unique
from kubectl_onenth.explain import probe
from kubectl_onenth.explain.checks import dns, listeners, pods, probes, rules, service
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault
from kubectl_onenth.explain.compare import lasting_differences, repeated_evidence
from kubectl_onenth.explain.matrix import make_judge
from kubectl_onenth.explain.read import ObjectReader
from kubectl_onenth.explain.report import ExplainReport, explain_report
from kubectl_onenth.reports.cluster_report import unchecked_nodes
from kubectl_onenth.reports.responses import NoResponseCause

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.explain.evidence import Evidence
    from kubectl_onenth.explain.facts import ExplainRequest, Facts

#: Order matters. The first failure found becomes the report's headline, so checks for root causes
#: must come before checks for their symptoms. Without a failure, the same goes for notes.
CHECKS: tuple[Callable[[Facts], Iterable[Conclusion]], ...] = (
    rules.check_ignored_addresses,
    service.check,
    pods.check,
    rules.check,
    listeners.check,
    probes.check,
    dns.check,
    rules.remarks,
    probes.remarks,
    service.remarks,
)


def explain_target(agent_runner: AgentRunner, request: ExplainRequest) -> ExplainReport:
    """Diagnose the requested target.

    Raises:
        InspectionError: The cluster can't be read, or the request can't be checked, for example
            because the client pod doesn't exist.
    """
    reader = ObjectReader(agent_runner, request)
    facts = reader.read()
    addresses: list[str] = []
    if request.connect and facts.service and facts.service.external_name:
        addresses = probe.resolve_external_name(agent_runner, facts)
        facts = reader.read(addresses)

    reads = [facts]
    first = probe.first_round(agent_runner, facts)
    if first.differences:
        # A short-lived pod can be in the rules in both rounds, but in neither read around them.
        reads.append(reader.read(addresses))
        differences = lasting_differences(reads[-1], first.reports, first)
        first = dataclasses.replace(first, differences=differences)
    facts = dataclasses.replace(facts, evidence=first)
    first = dataclasses.replace(first, cells=make_judge(facts, reads).cells(first.probes, ()))
    facts = dataclasses.replace(facts, evidence=first)

    if _needs_second_round(facts):
        second = probe.second_round(agent_runner, facts)
        facts = _after_both_rounds(reader.read(addresses), reads, first, second)
    return explain_report(facts, run_checks(facts))


def _after_both_rounds(
    facts: Facts, earlier: Sequence[Facts], first: Evidence, second: Evidence
) -> Facts:
    """Add the lasting evidence to the ``facts`` that were read last."""
    evidence = repeated_evidence(facts, first, second)
    judge = make_judge(dataclasses.replace(facts, evidence=evidence), earlier)
    cells = judge.cells(first.probes, second.probes)
    attempts = [each for each in evidence.attempts if judge.stands(each.connection, cells)]
    evidence = dataclasses.replace(evidence, cells=cells, attempts=attempts)
    has_recovered = first.has_failures and not evidence.has_failures
    evidence = dataclasses.replace(evidence, had_transient_failure=has_recovered)
    return dataclasses.replace(facts, evidence=evidence)


def _needs_second_round(facts: Facts) -> bool:
    evidence = facts.evidence
    return bool(
        evidence.differences
        or evidence.failed_attempts
        or probe.cells_to_repeat(facts)
        or not all(query.dns for query in evidence.answers)
        or has_fault(run_checks(facts))
    )


def run_checks(facts: Facts) -> list[Conclusion]:
    """Return the conclusions of all checks, deduplicated and with the most severe first."""
    conclusions = [conclusion for check in CHECKS for conclusion in check(facts)]
    if not has_fault(conclusions):
        conclusions = [*_stopped_agents(facts), *conclusions]
    conclusions.sort(key=lambda conclusion: list(Severity).index(conclusion.severity))
    return _merge_duplicates(conclusions)


def _stopped_agents(facts: Facts) -> Iterator[Conclusion]:
    """Yield notes about nodes that we couldn't check because they have no running onenth agent.

    This covers only the nodes where the connections being diagnosed start or enter the cluster. A
    missing agent isn't necessarily a failure, as leftover rules or another proxy may still handle
    traffic.
    """
    responses = facts.evidence.responses
    for group in unchecked_nodes((n.name, responses.get(n.name)) for n in facts.client_nodes):
        if group.cause in {
            NoResponseCause.KUBE_PROXY,
            NoResponseCause.NO_AGENT,
            NoResponseCause.NOT_RUNNING,
            NoResponseCause.UNSUPPORTED,
        }:
            yield Conclusion(
                f"on {abbreviate_list(group.nodes)}, {group.reason}", severity=Severity.NOTE
            )


def _merge_duplicates(conclusions: Iterable[Conclusion]) -> list[Conclusion]:
    """Merge conclusions that have the same text, and truncate long messages.

    A conclusion reached for both IP families gets ``family=None``.
    """
    by_text: dict[str, Conclusion] = {}
    for conclusion in conclusions:
        text = conclusion.text
        if text not in by_text:
            notes = tuple(map(truncate, unique(conclusion.notes)))
            by_text[text] = replace(conclusion, text=truncate(text, keep_end=True), notes=notes)
        elif by_text[text].family is not conclusion.family:
            by_text[text] = replace(by_text[text], family=None)
    return list(by_text.values())
