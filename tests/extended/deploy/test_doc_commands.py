"""Checks that the commands in the docs are covered by tests and refer to things that exist."""

import re
import subprocess

import pytest

from agent import __version__
from e2e.framework.docs_runner import DOCUMENTED, steps
from e2e.framework.scenarios import HOST_COMMANDS, KIND_SCENARIOS, MINIKUBE_SCENARIOS
from tests.support.deploy.doc_commands import (
    COMMANDS,
    FIREWALL_COMMANDS,
    INSTALL_PLUGIN,
    INSTALL_RELEASE,
    PLUGIN_COMMANDS,
    SEE_IT_WORK,
    TRY_ON_KIND,
    find_command,
    is_run,
)
from tests.support.deploy.guides import Section
from tests.support.paths import ROOT

#: These are test runs in their own right, and take too long to repeat.
LONG_RUNS = (
    "make bench",
    "make conformance",
    "make fuzz SEED=170 BACKEND=nft",
    "make soak FAILING=1 BACKEND=nftables",
)


def test_each_documented_command_is_run_by_a_test() -> None:
    """If this fails for a newly documented command, add the command to e2e/framework/scenarios.py.

    Make it a step in a scenario if it needs a cluster, or an entry in ``HOST_COMMANDS`` otherwise.
    """
    on_cluster = {
        command
        for script in (*KIND_SCENARIOS.values(), *MINIKUBE_SCENARIOS.values())
        for method, command, _ in steps(script)
        if method in DOCUMENTED
    }
    on_cluster |= {example.normalized for section in Section for example in section.examples}
    remaining = {command for command in COMMANDS if not is_run(command)}
    remaining -= {*on_cluster, *TRY_ON_KIND, *SEE_IT_WORK, *PLUGIN_COMMANDS, INSTALL_RELEASE}
    remaining -= {*FIREWALL_COMMANDS, INSTALL_PLUGIN, *LONG_RUNS}
    assert remaining == set(map(find_command, HOST_COMMANDS))


@pytest.mark.parametrize("command", [command for command in COMMANDS if command[:5] == "make "])
def test_documented_make_targets_exist(command: str) -> None:
    subprocess.run([*command.split(), "--dry-run"], cwd=ROOT, check=True, capture_output=True)


def test_documented_images_and_files_exist() -> None:
    """Image tags must match the current version, and deploy/ paths must be in the repository."""
    text = " ".join(COMMANDS)
    assert set(re.findall(r" onenth:([\d.]+)", text)) == {__version__}
    assert [path for path in re.findall(r" (deploy/\S+)", text) if not (ROOT / path).exists()] == []
