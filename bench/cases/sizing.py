"""Measure the memory and CPU usage of a whole onenth or kube-proxy container.

The proxies take turns against a real API server, in a cluster with 100 other nodes. Each runs in a
new cgroup, which stands in for the container (``bench.harness.cgroup`` explains what it counts),
and goes through these phases once:

1. It starts on a node without rules, and finishes its first sync.
2. It sits idle, after which its steady memory usage is read.
3. A few endpoints are replaced, one per sync.
4. Endpoints are replaced at a constant rate ("churn").
5. onenth only: the agent restarts over its existing rules.
6. onenth only: ``onenth verify`` runs next to the agent, as with ``kubectl exec``, and has it audit
   all rules.

The results are printed as Markdown tables. The only limits are on the RSS of the agent's own
process and on the peak of a restart on iptables-legacy relative to a first sync, since the rest
depends on the kernel and on the versions of iptables and nft.
"""

import itertools
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence

import msgspec
import psutil

from bench import limits
from bench.harness import objects
from bench.harness.cgroup import Cgroup, missing_cgroup
from bench.harness.daemon import MIN_SYNC_PERIOD
from bench.harness.empty_testbed import TIMEOUT
from bench.harness.figures import Figure
from bench.harness.pods import Pods
from bench.harness.real_cluster import (
    KUBE_PROXY,
    ONENTH,
    Proxy,
    RealCluster,
    missing_program,
    real_cluster,
)
from bench.harness.scale import Scale
from tests.support.wait import until

#: For each proxy mode, the command that prints the Service rules.
_DUMP_COMMANDS = {
    "iptables": ("iptables-nft-save", "-t", "nat"),
    "nftables": ("nft", "list", "ruleset"),
}
_MODES = tuple(_DUMP_COMMANDS)
_SINGLE_CHANGES = 3
_CHANGES_PER_SECOND = 5


class Usage(msgspec.Struct, frozen=True):
    """The resources that one proxy's container used.

    Attributes:
        steady_mib: The working set at the end of the idle phase.
        kernel_mib: The part of ``steady_mib`` that is kernel memory, such as the rules.
        peak_mib: For each phase, the highest memory usage from startup to the end of that phase.
        rss_mib: The RSS of the proxy's own process, after each phase in which it was started.
        startup_seconds: The CPU time until the end of the first sync.
        change_seconds: The mean CPU time for one replaced endpoint.
        idle_millicores: The CPU usage in the idle phase.
        churn_millicores: The CPU usage under churn.
    """

    steady_mib: float
    kernel_mib: float
    peak_mib: dict[str, float]
    rss_mib: dict[str, float]
    startup_seconds: float
    change_seconds: float
    idle_millicores: float
    churn_millicores: float


class Row(msgspec.Struct, frozen=True):
    """A row of the tables. ``usage`` is None if kube-proxy didn't finish a sync in time."""

    services: int
    mode: str
    proxy: str
    usage: Usage | None


def measure(scale: Scale) -> Iterator[Figure]:
    """Measure each cluster size in both modes, and print the tables. A quick run omits kube-proxy.

    The figures that are yielded along the way carry the raw results in their ``details``.
    """
    if problem := missing_program() or missing_cgroup():
        sys.stdout.write(f"sizing benchmark skipped: it {problem}\n")
        return
    proxies = (ONENTH,) if scale.quick else (ONENTH, KUBE_PROXY)
    rows = []
    with real_cluster(scale.endpoints) as cluster, Pods(cluster.testbed.namespace):
        cluster.server.create(map(objects.worker, range(objects.WORKERS)))
        _warm_page_cache(cluster, proxies)
        for services in scale.sizing:
            cluster.grow(services)
            for mode, proxy in itertools.product(_MODES, proxies):
                rows.append(Row(services, mode, proxy, _measure_proxy(cluster, proxy, mode, scale)))
                yield from _figures(rows[-1], scale)
        if not scale.quick:
            yield _legacy_restart(cluster)
    sys.stdout.write(f"\n{tables(rows)}\n")


def _legacy_restart(cluster: RealCluster) -> Figure:
    """Compare the container's peak memory after a restart on legacy with that of its first sync.

    This must come last, because ``reset_node`` doesn't remove legacy rules.
    """
    cluster.reset_node()
    argv = [*cluster.proxy_command(ONENTH, "iptables"), "--iptables-backend=legacy"]
    peaks = []
    with Cgroup() as cgroup:
        for _ in range(2):
            with cluster.running(ONENTH, cgroup.command(argv)) as proxy:
                proxy.wait_synced()
                cgroup.settle()
                peaks.append(cgroup.memory().peak)

    first, restart = peaks
    name = f"peak memory of a restart, legacy, {cluster.services} x {cluster.endpoints}"
    note = f"{restart:.0f} MiB vs. {first:.0f} MiB"
    limit = limits.LEGACY_RESTART_MEMORY
    return Figure(f"{name}, vs. first sync", restart / first, "x", limit, note=note)


def _warm_page_cache(cluster: RealCluster, proxies: Sequence[str]) -> None:
    """Run every program once, so that the first container isn't charged for reading its files.

    On a node, they are likewise cached once the container runtime has unpacked the image.
    """
    for mode, name in itertools.product(_MODES, proxies):
        cluster.reset_node()
        with cluster.running(name, cluster.proxy_command(name, mode)) as proxy:
            proxy.wait_synced()
            cluster.testbed.namespace.run(cluster.verify_command(), check=False)


def _measure_proxy(cluster: RealCluster, name: str, mode: str, scale: Scale) -> Usage | None:
    """Take a proxy through all phases, or return None if kube-proxy is too slow for that."""
    cluster.reset_node()
    with Cgroup() as cgroup:
        try:
            return _Container(cluster, cgroup, name, mode).run_phases(scale)
        except TimeoutError:
            if name == ONENTH:
                raise
            return None  # with 5,000 Services in iptables mode, its first sync takes many minutes


class _Container:
    """One proxy in its cgroup."""

    def __init__(self, cluster: RealCluster, cgroup: Cgroup, name: str, mode: str) -> None:
        self._cluster = cluster
        self._cgroup = cgroup
        self._name = name
        self._mode = mode

    def run_phases(self, scale: Scale) -> Usage:
        """Go through the phases that the module's docstring lists."""
        cluster, cgroup = self._cluster, self._cgroup
        argv = cgroup.command(cluster.proxy_command(self._name, self._mode))
        peak, rss = {}, {}
        with cluster.running(self._name, argv) as proxy:
            proxy.wait_synced()
            startup_seconds = cgroup.cpu_seconds()
            self._cgroup.settle()
            peak["first sync"], rss["the first sync"] = cgroup.memory().peak, _rss_mib(proxy)

            if self._name == KUBE_PROXY:
                cluster.collect_garbage()
            idle_millicores = cgroup.millicores(scale.idle_seconds)
            steady = cgroup.memory()
            change_seconds = self._single_change_seconds(proxy)
            churn_millicores = self._churn_millicores(scale.churn_seconds)
            peak["churn"] = cgroup.memory().peak

        if self._name == ONENTH:
            with cluster.running(self._name, argv) as proxy:
                proxy.wait_synced()
                self._cgroup.settle()
                peak["restart"], rss["a restart"] = cgroup.memory().peak, _rss_mib(proxy)
                cluster.run(cgroup.command(cluster.verify_command()))
                peak["verify"] = cgroup.memory().peak

        return Usage(
            steady_mib=steady.working_set,
            kernel_mib=steady.kernel,
            peak_mib=peak,
            rss_mib=rss,
            startup_seconds=startup_seconds,
            change_seconds=change_seconds,
            idle_millicores=idle_millicores,
            churn_millicores=churn_millicores,
        )

    def _single_change_seconds(self, proxy: Proxy) -> float:
        before = self._cgroup.cpu_seconds()
        for _ in range(_SINGLE_CHANGES):
            syncs = proxy.syncs()
            self._cluster.replace_endpoint()
            proxy.wait_synced(syncs + 1)
        return (self._cgroup.cpu_seconds() - before) / _SINGLE_CHANGES

    def _churn_millicores(self, seconds: int) -> float:
        """Replace endpoints for ``seconds``, and then wait until the last one is in the rules."""
        before, began = self._cgroup.cpu_seconds(), time.monotonic()
        for number in range(1, seconds * _CHANGES_PER_SECOND + 1):
            ip = self._cluster.replace_endpoint()
            time.sleep(max(0.0, began + number / _CHANGES_PER_SECOND - time.monotonic()))
        millicores = 1000 * (self._cgroup.cpu_seconds() - before) / (time.monotonic() - began)

        time.sleep(MIN_SYNC_PERIOD)
        self._cgroup.settle()
        until(
            lambda: re.search(
                rf"\b{re.escape(ip)}\b", self._cluster.run(_DUMP_COMMANDS[self._mode])
            ),
            TIMEOUT,
            lambda: f"{self._name} didn't write rules for endpoint {ip}",
        )
        return millicores


def _rss_mib(proxy: Proxy) -> float:
    return psutil.Process(proxy.process.pid).memory_info().rss / 2**20


def _figures(row: Row, scale: Scale) -> Iterator[Figure]:
    if row.usage is None:
        return
    size = f"{row.mode} mode, {row.services} x {scale.endpoints}"
    yield Figure(
        f"{row.proxy}'s container, {size}",
        row.usage.steady_mib,
        "MiB",
        note=f"peak {max(row.usage.peak_mib.values()):.0f} MiB",
        details=msgspec.to_builtins(row.usage),
    )
    if row.proxy == ONENTH:
        for phase, rss in row.usage.rss_mib.items():
            limit = limits.AGENT_RSS[row.mode][row.services]
            yield Figure(f"agent's RSS after {phase}, {size}", rss, "MiB", limit)


def tables(rows: Sequence[Row]) -> str:
    """Return a Markdown table of memory usage and another of CPU usage, each with a caption."""
    phases = ("first sync", "churn", "restart", "verify")
    memory_titles = ["Steady", "Kernel's share", *(f"Peak: {phase}" for phase in phases)]
    cpu_titles = ["Startup", "Endpoint change", "Idle", f"{_CHANGES_PER_SECOND} changes per second"]

    def memory_cells(usage: Usage) -> list[str]:
        peaks = [f"{usage.peak_mib[key]:.0f}" if key in usage.peak_mib else "" for key in phases]
        return [f"{usage.steady_mib:.0f}", f"{usage.kernel_mib:.0f}", *peaks]

    def cpu_cells(usage: Usage) -> list[str]:
        return [
            f"{usage.startup_seconds:.1f} s",
            f"{1000 * usage.change_seconds:,.0f} ms",
            f"{usage.idle_millicores:.1f}m",
            f"{usage.churn_millicores:.0f}m",
        ]

    return (
        "Memory of the whole container in MiB. Each peak includes the phases to its left.\n\n"
        f"{_table(rows, memory_titles, memory_cells)}\n"
        "CPU time, and CPU usage in millicores.\n\n"
        f"{_table(rows, cpu_titles, cpu_cells)}"
    )


def _table(rows: Sequence[Row], titles: Sequence[str], cells: Callable[[Usage], list[str]]) -> str:
    header = ["Services", "Mode", "Proxy", *titles]
    timed_out = [f"No sync in {TIMEOUT:.0f} s", *[""] * (len(titles) - 1)]
    lines = [header, ["---"] * len(header)]
    for row in rows:
        results = cells(row.usage) if row.usage else timed_out
        lines.append([f"{row.services:,}", row.mode, row.proxy, *results])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)
