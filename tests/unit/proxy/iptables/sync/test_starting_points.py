"""Tests for the iptables round-robin rules and their starting points.

A chain's *starting point* is the endpoint that gets the first connection. Writing a round-robin
rule (``-m statistic --mode nth``) resets its counter, which sends the next connection to the
starting point again. onenth varies the starting point so that frequent writes don't favor one
endpoint.

With iptables-legacy (``restarts_all=True``), any write resets every counter in the table. onenth
therefore gives new starting points even to chains that haven't changed.
"""

import re
from collections.abc import Sequence

import pytest

from agent.addresses import Family
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync import starting_points
from agent.proxy.iptables.sync.kernel_interface import TableUpdate
from agent.proxy.iptables.sync.planner import render
from agent.proxy.iptables.sync.starting_points import StartingPoints, rotate_rules
from agent.proxy.state.model import Algorithm, NodeConfig
from tests.support.fakes.dumps import rules_for, sample_store
from tests.unit.proxy.iptables.cascade import cascade

WEB = "KUBE-SVC-67NZLRHBNDSAWJRO"
STICKY = "KUBE-SVC-25FJTMN2OLOPNGWS"
STORE = sample_store(algorithm=Algorithm.ROUND_ROBIN)
UNRELATED = TableUpdate("nat", {"KUBE-OTHER": ()})


def matching_rules(rules: Sequence[str], connections: int) -> list[int]:
    """Simulate xt_statistic, and return the index of the rule that each connection matches."""
    seen = [0] * len(rules)

    def matches(number: int) -> bool:
        match = re.search(r"--every (\d+) --packet (\d+)", rules[number])
        seen[number] += 1
        return match is None or (seen[number] - 1) % int(match[1]) == int(match[2])

    return [next(filter(matches, range(len(rules)))) for _ in range(connections)]


def test_affinity_comes_first_and_the_last_endpoint_has_no_counter() -> None:
    rules = rules_for(STORE).round_robins[STICKY][1:]  # skip the masquerade rule

    assert ["--rcheck" in text for text in rules] == [True] * 3 + [False] * 3
    assert [re.findall(r"-m statistic (.*) -j", text) for text in rules[3:]] == [
        ["--mode nth --every 3 --packet 0"],
        ["--mode nth --every 2 --packet 0"],
        [],
    ]


def test_source_hash_falls_back_to_the_same_rules_as_random() -> None:
    hashed = rules_for(sample_store(algorithm=Algorithm.SOURCE_HASH))

    assert render(hashed) == render(rules_for(sample_store()))


@pytest.mark.parametrize("count", [2, 3, 10])
def test_connections_cycle_through_the_endpoints_from_any_starting_point(count: int) -> None:
    rules = cascade(count, Algorithm.ROUND_ROBIN)

    for first in range(count):
        expected = [(first + step) % count for step in range(2 * count)]
        assert matching_rules(rotate_rules(rules, first, count), 2 * count) == expected


def test_nodes_start_at_different_endpoints() -> None:
    firsts = set()
    for number in range(20):
        rules = RuleSet(NodeConfig(Family.V4, f"node-{number}"))
        rules.update(STORE.changed_since(0), STORE)
        firsts.update(matching_rules(re.findall(f"-A {WEB} .*KUBE-SEP.*", render(rules)), 1))

    assert firsts == {0, 1, 2}


def test_legacy_writes_no_extra_chains_without_round_robin() -> None:
    assert (
        StartingPoints(rules_for(sample_store()), restarts_all=True).apply(UNRELATED) == UNRELATED
    )


def test_legacy_keeps_the_starting_points_unless_it_writes_the_nat_table() -> None:
    update = TableUpdate("filter", {"KUBE-OTHER": ()})

    assert StartingPoints(rules_for(STORE), restarts_all=True).apply(update) == update


def test_legacy_rewrites_one_group_of_chains_per_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """With more than ``GROUP_RULES`` round-robin rules, a write updates only some of the chains.

    The chains are divided into groups, and each write gives one group new starting points. After
    one write per group, every chain must have been written exactly once.
    """
    monkeypatch.setattr(starting_points, "GROUP_RULES", 1)
    rules = rules_for(STORE)
    points = StartingPoints(rules, restarts_all=True)

    updates = [points.apply(UNRELATED) for _ in range(starting_points.MAX_GROUPS)]

    written = [
        chain for update in updates for chain in update.chains.keys() - UNRELATED.chains.keys()
    ]
    assert sorted(written) == sorted(rules.round_robins)


def test_the_chain_of_a_removed_service_is_not_written_again() -> None:
    rules = rules_for(STORE)
    for key in list(rules.services):
        rules.put(key, {})

    assert StartingPoints(rules, restarts_all=True).apply(UNRELATED) == UNRELATED


def test_a_chain_that_is_yet_to_be_written_is_not_written_early() -> None:
    """The endpoint chains that it jumps to may not exist."""
    rules = rules_for(STORE)
    update = StartingPoints(rules, restarts_all=True).apply(UNRELATED, dirty={("nat", WEB)})

    assert update.chains.keys() - UNRELATED.chains.keys() == rules.round_robins.keys() - {WEB}
