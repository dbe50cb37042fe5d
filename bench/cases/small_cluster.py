"""Compare onenth with kube-proxy in a cluster of 100 Services, where fixed costs dominate.

The proxies take turns against a real API server, each time in a new cgroup and on a node without
rules. A start takes only a second, so the results are the medians of several.
"""

import contextlib
import statistics
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

from bench import limits
from bench.harness import objects
from bench.harness.cgroup import Cgroup, missing_cgroup
from bench.harness.figures import Figure
from bench.harness.pods import Pods
from bench.harness.real_cluster import (
    KUBE_PROXY,
    ONENTH,
    PROXIES,
    RealCluster,
    missing_program,
    real_cluster,
)
from bench.harness.scale import Scale

_SERVICES = 100
_STARTS = 5
#: How long a proxy runs after its first sync, so that its background checks have run too.
_IDLE_SECONDS = 3


class Start(NamedTuple):
    """The working set in MiB once idle, and the CPU time and elapsed time until the first sync."""

    memory: float
    cpu_seconds: float
    seconds: float


#: For each field of ``Start``, its name, unit and limit.
_FIGURES = (
    ("memory", "MiB", limits.SMALL_MEMORY),
    ("a start's CPU time", "s", limits.SMALL_START_CPU),
    ("time until ready", "s", limits.SMALL_TIME_UNTIL_READY),
)


@contextlib.contextmanager
def small_cluster(scale: Scale) -> Iterator[RealCluster]:
    """Provide a cluster with its other nodes, and 100 Services."""
    with real_cluster(scale.endpoints) as cluster, Pods(cluster.testbed.namespace):
        cluster.server.create(map(objects.worker, range(objects.WORKERS)))
        cluster.grow(_SERVICES)
        yield cluster


def measure(scale: Scale) -> Iterator[Figure]:
    """Yield onenth's costs relative to kube-proxy's, in both modes."""
    if problem := missing_program() or missing_cgroup():
        sys.stdout.write(f"small-cluster benchmark skipped: it {problem}\n")
        return
    with small_cluster(scale) as cluster:
        for mode in ("iptables", "nftables"):
            # The first round is charged for reading the programs' files, so it doesn't count.
            _, *rounds = (
                {name: _start(cluster, name, mode) for name in PROXIES} for _ in range(1 + _STARTS)
            )
            for field, (title, unit, limit) in enumerate(_FIGURES):
                ours, theirs = (
                    statistics.median(starts[name][field] for starts in rounds)
                    for name in (ONENTH, KUBE_PROXY)
                )
                name = f"{title}, {mode} mode, {_SERVICES} Services, vs. kube-proxy"
                note = f"{ours:.3g} {unit} vs. {theirs:.3g} {unit}"
                yield Figure(name, ours / theirs, "x", limit, note=note)


def _start(cluster: RealCluster, name: str, mode: str) -> Start:
    cluster.reset_node()
    with Cgroup() as cgroup:
        argv = cgroup.command(cluster.proxy_command(name, mode))
        began = time.monotonic()
        with cluster.running(name, argv) as proxy:
            proxy.wait_synced()
            seconds, cpu_seconds = time.monotonic() - began, cgroup.cpu_seconds()
            cgroup.settle()
            if name == KUBE_PROXY:
                cluster.collect_garbage()
            time.sleep(_IDLE_SECONDS)
            return Start(cgroup.memory().working_set, cpu_seconds, seconds)
