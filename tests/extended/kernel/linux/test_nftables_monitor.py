"""Tests for detecting other programs' nftables transactions while onenth writes its own table."""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING

import pytest

from agent.kernel.table_monitor import TableMonitor, TableWatch
from agent.modes.nftables.kernel.program import Nft
from agent.modes.nftables.rules.table_content import DesiredTable
from agent.modes.nftables.sync.syncer import NftablesSyncer
from agent.state.model import Family, NodeConfig
from bench.harness.empty_testbed import store
from tests.support.netns.nftables_cases import node_of
from tests.support.netns.other_programs import InterferingRunner
from tests.support.parity_cases import (
    build,
    golden_file,
    load_cases,
    sample_for_inspection,
)

if TYPE_CHECKING:
    from pathlib import Path

    from agent.testbed.namespaces import Namespace


#: Commits a transaction each time it runs.
UNRELATED = "add table ip other; delete table ip other"


def interrupted_syncer(monitor: TableMonitor, family: Family, command: str) -> NftablesSyncer:
    """Return a syncer during whose writes another program runs an nft ``command``."""
    kernel = Nft(family, InterferingRunner("nft", command), TableWatch(monitor, family, ["onenth"]))
    return NftablesSyncer(DesiredTable(NodeConfig(family, "")), kernel, time.monotonic)


@pytest.mark.parametrize(
    ("services", "command", "drift"),
    [
        (1, UNRELATED, 0),
        (400, UNRELATED, 0),
        (1, "flush map ip onenth services", 1),
        (500, UNRELATED, 0),
        (500, "add element ip onenth cluster-ips { 192.0.2.1 }", 1),
        (500, "insert rule ip onenth translate drop", 1),
    ],
)
def test_only_changes_to_the_onenth_table_are_drift(
    namespace: Namespace, services: int, command: str, drift: int
) -> None:
    """Another program runs nft during a sync. Only a change to onenth's own table is *drift*.

    ``TableMonitor`` normally learns from nftables notifications which table changed, but it stops
    listening during a very large write, such as one with 500 Services. The ruleset's generation ID
    still reveals that another program changed something, so onenth must check its table.
    """
    with contextlib.closing(TableMonitor()) as monitor:
        syncer = interrupted_syncer(monitor, Family.V4, command)
        namespace.call(syncer.sync, store(services, 10))

        assert (len(namespace.call(syncer.audit)), syncer.needs_full) == (drift, False)


def test_saved_table_restored_during_a_large_write_is_rewritten(
    namespace: Namespace, tmp_path: Path
) -> None:
    """The copy may be stale, even though it has the right number of rules and elements."""
    saved = tmp_path / "saved.nft"
    saved.write_text("\n")
    with contextlib.closing(TableMonitor()) as monitor:
        syncer = interrupted_syncer(monitor, Family.V4, f'include "{saved}"')
        state = store(500, 10)
        namespace.call(syncer.sync, state)
        saved.write_text("flush ruleset\n" + namespace.run(["nft", "list", "ruleset"]).stdout)
        namespace.call(syncer.sync, state, full=True)
        namespace.call(syncer.audit)

        assert syncer.needs_full


def test_large_write_does_not_make_the_other_family_rewrite_its_table(namespace: Namespace) -> None:
    with contextlib.closing(TableMonitor()) as monitor:
        ipv4, ipv6 = (interrupted_syncer(monitor, family, UNRELATED) for family in Family)
        state = store(500, 10)
        namespace.call(ipv6.sync, state)
        namespace.call(ipv4.sync, state)

        assert (namespace.call(ipv6.audit), ipv6.needs_full) == ([], False)


def test_check_after_a_gap_finds_no_drift_in_any_kind_of_service(
    namespace: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.kernel.table_monitor._MAX_LINES", 0)
    for case in sample_for_inspection(load_cases(golden_file()))[::5]:
        node, state = node_of(case), build(case)[0]
        with contextlib.closing(TableMonitor()) as monitor:
            syncer = interrupted_syncer(monitor, node.family, UNRELATED)
            syncer.set_node(state, node)
            namespace.call(syncer.sync, state)

            assert namespace.call(syncer.audit) == [], case["name"]
