"""Evaluate egress and ingress NetworkPolicies for the pod, node or IP given with ``--from``.

Ingress policies see the source IP that a packet arrives with, so a masqueraded client looks like a
node. Kubernetes doesn't define whether a CNI plugin applies policies before or after NAT:
https://kubernetes.io/docs/concepts/services-networking/network-policies/#behavior-of-to-and-from-selectors

Where CNI plugins differ, we evaluate each address that a policy might see. If the results disagree,
the denial is reported as inconclusive, with a note on how the plugins differ.

The packets here are simulated. ``packet.first_node`` is the node that picks the endpoint and DNATs
the packet, usually the client's own node. But if a pod on node A connects to a node port on node B,
``packet.first_node`` is B, and ``facts.first_hop`` describes how the packet leaves A.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.sender import Origin
from agent.plugin.explain.checks.policies.denial import SAME_NODE_CAVEAT, Denial, policies_with
from agent.plugin.explain.checks.policies.denial_explainer import DenialExplainer
from agent.plugin.explain.facts.isolation import as_party, rules_for_port, server_party
from agent.plugin.objects.network_policies import Direction, Party, PolicyRule
from agent.plugin.objects.pod_object import ips_by_family
from agent.plugin.objects.service_facts import ServiceEndpoint
from agent.state.addresses import EXAMPLE_EXTERNAL_IPS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from agent.plugin.explain.facts.forwarded_packets import ForwardedPacket

_HAIRPIN_DIFFERENCE = (
    "The node masquerades a connection that returns to its pod. The CNI plugin may see the pod or"
    " an address of the node as its source, or let it pass unchecked."
)
_NODE_PORT_DIFFERENCE = (
    "Most CNI plugins see the node port as the destination. Those with their own proxy see the"
    " endpoint."
)
_MASQUERADE_DIFFERENCE = (
    "No rule masquerades the pod on its way to another node, but many CNI plugins do so with eBPF."
)
_SECOND_MASQUERADE_DIFFERENCE = (
    "The endpoint's node also masquerades. Most CNI plugins apply policies before that. The"
    " others see the endpoint's own node, which is always allowed."
)
_TUNNEL_DIFFERENCE = (
    "The source is either the node's own IP or, through a tunnel, an IP in the pod CIDR."
)


class NamedClientCheck(DenialExplainer):
    """Finds the NetworkPolicies that block a specific client from one Service port."""

    def denials(self, packet: ForwardedPacket) -> Iterator[Denial]:
        """Yield denials from the client's egress policies and the endpoint's ingress policies."""
        ip = self._facts.client.ips.get(self._port.family, packet.trace.sender.source)
        client = as_party(ip, self._facts.client.pod)
        if client.ip != packet.endpoint.ip or self._facts.first_hop:
            yield from self._egress_denials(client, packet)
            yield from self._ingress_denials(client, packet)
        elif not self._facts.is_dns_only:
            yield from self._hairpin_denials(client, packet)

    def _hairpin_denials(self, client: Party, packet: ForwardedPacket) -> Iterator[Denial]:
        """Yield possible denials for a pod that the Service load-balances back to itself."""
        endpoint = packet.endpoint
        node = self._node_party(packet.first_node)
        peers_by_direction = {Direction.EGRESS: [client], Direction.INGRESS: [client, node]}
        for direction, peers in peers_by_direction.items():
            rules = self._policies.rules(client, direction)
            rules = [
                rule for rule in rules if rule.has_port(client, endpoint.port, endpoint.protocol)
            ]
            if all(self._has_peer(rules, peer) for peer in peers):
                continue
            cause = f"may deny pod {endpoint.name} when the Service sends it back to itself"
            denial = Denial(self._policies.isolating(client, direction), direction, cause)
            yield denial.depending_on_cni(_HAIRPIN_DIFFERENCE)

    def _egress_denials(self, client: Party, packet: ForwardedPacket) -> Iterator[Denial]:
        endpoint = packet.endpoint
        allows_endpoint = self._allows(Direction.EGRESS, client, endpoint)
        if self._facts.first_hop:
            yield from self._node_port_denials(client, packet, allows_endpoint=allows_endpoint)
        elif not allows_endpoint:
            denial = self.explain(Direction.EGRESS, client, packet)
            if endpoint.ip in self._facts.nodes[packet.first_node].ips:
                denial = denial.depending_on_cni(SAME_NODE_CAVEAT)
            yield denial

    def _node_port_denials(
        self, client: Party, packet: ForwardedPacket, *, allows_endpoint: bool
    ) -> Iterator[Denial]:
        """Yield the egress denial, if any, for a pod that connects to another node's node port.

        Depending on the CNI plugin, the policy sees either the node port or the endpoint.
        """
        destination = packet.trace.destination
        node_port = ServiceEndpoint(
            self._facts.target.address, destination.port, destination.protocol
        )
        if not self._allows(Direction.EGRESS, client, node_port):
            policies = self._policies.isolating(client, Direction.EGRESS)
            denial = Denial(policies, Direction.EGRESS, f"denies egress to {node_port.probe}")
            yield denial.depending_on_cni(_NODE_PORT_DIFFERENCE) if allows_endpoint else denial
        elif not allows_endpoint:
            denial = self.explain(Direction.EGRESS, client, packet)
            yield denial.depending_on_cni(_NODE_PORT_DIFFERENCE)

    def _ingress_denials(self, client: Party, packet: ForwardedPacket) -> Iterator[Denial]:
        endpoint = packet.endpoint
        is_from_node = packet.trace.sender.origin is Origin.NODE
        if is_from_node and packet.first_node == endpoint.node:
            return  # Every CNI plugin lets a node reach its own pods.
        if is_from_node or packet.source != client.ip:
            yield from self._node_denials(client, packet)
        elif not self._allows(Direction.INGRESS, client, endpoint):
            yield self.explain(Direction.INGRESS, client, packet)
        elif self._facts.first_hop:
            node = self._node_party(self._facts.first_hop.node)
            if not self._allows(Direction.INGRESS, node, endpoint):
                denial = self._ingress_denial(endpoint, "does not allow the client's node")
                yield denial.depending_on_cni(_MASQUERADE_DIFFERENCE)

    def _node_denials(self, client: Party, packet: ForwardedPacket) -> Iterator[Denial]:
        """Yield the ingress denial, if any, for a packet sent or masqueraded by another node."""
        endpoint = packet.endpoint
        rules = rules_for_port(self._facts, self._policies, endpoint)
        allows_node = self._has_peer(rules, Party(packet.source))
        if packet.first_node == endpoint.node:
            if not allows_node:
                yield self._denial_at_own_node_port(client, packet)
            return

        # On an overlay network, the source may be the node's tunnel IP instead. We don't know the
        # tunnel IP, so use the endpoint's IP as a stand-in: both come from the cluster's pod CIDR.
        allows_tunnel = self._has_peer(rules, Party(endpoint.ip))
        if allows_node != allows_tunnel:
            cause = "sees a node as the client, and may not allow its address"
            yield self._ingress_denial(endpoint, cause).depending_on_cni(_TUNNEL_DIFFERENCE)
        elif not allows_node:
            yield self.explain(Direction.INGRESS, client, packet)

    def _denial_at_own_node_port(self, client: Party, packet: ForwardedPacket) -> Denial:
        """Explain an ingress denial for a pod that connects to a node port on the endpoint's node.

        The client pod's node masqueraded the packet, so the policies don't see the pod's IP.
        """
        denial = self.explain(Direction.INGRESS, client, packet)
        if packet.is_masqueraded and self._allows(Direction.INGRESS, client, packet.endpoint):
            return denial.depending_on_cni(_SECOND_MASQUERADE_DIFFERENCE)
        return denial

    def _ingress_denial(self, endpoint: ServiceEndpoint, cause: str) -> Denial:
        """Return a denial attributed to the policies that have a rule for the endpoint's port.

        If there are none, it is attributed to all ingress policies that select the endpoint.
        """
        policies = self._policies.isolating(server_party(self._facts, endpoint), Direction.INGRESS)
        rules = rules_for_port(self._facts, self._policies, endpoint)
        return Denial(policies_with(rules, policies) or policies, Direction.INGRESS, cause)

    def _allows(self, direction: Direction, client: Party, endpoint: ServiceEndpoint) -> bool:
        server = server_party(self._facts, endpoint)
        return self._policies.allows(direction, client, server, endpoint.port, endpoint.protocol)

    def _has_peer(self, rules: Iterable[PolicyRule], peer: Party) -> bool:
        return any(self._policies.has_peer(rule, peer) for rule in rules)

    def _node_party(self, name: str) -> Party:
        """Return the named node as a peer to match policy rules against.

        If its IP is unknown, a placeholder external IP is used, which in practice matches only
        rules that allow all addresses.
        """
        family = self._port.family
        return Party(
            ips_by_family(self._facts.nodes[name].ips).get(family, EXAMPLE_EXTERNAL_IPS[family])
        )
