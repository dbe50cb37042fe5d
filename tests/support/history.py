"""The earlier commits whose stored formats the current code must keep opening."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support import programs
from tests.support.paths import ROOT

VERSION_0_2 = "d592bfe1"
#: Version 0.3.0.
RELEASE = "55cf1f78"
#: Add a commit when users have stored something that none of these writes.
EARLIER_COMMITS = (
    "1aa77137",  # the configuration file, Helm values, labels, annotations and kernel rules
    "542eec94",  # kernel rules with write stamps
    VERSION_0_2,  # IP sets, failure counters, the trace table, and values for an init container
    RELEASE,  # failure counters per endpoint and client
)
#: The commits to upgrade from, as test parameters. Most users have the last release.
UPGRADES = [
    pytest.param(commit, marks=[pytest.mark.all_variants] if commit == RELEASE else [])
    for commit in EARLIER_COMMITS
]


def check_out(commit: str, directory: Path) -> Path:
    """Unpack a commit's code and deploy/ into a new subdirectory of ``directory``, and return it.

    If this clone doesn't have the commit, skip the test, or fail it in CI.
    """
    argv = [programs.require("git"), "archive", commit, "agent", "kubectl_onenth", "deploy"]
    archive = subprocess.run(argv, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        report = pytest.fail if os.environ.get(programs.REQUIRE_PROGRAMS) else pytest.skip
        reason = archive.stderr.decode().strip()
        report(f"needs commit {commit} ({reason}): use a full clone, or `git fetch --unshallow`")
    tree = directory / commit
    tree.mkdir()
    subprocess.run([programs.require("tar"), "-xC", tree], input=archive.stdout, check=True)
    return tree
