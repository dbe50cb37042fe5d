"""The benchmarks build parts of the agent themselves, and are too slow to run with the tests."""

import subprocess
import sys

from tests.support.paths import ROOT

#: ``running`` replaces the logger's configuration, so this needs a process of its own.
SYNC_THREE_SERVICES = """
import bench.__main__
from bench.harness.empty_testbed import NoKernel
from bench.harness.inprocess import running

with running(NoKernel()) as agent:
    agent.list_all(3, 2)
    print(len(agent.syncer.rules.services))
"""


def test_the_in_process_agent_of_the_benchmarks_syncs():
    command = [sys.executable, "-c", SYNC_THREE_SERVICES]

    result = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True)

    assert result.stdout == "3\n"
