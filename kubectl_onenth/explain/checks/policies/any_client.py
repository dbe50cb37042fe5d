"""Evaluate ingress NetworkPolicies for a generic client: any pod, or any external client.

This applies when ``kubectl onenth explain`` isn't given a specific client with ``--from``.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from agent.diagnostics.checks.sender import Origin
from agent.text import abbreviate_list, unique
from kubectl_onenth.explain.checks.conclusion import Severity
from kubectl_onenth.explain.checks.policies.denial import (
    Denial,
    ip_blocks,
    masquerade_denial,
    policies_with,
    unmatched_namespaces,
    wrong_port_denial,
)
from kubectl_onenth.explain.facts.isolation import rules_for_port, server_party
from kubectl_onenth.objects.network_policies import (
    Direction,
    NetworkPolicy,
    Party,
    Policies,
    PolicyRule,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from kubectl_onenth.explain.facts.forwarded_packets import ForwardedPacket
    from kubectl_onenth.explain.facts.model import CheckedPort, Facts


class AnyClientCheck:
    """Finds out how NetworkPolicies restrict access to one Service port.

    Allowing only certain clients is usually deliberate, so it is generally reported as a note
    rather than as a failure.
    """

    def __init__(self, facts: Facts, policies: Policies, port: CheckedPort) -> None:
        self._facts = facts
        self._policies = policies
        self._port = port
        self._has_client_by_rule: dict[str, bool] = {}

    def denials(self, packet: ForwardedPacket) -> Iterator[Denial]:
        """Yield the restriction on ingress to the packet's endpoint, if there is one.

        The packet is simulated, and its sender represents all pods or all external clients.
        """
        endpoint = packet.endpoint
        server = server_party(self._facts, endpoint)
        policies = self._policies.isolating(server, Direction.INGRESS)
        rules = rules_for_port(self._facts, self._policies, endpoint)
        if any(rule.has_all(self._port.family) for rule in rules):
            return

        if not rules:
            all_rules = self._policies.rules(server, Direction.INGRESS)
            mistake = wrong_port_denial(
                policies, Direction.INGRESS, all_rules, self._port, endpoint
            )
            cause = f"allows no client on {endpoint.port_text}"
            yield mistake or Denial(policies, Direction.INGRESS, cause)
        elif packet.trace.sender.origin is Origin.POD:
            policies = policies_with(rules, policies)
            if packet.source != packet.trace.sender.source and not ip_blocks(rules):
                yield masquerade_denial(policies, is_external=False).depending_on_cni()
            else:
                yield self._restriction_for_pods(policies, rules)
        elif not any(self._policies.has_peer(rule, Party(packet.source)) for rule in rules):
            yield self._restriction_for_external_clients(
                policies_with(rules, policies), rules, packet
            )

    def _restriction_for_pods(
        self, policies: Sequence[NetworkPolicy], rules: Sequence[PolicyRule]
    ) -> Denial:
        """Describe which clients the rules allow.

        The result is a note, never a failure. Even if no allowed pod is running now, one may be
        started later.
        """
        peers = []
        for rule in rules:
            peers += [peer.text(rule.namespace) for peer in rule.peers]
        verb = "allows" if len(policies) == 1 else "together allow"
        cause = f"{verb} only {abbreviate_list(unique(peers))}"
        if not ip_blocks(rules) and not any(map(self._has_running_client, rules)):
            cause += ", and no such pod is running"
        notes = [*unmatched_namespaces(self._policies, rules), "--from pod/NAME checks one client."]
        return Denial(policies, Direction.INGRESS, cause, notes, severity=Severity.NOTE)

    def _has_running_client(self, rule: PolicyRule) -> bool:
        """Return whether a rule allows any running pod. Cached, as endpoints often share rules."""
        key = str(rule)
        if key not in self._has_client_by_rule:
            pods = self._facts.pods.running()
            self._has_client_by_rule[key] = any(self._policies.has_peer(rule, pod) for pod in pods)
        return self._has_client_by_rule[key]

    def _restriction_for_external_clients(
        self,
        policies: Sequence[NetworkPolicy],
        rules: Sequence[PolicyRule],
        packet: ForwardedPacket,
    ) -> Denial:
        """Explain why the rules don't allow a packet from outside the cluster.

        Blocking external clients may be deliberate, so by default it is reported as a note. It
        becomes a failure in two cases:

        - The query suggests that the user expects external access (it names an external client, or
          targets an IP or node port), but the rules block all external clients or masquerading
          hides the client's IP.
        - The rules have ipBlocks that are evidently meant to admit external clients, but
          masquerading hides those clients' IPs.
        """
        is_external_query = self._facts.client.is_external or not self._facts.target.service
        severity = Severity.FAULT if is_external_query else Severity.NOTE
        blocks = [block for block in ip_blocks(rules) if block.family is self._port.family]
        if not blocks:
            cause = "allows no external client"
            return Denial(policies, Direction.INGRESS, cause, severity=severity)

        policies = policies_with([rule for rule in rules if rule.ip_blocks], policies)
        if packet.source == packet.trace.sender.source:
            cause = "allows only some external clients"
            return Denial(policies, Direction.INGRESS, cause, severity=Severity.NOTE)

        # The packet was masqueraded, so the ipBlocks are matched against a node's IP.
        denial = masquerade_denial(policies, is_external=packet.trace.destination.is_external)
        if all(block.contains(packet.endpoint.ip) for block in blocks):
            # Every ipBlock contains the endpoint's IP, which is a pod IP. The blocks may therefore
            # be meant to admit pods rather than external clients.
            return dataclasses.replace(denial, notes=(), severity=severity)
        has_only_blocks = all(len(rule.ip_blocks) == len(rule.peers) for rule in rules)
        if not (has_only_blocks or self._port.service.has_source_ranges):
            denial.severity = severity
        return denial
