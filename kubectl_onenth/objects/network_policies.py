"""Find the NetworkPolicies that select a pod. Their rules aren't evaluated: probes test those.

Source: https://kubernetes.io/docs/concepts/services-networking/network-policies/
"""

import enum
from collections.abc import Mapping, Sequence
from typing import Any

from agent.proxy.cluster.objects import Meta, Struct
from agent.text import abbreviate_list
from kubectl_onenth.objects.pod_object import PodObject


class Direction(enum.Enum):
    """A traffic direction, spelled as in ``spec.policyTypes``."""

    INGRESS = "Ingress"
    EGRESS = "Egress"


class _Requirement(Struct, frozen=True):
    key: str = ""
    operator: str = ""
    values: list[str] | None = None

    def matches(self, labels: Mapping[str, str]) -> bool:
        is_in = labels.get(self.key) in (self.values or ())
        exists = self.key in labels
        results = {"In": is_in, "NotIn": not is_in, "Exists": exists, "DoesNotExist": not exists}
        return results.get(self.operator, False)


class LabelSelector(Struct, frozen=True):
    """A ``metav1.LabelSelector``. An empty selector matches everything."""

    match_labels: dict[str, str] | None = None
    match_expressions: list[_Requirement] | None = None

    def matches(self, labels: Mapping[str, str]) -> bool:
        """Return whether the labels satisfy both ``matchLabels`` and ``matchExpressions``."""
        has_labels = (self.match_labels or {}).items() <= labels.items()
        return has_labels and all(term.matches(labels) for term in self.match_expressions or ())


class _PolicySpec(Struct, frozen=True):
    pod_selector: LabelSelector = LabelSelector()
    policy_types: list[str] | None = None
    egress: list[Any] | None = None


class NetworkPolicy(Struct, frozen=True):
    """The parts of a NetworkPolicy that say which pods it applies to."""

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


def policy_list(names: Sequence[str]) -> str:
    """Return "NetworkPolicy a selects" or "NetworkPolicies a, b select"."""
    if len(names) == 1:
        return f"NetworkPolicy {names[0]} selects"
    return f"NetworkPolicies {abbreviate_list(names)} select"
