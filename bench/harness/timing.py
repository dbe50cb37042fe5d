"""Measure CPU time and elapsed time, and summarize the samples.

CPU time is the user and system time of this process and of the children it has reaped. The
benchmarks compare iptables-restore runs by CPU time, which is less sensitive to other load. These
runs are CPU-bound and sequential, so on an idle machine their CPU time equals the elapsed time.

Elapsed (wall-clock) time is used for latencies. Alternating between a measurement and its baseline
exposes both to the same background load.
"""

import gc
import resource
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple


class Timing(NamedTuple):
    """Elapsed time, CPU time of this process and CPU time of its children, in seconds."""

    wall: float
    own: float
    children: float

    @property
    def cpu(self) -> float:
        """The total CPU time in seconds."""
        return self.own + self.children


def time_call[T](function: Callable[[], T], *, tidy: bool = True) -> tuple[T, Timing]:
    """Call ``function``, and return its result and how long it took.

    If ``tidy`` is true, run the garbage collector first, so that earlier garbage isn't counted.
    """
    if tidy:
        gc.collect()
    children = children_cpu()
    own, wall = time.process_time(), time.perf_counter()
    result = function()
    elapsed, own_cpu = time.perf_counter() - wall, time.process_time() - own
    return result, Timing(elapsed, own_cpu, children_cpu() - children)


def children_cpu() -> float:
    """Return the total CPU seconds of the child processes that have exited."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def percentile(values: Sequence[float], percent: float) -> float:
    """Return a percentile of the values, without interpolation."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))]


def median(values: Sequence[float]) -> float:
    """Return the median. For an even count, return the higher of the two middle values."""
    return percentile(values, 50)


def run_interleaved[T](rounds: int, *measurements: Callable[[], T]) -> list[list[T]]:
    """Run each measurement once per round, and return one list of samples per measurement.

    The order is reversed after each round to avoid bias: a measurement can slow down the next one,
    because the kernel frees its rules and namespaces in the background.
    """
    samples: list[list[T]] = [[] for _ in measurements]
    order = list(zip(measurements, samples, strict=True))
    for _ in range(rounds):
        for measure, results in order:
            results.append(measure())
        order.reverse()
    return samples


def median_ratio(values: Sequence[float], baselines: Sequence[float]) -> float:
    """Return the median of ``values[i] / baselines[i]``.

    The two samples of a pair are taken close together, so dividing them first cancels out changes
    in the machine's speed over time.
    """
    return median([value / baseline for value, baseline in zip(values, baselines, strict=True)])
