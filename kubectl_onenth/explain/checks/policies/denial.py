"""The ``Denial`` type, and helpers shared by the NetworkPolicy checks for all kinds of clients."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from agent.text import abbreviate_list
from kubectl_onenth.explain.checks.conclusion import Conclusion, Severity
from kubectl_onenth.objects.network_policies import (
    Direction,
    IpBlock,
    NetworkPolicy,
    Policies,
    PolicyRule,
)
from kubectl_onenth.reports.lines import MAX_ITEMS, endpoint_list

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.state.model import Family
    from kubectl_onenth.explain.facts.model import CheckedPort
    from kubectl_onenth.objects.service_facts import ServiceEndpoint


@dataclasses.dataclass
class Denial:
    """An explanation of why NetworkPolicies block, or may block, a connection.

    Attributes:
        cause: Completes the sentence "NetworkPolicy NAME ...", as in "allows no external client".
        severity: INCONCLUSIVE if the outcome depends on the CNI plugin, and NOTE if the restriction
            is probably deliberate.
        is_mistake: Whether a rule seems to allow the Service's port where the targetPort was meant.
        endpoints: The affected endpoints, which the caller fills in.
    """

    policies: Sequence[NetworkPolicy]
    direction: Direction
    cause: str
    notes: Sequence[str] = ()
    severity: Severity = Severity.FAULT
    is_mistake: bool = False
    endpoints: list[ServiceEndpoint] = dataclasses.field(default_factory=list)

    @property
    def text(self) -> str:
        """A one-line summary, such as "NetworkPolicy shop/web allows no external client"."""
        names = [policy.name for policy in self.policies]
        text = f"NetworkPolicy {abbreviate_list(names)} {self.cause}"
        is_inconclusive = self.severity is Severity.INCONCLUSIVE
        return f"the result depends on the CNI plugin: {text}" if is_inconclusive else text

    def depending_on_cni(self) -> Denial:
        """Return a copy marked INCONCLUSIVE, for a denial that only some CNI plugins enforce."""
        return dataclasses.replace(self, severity=Severity.INCONCLUSIVE)

    def conclusion(self, family: Family | None) -> Conclusion:
        """Convert to a Conclusion for the report, adding notes on what the policies do allow.

        ``family`` is the affected IP family, or None for both.
        """
        notes = [self._allowed_by(policy) for policy in self.policies[:MAX_ITEMS]]
        if self.endpoints:
            notes.append(f"This affects {endpoint_list(self.endpoints)}.")
        return Conclusion(self.text, (*notes, *self.notes), self.severity, family)

    def _allowed_by(self, policy: NetworkPolicy) -> str:
        rules = "; ".join(map(str, policy.rules(self.direction)))
        if not rules:
            return f"{policy.name} allows no {self.direction.value.lower()}."
        if self.direction is Direction.INGRESS:
            return f"{policy.name} allows ingress from {rules}."
        return f"{policy.name} allows egress to {rules}."


def wrong_port_denial(
    policies: Sequence[NetworkPolicy],
    direction: Direction,
    rules: Sequence[PolicyRule],
    port: CheckedPort,
    endpoint: ServiceEndpoint,
) -> Denial | None:
    """Detect a rule that was probably meant to allow the endpoint's port, and suggest a fix.

    Two mistakes are recognized: allowing the Service's port instead of its targetPort, and allowing
    the right port number with the wrong protocol. Returns None if no rule has either.
    """
    remedy = [f"Allow {endpoint.port_text} in the policy."]
    target_ports = {spec.target for spec in port.service.port_specs}
    service_ports = {port.spec.port, port.spec.name} - target_ports
    for rule in rules:
        owners = policies_with([rule], policies)
        for allowed in rule.ports:
            if allowed.protocol == port.spec.protocol and allowed.port in service_ports:
                cause = (
                    f"allows the Service's port {allowed.port}, but policies see the port of the"
                    f" {'pod' if endpoint.pod else 'endpoint'}"
                )
                # An egress rule such as "port 443 to anywhere" may match the Service's port by
                # coincidence, so don't flag such a rule as a mistake.
                is_mistake = direction is Direction.INGRESS or not rule.has_all(port.family)
                return Denial(owners, direction, cause, remedy, is_mistake=is_mistake)
            if allowed.port == endpoint.port:
                cause = f"allows {allowed}, but not {endpoint.port_text}"
                return Denial(owners, direction, cause, remedy)
    return None


def masquerade_denial(policies: Sequence[NetworkPolicy], *, is_external: bool) -> Denial:
    """Return the denial for a client whose source IP is hidden from the policies by masquerading.

    Set ``is_external`` if an external client is connecting to a node port, load balancer IP or
    external IP. Only then is ``externalTrafficPolicy: Local`` suggested as a fix.
    """
    cause = "sees a node's IP instead of the client's, because that node masquerades"
    notes = []
    if is_external:
        notes.append("With externalTrafficPolicy Local, the client's source IP is preserved.")
    return Denial(policies, Direction.INGRESS, cause, notes)


def unmatched_namespaces(policies: Policies, rules: Iterable[PolicyRule]) -> Iterator[str]:
    """Yield a note for each namespaceSelector that selects no namespace."""
    for rule in rules:
        for peer in rule.peers:
            selector = peer.namespace_selector
            if selector and not any(map(selector.matches, policies.namespaces.values())):
                yield f"No namespace has the labels {selector}, which {rule.policy} requires."


def policies_with(
    rules: Iterable[PolicyRule], policies: Iterable[NetworkPolicy]
) -> list[NetworkPolicy]:
    """Filter ``policies`` down to those that contain at least one of ``rules``."""
    names = {rule.policy for rule in rules}
    return [policy for policy in policies if policy.name in names]


def ip_blocks(rules: Iterable[PolicyRule]) -> list[IpBlock]:
    """Return the ``ipBlock`` peers of all the given rules as one flat list."""
    blocks = []
    for rule in rules:
        blocks += rule.ip_blocks
    return blocks
