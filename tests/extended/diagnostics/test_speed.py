"""Tests for the cost of ``onenth verify`` and ``onenth top`` on large iptables rulesets."""

from __future__ import annotations

import cProfile
from typing import TYPE_CHECKING

from agent.diagnostics.iptables.checks import verify
from agent.diagnostics.iptables.rule_index import RuleIndex
from agent.diagnostics.iptables.tables import read_tables
from agent.state.model import Family
from agent.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, service
from tests.support.fakes.dumps import as_dump, rules_for

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.node.findings import Finding

ENDPOINTS = 10


def _dump(services: int) -> str:
    """Return an iptables dump of ``services`` LoadBalancer Services, each with ten endpoints."""
    store = Store(NODE)
    store.replace_services(
        [
            service(
                f"s{number}",
                f"10.96.{number // 250}.{number % 250 + 1}",
                type="LoadBalancer",
                ingress=[f"198.51.{number // 250}.{number % 250 + 1}"],
                ports=[{"name": "http", "port": 80, "nodePort": 30000 + number}],
            )
            for number in range(services)
        ]
    )
    store.replace_slices(
        [
            endpoint_slice(
                *[f"10.{128 + number % 50}.{number // 50}.{n + 1}" for n in range(ENDPOINTS)],
                service=f"s{number}",
            )
            for number in range(services)
        ]
    )
    return as_dump(rules_for(store).tables())


def _count_calls(function: Callable[[], object]) -> int:
    """Count the calls made while ``function`` runs, as a machine-independent measure of work."""
    function()  # Warm up caches, so that the count doesn't depend on which tests ran earlier.
    with cProfile.Profile() as profile:
        function()
    return sum(entry.callcount for entry in profile.getstats())


def _verify(text: str) -> list[Finding]:
    return verify(RuleIndex(read_tables(text, Family.V4)), tcp_be_liberal=False)


def test_verify_scales_linearly_with_the_number_of_rules() -> None:
    """Eight times the rules should take about 8 times the calls. Quadratic code would take 64."""
    small, large = _dump(50), _dump(400)

    assert _verify(large) == []
    assert _count_calls(lambda: _verify(large)) < 12 * _count_calls(lambda: _verify(small))
