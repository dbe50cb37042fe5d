"""Decide which algorithm a Service has: that of its annotation, or else of the setting."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from agent.cluster.objects import ANNOTATION_ALGORITHM
from agent.state.model import Algorithm

if TYPE_CHECKING:
    from collections.abc import Collection


class AlgorithmPolicy(NamedTuple):
    """The setting ``algorithm``, and the algorithms that the proxy mode has."""

    default: Algorithm = Algorithm.RANDOM
    supported: Collection[Algorithm] = tuple(Algorithm)


DEFAULT_ALGORITHMS = AlgorithmPolicy()


class AlgorithmChoice(NamedTuple):
    """An algorithm. ``problem`` says why it is not the requested one, or is empty."""

    algorithm: Algorithm
    problem: str = ""


def choose_algorithm(annotation: str | None, policy: AlgorithmPolicy) -> AlgorithmChoice:
    """Return the algorithm of a Service. ``annotation`` is None if it has none."""
    requested = policy.default if annotation is None else annotation
    if requested not in tuple(Algorithm):
        values = " or ".join(policy.supported)
        return _fallback(
            f"annotation {ANNOTATION_ALGORITHM} has the unknown value {requested[:20]!r};"
            f" use {values}"
        )
    algorithm = Algorithm(requested)
    if algorithm not in policy.supported:
        return _fallback(f"annotation {ANNOTATION_ALGORITHM}: {algorithm} needs mode nftables")
    return AlgorithmChoice(algorithm)


def _fallback(reason: str) -> AlgorithmChoice:
    return AlgorithmChoice(Algorithm.RANDOM, f"{reason}. The Service uses {Algorithm.RANDOM}")
