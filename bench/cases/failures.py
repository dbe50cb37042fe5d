"""Measure an agent whose Services are all failing: its number of series, and its syncs' latency.

No Service has an endpoint. The baseline is the same agent before any client has called.
"""

import contextlib
import datetime as dt
import socket
import statistics
import time
from collections.abc import Callable, Iterator

from bench import limits
from bench.harness import objects
from bench.harness.daemon import MIN_SYNC_PERIOD, Cluster, Writer
from bench.harness.figures import Figure
from bench.harness.pods import Pods
from bench.harness.scale import Scale
from tests.support.netns.running import NFTABLES, RunningAgent
from tests.support.wait import until

_METRIC = "onenth_service_failures_total"
#: Endpoint changes per measurement. They take long enough to overlap several of the agent's reads.
_CHANGES = 25


def measure(scale: Scale) -> Iterator[Figure]:
    """Call every Service over and over, while changing the endpoints of one."""
    with (
        contextlib.closing(Cluster(scale.services, 0, NFTABLES)) as cluster,
        Pods(cluster.testbed.namespace),  # for a route to the cluster IPs
    ):
        agent = cluster.agent()
        writer = Writer(cluster.url)
        quiet = cluster.testbed.call(_latencies, agent, writer, lambda: None)
        failing = cluster.testbed.call(_latencies, agent, writer, lambda: _call(scale.services))
        counts = [value for (name, _), value in agent.metrics().items() if name == _METRIC]

    if sum(counts) < scale.services:
        raise RuntimeError(f"the agent counted only {sum(counts)} failures")
    size = f"{scale.services} failing Services"
    yield Figure(f"{size}: series", len(counts), "", limits.FAILURE_SERIES)
    yield Figure(
        f"{size}: median latency of a change vs. none failing",
        statistics.median(failing) / statistics.median(quiet),
        "x",
        limits.FAILURE_LATENCY,
        note=f"slowest: {max(failing) * 1e3:.0f} ms vs. {max(quiet) * 1e3:.0f} ms",
    )


def _call(services: int) -> None:
    """Send a SYN to every Service but the first, whose endpoints change."""
    for number in range(1, services):
        with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as client:
            client.connect_ex((objects.cluster_ip(number), objects.PORT))


def _latencies(agent: RunningAgent, writer: Writer, traffic: Callable[[], None]) -> list[float]:
    """Return the seconds that each of a series of isolated changes took to reach the kernel."""

    def logged() -> list[float]:
        lines = agent.logged("synced", family="IPv4")
        return [line["latency"] for line in lines if line["latency"] is not None]

    def change() -> float:
        done = len(logged())
        traffic()
        time.sleep(MIN_SYNC_PERIOD)
        now = dt.datetime.now(dt.UTC).isoformat(timespec="microseconds")
        writer.put(objects.endpoint_slice(0, [done], changed=now))
        return until(lambda: logged()[done:], what=agent.recent_log)[0]

    return [change() for _ in range(_CHANGES)]
