"""Check whether NetworkPolicies block clients from a Service's endpoints, and explain why.

Policies are evaluated against simulated packets that have been through the client node's rules, so
DNAT and masquerading are taken into account. For a generic client (any pod, or any external
client), the packet's source IP is only an example.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from agent.diagnostics.checks.sender import Origin
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.explain.checks.policies.any_client import AnyClientCheck
from kubectl_onenth.explain.checks.policies.denial import Denial, ip_blocks
from kubectl_onenth.explain.checks.policies.named_client import NamedClientCheck
from kubectl_onenth.explain.facts.isolation import (
    MAX_EVALUATED,
    is_isolated,
    may_deny_attempt,
    rules_for_port,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from kubectl_onenth.explain.facts.forwarded_packets import ForwardedPacket
    from kubectl_onenth.explain.facts.model import CheckedPort, Facts
    from kubectl_onenth.objects.network_policies import Policies


def check(facts: Facts) -> list[Conclusion]:
    """Report the connections that NetworkPolicies deny.

    A denied connection is downgraded from a failure to a note in two cases:

    - Test connections show that the CNI plugin doesn't enforce policies.
    - The port seems to be blocked on purpose, because the policies allow another of the checked
      Service ports. This doesn't apply to an evident mistake: a policy rule that allows the
      Service's port instead of its targetPort.
    """
    policies = facts.policies
    if policies is None or not policies.policies:
        return []

    packets = list(facts.packets())
    denials = []
    open_ports = {port.name for port in facts.ports}
    for port in facts.ports:
        for denial in _denials_at_port(facts, policies, port, packets):
            denials.append((port, denial))
            if denial.severity is Severity.FAULT:
                open_ports.discard(port.name)

    is_unenforced = _accepts_denied_connections(facts, policies)
    conclusions = []
    for port, denial in denials:
        conclusion = denial.conclusion(port.family)
        if is_unenforced:
            note = "The CNI plugin may not enforce policies: denied nodes were able to connect."
            conclusion = replace(conclusion.downgraded(), notes=(note, *conclusion.notes))
        elif open_ports and not denial.is_mistake:
            conclusion = conclusion.downgraded()
        conclusions.append(conclusion)
    return conclusions


def remarks(facts: Facts) -> Iterator[Conclusion]:
    """Report what ``check`` couldn't evaluate."""
    if facts.policies is None:
        yield Conclusion("NetworkPolicies were not checked", severity=Severity.NOTE)
    if facts.policies is None or not facts.policies.policies:
        return
    if any(len(port.endpoints) > MAX_EVALUATED for port in facts.ports):
        text = f"NetworkPolicies were checked for only {MAX_EVALUATED} endpoints per port"
        yield Conclusion(text, severity=Severity.NOTE)
    if facts.changed_ips and not any(facts.packets()) and is_isolated(facts):
        text = "NetworkPolicies were not checked, because no packet has reached a known pod"
        yield Conclusion(text, severity=Severity.INCONCLUSIVE)


def _denials_at_port(
    facts: Facts, policies: Policies, port: CheckedPort, packets: Iterable[ForwardedPacket]
) -> list[Denial]:
    """Return the distinct denials for one Service port, each listing the endpoints it affects."""
    any_client = AnyClientCheck(facts, policies, port)
    named_client = NamedClientCheck(facts, policies, port)
    denials: dict[str, Denial] = {}
    for packet in _distinct_packets(port, packets):
        is_example = packet.trace.sender.origin in {Origin.POD, Origin.OUTSIDE}
        client_check = any_client if is_example else named_client
        for denial in client_check.denials(packet):
            denials.setdefault(denial.text, denial).endpoints.append(packet.endpoint)
    return list(denials.values())


def _distinct_packets(
    port: CheckedPort, packets: Iterable[ForwardedPacket]
) -> list[ForwardedPacket]:
    """Return up to ``MAX_EVALUATED`` packets to ``port``, one per (source IP, endpoint) pair.

    When the client is "any pod", each node simulates it with a different example IP. Those packets
    are equivalent, so at most two are kept per endpoint: one masqueraded and one not.
    """
    endpoints = set(port.endpoints)
    distinct = {}
    for packet in packets:
        if packet.endpoint not in endpoints:
            continue
        sender = packet.trace.sender
        source = packet.source
        if sender.origin is Origin.POD:
            source = "any pod" if source == sender.source else "any masqueraded pod"
        distinct[packet.endpoint, source] = packet
    return list(distinct.values())[:MAX_EVALUATED]


def _accepts_denied_connections(facts: Facts, policies: Policies) -> bool:
    """Return whether there were test connections that the policies deny, and all succeeded."""
    # A program that the rules don't show may treat nodes differently from pods.
    if any(trace.depends_on_program for trace in facts.all_traces()):
        return False
    denied = []
    for attempt in facts.connections.attempts:
        rules = rules_for_port(facts, policies, attempt.endpoint)
        if attempt.endpoint_node and not ip_blocks(rules) and may_deny_attempt(facts, attempt):
            denied.append(attempt)
    return bool(denied) and all(attempt.is_accepted for attempt in denied)
