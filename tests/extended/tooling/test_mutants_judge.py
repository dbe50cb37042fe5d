"""Tests for the code that decides whether a mutation testing run passes.

A mutant is *noticed* if the tests catch it, and *left* if it survives or no test covers it. Every
mutant that is left needs an explanation in ``tests/long/mutants/left.toml``.
"""

from __future__ import annotations

import pkgutil
from typing import TYPE_CHECKING

import pytest

from tests.long.mutants.judge import (
    Explanation,
    Mutant,
    changed_lines,
    failures,
    read_explanations,
    report,
)
from tests.support.paths import ROOT

if TYPE_CHECKING:
    from pathlib import Path

LEFT = ROOT / "tests/long/mutants/left.toml"
CHANGE = "- x = 1\n+ x = 2"
KNOWN = [Explanation("agent.state.store.Store.forget", CHANGE, "why not")]


def mutants(noticed: int, *left: Mutant) -> list[Mutant]:
    """Return the results of a run: ``noticed`` killed mutants, followed by those in ``left``."""
    killed = Mutant("agent.rules.radix.x_f__mutmut_1", "agent.rules.radix.f", "killed")
    return [killed] * noticed + list(left)


def left(change: str = CHANGE, status: str = "survived") -> Mutant:
    """Return a mutant of ``Store.forget``: by default, a survivor with an entry in ``KNOWN``."""
    return Mutant("agent.state.store.forget__1", "agent.state.store.Store.forget", status, change)


def test_each_explanation_names_an_existing_function() -> None:
    """Update ``left.toml`` when you rename or remove a function that it mentions."""
    for explanation in read_explanations(LEFT):
        assert callable(pkgutil.resolve_name(explanation.function)), explanation


def test_a_run_fails_if_empty_incomplete_unexplained_or_above_the_limit() -> None:
    """Fewer than 5% of the mutants may survive, so 1 in 21 passes but 1 in 20 fails."""
    explained = {(explanation.function, explanation.change) for explanation in KNOWN}

    assert list(failures(mutants(20, left()), explained)) == []
    assert list(failures([], explained)) == ["there are no mutants: nothing was run"]
    assert list(failures(mutants(20, left("- a\n+ b", "no tests")), explained)) == [
        "\nundetected mutant has no explanation: agent.state.store.forget__1\n- a\n+ b"
    ]
    assert list(failures(mutants(20, left(status="not checked")), explained)) == [
        "1 mutant(s) have no result; rerun make mutants"
    ]
    assert list(failures(mutants(19, left()), explained)) == [
        "5.0% are undetected; must be below 5%"
    ]


def test_the_report_counts_by_module_and_lists_stale_explanations() -> None:
    """An explanation is stale if its mutant no longer survives."""
    stale = Explanation("agent.rules.radix.f", "- y\n+ z", "no more")
    elsewhere = Explanation("agent.modes.iptables.rules.chain_names.f", "- y\n+ z", "was not run")

    assert list(report(mutants(30, left()), [*KNOWN, stale, elsewhere])) == [
        "                                                mutants   detected undetected  explained",
        "agent.rules.radix                                    30         30          0          0",
        "agent.state.store                                     1          0          1          1",
        "all                                                  31         30          1          1",
        "\nstale explanation: agent.rules.radix.f\n- y\n+ z",
    ]


def test_a_change_is_identified_by_its_lines_alone() -> None:
    """Only a diff's added and removed lines matter, not its position, context or indentation."""
    diff = (
        "--- a.py\n+++ a.py\n@@ -1,3 +1,3 @@\n def f():\n-        x = 1\n+        x = 2\n     y\n"
    )

    assert changed_lines(diff) == changed_lines("\n  -x = 1\n  +   x = 2\n") == CHANGE


@pytest.mark.parametrize(
    "entry",
    [
        'function = "f"\nchanges = ["- a"]',
        'function = "f"\nwhy = "w"',
        'changes = ["- a"]\nwhy = "w"',
        'function = "f"\nchanges = ["a"]\nwhy = "w"',
        'function = "f"\nchanges = ["- a"]\nwhy = " "',
    ],
)
def test_an_incomplete_explanation_is_an_error(tmp_path: Path, entry: str) -> None:
    """An entry needs a function, at least one change, and a reason."""
    path = tmp_path / "left.toml"
    path.write_text(f"[[left]]\n{entry}\n", "utf-8")

    with pytest.raises(ValueError, match="an entry needs a function, changes and a why"):
        read_explanations(path)
