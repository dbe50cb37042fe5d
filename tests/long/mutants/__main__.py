"""Report the mutants that no test detected in mutmut's last run.

Usage: python -m tests.long.mutants [--names] [PATTERN ...]

Each undetected mutant needs an explanation in ``left.toml``. Glob patterns such as
``agent.state.*`` select mutants by name. ``--names`` prints only the names of the undetected
mutants, which can be passed to ``mutmut run``.
"""

from __future__ import annotations

import fnmatch
import sys
from pathlib import Path

from mutmut.mutation.data import SourceFileMutationData
from mutmut.mutation.diff_apply import get_diff_for_mutant
from mutmut.stats import status_by_exit_code
from mutmut.utils.file_utils import walk_mutatable_files
from mutmut.utils.format_utils import (
    get_module_from_key,
    orig_function_and_class_names_from_key,
)

from tests.long.mutants.judge import (
    LEFT,
    Mutant,
    changed_lines,
    failures,
    read_explanations,
    report,
)

EXPLAINED = Path(__file__).with_name("left.toml")


def mutants(patterns: list[str]) -> list[Mutant]:
    """Return the last run's mutants that match any of the patterns, or all if none are given."""
    results: list[Mutant] = []
    for path in walk_mutatable_files():
        data = SourceFileMutationData(path=path)
        data.load()
        for name, code in data.exit_code_by_key.items():
            if patterns and not any(fnmatch.fnmatch(name, pattern) for pattern in patterns):
                continue
            status = status_by_exit_code[code]
            change = changed_lines(get_diff_for_mutant(name, path=path)) if status in LEFT else ""
            results.append(Mutant(name, function_of(name), status, change))
    return results


def function_of(name: str) -> str:
    """Convert a mangled mutant name to a function name, such as ``module.Class.method``."""
    function, cls = orig_function_and_class_names_from_key(name)
    return ".".join(part for part in (get_module_from_key(name), cls, function) if part)


def main(arguments: list[str]) -> int:
    """Print the report, and return the exit status.

    The status is 1 if an undetected mutant has no explanation, too many are undetected, or the run
    was empty or incomplete. With ``--names``, it is always 0.
    """
    names = "--names" in arguments
    results = mutants([argument for argument in arguments if argument != "--names"])
    if names:
        print("\n".join(mutant.name for mutant in results if mutant.status in LEFT))  # noqa: T201  CLI output
        return 0
    known = read_explanations(EXPLAINED)
    print("\n".join(report(results, known)))  # noqa: T201  the command's output
    return int(
        any(
            failures(results, {(explanation.function, explanation.change) for explanation in known})
        )
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
