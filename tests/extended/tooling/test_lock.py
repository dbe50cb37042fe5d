"""Tests for requirements.lock, which ``hack/lock.sh`` generates from pyproject.toml."""

import re
import tomllib

from packaging.requirements import Requirement

from tests.support.paths import ROOT

LOCK = (ROOT / "requirements.lock").read_text("utf-8")


def test_every_requirement_is_locked_with_a_hash() -> None:
    """If this fails after you changed a dependency in pyproject.toml, run ``hack/lock.sh``."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    lines = project["project"]["dependencies"] + project["build-system"]["requires"]
    for group in project["dependency-groups"].values():
        lines += [entry for entry in group if isinstance(entry, str)]  # skip "include-group"
    locked = re.findall(r"^(\S+)==(\S+) .*\n +--hash=sha256:", LOCK, re.MULTILINE)

    for requirement in map(Requirement, lines):
        versions = [version for name, version in locked if name == requirement.name]
        assert any(version in requirement.specifier for version in versions), requirement


def test_the_lock_file_contains_no_urls() -> None:
    """A URL would tie the lock file to one package index."""
    assert "://" not in LOCK
