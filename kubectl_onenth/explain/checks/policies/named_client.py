"""Evaluate egress and ingress NetworkPolicies for the pod, node or IP given with ``--from``.

Kubernetes leaves it to the CNI plugin whether policies apply before or after NAT, and how they
treat hostNetwork pods. A denial that hinges on either is reported as inconclusive. See
https://kubernetes.io/docs/concepts/services-networking/network-policies/
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.sender import Origin
from kubectl_onenth.explain.checks.policies.denial import (
    Denial,
    masquerade_denial,
    policies_with,
    unmatched_namespaces,
    wrong_port_denial,
)
from kubectl_onenth.explain.facts.isolation import as_party, server_party
from kubectl_onenth.objects.labels import labels_text
from kubectl_onenth.objects.network_policies import Direction, Party, Policies, PolicyRule
from kubectl_onenth.objects.service_facts import ServiceEndpoint

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from kubectl_onenth.explain.facts.forwarded_packets import ForwardedPacket
    from kubectl_onenth.explain.facts.model import CheckedPort, Facts
    from kubectl_onenth.objects.pod_object import PodObject


class NamedClientCheck:
    """Finds the NetworkPolicies that block a specific client from one Service port, and why."""

    def __init__(self, facts: Facts, policies: Policies, port: CheckedPort) -> None:
        self._facts = facts
        self._policies = policies
        self._port = port

    def denials(self, packet: ForwardedPacket) -> Iterator[Denial]:
        """Yield denials from the client's egress policies and the endpoint's ingress policies."""
        ip = self._facts.client.ips.get(self._port.family, packet.trace.sender.source)
        client = as_party(ip, self._facts.client.pod)
        denials = [*self._egress_denials(client, packet), *self._ingress_denials(client, packet)]
        if client.ip != packet.endpoint.ip:
            yield from denials
        elif not self._facts.is_dns_only:
            # A pod can always connect to itself, but this connection takes a detour through NAT.
            yield from (denial.depending_on_cni() for denial in denials)

    def _egress_denials(self, client: Party, packet: ForwardedPacket) -> Iterator[Denial]:
        # If another node does the DNAT, the packet leaves the client's node addressed to that node.
        next_hop = endpoint = packet.endpoint
        if self._facts.first_hop:
            port = packet.trace.destination.port
            next_hop = ServiceEndpoint(self._facts.target.address, port, endpoint.protocol)

        denied = [
            hop for hop in (next_hop, endpoint) if not self._allows(Direction.EGRESS, client, hop)
        ]
        if denied:
            denial = self._explain(Direction.EGRESS, client, packet._replace(endpoint=denied[0]))
            is_own_node = endpoint.ip in self._facts.nodes[packet.first_node].ips
            yield denial.depending_on_cni() if is_own_node or len(denied) == 1 else denial

    def _ingress_denials(self, client: Party, packet: ForwardedPacket) -> Iterator[Denial]:
        endpoint, pod = packet.endpoint, self._facts.client.pod
        if packet.trace.sender.origin is Origin.NODE and packet.first_node == endpoint.node:
            return  # Kubernetes always lets a node reach its own pods.

        source = client if packet.source == client.ip else Party(packet.source)
        if not self._allows(Direction.INGRESS, source, endpoint):
            denial = self._explain(Direction.INGRESS, client, packet)
            allows_pod = pod and self._allows(Direction.INGRESS, Party(client.ip, pod), endpoint)
            yield denial.depending_on_cni() if allows_pod else denial

    def _allows(self, direction: Direction, client: Party, endpoint: ServiceEndpoint) -> bool:
        server = server_party(self._facts, endpoint)
        return self._policies.allows(direction, client, server, endpoint.port, endpoint.protocol)

    def _explain(self, direction: Direction, client: Party, packet: ForwardedPacket) -> Denial:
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
            notes.append("The client has hostNetwork, so policies may not see its labels.")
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
