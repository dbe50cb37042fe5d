"""Explain why NetworkPolicies deny a specific client, by looking for rules that almost match."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.sender import Origin
from agent.plugin.explain.checks.policies.denial import (
    Denial,
    masquerade_denial,
    policies_with,
    unmatched_namespaces,
    wrong_port_denial,
)
from agent.plugin.explain.facts.isolation import server_party
from agent.plugin.objects.labels import labels_text
from agent.plugin.objects.network_policies import Direction, Party, Policies, PolicyRule

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from agent.plugin.explain.facts.forwarded_packets import ForwardedPacket
    from agent.plugin.explain.facts.model import CheckedPort, Facts
    from agent.plugin.objects.pod_object import PodObject


class DenialExplainer:
    """Explains denied connections to one Service port, with hints about which policy to fix."""

    def __init__(self, facts: Facts, policies: Policies, port: CheckedPort) -> None:
        self._facts = facts
        self._policies = policies
        self._port = port

    def explain(self, direction: Direction, client: Party, packet: ForwardedPacket) -> Denial:
        """Describe why a packet is denied, with the likely mistake if a rule almost matches.

        The caller must already have established that the packet is denied in ``direction``.
        ``client`` is the original sender, before any masquerading.
        """
        endpoint = packet.endpoint
        server = server_party(self._facts, endpoint)
        isolated, peer = (server, client) if direction is Direction.INGRESS else (client, server)
        policies = self._policies.isolating(isolated, direction)
        rules = self._policies.rules(isolated, direction)
        rules_with_peer = [rule for rule in rules if self._policies.has_peer(rule, peer)]
        rules_with_port = [
            rule for rule in rules if rule.has_port(server, endpoint.port, endpoint.protocol)
        ]

        # If a rule allows both the client and the port, the packet can only have been denied
        # because masquerading changed its source IP.
        allowing_rules = [rule for rule in rules_with_peer if rule in rules_with_port]
        if allowing_rules:
            is_external = self._facts.client.is_external and packet.trace.destination.is_external
            return masquerade_denial(
                policies_with(allowing_rules, policies), is_external=is_external
            )
        if mistake := wrong_port_denial(policies, direction, rules_with_peer, self._port, endpoint):
            return mistake

        notes = list(self._selector_notes(rules_with_port, peer.pod))
        if direction is Direction.EGRESS:
            notes += self._service_address_notes(rules, packet)
        elif self._facts.client.pod and self._facts.client.pod.spec.host_network:
            notes.append("The client has hostNetwork, so policies see its node and not its labels.")
        name = _client_name(client, packet)
        cause = f"denies {direction.value.lower()} from {name} to {endpoint.port_text}"
        return Denial(policies, direction, cause, notes)

    def _selector_notes(self, rules: Sequence[PolicyRule], pod: PodObject | None) -> Iterator[str]:
        """Yield notes on why the rules' selectors don't match ``pod`` (None for a non-pod peer)."""
        if pod is None:
            yield from unmatched_namespaces(self._policies, rules)
            return
        namespace_labels = self._policies.namespaces.get(pod.namespace, {})
        yield (
            f"Pod {pod.name} has {labels_text(pod.labels) or 'no labels'}, and its namespace"
            f" {pod.namespace} has {labels_text(namespace_labels) or 'no labels'}."
        )
        yield from unmatched_namespaces(self._policies, rules)
        for rule in rules:
            yield from _partial_matches(rule, pod, namespace_labels)

    def _service_address_notes(
        self, rules: Sequence[PolicyRule], packet: ForwardedPacket
    ) -> Iterator[str]:
        """Point out ipBlocks that cover the Service IP but not the endpoint IP it is DNATed to."""
        service, spec, family, _ = self._port
        address = packet.trace.destination.address
        addresses = {destination.address for destination in service.destinations(spec, family)}
        if not address or address not in addresses:
            return
        for rule in rules:
            has_endpoint = any(block.contains(packet.endpoint.ip) for block in rule.ip_blocks)
            if not has_endpoint and any(block.contains(address) for block in rule.ip_blocks):
                yield (
                    f"{rule.policy} allows {address}, but policies see the address of the endpoint."
                )


def _partial_matches(
    rule: PolicyRule, pod: PodObject, namespace_labels: Mapping[str, str]
) -> Iterator[str]:
    """Yield a note for each peer that matches the pod's labels or its namespace, but not both."""
    both = (
        f"One entry of {rule.policy} has a namespaceSelector and a podSelector, so both must match."
    )
    for peer in rule.peers:
        if peer.pod_selector is None:
            continue
        has_labels = peer.pod_selector.matches(pod.labels)
        if peer.namespace_selector is None:
            if has_labels:
                yield f"A podSelector alone, as in {rule.policy}, selects only its own namespace."
        elif not (str(peer.pod_selector) and str(peer.namespace_selector)):
            continue  # An empty selector matches everything, so matching it isn't a near miss.
        elif has_labels:
            yield f"{both} This pod matches only the podSelector."
        elif peer.namespace_selector.matches(namespace_labels):
            yield f"{both} This pod matches only the namespaceSelector."


def _client_name(client: Party, packet: ForwardedPacket) -> str:
    if client.pod:
        return f"pod {client.pod.name}"
    if packet.trace.sender.origin is Origin.NODE:
        return "nodes"
    return client.ip
