"""Run ``kubectl onenth explain``: collect facts, check them, and build the report.

API objects and node state are read at different times, so a change in between can look like a
failure. The run is therefore repeated if the Service changed. A run that found a failure is also
repeated if any of these changed:

- The client pod.
- A relevant NetworkPolicy, Node or agent pod.
- A node's local endpoints, if that node was dropping connections under a Local traffic policy. It
  may have been without a local endpoint only briefly.

Other endpoint changes are too frequent to repeat the run for. Instead, ``facts/changes.py``
discards the transient failures that they cause.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.cluster.objects import Key
from agent.text import abbreviate_list
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault
from kubectl_onenth.explain.checks.runner import run_checks
from kubectl_onenth.explain.collect.collector import collect_facts
from kubectl_onenth.explain.collect.snapshots import (
    changed_local_endpoints,
    changed_nodes,
    changed_policies,
    changed_services,
)
from kubectl_onenth.explain.output.explain_report import ExplainReport, explain_report

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kubectl_onenth.api.agent_runner import AgentRunner
    from kubectl_onenth.explain.facts.request import ExplainRequest
    from kubectl_onenth.objects.pod_object import PodObject

_MAX_RUNS = 3


def explain_target(agent_runner: AgentRunner, request: ExplainRequest) -> ExplainReport:
    """Diagnose the requested target. The report is inconclusive if objects change in every run.

    Raises:
        InspectionError: The cluster can't be read, or the request can't be checked, for example
            because the client pod doesn't exist.
    """
    for _ in range(_MAX_RUNS):
        facts = collect_facts(agent_runner, request)
        conclusions = run_checks(facts)

        changed = changed_services(facts)
        if has_fault(conclusions):
            changed |= changed_local_endpoints(facts)
            changed |= changed_policies(agent_runner.client, facts)
            changed |= changed_nodes(agent_runner, facts)
            changed_pod, request = _recheck_client_pod(agent_runner, facts.client.pod, request)
            changed |= changed_pod
        if not changed:
            return explain_report(facts, conclusions)
    return explain_report(facts, _mark_inconclusive(conclusions, changed))


def _recheck_client_pod(
    agent_runner: AgentRunner, pod: PodObject | None, request: ExplainRequest
) -> tuple[set[str], ExplainRequest]:
    """Fetch the client pod again to see whether it changed during the run.

    Returns the changed objects (``{"Pod namespace/name"}`` or an empty set) and the request to use
    for the next run. If the pod is gone, terminating or has no IP, it can no longer be the client,
    so the new request asks about an arbitrary pod instead.
    """
    if pod is None:
        return set(), request
    key = Key(pod.namespace, pod.name)
    current = agent_runner.client.pod(key)
    if current is None or current.metadata.deletion_timestamp or not current.ips:
        return {f"Pod {key}"}, request._replace(sender="pod", deleted_client=pod.name)
    if (current.ips, current.labels, current.spec) != (pod.ips, pod.labels, pod.spec):
        return {f"Pod {key}"}, request
    return set(), request


def _mark_inconclusive(conclusions: Iterable[Conclusion], changed: set[str]) -> list[Conclusion]:
    """Downgrade failures to notes, and prepend an inconclusive result that says what changed."""
    text = f"inconclusive because {abbreviate_list(sorted(changed))} changed during the check"
    note = f"Objects changed during all {_MAX_RUNS} attempts. Try again later."
    downgraded = [conclusion.downgraded() for conclusion in conclusions]
    return [Conclusion(text, (note,), severity=Severity.INCONCLUSIVE), *downgraded]
