"""Evaluate NetworkPolicies as ``networking.k8s.io/v1`` defines them.

Source: https://kubernetes.io/docs/concepts/services-networking/network-policies/

Where that page leaves the behavior up to the CNI plugin, this module assumes the most common one:
policies see the endpoint's IP and port (after DNAT), ``ipBlock`` also matches pod IPs, and a
hostNetwork pod is treated as its node.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.cluster.objects import Meta, Struct
from agent.state.addresses import contains, parse_cidr
from kubectl_onenth.objects.labels import labels_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from agent.state.model import Family
    from kubectl_onenth.objects.pod_object import PodObject


class Direction(enum.Enum):
    """A traffic direction, spelled as in ``spec.policyTypes``."""

    INGRESS = "Ingress"
    EGRESS = "Egress"


class Party(NamedTuple):
    """One end of a connection. ``pod`` is None if the IP is outside the pod network."""

    ip: str
    pod: PodObject | None = None


class _Requirement(Struct, frozen=True):
    key: str = ""
    operator: str = ""
    values: list[str] | None = None

    def matches(self, labels: Mapping[str, str]) -> bool:
        is_in = labels.get(self.key) in (self.values or ())
        exists = self.key in labels
        results = {"In": is_in, "NotIn": not is_in, "Exists": exists, "DoesNotExist": not exists}
        return results.get(self.operator, False)

    def __str__(self) -> str:
        values = f" ({', '.join(self.values)})" if self.values else ""
        return f"{self.key} {self.operator}{values}"


class LabelSelector(Struct, frozen=True):
    """A ``metav1.LabelSelector``. An empty selector matches everything."""

    match_labels: dict[str, str] | None = None
    match_expressions: list[_Requirement] | None = None

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether the labels satisfy both ``matchLabels`` and ``matchExpressions``."""
        has_labels = (self.match_labels or {}).items() <= labels.items()
        return has_labels and all(term.matches(labels) for term in self.match_expressions or ())

    def __str__(self) -> str:
        parts = (labels_text(self.match_labels or {}), *map(str, self.match_expressions or ()))
        return ",".join(filter(None, parts))


class IpBlock(Struct, frozen=True):
    """An ``ipBlock`` peer: a CIDR minus the CIDRs listed in ``except``."""

    cidr: str = ""
    exceptions: list[str] | None = msgspec.field(default=None, name="except")

    @property
    def family(self) -> Family | None:
        """The IP family of the CIDR, or None if the CIDR is invalid."""
        cidr = parse_cidr(self.cidr)
        return cidr[0] if cidr else None

    def contains(self, ip: str) -> bool:
        """Return whether the block includes ``ip``, which must be a valid IP.

        An invalid CIDR, whether in ``cidr`` or in ``except``, matches nothing.
        """

        def is_in(text: str) -> bool:
            cidr = parse_cidr(text)
            return cidr is not None and contains(cidr[1], ip)

        return is_in(self.cidr) and not any(map(is_in, self.exceptions or ()))

    def __str__(self) -> str:
        return self.cidr + (f" except {', '.join(self.exceptions)}" if self.exceptions else "")


class PolicyPeer(Struct, frozen=True):
    """An entry of ``from`` or ``to``. If it has both selectors, both must match."""

    pod_selector: LabelSelector | None = None
    namespace_selector: LabelSelector | None = None
    ip_block: IpBlock | None = None

    def text(self, namespace: str) -> str:
        """Describe the peer, as in "pods with app=web in shop". ``namespace`` is the policy's."""
        if self.ip_block:
            return str(self.ip_block)
        pods, namespaces = (str(s or "") for s in (self.pod_selector, self.namespace_selector))
        if self.namespace_selector is not None:
            namespace = f"namespaces with {namespaces}" if namespaces else "all namespaces"
        return f"{f'pods with {pods}' if pods else 'all pods'} in {namespace}"


class PolicyPort(Struct, frozen=True):
    """An entry in a rule's ``ports``. If ``port`` is None, it matches all ports of the protocol."""

    protocol: str = "TCP"
    port: int | str | None = None
    end_port: int | None = None

    def matches(self, server: Party, port: int, protocol: str) -> bool:
        """Return whether this entry covers a port. Named ports are resolved in the server's pod."""
        if self.protocol != protocol.upper():
            return False
        if isinstance(self.port, str):
            return server.pod is not None and server.pod.declared_port(self.port, protocol) == port
        return self.port is None or self.port <= port <= (self.end_port or self.port)

    def __str__(self) -> str:
        end = f"-{self.end_port}" if self.end_port else ""
        return f"{self.port or 'all ports'}{end}/{self.protocol}"


class _RuleSpec(Struct, frozen=True):
    sources: list[PolicyPeer] | None = msgspec.field(default=None, name="from")
    to: list[PolicyPeer] | None = None
    ports: list[PolicyPort] | None = None


class _PolicySpec(Struct, frozen=True):
    pod_selector: LabelSelector = LabelSelector()
    policy_types: list[str] | None = None
    ingress: list[_RuleSpec] | None = None
    egress: list[_RuleSpec] | None = None


class PolicyRule(NamedTuple):
    """An ingress or egress rule.

    Attributes:
        policy: The ``namespace/name`` of the NetworkPolicy that contains the rule.
        peers: The ``from`` or ``to`` entries. If empty, all peers are allowed.
        ports: The allowed ports. If empty, all ports are allowed.
    """

    policy: str
    peers: Sequence[PolicyPeer]
    ports: Sequence[PolicyPort]

    @property
    def namespace(self) -> str:
        """The policy's namespace. A ``podSelector`` on its own matches only pods in it."""
        return self.policy.partition("/")[0]

    @property
    def ip_blocks(self) -> list[IpBlock]:
        """The peers that are specified by CIDR rather than by selector."""
        return [peer.ip_block for peer in self.peers if peer.ip_block]

    def has_all(self, family: Family) -> bool:
        """Return whether the rule allows every address in an IP family.

        It does if it lists no peers, or has a /0 ``ipBlock`` without ``except``.
        """
        return not self.peers or any(
            block.family is family and block.cidr.endswith("/0") and not block.exceptions
            for block in self.ip_blocks
        )

    def has_port(self, server: Party, port: int, protocol: str) -> bool:
        """Return whether the rule allows this port on ``server``, regardless of its peers."""
        return not self.ports or any(entry.matches(server, port, protocol) for entry in self.ports)

    def __str__(self) -> str:
        peers = " or ".join(peer.text(self.namespace) for peer in self.peers) or "all addresses"
        return f"{peers} on {', '.join(map(str, self.ports)) or 'all ports'}"


class NetworkPolicy(Struct, frozen=True):
    """The parts of a NetworkPolicy that are needed to evaluate it."""

    metadata: Meta = Meta()
    spec: _PolicySpec = _PolicySpec()

    @property
    def name(self) -> str:
        """The qualified name, ``namespace/name``."""
        return f"{self.metadata.namespace}/{self.metadata.name}"

    def isolates(self, pod: PodObject, direction: Direction) -> bool:
        """Return whether the policy selects the pod and applies to traffic in this direction."""
        types = self.spec.policy_types or ["Ingress", *(["Egress"] if self.spec.egress else [])]
        is_candidate = direction.value in types and pod.namespace == self.metadata.namespace
        return is_candidate and self.spec.pod_selector.matches(pod.labels)

    def rules(self, direction: Direction) -> list[PolicyRule]:
        """Return the ingress or egress rules, whether or not ``policyTypes`` enables them."""
        if direction is Direction.INGRESS:
            pairs = [(rule.sources, rule.ports) for rule in self.spec.ingress or ()]
        else:
            pairs = [(rule.to, rule.ports) for rule in self.spec.egress or ()]
        return [PolicyRule(self.name, peers or (), ports or ()) for peers, ports in pairs]


class NamespaceObject(Struct, frozen=True):
    """A Namespace, whose labels are needed to evaluate a ``namespaceSelector``."""

    metadata: Meta = Meta()


class Policies:
    """Evaluates connections against all of a cluster's NetworkPolicies.

    Attributes:
        namespaces: The labels of each namespace, by name.
    """

    def __init__(
        self, policies: Sequence[NetworkPolicy], namespaces: Iterable[NamespaceObject]
    ) -> None:
        self.policies = policies
        self.namespaces = {
            namespace.metadata.name: namespace.metadata.labels or {} for namespace in namespaces
        }

    def isolating(self, party: Party, direction: Direction) -> list[NetworkPolicy]:
        """Return the policies that select ``party.pod`` for this direction, if there is a pod."""
        pod = party.pod
        return [policy for policy in self.policies if pod and policy.isolates(pod, direction)]

    def rules(self, party: Party, direction: Direction) -> list[PolicyRule]:
        """Return the rules that apply to ``party``. Traffic is allowed if any of them matches.

        If no policy isolates ``party``, the result is a single synthetic allow-all rule.
        """
        policies = self.isolating(party, direction)
        rules = [rule for policy in policies for rule in policy.rules(direction)]
        return rules if policies else [PolicyRule("", (), ())]

    def has_peer(self, rule: PolicyRule, other: Party) -> bool:
        """Return whether a rule's peers include the other end of a connection, ignoring ports."""
        return not rule.peers or any(self._is_peer(p, rule.namespace, other) for p in rule.peers)

    def allows(
        self, direction: Direction, client: Party, server: Party, port: int, protocol: str
    ) -> bool:
        """Return whether the policies for one direction allow a connection.

        ``direction`` chooses between the client's egress and the server's ingress policies.
        """
        own, other = (server, client) if direction is Direction.INGRESS else (client, server)
        return any(
            rule.has_port(server, port, protocol) and self.has_peer(rule, other)
            for rule in self.rules(own, direction)
        )

    def _is_peer(self, peer: PolicyPeer, namespace: str, other: Party) -> bool:
        if peer.ip_block:
            return peer.ip_block.contains(other.ip)
        pod = other.pod
        if pod is None or not (peer.pod_selector or LabelSelector()).matches(pod.labels):
            return False
        if peer.namespace_selector is None:
            return pod.namespace == namespace
        return peer.namespace_selector.matches(self.namespaces.get(pod.namespace, {}))
