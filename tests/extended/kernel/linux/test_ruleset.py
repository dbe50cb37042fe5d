"""Test how often ``RulesetPoller`` asks the kernel for the ruleset's generation ID."""

import contextlib
from collections.abc import Iterator
from unittest import mock

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux import nftables_netlink
from agent.linux.ruleset import RulesetPoller


@pytest.fixture(name="ruleset")
def _ruleset(namespace: Namespace) -> Iterator[RulesetPoller]:
    with contextlib.closing(RulesetPoller()) as ruleset:
        namespace.call(ruleset.total)  # opens its socket in the namespace
        yield ruleset


def commit(namespace: Namespace, table: str) -> None:
    namespace.run(["nft", "add", "table", "ip", table])


def test_the_polls_of_one_step_share_a_request(ruleset: RulesetPoller) -> None:
    spy = mock.patch.object(nftables_netlink, "generation", wraps=nftables_netlink.generation)
    with spy as generation, ruleset.reusing_reading():
        for _ in range(6):
            ruleset.by_others()

    assert generation.call_count == 1


def test_a_commit_during_a_step_shows_in_the_next(
    namespace: Namespace, ruleset: RulesetPoller
) -> None:
    with ruleset.reusing_reading():
        before = ruleset.by_others()
        commit(namespace, "other")

    with ruleset.reusing_reading():
        assert ruleset.by_others() == before + 1


def test_an_own_commit_during_a_step_is_not_taken_for_another_programs(
    namespace: Namespace, ruleset: RulesetPoller
) -> None:
    with ruleset.reusing_reading():
        before = ruleset.by_others()
        total = ruleset.total()
        commit(namespace, "own")
        ruleset.record_own_commit(total)

        assert ruleset.by_others() == before
