"""Tests for ``hack/cited_paths.py``, which ``make lint`` runs."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT


def check(directory, readme):
    """Run the script in a repository with one module. A ``|`` in ``readme`` stands for a slash."""
    (directory / "agent" / "sync").mkdir(parents=True)
    (directory / "agent" / "sync" / "loop.py").touch()
    (directory / "README.md").write_text(readme.replace("|", "/"))
    for command in (["init", "--quiet"], ["add", "."]):
        subprocess.run(["git", *command], cwd=directory, check=True)
    script = [sys.executable, ROOT / "hack" / "cited_paths.py"]
    return subprocess.run(script, cwd=directory, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("path", ["agent|sync|gone.py", "sync|gone.py", "agent|gone|", "docs|a.md"])
def test_missing_path_is_reported_with_its_line(tmp_path, path):
    result = check(tmp_path, f"# Title\nSee `{path}`.")

    assert result.returncode == 1
    assert result.stderr.startswith(f"README.md:2: {path.replace('|', '/')} doesn't exist")


@pytest.mark.parametrize(
    "text",
    [
        "agent|sync|loop.py.",
        "sync|loop.py",
        "agent|sync|",
        "agent|sync|NAME.py",
        "agent|gone|*.py",
        "https:||example.org|docs|gone.md",
    ],
)
def test_existing_paths_patterns_and_urls_pass(tmp_path, text):
    assert check(tmp_path, text).returncode == 0
