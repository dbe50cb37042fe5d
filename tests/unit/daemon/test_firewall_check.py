"""The firewall check must stay cheap on a node whose rules change faster than they can be read."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from agent.daemon import firewall_check
from agent.diagnostics.commands import firewalls
from agent.errors import InspectionError, ToolTimeoutError
from agent.kernel.subprocess_runner import SubprocessRunner, ToolResult
from agent.state.model import Family
from agent.sync.events import Synced
from tests.support.clock import Clock

if TYPE_CHECKING:
    from collections.abc import Iterable


def dump_slowly(monkeypatch: pytest.MonkeyPatch, generations: Iterable[int]) -> ToolResult:
    """Run a dump that times out at the first attempt, and succeeds at the second."""
    run = Mock(side_effect=[ToolTimeoutError("killed"), ToolResult(0, "rules", "")])
    monkeypatch.setattr(SubprocessRunner, "run", run)
    monkeypatch.setattr(firewalls, "generation", Mock(side_effect=generations))
    return firewalls.DumpRunner().run(["nft", "list", "ruleset"], timeout=120)


def test_slow_dump_is_abandoned_if_the_rules_are_changing(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InspectionError, match="change too often"):
        dump_slowly(monkeypatch, itertools.count())


def test_slow_dump_gets_more_time_on_a_quiet_node(monkeypatch: pytest.MonkeyPatch) -> None:
    assert dump_slowly(monkeypatch, itertools.repeat(7)).out == "rules"


def test_failed_traces_use_one_percent_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock()
    starts = []

    def fail_after_ten_seconds(**_: object) -> ToolResult:
        starts.append(clock.now)
        clock.now += 10
        return ToolResult(1, "", "cannot read the rules")

    process = Mock(wait=fail_after_ten_seconds)
    monkeypatch.setattr(firewall_check, "ChildProcess", Mock(return_value=process))
    monkeypatch.setattr(firewall_check, "time", Mock(monotonic=clock))
    monkeypatch.setattr(firewall_check, "firewall_versions", Mock(return_value={"nftables": 1}))
    check = firewall_check.FirewallCheck([], [Family.V4], Mock(), period=30)
    check.observe(Mock(Synced, family=Family.V4))
    for now in range(0, 2500, 100):
        clock.now = now
        check.step()

    assert starts == [0, 1000, 2000]
