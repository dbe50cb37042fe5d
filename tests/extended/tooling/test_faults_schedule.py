"""Tests for generating a fault injection schedule from a random seed.

A *schedule* consists of an agent configuration and a few *steps*. Each step injects one or more
faults at the same time.
"""

from __future__ import annotations

import pytest

from agent.state.model import Algorithm, FailoverLevel
from tests.long.faults.catalogue import FAULTS
from tests.long.faults.schedule import draw


def test_the_seed_determines_the_schedule() -> None:
    assert draw(7, FAULTS) == draw(7, FAULTS)
    assert draw(7, FAULTS) != draw(8, FAULTS)


def test_a_hundred_seeds_cover_all_faults_backends_and_families() -> None:
    """A run of moderate length must be enough to exercise every feature.

    That includes both proxy modes, every ``--failover`` value and every load-balancing algorithm.
    """
    schedules = [draw(seed, FAULTS) for seed in range(143, 243)]
    drawn = {name for schedule in schedules for step in schedule.steps for name in step.faults}

    assert drawn == FAULTS.keys()
    assert {schedule.backend for schedule in schedules} == {"nft", "legacy", "nftables"}
    assert {schedule.families for schedule in schedules} == {(0, 1), (0,), (1,)}
    assert {schedule.failover for schedule in schedules} == set(FailoverLevel)
    assert {each.algorithm for each in schedules if each.backend == "nftables"} == set(Algorithm)
    assert {
        schedule.failover
        for schedule in schedules
        for step in schedule.steps
        if "failover: endpoint silent" in step.faults
    } == {FailoverLevel.RETRY, FailoverLevel.EJECT, FailoverLevel.FULL}


def test_a_hundred_seeds_run_each_backend_on_both_quiet_and_busy_nodes() -> None:
    schedules = [draw(seed, FAULTS) for seed in range(143, 243)]

    for backend in ("nft", "legacy", "nftables"):
        tables = {schedule.busy_table for schedule in schedules if schedule.backend == backend}
        assert tables == {"", "filter", "nat"}


def test_a_schedule_meets_the_requirements_of_its_faults() -> None:
    """A fault is only scheduled in a configuration where it can take effect.

    For example, holding the xtables lock requires iptables-legacy, certificate faults require TLS,
    and faults marked ``alone`` can't share a step with others.
    """
    for seed in range(300):
        schedule = draw(seed, FAULTS)
        for step in schedule.steps:
            for fault in (FAULTS[name] for name in step.faults):
                assert schedule.backend in fault.backends
                assert schedule.tls or "certificate" not in fault.name
                assert schedule.failover or fault.domain != "failover"
                assert len(step.faults) == 1 or not fault.alone
                assert step.seconds >= fault.seconds


def test_a_filter_selects_the_matching_faults() -> None:
    """Only faults whose names match are scheduled. A filter that matches nothing is an error."""
    schedule = draw(3, FAULTS, "tables:")

    assert all(name.startswith("tables:") for step in schedule.steps for name in step.faults)
    with pytest.raises(ValueError, match="nonsense"):
        draw(3, FAULTS, "nonsense")


def test_backend_is_chosen_explicitly_or_implied_by_the_faults() -> None:
    assert {draw(seed, FAULTS, backend="nftables").backend for seed in range(9)} == {"nftables"}
    assert {draw(seed, FAULTS, "lock: held").backend for seed in range(9)} == {"legacy"}
    with pytest.raises(ValueError, match="no fault on nftables"):
        draw(1, FAULTS, "lock: held", backend="nftables")
