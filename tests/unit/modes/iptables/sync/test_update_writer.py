"""Tests for splitting an iptables update that is too large for a single transaction."""

from __future__ import annotations

import math

import pytest

from agent.errors import RestoreError, RestoreErrorKind
from agent.modes.iptables.sync.kernel_interface import TableUpdate
from agent.modes.iptables.sync.update_writer import UpdateWriter
from agent.sync.size_limit import SizeLimit

RULES = tuple(f"-p tcp --dport {port} -j REJECT" for port in range(1, 301))


def small_writer(inputs: list[str]) -> UpdateWriter:
    """Return a writer that limits transactions to 3,000 characters and logs them in ``inputs``."""
    limit = SizeLimit()
    limit.characters = 3000
    return UpdateWriter(inputs.append, lambda _table: (), limit)


def test_packets_go_to_a_complete_copy_while_a_large_chain_is_filled() -> None:
    """A chain that takes several transactions to write must never handle packets half-filled.

    All 300 rules are first written to a temporary copy. A goto then diverts packets to the copy,
    and is deleted only when the real chain has all 300 rules too.
    """
    inputs: list[str] = []
    small_writer(inputs).write([TableUpdate("filter", {"LARGE": RULES})])

    before, _, after = "".join(inputs).partition(":LARGE - [0:0]\n-A LARGE -g ")
    copy = after.partition("\n")[0]
    assert before.count(f"-A {copy} ") == 300
    assert after.partition(f"-D LARGE -g {copy}\n-X {copy}\n")[0].count("-A LARGE ") == 300
    assert max(map(len, inputs)) <= 3000


def test_a_rule_that_moves_to_its_parent_chain_is_never_missing() -> None:
    """A rule that moves between chains must stay in effect while they are rewritten one by one.

    Here, a DROP rule moves from BRANCH to ROOT. BRANCH is rewritten first, which would leave the
    rule in neither chain. To prevent that, the writer starts with the commands in ``before_parts``,
    which append the rule to ROOT.
    """
    inputs: list[str] = []
    chains = {"ROOT": ("-j BRANCH", "-j DROP", *RULES[:60]), "BRANCH": RULES[60:120]}
    update = TableUpdate("filter", dict(chains), before_parts=["-A ROOT -j DROP"])
    small_writer(inputs).write([update])

    first_lines = [text.splitlines()[1] for text in inputs]
    assert first_lines == ["-A ROOT -j DROP", ":BRANCH - [0:0]", ":ROOT - [0:0]"]


def test_size_error_on_small_transactions_is_raised_and_clears_the_limit() -> None:
    """If even small transactions fail as "too large", then size is not the real cause.

    The writer lowers its transaction size limit as it retries. When it gives up, it must remove the
    limit, or later updates would be split needlessly.
    """

    def refuse(_text: str) -> None:
        raise RestoreError("no buffer", RestoreErrorKind.TOO_LARGE, line=None, stderr="")

    limit = SizeLimit()
    writer = UpdateWriter(refuse, lambda _table: (), limit)
    with pytest.raises(RestoreError, match="no buffer"):
        writer.write([TableUpdate("filter", {"LARGE": RULES})])

    assert limit.characters == math.inf
