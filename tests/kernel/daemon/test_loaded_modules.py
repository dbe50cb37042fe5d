"""The inspection code that a running agent has loaded."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest

from tests.support.netns.running import NFTABLES

if TYPE_CHECKING:
    from tests.support.netns.running import Host

#: A module in the output of PYTHONPROFILEIMPORTTIME.
IMPORTED = re.compile(r"^import time:.* agent\.(\S+)$", re.MULTILINE)
INSPECTION = re.compile(r"\b(inspect|trace)\.|reader")
FOR_FIREWALLS = {"inspect.findings", "trace.result"}
FOR_KERNEL_SETTINGS = {"inspect.kernel_settings", "inspect.pod_routes"}
FOR_CONNECTION_METRICS = {
    "inspect.connection_stats",
    "inspect.service_index",
    "modes.iptables.inspect.counters",
    "modes.iptables.inspect.rule_index",
    "modes.iptables.inspect.tables",
    "modes.nftables.inspect.counters",
    "trace.packet",
}


@pytest.mark.repetition
@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_the_agent_loads_only_the_inspection_of_its_own_checks(host: Host, backend: str) -> None:
    """An import contract cannot see if the agent asks the registry for a reader."""
    agent = host.agent(
        "--metrics-connections=service",
        backend=backend,
        new_interpreter=True,
        environment={"PYTHONPROFILEIMPORTTIME": "1"},
    )
    agent.start().stop()

    loaded = set(filter(INSPECTION.search, IMPORTED.findall(agent.stderr())))

    assert loaded == FOR_FIREWALLS | FOR_KERNEL_SETTINGS | FOR_CONNECTION_METRICS
