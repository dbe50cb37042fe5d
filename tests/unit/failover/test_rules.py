"""Tests for the generated nft script that creates the ``onenth-failover`` table.

These only inspect the text. ``tests/extended/kernel/failover`` tests how the rules handle packets.
"""

from __future__ import annotations

import re

import pytest

from agent.failover import rules
from agent.failover.features import Feature
from agent.failover.sets import EJECTED, FULL_MARKER, STATIC_SETS
from agent.state.model import FailoverLevel, Family


@pytest.mark.parametrize("family", Family)
@pytest.mark.parametrize("level", list(FailoverLevel)[1:])
def test_all_sets_are_bounded_used_and_readable_by_an_old_nft(
    family: Family, level: FailoverLevel
) -> None:
    """Check three properties of the set and map declarations.

    First, every set is used by a rule, except for two that exist only for the CLI to read.

    Second, nft 1.0.6, the oldest supported version, must be able to list every set. That requires a
    ``typeof`` declaration without ``ct`` or ``th`` expressions.

    Third, a set has a size limit if packets can add elements to it. The ``STATIC_SETS`` have none,
    because only the agent writes to them.
    """
    text = rules.replace_table(family, level, {})
    sets = dict(re.findall(r"^  (?:set|map) (\S+) {(.*)}", text, re.MULTILINE))
    assert set(re.findall(r"@(?!th,)([\w-]+)", text)) == sets.keys() - {EJECTED, FULL_MARKER}
    for name, declaration in sets.items():
        assert re.match(r" typeof (?!.*\b(ct|th) )", declaration), name
        assert ("size" in declaration) is (name not in STATIC_SETS), name


def test_no_overflow_is_inferred_from_an_element_that_another_cpu_can_delete() -> None:
    text = rules.replace_table(Family.V4, FailoverLevel.EJECT, {})
    counting = "\n".join(re.findall(r'.*counter name "[\w-]+-full".*', text))
    must_be_missing = set(re.findall(r"!= @([\w-]+)", counting))
    assert must_be_missing
    assert not must_be_missing & set(re.findall(r"delete @([\w-]+)", text))


def test_retry_level_has_no_ejection_or_reset_rules() -> None:
    text = rules.replace_table(Family.V4, FailoverLevel.RETRY, {})
    assert not re.search(r"@(unresponsive|resetting|eject)|reject with", text)


def test_reject_statement_is_omitted_if_the_kernel_does_not_support_it() -> None:
    text = rules.replace_table(Family.V4, FailoverLevel.EJECT, {}, missing={Feature.REJECT})
    assert "reject with" not in text


def test_conntrack_timeout_policy_copies_the_node_timeouts_except_syn_sent() -> None:
    timeouts = {"syn_sent": 120, "established": 86400, "unacknowledged": 7, "future_state": 1}
    text = rules.replace_table(Family.V4, FailoverLevel.RETRY, timeouts)
    assert "policy = { syn_sent: 1, established: 86400, unack: 7 }" in text
