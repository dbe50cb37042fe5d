"""Compare the resource usage of onenth and kube-proxy, taking turns against a real API server.

Both proxies get equivalent flags. CPU time includes child processes, and each result is based on
the medians of several runs.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import statistics
import subprocess
import sys
import time
from typing import TYPE_CHECKING

import msgspec
import psutil

from agent.modes.iptables.kernel.backend_choice import Backend
from bench import limits
from bench.harness import objects
from bench.harness.daemon import MIN_SYNC_PERIOD, TUNABLES, process_cpu_seconds
from bench.harness.empty_testbed import EmptyTestbed
from bench.harness.figures import Figure
from tests.support import programs
from tests.support.real_api_server import PORT, RealApiServer
from tests.support.wait import until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.harness.daemon import Clusters
    from bench.harness.scale import Scale

_SMALL_CLUSTER = 20
_MEDIUM_CLUSTER = 500
_MODES = ("iptables", "nftables")
_STARTS = 5
_CHANGES = 3
_SYNC_SECONDS = 180.0
_IDLE_SECONDS = 10.0
#: The line that each proxy logs after an IPv4 sync.
_SYNCED = {
    "onenth": re.compile(r'"event": "synced".*"family": "IPv4"'),
    "kube-proxy": re.compile(r'"SyncProxyRules complete" ipFamily="IPv4"'),
}
#: The line that each proxy logs after its initial list of Services, and again for EndpointSlices.
_LISTED = {
    "onenth": re.compile(r'"event": "initial list complete".*"kind": "(Service|EndpointSlice)"'),
    "kube-proxy": re.compile(r'"Caches are synced" controller="(service|endpoint slice) config"'),
}
#: The proxies reach the API server at this IP, so that their traffic can be counted separately. The
#: server's internal clients and the benchmark use 127.0.0.1.
_PROXY_ADDRESS = "127.0.0.2"
#: The oldest etcd with which kube-apiserver serves consistent lists from its watch cache
#: (KEP-2340). An older version would inflate the server-side cost of a proxy's startup.
_MIN_ETCD = (3, 5, 13)
#: Counts the bytes that the API server sends to a proxy. The rule is added with iptables-legacy to
#: keep it separate from the proxies' rules, which are in nftables.
_COUNTING_RULE = f"INPUT --source {_PROXY_ADDRESS} --protocol tcp --source-port {PORT}"


class Costs(msgspec.Struct, frozen=True):
    """The resources that one proxy uses. All times are CPU seconds."""

    start: float  # from process start to the end of the first sync
    change: float  # for one changed endpoint
    memory: float  # resident MiB after the first sync
    traffic: float  # MB received from the API server at startup, including TLS and TCP headers
    server_cpu: float  # used by kube-apiserver and etcd for that startup, above their idle load


def measure(scale: Scale, _clusters: Clusters) -> Iterator[Figure]:
    """Compare the proxies in a small, a medium and a large cluster.

    The large cluster is only measured in nftables mode: with 5,000 Services, kube-proxy's first
    sync in iptables mode takes more than five minutes.
    """
    if problem := missing_program():
        sys.stdout.write(f"comparison with kube-proxy skipped: it {problem}\n")
        return
    with (
        EmptyTestbed(Backend.NFT) as testbed,
        RealApiServer(testbed.namespace, testbed.directory / "api", objects.SERVICE_CIDR) as server,
    ):
        names = map(objects.namespace, range(objects.NAMESPACES))
        server.create({"kind": "Namespace", "metadata": {"name": name}} for name in names)
        server.put(objects.node())
        comparison = _Comparison(testbed, server, scale.endpoints)
        for services, mode in itertools.product((_SMALL_CLUSTER, _MEDIUM_CLUSTER), _MODES):
            comparison.grow(services)
            onenth, kube_proxy = comparison.run(mode)
            size = f"{mode} mode, {services} x {scale.endpoints}"
            yield from _node_figures(size, onenth, kube_proxy)
            if services == _SMALL_CLUSTER:
                yield Figure(f"RSS, {size}", onenth.memory, "MB", limits.MEMORY_FIXED)
        comparison.grow(scale.services)
        onenth, kube_proxy = comparison.run("nftables")
    size = f"{scale.services} x {scale.endpoints}"
    yield from _node_figures(f"nftables mode, {size}", onenth, kube_proxy)
    yield Figure(
        f"API server: startup traffic, {size}",
        onenth.traffic,
        "MB",
        limits.START_TRAFFIC_MB,
        note=f"kube-proxy: {kube_proxy.traffic:.2f} MB",
    )
    yield Figure(
        f"API server and etcd: startup CPU vs. kube-proxy, {size}",
        onenth.server_cpu / kube_proxy.server_cpu,
        "x",
        limits.START_SERVER_CPU,
        note=f"{onenth.server_cpu:.2f} s vs. {kube_proxy.server_cpu:.2f} s",
    )


def missing_program() -> str:
    """Return an installation hint if kube-apiserver or a recent etcd is missing, or else ""."""
    if programs.find("kube-apiserver") is None:
        return programs.how_to_install("kube-apiserver")
    etcd = programs.find("etcd")
    output = subprocess.check_output([etcd, "--version"], text=True) if etcd else ""
    version = tuple(map(int, re.findall(r"\d+", output)[:3]))
    if version < _MIN_ETCD:
        return "needs etcd 3.5.13 or newer in PATH, such as Debian 13's etcd-server package"
    return ""


def _node_figures(size: str, onenth: Costs, kube_proxy: Costs) -> Iterator[Figure]:
    rows = (
        ("startup", onenth.start, kube_proxy.start, "s"),
        ("one endpoint", onenth.change, kube_proxy.change, "s"),
        ("RSS", onenth.memory, kube_proxy.memory, "MB"),
    )
    for name, own, other, unit in rows:
        note = f"{own:.3g} {unit} vs. {other:.3g} {unit}"
        yield Figure(f"{name} vs. kube-proxy, {size}", own / other, "x", note=note)


class _Comparison:
    """A cluster in which the proxies run one after the other."""

    def __init__(self, testbed: EmptyTestbed, server: RealApiServer, endpoints: int) -> None:
        self._testbed = testbed
        self._server = server
        self._kubeconfig = server.kubeconfig(address=f"{_PROXY_ADDRESS}:{PORT}")
        self._endpoints = endpoints
        self._services = 0
        self._unused_pods = itertools.count(1_000_000)
        self._log = testbed.directory / "proxy.log"
        testbed.namespace.run(["iptables-legacy", "--append", *_COUNTING_RULE.split()])

    def grow(self, services: int) -> None:
        """Add Services with their EndpointSlices until the cluster has this many."""
        cluster = objects.cluster(services, self._endpoints)
        self._server.create(itertools.islice(cluster, 2 * self._services, None))
        self._services = services

    def run(self, mode: str) -> tuple[Costs, Costs]:
        """Return the median costs of onenth and of kube-proxy in a proxy mode."""
        idle_load = self._idle_load()
        samples: dict[str, list[Costs]] = {"onenth": [], "kube-proxy": []}
        for _ in range(_STARTS):
            for proxy, costs in samples.items():
                costs.append(self._sample(proxy, mode, idle_load))
        return _medians(samples["onenth"]), _medians(samples["kube-proxy"])

    def _idle_load(self) -> float:
        """Return the fraction of a core that kube-apiserver and etcd use with no proxy running."""
        loads = []
        for _ in range(round(_IDLE_SECONDS)):
            before = self._server_cpu_seconds()
            time.sleep(1.0)
            loads.append(self._server_cpu_seconds() - before)
        return statistics.median(loads)

    def _server_cpu_seconds(self) -> float:
        return sum(process_cpu_seconds(process.pid) for process in self._server.processes)

    def _sample(self, proxy: str, mode: str, idle_load: float) -> Costs:
        """Start a proxy on a node without rules, and measure its startup and endpoint changes."""
        self._testbed.namespace.run(["nft", "flush", "ruleset"], timeout=_SYNC_SECONDS)
        self._testbed.namespace.run(["iptables-legacy", "--zero", "INPUT"])
        began = time.monotonic()
        server_before = self._server_cpu_seconds()
        with self._running(proxy, mode) as process:
            # Stop measuring the API server once the proxy has listed Services and EndpointSlices.
            # If we waited for a long first sync, the server's idle load would drown out the cost of
            # the list requests.
            self._wait_for_lines(_LISTED[proxy], 2)
            idle_cpu = idle_load * (time.monotonic() - began)
            server_cpu = self._server_cpu_seconds() - server_before - idle_cpu
            self._wait_for_lines(_SYNCED[proxy], 1)
            return Costs(
                start=process_cpu_seconds(process.pid),
                server_cpu=server_cpu,
                memory=process.memory_info().rss / 2**20,
                traffic=self._sent_bytes() / 1e6,
                change=self._change_endpoints(proxy, process),
            )

    def _change_endpoints(self, proxy: str, process: psutil.Process) -> float:
        """Replace a few endpoints, one per sync, and return the mean CPU seconds per change."""
        time.sleep(MIN_SYNC_PERIOD)
        until(lambda: process.cpu_percent(0.5) < 5, _SYNC_SECONDS)  # wait until it's idle
        before = process_cpu_seconds(process.pid)
        for number in range(_CHANGES):
            syncs = self._count_lines(_SYNCED[proxy])
            pods = [*objects.pods_of(number, self._endpoints)[1:], next(self._unused_pods)]
            self._server.put(objects.endpoint_slice(number, pods))
            self._wait_for_lines(_SYNCED[proxy], syncs + 1)
        return (process_cpu_seconds(process.pid) - before) / _CHANGES

    @contextlib.contextmanager
    def _running(self, proxy: str, mode: str) -> Iterator[psutil.Process]:
        if proxy == "onenth":
            argv = [sys.executable, "-m", "agent", "run", "--iptables-backend=nft"]
        else:
            argv = [programs.require("kube-proxy"), "--v=2"]
        argv += [
            f"--kubeconfig={self._kubeconfig}",
            f"--proxy-mode={mode}",
            f"--hostname-override={objects.NODE}",
            f"--cluster-cidr={objects.CLUSTER_CIDR}",
            "--conntrack-max-per-core=0",  # don't change the host-wide conntrack limit
        ]
        environment = self._testbed.environment | TUNABLES
        with (
            self._log.open("w") as log,
            self._testbed.namespace.popen(
                argv, env=environment, stdout=log, stderr=subprocess.STDOUT
            ) as process,
        ):
            try:
                yield psutil.Process(process.pid)
            finally:
                process.kill()

    def _count_lines(self, pattern: re.Pattern[str]) -> int:
        return len(pattern.findall(self._log.read_text("utf-8")))

    def _wait_for_lines(self, pattern: re.Pattern[str], count: int) -> None:
        until(
            lambda: self._count_lines(pattern) >= count,
            _SYNC_SECONDS,
            lambda: self._log.read_text("utf-8")[-2000:],
        )

    def _sent_bytes(self) -> int:
        argv = ["iptables-legacy", "--list", "INPUT", "1", "--verbose", "--exact", "--numeric"]
        _packets, sent, *_ = self._testbed.namespace.run(argv).stdout.split()
        return int(sent)


def _medians(samples: list[Costs]) -> Costs:
    columns = zip(*map(msgspec.structs.astuple, samples), strict=True)
    return Costs(*map(statistics.median, columns))
