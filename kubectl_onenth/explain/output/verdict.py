"""Compose the *verdict*, the one-line summary at the top of ``kubectl onenth explain``.

Each problem or observation that the checks find is a *conclusion*. The most severe one determines
the verdict:

- A *fault* (a definite failure) or an inconclusive result is reported on its own.
- A *note* (anything less severe) is followed by "otherwise connections pass".
- With no conclusions, the verdict says that connections pass, and on which nodes.

The verdict says "connections pass" only if real TCP connections were made and all succeeded. In
other cases it makes the weaker claim that "the rules let connections pass".
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.text import abbreviate_list, unique
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity, has_fault
from kubectl_onenth.reports.lines import format_node_count
from kubectl_onenth.reports.responses import NoResponse

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kubectl_onenth.explain.facts.model import Facts
    from kubectl_onenth.objects.service_facts import ServiceFacts


def verdict_text(facts: Facts, conclusions: Sequence[Conclusion]) -> str:
    """Return the verdict as ``TARGET: RESULT``. ``conclusions`` must have the most severe first."""
    target = facts.target.text
    if facts.dns and facts.dns.target is not facts.target:
        target = f"{facts.dns.target.text}: an alias for {target}"

    if has_fault(conclusions):
        return f"{target}: {_first_fault(facts, conclusions)}"
    result = _result_without_fault(facts, conclusions)
    if facts.service and facts.service.is_dns_only:
        result = f"{_describe_dns_result(facts, facts.service)}; {result}"
    return f"{target}: {result}"


def checked_nodes(facts: Facts) -> list[str]:
    """Return the names of the nodes that responded when asked to trace a packet."""
    responses = facts.trace_responses()
    return unique(node for node, response in responses if not isinstance(response, NoResponse))


def _first_fault(facts: Facts, conclusions: Sequence[Conclusion]) -> str:
    """Describe the first fault. If only one of two IP families fails, start by saying which."""
    failing = {conclusion.family for conclusion in conclusions if conclusion.is_fault}
    working = {port.family for port in facts.ports} - failing
    first = conclusions[0]
    if first.family and len(failing) == 1 and working:
        return f"{working.pop().value} works, but {first.family.value} does not: {first.text}"
    return first.text


def _result_without_fault(facts: Facts, conclusions: Sequence[Conclusion]) -> str:
    """Return the part of the verdict after the target when no conclusion is a definite failure."""
    nodes = checked_nodes(facts)
    total = len(facts.traced_nodes())
    success = "connections pass" if _has_connected(facts) else "the rules let connections pass"

    if conclusions and (conclusions[0].severity is Severity.INCONCLUSIVE or not nodes):
        return conclusions[0].text
    if conclusions:
        return f"{conclusions[0].text}; otherwise {success}"
    if not nodes:
        return "no node responded" if total else "no connection was checked"
    if facts.client.pod and len(nodes) == total < len(facts.nodes):
        return f"{success} on {abbreviate_list(nodes)}"
    return f"{success} on {format_node_count(nodes, total)}"


def _has_connected(facts: Facts) -> bool:
    """Return whether TCP connections were attempted and all of them were accepted.

    UDP results are ignored because they show only that a socket is open.
    """
    attempts = facts.connections.attempts
    results = [attempt.is_accepted for attempt in attempts if attempt.endpoint.protocol == "tcp"]
    return bool(results) and all(results)


def _describe_dns_result(facts: Facts, service: ServiceFacts) -> str:
    """Describe where DNS sends the clients of a headless or ExternalName Service."""
    ips = facts.snapshots[-1].endpoint_states
    addresses = abbreviate_list(list(ips))
    if service.is_headless:
        return f"headless, so clients connect directly to {addresses}"
    return f"an alias for {service.external_name} ({addresses or 'not resolved'})"
