"""Tests for the benchmark's statistics, its kube-proxy baseline, its verdicts and its cgroups.

A *figure* is one measured value with an optional target, which is an upper limit by default.
"""

from __future__ import annotations

import contextlib
import itertools
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.syntax.rule_parser import equal
from bench.cases import churn, sizing, storm
from bench.harness import figures, objects
from bench.harness.cgroup import Cgroup, CgroupError
from bench.harness.empty_testbed import VIEW, store
from bench.harness.figures import Figure
from bench.harness.kubeproxy import one_restore
from bench.harness.scale import FULL, QUICK, Scale
from bench.harness.timing import median_ratio, run_interleaved
from tests.support.fakes.kernel import FakeKernel

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.mark.parametrize(
    ("figure", "verdict", "ratio"),
    [
        (Figure("a", 1.5, "x", 1.5), "held", 1.0),
        (Figure("a", 1.51, "x", 1.5), "MISSED", 1.51 / 1.5),
        (Figure("a", 15.0, "x", 15.0, is_minimum=True), "held", 1.0),
        (Figure("a", 10.0, "x", 15.0, is_minimum=True), "MISSED", 1.5),
        (Figure("a", 10.0, "x"), "", None),
        (Figure("a", 1, "", 0), "MISSED", None),  # a count that must be 0, such as lost endpoints
    ],
)
def test_a_figure_is_judged_against_its_target(
    figure: Figure, verdict: str, ratio: float | None
) -> None:
    """Hitting the target exactly passes, and a figure without a target gets no verdict.

    The ratio is value / target, or target / value if the target is a lower limit. Either way, a
    ratio above 1 means that the target was missed.
    """
    assert figure.verdict == verdict
    assert figure.ratio == (None if ratio is None else pytest.approx(ratio))


def test_the_baseline_restore_contains_all_rules() -> None:
    """The baseline imitates kube-proxy by writing everything in one ``iptables-restore`` call."""
    state = store(7, 3)
    rules = RuleSet(VIEW, "flat")
    rules.update(state.snapshot(0).records, state)
    kernel = FakeKernel()
    kernel.restore(one_restore(rules))

    for table, chains in rules.tables().items():
        actual = kernel.texts(table)
        for chain, texts in chains.items():
            assert equal(tuple(texts), actual[chain]), chain
    assert f"-d {objects.cluster_ip(6)} " in one_restore(rules)


def test_latency_quantile_is_interpolated_within_its_bucket() -> None:
    """If 80 samples took up to 1 s and 20 took 1-2 s, the estimated 90th percentile is 1.5 s."""
    assert storm._quantile({1.0: 80, 2.0: 100, 4.0: 100}, 0.9) == pytest.approx(1.5)


def test_numbers_are_rounded_to_three_significant_digits() -> None:
    """Numbers of 1,000 or more keep all their integer digits."""
    assert [figures._number(n) for n in (0.12345, 12.345, 1234.5)] == ["0.123", "12.3", "1,234"]


def test_each_change_gets_the_latency_of_the_sync_that_wrote_it() -> None:
    """A change's latency lasts until the end of the sync that writes it to the kernel.

    The change at time 10.1 arrives while the second sync is running, so it waits for the third.

    Each sync is given as ``(end time, latency of the oldest change that it wrote)``.
    """
    syncs = [(10.01, 0.01), (10.11, 0.06), (10.21, 0.11)]

    latencies = churn.latencies([10.0, 10.05, 10.1, 10.15], syncs)

    assert latencies == pytest.approx([0.01, 0.06, 0.11, 0.06])


def test_every_other_round_runs_in_reverse_order() -> None:
    position = itertools.count(1).__next__

    assert run_interleaved(3, position, position) == [[1, 4, 5], [2, 3, 6]]


def test_a_ratio_compares_the_samples_of_the_same_round() -> None:
    """Each round measures a value and its baseline, so that changes in machine speed cancel out.

    Here the true ratio is 2, but the machine becomes three times slower between the two
    measurements of round 2. The per-round ratios are 2/1, 6/1 and 6/3, so their median is still 2.
    Dividing the median value by the median baseline would give 6/1.
    """
    assert median_ratio([2.0, 6.0, 6.0], [1.0, 1.0, 3.0]) == 2.0


@pytest.mark.parametrize("scale", [QUICK, FULL], ids=["quick", "full"])
def test_a_run_has_enough_rounds_to_ignore_a_slow_sample(scale: Scale) -> None:
    for rounds in (scale.runs, scale.legacy_runs, scale.legacy_samples):
        samples = [9.0] + [1.25] * (rounds - 1)

        assert median_ratio(samples, [1.0] * rounds) == 1.25


@pytest.fixture
def cgroup() -> Iterator[Cgroup]:
    with contextlib.ExitStack() as stack:
        try:
            created = stack.enter_context(Cgroup())
        except CgroupError as error:
            pytest.skip(str(error))
        yield created


@pytest.mark.root
def test_a_cgroups_peak_adds_up_its_processes_even_after_they_exit(cgroup: Cgroup) -> None:
    """A parent and its child each hold 50 MiB at the same time."""
    child = "data = b'x' * 50 * 2**20"
    parent = f"import subprocess, sys; {child}; subprocess.run([sys.executable, '-c', {child!r}])"

    subprocess.run(cgroup.command([sys.executable, "-c", parent]), check=True)

    memory = cgroup.memory()
    assert memory.working_set < 50
    assert 100 < memory.peak < 150


@pytest.mark.root
def test_a_cgroup_counts_the_cpu_time_of_processes_that_have_exited(cgroup: Cgroup) -> None:
    script = "import time\nwhile time.process_time() < 0.2: pass"

    subprocess.run(cgroup.command([sys.executable, "-c", script]), check=True)

    assert 0.2 <= cgroup.cpu_seconds() < 2


def test_the_sizing_tables_leave_unmeasured_cells_empty() -> None:
    """kube-proxy has no ``verify`` command, and may not even finish its first sync."""
    usage = sizing.Usage(
        steady_mib=56.4,
        kernel_mib=11.2,
        peak_mib={"first sync": 210.1, "churn": 215.0},
        rss_mib={},
        startup_seconds=2.44,
        change_seconds=0.391,
        idle_millicores=0.14,
        churn_millicores=257.0,
    )
    rows = [
        sizing.Row(1000, "nftables", "kube-proxy", usage),
        sizing.Row(5000, "iptables", "kube-proxy", None),
    ]

    assert [line for line in sizing.tables(rows).splitlines() if "kube-proxy" in line] == [
        "| 1,000 | nftables | kube-proxy | 56 | 11 | 210 | 215 |  |  |",
        "| 5,000 | iptables | kube-proxy | No sync in 600 s |  |  |  |  |  |",
        "| 1,000 | nftables | kube-proxy | 2.4 s | 391 ms | 0.1m | 257m |",
        "| 5,000 | iptables | kube-proxy | No sync in 600 s |  |  |  |",
    ]
