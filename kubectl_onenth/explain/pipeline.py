"""Run ``kubectl onenth explain``: read the objects, query the nodes, check, and report.

Objects and nodes are read at different times, and pods come and go, so a change in between can look
like a failure. After any failure, we therefore pause and look again, and report what recurs.
If a rollout replaces every pod in the meantime, the report may name only the symptom. After a
larger change, such as the loss of the last endpoint, we start over once.
"""

import dataclasses
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.diagnostics.recent_failures import failures_at
from agent.text import fitting_list, truncate, unique
from kubectl_onenth.explain import probe
from kubectl_onenth.explain.checks import changes, dns, listeners, pods, probes, rules, service
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault
from kubectl_onenth.explain.compare import repeated_evidence, without_passing_differences
from kubectl_onenth.explain.evidence import Evidence
from kubectl_onenth.explain.facts import ExplainRequest, Facts
from kubectl_onenth.explain.matrix import make_judge
from kubectl_onenth.explain.read import ObjectReader
from kubectl_onenth.explain.report import ExplainReport, explain_report
from kubectl_onenth.reports.cluster_report import unchecked_nodes
from kubectl_onenth.reports.failing_services import merge_failing
from kubectl_onenth.reports.pod_names import PodNames
from kubectl_onenth.reports.responses import NoResponseCause

if TYPE_CHECKING:
    from kubectl_onenth.api.agent_runner import AgentRunner

#: Order matters. The first failure found becomes the report's headline, so checks for root causes
#: must come before checks for their symptoms. Without a failure, the same goes for notes.
CHECKS: tuple[Callable[[Facts], Iterable[Conclusion]], ...] = (
    rules.check_ignored_addresses,
    rules.check_ejections,
    rules.check_source_ranges,
    service.check,
    pods.check,
    pods.check_client,
    rules.check,
    listeners.check,
    probes.check,
    dns.check,
    rules.check_denied_internal_client,
    changes.check,
    pods.check_restarts,
    probes.remarks,
    pods.remarks,
    probes.check_unknown,
    service.remarks,
)


def explain_target(agent_runner: AgentRunner, request: ExplainRequest) -> ExplainReport:
    """Diagnose the requested target.

    Raises:
        InspectionError: The cluster can't be read, or the request can't be checked, for example
            because the client pod doesn't exist.
    """
    diagnosis = _Diagnosis(agent_runner, request)
    facts = diagnosis.run()
    if facts.evidence.is_outdated:
        facts = diagnosis.run()

    own = {
        name: failures_at(facts.destinations, r.failures)
        for name, r in facts.evidence.reports.items()
    }
    failures = merge_failing(own, PodNames(agent_runner.client.pods))
    return explain_report(facts, run_checks(facts), failures)


class _Diagnosis:
    """Alternates between the objects and the nodes, and remembers each read of the objects."""

    def __init__(self, agent_runner: AgentRunner, request: ExplainRequest) -> None:
        self._agent_runner = agent_runner
        self._reader = ObjectReader(agent_runner, request)
        self._addresses: list[str] = []  # what an ExternalName resolves to
        self._reads: list[Facts] = []

    def run(self) -> Facts:
        """Return the latest objects, with the evidence that has lasted and still applies."""
        facts = self._read()
        if facts.connect and facts.service and facts.service.external_name:
            self._addresses = probe.resolve_external_name(self._agent_runner, facts)
            self._reads.pop()  # it has no endpoints yet
            facts = self._read()
        start = len(facts.earlier)

        evidence = probe.first_round(self._agent_runner, facts)
        if evidence.differences:
            # A short-lived pod can be in the rules in both rounds, but in neither read around them.
            evidence = without_passing_differences(self._read(), evidence)
        facts = _judged(facts, evidence)
        if _needs_second_round(facts):
            second = probe.second_round(self._agent_runner, facts)
            latest = self._read()
            facts = _judged(latest, repeated_evidence(latest, facts.evidence, second))

        if changes.has_changed(*self._reads[start:]):
            evidence = Evidence(facts.evidence.responses, is_outdated=True)
            return dataclasses.replace(self._reads[-1], evidence=evidence)
        return facts

    def _read(self) -> Facts:
        facts = self._reader.read(self._addresses)
        self._reads.append(dataclasses.replace(facts, earlier=tuple(self._reads)))
        return self._reads[-1]


def _judged(facts: Facts, evidence: Evidence) -> Facts:
    """Return the facts with the evidence, and with the judge's verdicts on it."""
    judge = make_judge(dataclasses.replace(facts, evidence=evidence))
    return dataclasses.replace(facts, evidence=evidence.judged_by(judge))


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
        conclusions = [*_stopped_agents(facts), *conclusions, *probes.untested(facts, conclusions)]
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
            text = f"on {fitting_list(group.nodes)}, {group.reason}"
            yield Conclusion(text, severity=Severity.NOTE, unchecked=tuple(group.nodes))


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
