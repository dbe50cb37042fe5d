"""Measure latency and CPU time in nftables mode while endpoints change at a steady rate.

The baseline is a *bare change*: running nft directly, without the agent, to replace one endpoint.

The buckets of the agent's latency histogram are too coarse for this benchmark. Latencies are
instead derived from the log, which records when each sync finished and how long the oldest change
in that sync had waited.
"""

import bisect
import contextlib
import datetime as dt
import statistics
import time
from collections.abc import Iterator, Sequence

from agent.linux.subprocess_runner import SubprocessRunner, cpu_seconds_with_children
from bench import limits
from bench.harness import objects
from bench.harness.daemon import MIN_SYNC_PERIOD, Cluster, Writer, pid_of, process_cpu_seconds
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from tests.support.netns.running import NFTABLES, RunningAgent

_CHANGES_PER_SECOND = 20
_BARE_CHANGES = 100


def measure(scale: Scale) -> Iterator[Figure]:
    """Report the p99 programming latency and the CPU time per change, relative to a bare change."""
    with contextlib.closing(Cluster(scale.services, scale.endpoints, NFTABLES)) as cluster:
        agent = cluster.agent()
        yield from cluster.testbed.call(lambda: list(_churn(agent, Writer(cluster.url), scale)))


def _churn(agent: RunningAgent, writer: Writer, scale: Scale) -> Iterator[Figure]:
    time.sleep(2 * MIN_SYNC_PERIOD)  # let the agent settle after its first sync
    changed_at: list[float] = []
    before = process_cpu_seconds(pid_of(agent))
    began = time.monotonic()
    for number in range(_CHANGES_PER_SECOND * scale.churn_seconds):
        changed_at.append(_replace_endpoint(writer, scale, number))
        time.sleep(max(0.0, began + (number + 1) / _CHANGES_PER_SECOND - time.monotonic()))
    share = (process_cpu_seconds(pid_of(agent)) - before) / (time.monotonic() - began)
    writer.close()
    time.sleep(MIN_SYNC_PERIOD)
    syncs = [
        (dt.datetime.fromisoformat(line["timestamp"]).timestamp(), line["latency"])
        for line in agent.logged("synced", family="IPv4")
        if line["latency"] is not None
    ]
    milliseconds = [1000 * seconds for seconds in latencies(changed_at, syncs)]
    p99 = statistics.quantiles(milliseconds, n=100, method="inclusive")[-1]
    bare = 1000 * _bare_change_seconds(agent)
    name = f"nftables, {_CHANGES_PER_SECOND} changes per second"
    yield Figure(
        f"{name}: p99 latency vs. a bare change",
        p99 / bare,
        "x",
        limits.CHURN_LATENCY,
        note=f"{p99:.0f} ms vs. {bare:.1f} ms; p50 {statistics.median(milliseconds):.0f} ms",
    )
    yield Figure(
        f"{name}: CPU per change vs. a bare change",
        1000 * share / _CHANGES_PER_SECOND / bare,
        "x",
        limits.CHURN_CPU,
        note=f"{share:.1%} of a core; {len(syncs)} syncs for {len(changed_at)} changes",
    )


def _bare_change_seconds(agent: RunningAgent) -> float:
    """Stop the agent, and return the median CPU seconds that nft needs to replace a map element."""
    agent.stop()
    element = "element ip onenth tcp-endpoints { 192.0.2.1 . 80 . 0"
    add = f"add {element} : 192.0.2.2 . 80 }}\n"
    commands = f"{add}delete {element} }}\n{add}"
    samples = []
    for _ in range(_BARE_CHANGES):
        before = cpu_seconds_with_children()
        finished = SubprocessRunner().run(["nft", "--file", "-"], stdin=commands, timeout=60)
        if finished.status:
            raise RuntimeError(finished.err)
        samples.append(cpu_seconds_with_children() - before)
    return statistics.median(samples)


def _replace_endpoint(writer: Writer, scale: Scale, number: int) -> float:
    """Replace one endpoint of Service ``number``, and return the Unix timestamp of the change."""
    new = scale.services * scale.endpoints + number
    pods = [*objects.pods_of(number, scale.endpoints)[1:], new]
    now = dt.datetime.now(dt.UTC)
    writer.put(objects.endpoint_slice(number, pods, changed=now.isoformat(timespec="microseconds")))
    return now.timestamp()


def latencies(changed_at: Sequence[float], syncs: Sequence[tuple[float, float]]) -> list[float]:
    """Return the seconds from each change to the end of the sync that wrote it.

    Changes arrive in order, so each sync covers everything from its own oldest change up to, but
    not including, the oldest change of the next sync.

    Args:
        changed_at: The Unix timestamp of each change, in order.
        syncs: For each sync, the Unix timestamp at which it finished and the latency of its oldest
            change, in seconds.

    Raises:
        RuntimeError: No sync finished after the last change.
    """
    # Estimate when each sync's oldest change was made. Logged latencies are rounded, and an
    # estimate that is slightly late would attribute that change to the previous sync. To prevent
    # this, subtract half the interval between changes.
    oldest = [end - latency - 0.5 / _CHANGES_PER_SECOND for end, latency in syncs]
    if not syncs or syncs[-1][0] < changed_at[-1]:
        raise RuntimeError("not all changes reached the kernel")
    return [syncs[bisect.bisect(oldest, moment) - 1][0] - moment for moment in changed_at]
