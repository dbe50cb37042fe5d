"""A pytest plugin that counts skipped tests by reason. Use ``pytest -rs`` to list each test.

Reasons of the form ``needs WHAT: REMEDY`` are grouped by remedy. For example, "needs helm: run X"
and "needs kubectl: run X" become the single line "2 without helm, kubectl: run X".
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable

import pytest

_NEEDS = re.compile(r"needs (?P<what>.+?): (?P<remedy>.+)", re.DOTALL)


def summary_lines(reasons: Iterable[str]) -> list[str]:
    """Return one ``COUNT REASON`` line per group of skip reasons, most frequent first."""
    counts = Counter[str]()
    needs_by_remedy = defaultdict(list)
    for reason in reasons:
        if match := _NEEDS.fullmatch(reason):
            needs_by_remedy[match["remedy"]].append(match["what"])
        else:
            counts[reason] += 1
    for remedy, needs in needs_by_remedy.items():
        counts[f"without {', '.join(sorted(set(needs)))}: {remedy}"] = len(needs)
    return [f"{count:5} {text}" for text, count in counts.most_common()]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = terminalreporter.stats.get("skipped", [])
    if reports:
        terminalreporter.section("skipped tests")
    for line in summary_lines(report.longrepr[2].removeprefix("Skipped: ") for report in reports):
        terminalreporter.line(line)
