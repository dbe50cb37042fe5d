"""The plugin tells real agents apart by their format, however they were built."""

import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from agent.build import build_version
from kubectl_onenth.reports.responses import CommandOutput
from tests.support.history import check_out
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode
from tests.support.kubectl_onenth.plugin import agent_status, kubectl_onenth, printing
from tests.support.paths import ROOT
from tests.support.user_env import user_environment

VERSION_0_2_0 = "d592bfe1"


def node_with(sources: Path, *python_options: str) -> FakeNode:
    """Return a healthy node that identifies itself with the agent in ``sources``."""

    def identify(arguments: Sequence[str]) -> CommandOutput:
        argv = [sys.executable, *python_options, "-m", "agent", *arguments]
        result = subprocess.run(
            argv, cwd=sources, env=user_environment(), capture_output=True, check=False
        )
        return CommandOutput(result.returncode, result.stdout, result.stderr)

    return FakeNode("node-1", printing(agent_status()), identify=identify)


@pytest.fixture(name="sources")
def _sources(tmp_path: Path) -> Path:
    """The agent's code without git, as ``docker build`` sees it."""
    shutil.copytree(ROOT / "agent", tmp_path / "agent")
    return tmp_path


def test_an_agent_built_without_git_or_docstrings_is_shown_with_its_own_build(
    cluster: ExecCluster, sources: Path
) -> None:
    cluster.reset([node_with(sources, "-OO")])

    result = kubectl_onenth(cluster, "status")

    assert result.exit_code == 0
    assert "+unknown." in result.stdout


@pytest.mark.parametrize(
    ("module", "field"),
    [
        ("diagnostics/node_report.py", "dns_name: str"),
        ("diagnostics/probe/model.py", "sent_at: float"),
        ("diagnostics/top/reading.py", "hidden: int"),
        ("diagnostics/verify_report.py", "warnings: list"),
        ("report/status/document.py", "summary: str"),
    ],
)
def test_an_agent_with_a_renamed_field_is_refused(
    cluster: ExecCluster, sources: Path, module: str, field: str
) -> None:
    path = sources / "agent" / module
    path.write_text(path.read_text("utf-8").replace(field, f"new_{field}"), "utf-8")
    cluster.reset([node_with(sources)])

    assert "uses another format" in " ".join(kubectl_onenth(cluster, "status").stderr.split())


def test_an_agent_that_cannot_identify_itself_is_not_checked(cluster: ExecCluster) -> None:
    unknown = CommandOutput(2, stderr=b"No such command 'identify'.")
    cluster.reset([FakeNode("node-1", printing(agent_status()), identify=lambda _: unknown)])

    result = kubectl_onenth(cluster, "status")

    assert result.exit_code == 2
    assert result.stdout.startswith("could not check node-1: cannot determine the agent's version")


def test_the_plugin_of_0_2_0_refuses_this_agent(cluster: ExecCluster, tmp_path: Path) -> None:
    cluster.reset([node_with(ROOT)])

    result = subprocess.run(
        [sys.executable, "-m", "kubectl_onenth", "status", f"--kubeconfig={cluster.kubeconfig}"],
        cwd=check_out(VERSION_0_2_0, tmp_path),
        env=user_environment(),
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == 2
    assert f"Install version {build_version()} of the plugin" in " ".join(result.stderr.split())
