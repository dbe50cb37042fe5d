"""Choose a Service's load-balancing algorithm from its annotation or the configured default."""

from collections.abc import Collection
from typing import NamedTuple

from agent.proxy.cluster.objects import ANNOTATION_ALGORITHM
from agent.proxy.state.model import Algorithm


class AlgorithmPolicy(NamedTuple):
    """The default algorithm, and the algorithms that Services may choose from.

    Attributes:
        default: The agent's ``algorithm`` setting, used for Services without the annotation.
        supported: The algorithms available in the current proxy mode (iptables or nftables).
    """

    default: Algorithm = Algorithm.RANDOM
    supported: Collection[Algorithm] = tuple(Algorithm)


DEFAULT_ALGORITHMS = AlgorithmPolicy()


def choose_algorithm(annotation: str | None, policy: AlgorithmPolicy) -> tuple[Algorithm, str]:
    """Return the algorithm that a Service's ``onenth.dev/algorithm`` annotation selects.

    If ``annotation`` is None, the policy's default applies. An unknown or unsupported algorithm
    always falls back to ``random``, which works in every proxy mode. The second value then
    explains why, and is otherwise empty.
    """
    requested = policy.default if annotation is None else annotation
    if requested not in tuple(Algorithm):
        values = " or ".join(policy.supported)
        return _fallback(
            f"annotation {ANNOTATION_ALGORITHM} has unknown value {requested[:20]!r}; use {values}"
        )
    algorithm = Algorithm(requested)
    if algorithm not in policy.supported:
        return _fallback(f"annotation {ANNOTATION_ALGORITHM}: {algorithm} requires nftables mode")
    return algorithm, ""


def _fallback(reason: str) -> tuple[Algorithm, str]:
    return Algorithm.RANDOM, f"{reason}. Falling back to {Algorithm.RANDOM}"
