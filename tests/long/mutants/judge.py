"""Decide whether a mutation testing run passes, and format its report.

A mutant is "left" if no test detects it. A run passes only if few mutants are left and each of them
is explained in ``left.toml``.
"""

from __future__ import annotations

import tomllib
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence
    from pathlib import Path

#: The run fails if this percentage of the mutants, or more, goes undetected.
MAX_LEFT_PERCENT = 5
DETECTED = {"killed", "timeout", "segfault", "caught by type check"}
LEFT = {"survived", "no tests"}


class Mutant(NamedTuple):
    """One change that mutmut made to a function, and the result of testing it.

    Attributes:
        name: The mutant's name, as accepted by ``mutmut show``.
        function: The mutated function, such as ``agent.state.store.Store.put_slice``.
        status: The result that mutmut reports, such as ``killed`` or ``survived``.
        change: The diff, as normalized by ``changed_lines``. Set only for undetected mutants.
    """

    name: str
    function: str
    status: str
    change: str = ""


class Explanation(NamedTuple):
    """The reason why no test can detect a mutant."""

    function: str
    change: str
    why: str


def read_explanations(path: Path) -> list[Explanation]:
    """Parse a file such as ``left.toml``, returning one explanation per listed change.

    Raises:
        ValueError: An entry's ``function``, ``changes`` or ``why`` is missing or empty.
    """
    explanations: list[Explanation] = []
    for entry in tomllib.loads(path.read_text("utf-8"))["left"]:
        function, why = entry.get("function", ""), entry.get("why", "").strip()
        changes = [changed_lines(change) for change in entry.get("changes", ())]
        if not function or not why or not changes or not all(changes):
            raise ValueError(f"{path}: an entry needs a function, changes and a why: {entry}")
        explanations += [Explanation(function, change, why) for change in changes]
    return explanations


def changed_lines(diff: str) -> str:
    """Reduce a unified diff to its added and removed lines, without indentation.

    This lets an explanation keep matching its mutant when the code moves or is reindented.
    """
    lines = [line.strip() for line in diff.strip().splitlines()]
    changed = [line for line in lines if line[:1] in {"-", "+"} and line[:3] not in {"---", "+++"}]
    return "\n".join(f"{line[0]} {line[1:].strip()}" for line in changed)


def report(mutants: Collection[Mutant], known: Sequence[Explanation]) -> Iterator[str]:
    """Yield a table of mutant counts per module, followed by any reasons why the run fails.

    The report ends with the stale explanations: those in ``known`` that belong to a mutated module
    but match no undetected mutant.
    """
    explained = {(explanation.function, explanation.change) for explanation in known}
    columns = ("mutants", "detected", "undetected", "explained")
    yield f"{'':44}" + "".join(f"{column:>11}" for column in columns)
    totals = Counter[str]()
    for module in sorted({module_of(mutant) for mutant in mutants}):
        in_module = [mutant for mutant in mutants if module_of(mutant) == module]
        left = [mutant for mutant in in_module if mutant.status in LEFT]
        counts = {
            "mutants": len(in_module),
            "detected": sum(mutant.status in DETECTED for mutant in in_module),
            "undetected": len(left),
            "explained": sum((mutant.function, mutant.change) in explained for mutant in left),
        }
        totals.update(counts)
        yield f"{module:44}" + "".join(f"{counts[column]:>11}" for column in columns)
    yield f"{'all':44}" + "".join(f"{totals[column]:>11}" for column in columns)
    yield from failures(mutants, explained)
    survivors = {(mutant.function, mutant.change) for mutant in mutants if mutant.status in LEFT}
    modules = {module_of(mutant) for mutant in mutants}
    for explanation in known:
        was_mutated = explanation.function.startswith(tuple(f"{module}." for module in modules))
        if was_mutated and (explanation.function, explanation.change) not in survivors:
            yield f"\nstale explanation: {explanation.function}\n{explanation.change}"


def failures(mutants: Collection[Mutant], explained: Collection[tuple[str, str]]) -> Iterator[str]:
    """Yield a message for each reason why the run fails, or nothing if it passes.

    ``explained`` holds the ``(function, change)`` pairs that are allowed to go undetected.
    """
    if not mutants:
        yield "there are no mutants: nothing was run"
        return
    left = [mutant for mutant in mutants if mutant.status in LEFT]
    for mutant in left:
        if (mutant.function, mutant.change) not in explained:
            yield f"\nundetected mutant has no explanation: {mutant.name}\n{mutant.change}"
    undecided = sum(mutant.status not in LEFT | DETECTED for mutant in mutants)
    if undecided:
        yield f"{undecided} mutant(s) have no result; rerun make mutants"
    if len(left) * 100 >= MAX_LEFT_PERCENT * len(mutants):
        yield f"{len(left) / len(mutants):.1%} are undetected; must be below {MAX_LEFT_PERCENT}%"


def module_of(mutant: Mutant) -> str:
    """Return the module of a mutant, whose name is ``MODULE.MANGLED_FUNCTION``."""
    return mutant.name.rpartition(".")[0]
