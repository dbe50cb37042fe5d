"""Work out which NetworkPolicies apply to a client and to the endpoints it connects to."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.state.model import Family
from kubectl_onenth.objects.network_policies import (
    Direction,
    NetworkPolicy,
    Party,
    Policies,
    PolicyRule,
)

if TYPE_CHECKING:
    from kubectl_onenth.explain.facts.attempts import Attempt
    from kubectl_onenth.explain.facts.model import Facts
    from kubectl_onenth.objects.pod_object import PodObject
    from kubectl_onenth.objects.service_facts import ServiceEndpoint

#: Maximum number of connections per Service port to evaluate against the policies. This limits the
#: work that a tenant can cause by creating a huge Service.
MAX_EVALUATED = 200


def as_party(ip: str, pod: PodObject | None) -> Party:
    """Return one end of a connection in the form that NetworkPolicies are evaluated against.

    A hostNetwork pod is indistinguishable from its node, so it is represented by its IP alone.
    """
    if pod is None or pod.spec.host_network:
        return Party(ip)
    return Party(ip, pod)


def server_party(facts: Facts, endpoint: ServiceEndpoint) -> Party:
    """Return the server end of a connection to ``endpoint``, looking up the endpoint's pod."""
    return as_party(endpoint.ip, facts.pods.of_endpoint(endpoint))


def applicable_policies(facts: Facts, policies: Policies | None) -> list[NetworkPolicy]:
    """Return the policies that restrict the client's egress or an endpoint's ingress, deduplicated.

    The list is empty if ``policies`` is None, which means that they couldn't be read.
    """
    if policies is None:
        return []
    applying = policies.isolating(Party("", facts.client.pod), Direction.EGRESS)
    for endpoint in facts.endpoints(MAX_EVALUATED):
        applying += policies.isolating(server_party(facts, endpoint), Direction.INGRESS)
    return list({policy.name: policy for policy in applying}.values())


def is_isolated(facts: Facts) -> bool:
    """Return whether any known policy restricts the client's egress or an endpoint's ingress."""
    return bool(applicable_policies(facts, facts.policies))


def rules_for_port(facts: Facts, policies: Policies, endpoint: ServiceEndpoint) -> list[PolicyRule]:
    """Return the ingress rules that cover the endpoint's port, whichever clients they allow.

    If no policy restricts the endpoint's ingress, the result is a single allow-all rule.
    """
    server = server_party(facts, endpoint)
    rules = policies.rules(server, Direction.INGRESS)
    return [rule for rule in rules if rule.has_port(server, endpoint.port, endpoint.protocol)]


def may_deny_attempt(facts: Facts, attempt: Attempt) -> bool:
    """Return whether a known policy might have blocked a test connection from a node.

    We don't know which source IP the node used, since it may be that of a tunnel interface. So any
    policy that doesn't allow all clients might have blocked it. The exception is a connection from
    the pod's own node, which Kubernetes always allows.
    """
    if facts.policies is None or attempt.is_from_own_node:
        return False
    return _limits_clients(facts, facts.policies, attempt.endpoint)


def may_deny_nodes(facts: Facts) -> bool:
    """Return whether a policy might block connections from nodes to any of the endpoints.

    Returns True if the policies couldn't be read.
    """
    if facts.policies is None:
        return True
    endpoints = facts.endpoints(MAX_EVALUATED)
    return any(_limits_clients(facts, facts.policies, endpoint) for endpoint in endpoints)


def _limits_clients(facts: Facts, policies: Policies, endpoint: ServiceEndpoint) -> bool:
    family = Family.of(endpoint.ip)
    return not any(rule.has_all(family) for rule in rules_for_port(facts, policies, endpoint))
