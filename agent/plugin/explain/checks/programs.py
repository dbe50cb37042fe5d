"""Report software that handles packets outside the netfilter rules: Cilium and NFQUEUE programs.

Simulating the rules can't predict what such software does with a connection.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.check_firewalls import is_network_policy_rule
from agent.plugin.explain.checks.conclusion import Conclusion, Severity
from agent.plugin.explain.facts.isolation import is_isolated

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.plugin.explain.facts.model import Facts


def check(facts: Facts) -> Iterator[Conclusion]:
    """Yield a note if Cilium handles Services, and another if an NFQUEUE rule gets the packets.

    NFQUEUE rules that appear to enforce NetworkPolicies are ignored.
    """
    if any(trace.has_cilium for trace in facts.all_traces()):
        text = "Cilium load-balances connections from pods, bypassing these rules"
        note = "These connections get no failover and don't appear in 'kubectl onenth top'."
        yield Conclusion(text, (note,), severity=Severity.NOTE)

    # If NetworkPolicies apply, assume that any NFQUEUE rule is there to enforce them. Blocking by
    # NetworkPolicies is reported by the ``policies`` package instead.
    if is_isolated(facts):
        return
    for trace in facts.all_traces():
        for rule in trace.trace.queues:
            if not is_network_policy_rule(rule):
                text = f"a userspace program can drop connections, because {rule} queues them"
                yield Conclusion(text, severity=Severity.NOTE, queue_rule=rule)
                return
