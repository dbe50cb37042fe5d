"""Test that the ``kubectl onenth`` commands in the documentation run as written."""

import shlex
from collections.abc import Sequence

import pytest

from kubectl_onenth.reports.responses import CommandOutput
from tests.support.deploy.doc_commands import PLUGIN_COMMANDS
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, pod
from tests.support.kubectl_onenth.plugin import (
    agent_status,
    connecting,
    kubectl_onenth,
    printing,
    web_objects,
)


def healthy_agent(arguments: Sequence[str]) -> CommandOutput:
    """Fake the output of an ``onenth`` command on a node that has no problems."""
    commands = {"status": printing(agent_status()), "top": printing({"rows": []})}
    return commands.get(arguments[0], connecting())(arguments)


@pytest.mark.parametrize("command", PLUGIN_COMMANDS)
def test_documented_command_succeeds(cluster: ExecCluster, command: str) -> None:
    """Each command succeeds on a fake cluster with the nodes, Service and pod named in the docs."""
    nodes = [FakeNode(name, healthy_agent) for name in ("node-1", "node-2", "worker-7")]
    cluster.reset(nodes, *web_objects(), pod("client", "node-1", "10.64.0.77"))

    result = kubectl_onenth(cluster, *shlex.split(command)[2:])

    assert result.exit_code == 0, result.output
