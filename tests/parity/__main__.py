"""Compare onenth's iptables rules with the expected rules for every cluster state in a file.

Usage: python -m tests.parity CASES.jsonl[.gz] ...

``recorded/README.md`` describes the file format.
"""

import sys
from pathlib import Path

from tests.support.parity_cases import differences, load_cases


def main(arguments: list[str]) -> int:
    """Print a diff for each mismatch. Return 1 if there is any, 2 on a usage error, or else 0."""
    if not arguments or arguments[0].startswith("-"):
        print("usage: python -m tests.parity CASES.jsonl[.gz] ...", file=sys.stderr)  # noqa: T201  CLI output
        return 2
    total = unequal = 0
    for argument in arguments:
        for case in load_cases(Path(argument)):
            total += 1
            if difference := differences(case):
                unequal += 1
                print(difference)  # noqa: T201  the command's output
    print(f"{total - unequal} of {total} states equal")  # noqa: T201  the command's output
    return 1 if unequal else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
