"""The *cascade* of rules that picks an endpoint, which both proxy modes use.

With n endpoints, rule i (counting from 0) matches 1/(n-i) of the connections that reach it.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


class EndpointRule(NamedTuple):
    """A rule that sends connections to an endpoint.

    Attributes:
        endpoint: ``ip:port``.
        probability: The fraction of arriving connections that the rule matches. None for a session
            affinity rule, which matches returning clients.
        packets: The rule's counter.
    """

    endpoint: str
    probability: Fraction | None
    packets: int


def shares(rules: Iterable[EndpointRule]) -> dict[str, str]:
    """Map each endpoint that a new client can reach to its share, such as ``1/3``."""
    totals: dict[str, Fraction] = {}
    remaining = Fraction(1)
    for endpoint, probability, _ in rules:
        if probability and remaining:
            share = remaining * probability
            remaining -= share
            totals[endpoint] = totals.get(endpoint, 0) + share
    return {name: f"{share.numerator}/{share.denominator}" for name, share in totals.items()}


def counts(rules: Sequence[EndpointRule]) -> tuple[tuple[str, ...], tuple[int, ...]]:
    """Return the ``endpoints`` and ``counters`` of a ``ChainCounters``."""
    balanced = {rule.endpoint: rule.packets for rule in rules if rule.probability is not None}
    pinned = {rule.endpoint: rule.packets for rule in rules if rule.probability is None}
    return tuple(balanced), (*balanced.values(), *(pinned.get(name, 0) for name in balanced))
