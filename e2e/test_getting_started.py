"""Run the commands in the "See it work" section of docs/get-started.md."""

import os
import re
from collections.abc import Iterator

import pytest

from e2e.framework.cluster import Cluster
from e2e.framework.docker import IMAGE
from e2e.framework.shell import run
from e2e.framework.workloads import Workload
from tests.support import programs
from tests.support.deploy.doc_commands import SEE_IT_WORK
from tests.support.paths import ROOT


@pytest.fixture(name="web")
def _web(cluster: Cluster) -> Iterator[Workload]:
    """A handle on the Deployment that the guide's commands create. It is deleted after the test."""
    if cluster.image != IMAGE:
        pytest.skip(f"docs/try/web.yaml needs the image {IMAGE}")
    yield Workload(cluster.kubectl, "web", "app=web", "default")
    cluster.kubectl("delete", "--ignore-not-found", "-f", str(ROOT / "docs/try/web.yaml"))


def test_getting_started_commands_work_when_pasted_as_one_block(
    cluster: Cluster, web: Workload
) -> None:
    """The commands deploy a Service, open 300 connections to it, and run ``onenth verify``.

    Every connection must succeed, every pod must receive at least one, and ``onenth verify`` must
    find no problems.
    """
    cluster.agents.wait_until_no_service_fails(cluster.nodes)
    kubeconfig = str(cluster.kubectl.kubeconfig)
    env = {**os.environ, "KUBECONFIG": kubeconfig, "PATH": programs.search_path()}

    # Feed the commands through stdin, as pasting them would. This catches any command that reads
    # stdin and swallows the lines after it.
    output = run("bash", "-e", stdin="\n".join([*SEE_IT_WORK, ""]), env=env, cwd=ROOT).stdout

    counts = dict(re.findall(r"^(web-\S+) (\d+)$", output, re.MULTILINE))
    assert set(counts) == web.pod_names(), output
    assert sum(map(int, counts.values())) == 300
    assert "\nno problems found" in output, output
