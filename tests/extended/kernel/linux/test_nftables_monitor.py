"""Tests for detecting other programs' nftables transactions while onenth writes its own table."""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING

import pytest

from agent.kernel.subprocess_runner import SubprocessRunner, ToolResult
from agent.kernel.table_monitor import TableMonitor, TableWatch
from agent.modes.nftables.kernel.program import Nft
from agent.modes.nftables.rules.table_content import DesiredTable
from agent.modes.nftables.sync.syncer import NftablesSyncer
from agent.state.model import Family, NodeConfig
from bench.harness.empty_testbed import store

if TYPE_CHECKING:
    from collections.abc import Sequence

    from agent.testbed.namespaces import Namespace


@pytest.mark.parametrize(
    ("services", "command", "drift", "needs_full"),
    [
        (1, "add table ip other", 0, False),
        (400, "add table ip other", 0, False),
        (1, "flush map ip onenth services", 1, False),
        (500, "list tables", 0, False),
        (500, "add table ip other", 0, True),
    ],
)
def test_only_changes_to_the_onenth_table_are_drift(
    *, namespace: Namespace, services: int, command: str, drift: int, needs_full: bool
) -> None:
    """Another program runs nft during a sync. Only a change to onenth's own table is *drift*.

    ``TableMonitor`` normally learns from nftables notifications which table changed, but it stops
    listening during a very large write, such as one with 500 Services. The ruleset's generation ID
    still reveals that another program changed something, but not in which table. In that case,
    onenth must schedule a full sync without reporting drift.
    """

    class InterferingRunner(SubprocessRunner):
        """Runs the other program's nft command right after each of onenth's commands."""

        def run(self, argv: Sequence[str], *, stdin: str = "", timeout: float) -> ToolResult:
            result = super().run(argv, stdin=stdin, timeout=timeout)
            namespace.run(["nft", command])
            return result

    with contextlib.closing(TableMonitor()) as monitor:
        kernel = Nft(Family.V4, InterferingRunner(), TableWatch(monitor, Family.V4, ["onenth"]))
        syncer = NftablesSyncer(DesiredTable(NodeConfig(Family.V4, "")), kernel, time.monotonic)
        namespace.call(syncer.sync, store(services, 10))

        assert (len(namespace.call(syncer.audit)), syncer.needs_full) == (drift, needs_full)
