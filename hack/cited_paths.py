"""Report each path that a file of the repository cites, but that doesn't exist.

Usage: ``python hack/cited_paths.py``, in the root of a checkout.

A path may leave out its first directories, as ``sync/drift.py`` does.
"""

import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath

#: Files of these types, and the Makefile, have docs or comments.
_CITING = ("*.md", "*.py", "*.sh", "*.toml", "*.yaml", "*.yml", "Makefile", "Dockerfile")
_TOP_LEVEL = "agent|bench|deploy|docs|e2e|hack|kubectl_onenth|tests"
_PATH = re.compile(
    rf"""
    (?<![\w./$)}}-])  # not the rest of a URL, or of a path that begins with a variable
    (
        (?:{_TOP_LEVEL})/[\w./-]*(?:\w\.[a-z]+|/)  # a file or directory, from the root
        | \w+/[\w/]+\.py  # a module, from anywhere
    )
    (?![\w/*{{<$-])  # not the start of a pattern
    """,
    re.VERBOSE,
)
#: Stands for a name that the reader chooses.
_PLACEHOLDER = "NAME"


def tracked_files(*patterns: str) -> list[str]:
    """Return the files in git's index that match any of the patterns, or all of them."""
    return subprocess.check_output(["git", "ls-files", *patterns], text=True).splitlines()


def spellings(files: Iterable[str]) -> Iterator[str]:
    """Yield each way to cite one of the files, or a directory that contains it."""
    for file in map(PurePosixPath, files):
        yield from ("/".join(file.parts[start:]) for start in range(len(file.parts)))
        yield from (f"{directory}/" for directory in file.parents)


def missing_paths() -> Iterator[str]:
    """Describe each citation of a path that doesn't exist."""
    existing = set(spellings(tracked_files()))
    for file in tracked_files(*_CITING):
        for number, line in enumerate(Path(file).read_text().splitlines(), start=1):
            for path in _PATH.findall(line):
                if path not in existing and _PLACEHOLDER not in path:
                    yield f"{file}:{number}: {path} doesn't exist. Correct the path, or git add it."


if __name__ == "__main__":
    sys.exit("\n".join(missing_paths()) or None)
