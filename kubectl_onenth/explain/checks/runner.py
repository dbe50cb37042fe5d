"""Run all checks of ``kubectl onenth explain`` on the collected facts, and merge the results."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.text import abbreviate_list, truncate, unique
from kubectl_onenth.explain.checks import (
    connections,
    dns,
    ejection,
    endpoint_slices,
    external_name,
    listeners,
    pods,
    policies,
    rules,
    service,
    target_ports,
)
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault
from kubectl_onenth.reports.cluster_report import unchecked_nodes
from kubectl_onenth.reports.responses import NoResponseCause

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from kubectl_onenth.explain.facts.model import Facts

#: Order matters. The first failure found becomes the report's headline, so checks for root causes
#: must come before checks for their symptoms. Without a failure, the same goes for notes.
CHECKS: tuple[Callable[[Facts], Iterable[Conclusion]], ...] = (
    service.check,
    pods.check,
    endpoint_slices.check,
    target_ports.check,
    policies.check,
    rules.check,
    listeners.check,
    connections.check,
    lambda facts: dns.check(facts, run_checks),
    external_name.check,
    ejection.check,
    policies.remarks,
    service.remarks,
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
    for group in unchecked_nodes(facts.client_responses.items()):
        if group.cause in {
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
