"""Tests for how much an audit checks, and when the checks of an nftables table run."""

from collections import Counter

import pytest

from agent.linux.nftables_outline import ChainOutline, TableOutline
from agent.proxy.sync.drift import Drift, TableChecks, outline_drift, sample_size


@pytest.mark.parametrize(
    ("total", "expected"),
    [
        (0, 100),
        (200, 100),  # 49% would be 98, which is below the minimum
        (250, 120),  # 50 - 2 = 48%
        (1000, 420),  # 50 - 8 = 42%
        (5624, 337),  # 50 - 44 = 6% of 5624 is 337.44
        (5625, 281),  # 50 - 45 = 5%
        (55000, 2750),  # never less than 5%
    ],
)
def test_the_sample_loses_one_percentage_point_per_125_items(total: int, expected: int) -> None:
    assert sample_size(total) == expected


@pytest.mark.parametrize(
    ("outline", "expected"),
    [
        (TableOutline(7, {"input": ChainOutline(drops=False, rules=(b"a",))}), []),
        (TableOutline(None, {}), [Drift("t", None, "missing")]),
        (
            TableOutline(8, {"input": ChainOutline(drops=False, rules=(b"a",))}),
            [Drift("t", None, "changed")],
        ),
        (TableOutline(7, {}), [Drift("t", "input", "missing")]),
        (
            TableOutline(7, {"input": ChainOutline(drops=False, rules=())}),
            [Drift("t", "input", "changed")],
        ),
        (
            TableOutline(7, {"input": ChainOutline(drops=True, rules=(b"a",))}),
            [Drift("t", "input", "changed")],
        ),
    ],
    ids=["intact", "deleted", "restored", "chain deleted", "flushed", "policy"],
)
def test_drift_in_an_outline(outline: TableOutline, expected: list[Drift]) -> None:
    assert outline_drift(outline, "t", 7, {"input": 1}) == expected


class Table:
    """An intact table that counts its checks. ``own`` and ``others`` are numbers of commits."""

    def __init__(self) -> None:
        self.own = self.others = 0
        self.runs = Counter[str]()
        self.checks = TableChecks(
            self,
            lambda: self._run("outline"),
            lambda: self._run("flushes"),
            lambda: [self._run("contents")],
        )

    def total(self) -> int:
        return self.own + self.others

    def by_others(self) -> int:
        return self.others

    def _run(self, check: str) -> list[Drift]:
        self.runs[check] += 1
        return []


@pytest.mark.parametrize(("committer", "polls"), [("own", 1), ("others", 5)])
def test_only_other_programs_commits_cause_a_poll(committer: str, polls: int) -> None:
    table = Table()
    for number in range(5):
        setattr(table, committer, number)
        table.checks.poll()

    assert table.runs == {"outline": polls}


@pytest.mark.parametrize(("services", "rounds"), [(100, 30), (1000, 10), (5000, 3)])
def test_the_contents_are_checked_once_per_round(services: int, rounds: int) -> None:
    """The samples are 100%, 42% and 10%, so a round takes 1, 3 and 10 audits."""
    table = Table()
    for table.own in range(30):
        list(table.checks.audit(services))

    assert table.runs == {"outline": 30, "flushes": 1, "contents": rounds}


def test_a_quiet_table_is_audited_for_only_one_round() -> None:
    table = Table()
    for _ in range(30):
        list(table.checks.audit(1000))

    assert table.runs == {"outline": 3, "flushes": 1, "contents": 1}


def test_each_audit_after_another_programs_commit_looks_for_flushes() -> None:
    table = Table()
    for table.others in range(5):
        list(table.checks.audit(5000))

    assert table.runs["flushes"] == 5
