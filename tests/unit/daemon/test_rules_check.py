"""Tests for when the agent asks the kernel whether the node has Service rules."""

from __future__ import annotations

from typing import TYPE_CHECKING
from unittest import mock

import pytest

from agent.daemon.rules_check import RulesCheck
from agent.errors import ReadError
from agent.modes.interface import ProxyMode
from agent.serve.health import HealthState
from agent.state.model import Family
from tests.support.decoded import endpoint_slice
from tests.support.fakes.controller_harness import dual
from tests.support.fakes.reporting_harness import ReportingHarness

if TYPE_CHECKING:
    from agent.sync.events import SyncEvent


@pytest.mark.parametrize(
    ("reading", "is_healthy"), [(True, True), (False, False), (ReadError("locked"), True)]
)
def test_the_kernel_decides_once_a_sync_fails(
    *, reading: bool | ReadError, is_healthy: bool
) -> None:
    """The mode has a single reading, so the kernel can't be read while syncs succeed."""
    mode = mock.create_autospec(ProxyMode, instance=True)
    mode.has_services.side_effect = [reading]
    health = HealthState(60.0, [Family.V4])
    check = RulesCheck(health, [mode], period=30.0)
    health.set_synced(Family.V4)
    check.step()

    health.families[Family.V4].is_failing = True
    check.step()
    check.step()

    assert health.healthy is is_healthy


def test_an_unreadable_mode_does_not_hide_the_rules_of_another() -> None:
    """In nftables mode, the agent has no other need for a working iptables."""
    unreadable, working = (mock.create_autospec(ProxyMode, instance=True) for _ in range(2))
    unreadable.has_services.side_effect = ReadError("cannot open the lock file")
    working.has_services.return_value = True
    health = HealthState(60.0, [Family.V4])

    RulesCheck(health, [unreadable, working], period=30.0).step()

    assert health.healthy


@pytest.mark.parametrize("has_other_rules", [True, False])
def test_the_kernel_decides_right_after_a_sync_that_quarantines_services(
    *, has_other_rules: bool
) -> None:
    """The node has just booted, so the first check finds no rules."""
    harness = ReportingHarness()
    mode = mock.create_autospec(ProxyMode, instance=True)
    mode.has_services.return_value = False
    check = RulesCheck(harness.reporter.health, [mode], period=30.0)
    check.step()

    def report(event: SyncEvent) -> None:
        check.observe(event)
        harness.reporter.observe(event)

    harness.controller.report = report
    harness.now += 1
    harness.kernels[Family.V4].refuse("10.96.0.7")
    mode.has_services.return_value = has_other_rules
    harness.list_all(dual("bad", 7), endpoint_slice("10.64.0.1", service="bad"))
    check.step()

    assert harness.reporter.health.healthy is has_other_rules


def test_rules_are_found_by_the_time_that_a_sync_with_quarantined_services_is_reported() -> None:
    """Otherwise, the agent would be ready while the other Services' health checks still fail."""
    harness = ReportingHarness()
    mode = mock.create_autospec(ProxyMode, instance=True)
    mode.has_services.return_value = True
    harness.controller.report = RulesCheck(harness.reporter.health, [mode], period=30.0).observe

    harness.kernels[Family.V4].refuse("10.96.0.7")
    harness.list_all(dual("bad", 7), endpoint_slice("10.64.0.1", service="bad"))

    assert harness.reporter.health.has_rules
