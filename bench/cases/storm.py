"""Measure latency and CPU time during a storm: many endpoint changes within seconds.

Each change affects a different Service and sets the ``last-change-trigger-time`` annotation, as the
EndpointSlice controller does. The latency comes from the agent's network programming metric.

The baseline is one sync per change, measured on the same agent with changes that are far apart.
The storm's CPU time includes the agent's audits (periodic drift checks), but the baseline doesn't.
"""

import contextlib
import datetime as dt
import re
import time
from collections.abc import Iterator

from bench import limits
from bench.harness import objects
from bench.harness.daemon import MIN_SYNC_PERIOD, Cluster, Writer, pid_of, process_cpu_seconds
from bench.harness.empty_testbed import EmptyTestbed
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from tests.support.netns.running import RunningAgent

_BUCKET_METRIC = "kubeproxy_network_programming_duration_seconds_bucket"
_ENDPOINT_JUMP = re.compile(r"^-A KUBE-SVC-\S+ .*-j (KUBE-SEP-\S+)$", re.MULTILINE)
_DNAT_RULE = re.compile(r"^-A (KUBE-SEP-\S+) .*--to-destination (\S+)", re.MULTILINE)
#: How long to wait for the sync of an isolated change, which the agent starts without delay.
_SYNC_SECONDS = 0.9
_SETTLE_SECONDS = 30.0


def measure(scale: Scale) -> Iterator[Figure]:
    """Report the CPU time and latency of a storm, and any missing or stale endpoints after it."""
    with contextlib.closing(Cluster(scale.services, scale.endpoints)) as cluster:
        testbed, agent = cluster.testbed, cluster.agent()
        yield from testbed.call(lambda: list(_storm(testbed, agent, Writer(cluster.url), scale)))


def _storm(
    testbed: EmptyTestbed, agent: RunningAgent, writer: Writer, scale: Scale
) -> Iterator[Figure]:
    expected = {
        f"{objects.pod_ip(pod)}:{objects.TARGET_PORT}"
        for pod in range(scale.services * scale.endpoints)
    }
    single = _single_change_cpu_seconds(agent, writer, scale, expected)
    before, began = process_cpu_seconds(pid_of(agent)), time.monotonic()
    histogram = _histogram(agent)
    for number in range(scale.storm):
        _sleep_until(began + scale.storm_seconds * number / scale.storm)
        _replace_endpoint(writer, scale, scale.singles + number, expected)
    programmed = _wait_until_programmed(agent, histogram, scale.storm)
    worst = max(line["latency"] or 0.0 for line in agent.logged("synced", family="IPv4"))
    spent = process_cpu_seconds(pid_of(agent)) - before
    wrong_count = len(expected ^ _destinations(testbed))
    size = f"{scale.storm} changes in {scale.storm_seconds:g} s"
    yield Figure(
        f"storm, {size}: missing or stale endpoints afterward",
        wrong_count,
        "",
        limits.STORM_WRONG_ENDPOINTS,
    )
    yield Figure(
        f"storm, {size}: CPU vs. one sync per change",
        spent / (single * scale.storm),
        "x",
        limits.STORM_CPU_SHARE,
        note=f"{spent:.2f} s of CPU vs. {single * scale.storm:.1f} s",
    )
    yield Figure(
        f"storm, {size}: network programming latency, p99",
        min(_quantile(programmed, 0.99), worst),
        "s",
        note=f"p50 {_quantile(programmed, 0.5):.2f} s, worst {worst:.2f} s",
    )
    writer.close()


def _single_change_cpu_seconds(
    agent: RunningAgent, writer: Writer, scale: Scale, expected: set[str]
) -> float:
    """Return the CPU seconds of a change that gets a sync to itself.

    This is the minimum of several samples, since a sample may also include an audit.
    """
    cpu_seconds: list[float] = []
    for number in range(scale.singles):
        before = process_cpu_seconds(pid_of(agent))
        _replace_endpoint(writer, scale, number, expected)
        time.sleep(_SYNC_SECONDS)
        cpu_seconds.append(process_cpu_seconds(pid_of(agent)) - before)
        time.sleep(MIN_SYNC_PERIOD * 1.1 - _SYNC_SECONDS)
    return min(cpu_seconds)


def _replace_endpoint(writer: Writer, scale: Scale, number: int, expected: set[str]) -> None:
    """Replace one endpoint of a Service, and update the ``expected`` set of ``ip:port`` strings."""
    number %= scale.services
    pods = objects.pods_of(number, scale.endpoints)
    new = scale.services * scale.endpoints + number
    expected.discard(f"{objects.pod_ip(pods[0])}:{objects.TARGET_PORT}")
    expected.add(f"{objects.pod_ip(new)}:{objects.TARGET_PORT}")
    now = dt.datetime.now(dt.UTC).isoformat(timespec="microseconds")
    writer.put(objects.endpoint_slice(number, [*pods[1:], new], changed=now))


def _sleep_until(deadline: float) -> None:
    time.sleep(max(0.0, deadline - time.monotonic()))


def _wait_until_programmed(
    agent: RunningAgent, before: dict[float, float], events: int
) -> dict[float, float]:
    """Wait until all changes are in the kernel, and return their latency histogram.

    Raises:
        RuntimeError: Changes are still pending after 30 seconds.
    """
    end = time.monotonic() + _SETTLE_SECONDS
    while time.monotonic() < end:
        now = _histogram(agent)
        buckets = {bound: count - before.get(bound, 0) for bound, count in now.items()}
        if max(buckets.values(), default=0) >= events:
            return buckets
        time.sleep(0.2)
    raise RuntimeError(f"not all {events} changes reached the kernel: {agent.recent_log()}")


def _histogram(agent: RunningAgent) -> dict[float, float]:
    """Return the cumulative latency buckets by upper bound. Empty before the first change."""
    return {
        float(dict(labels)["le"]): value
        for (name, labels), value in agent.metrics().items()
        if name == _BUCKET_METRIC and ("ip_family", "IPv4") in labels
    }


def _quantile(histogram: dict[float, float], share: float) -> float:
    """Return a quantile with linear interpolation within a bucket, as Prometheus does."""
    total = max(histogram.values(), default=0.0)
    below, lower = 0.0, 0.0
    for bound in sorted(histogram):
        count = histogram[bound]
        if count >= share * total and count > below:
            return lower + (bound - lower) * (share * total - below) / (count - below)
        below, lower = count, bound
    return lower


def _destinations(testbed: EmptyTestbed) -> set[str]:
    """Return the DNAT destinations of all Services. Ignore unused chains pending deletion."""
    text = testbed.kernel.save_all()
    rewrites = dict(_DNAT_RULE.findall(text))
    return {rewrites[chain] for chain in _ENDPOINT_JUMP.findall(text)}
