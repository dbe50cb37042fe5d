"""Tests for when the agent asks the kernel whether the node has Service rules."""

from unittest import mock

import pytest

from agent.addresses import Family
from agent.errors import ReadError
from agent.proxy.installed_rules import InstalledRules
from agent.proxy.sync.progress import Progress
from agent.report.checks.rules_check import find_service_rules
from agent.report.health.agent_health import HealthState
from tests.support.decoded import endpoint_slice
from tests.support.fakes.controller_harness import dual
from tests.support.report.health import fail_sync, finish_sync
from tests.support.report.reporting_harness import ReportingHarness


@pytest.mark.parametrize(
    ("reading", "is_healthy"), [(True, True), (False, False), (ReadError("locked"), True)]
)
def test_the_kernel_decides_once_a_sync_fails(
    *, reading: bool | ReadError, is_healthy: bool
) -> None:
    """The mode has a single reading, so the kernel can't be read while syncs succeed."""
    mode = mock.create_autospec(InstalledRules, instance=True)
    mode.has_services.side_effect = [reading]
    families = [Family.V4]
    health = HealthState(
        60.0, Progress(families), find_rules=lambda: find_service_rules([mode], families)
    )
    finish_sync(health, Family.V4)
    health.step()

    fail_sync(health, Family.V4)
    health.step()
    health.step()

    assert health.healthy is is_healthy


def test_an_unreadable_mode_does_not_hide_the_rules_of_another() -> None:
    """In nftables mode, the agent has no other need for a working iptables."""
    unreadable, working = (mock.create_autospec(InstalledRules, instance=True) for _ in range(2))
    unreadable.has_services.side_effect = ReadError("cannot open the lock file")
    working.has_services.return_value = True

    assert find_service_rules([unreadable, working], [Family.V4])


@pytest.mark.parametrize("has_other_rules", [True, False])
def test_the_kernel_decides_right_after_a_sync_that_quarantines_services(
    *, has_other_rules: bool
) -> None:
    """The node has just booted, so the first check finds no rules.

    If the second check waited for the next ``step``, the agent would be ready while the other
    Services' health checks still fail.
    """
    harness = ReportingHarness()
    harness.reporter.health.step()

    harness.kernels[Family.V4].refuse("10.96.0.7")
    harness.has_rules = has_other_rules
    harness.list_all(dual("bad", 7), endpoint_slice("10.64.0.1", service="bad"))

    assert harness.reporter.health.healthy is has_other_rules
