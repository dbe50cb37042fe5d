"""Compare the load that onenth's and kube-proxy's startup put on a real API server.

The proxies take turns in nftables mode, and each result is based on the medians of several starts.
"""

import statistics
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

from bench import limits
from bench.harness.daemon import process_cpu_seconds
from bench.harness.figures import Figure
from bench.harness.real_cluster import (
    KUBE_PROXY,
    ONENTH,
    PROXIES,
    PROXY_ADDRESS,
    RealCluster,
    missing_program,
    real_cluster,
)
from bench.harness.scale import Scale
from tests.support.real_api_server import PORT

_STARTS = 5
_IDLE_SECONDS = 10
#: Counts the bytes that the API server sends to a proxy. The rule is added with iptables-legacy to
#: keep it separate from the proxies' rules, which are in nftables.
_COUNTING_RULE = f"INPUT --source {PROXY_ADDRESS} --protocol tcp --source-port {PORT}"


class _Load(NamedTuple):
    """The cost of one proxy's startup."""

    megabytes: float  # sent by the API server, including TLS and TCP headers
    cpu_seconds: float  # used by kube-apiserver and etcd, above their idle load


def measure(scale: Scale) -> Iterator[Figure]:
    """Report the API server's traffic and CPU time for a proxy's startup."""
    if problem := missing_program():
        sys.stdout.write(f"api-server benchmark skipped: it {problem}\n")
        return
    samples: dict[str, list[_Load]] = {proxy: [] for proxy in PROXIES}
    with real_cluster(scale.endpoints) as cluster:
        cluster.grow(scale.services)
        cluster.run(["iptables-legacy", "--append", *_COUNTING_RULE.split()])
        idle_load = _idle_load(cluster)
        for _ in range(_STARTS):
            for proxy, loads in samples.items():
                loads.append(_start(cluster, proxy, idle_load))

    onenth, kube_proxy = _medians(samples[ONENTH]), _medians(samples[KUBE_PROXY])
    size = f"{scale.services} x {scale.endpoints}"
    yield Figure(
        f"API server: startup traffic, {size}",
        onenth.megabytes,
        "MB",
        limits.START_TRAFFIC_MB,
        note=f"kube-proxy: {kube_proxy.megabytes:.2f} MB",
    )
    yield Figure(
        f"API server and etcd: startup CPU vs. kube-proxy, {size}",
        onenth.cpu_seconds / kube_proxy.cpu_seconds,
        "x",
        limits.START_SERVER_CPU,
        note=f"{onenth.cpu_seconds:.2f} s vs. {kube_proxy.cpu_seconds:.2f} s",
    )


def _start(cluster: RealCluster, name: str, idle_load: float) -> _Load:
    """Start a proxy on a node without rules, and measure the load that it causes."""
    cluster.reset_node()
    cluster.run(["iptables-legacy", "--zero", "INPUT"])
    began = time.monotonic()
    before = _server_cpu_seconds(cluster)
    with cluster.running(name, cluster.proxy_command(name, "nftables")) as proxy:
        # Stop measuring CPU time once the proxy has listed Services and EndpointSlices. If we
        # waited for a long first sync, the server's idle load would drown out the list requests.
        proxy.wait_listed()
        idle_seconds = idle_load * (time.monotonic() - began)
        cpu_seconds = _server_cpu_seconds(cluster) - before - idle_seconds
        if name == ONENTH:  # kube-proxy requests nothing more, and takes far longer to sync
            proxy.wait_synced()
        return _Load(_sent_bytes(cluster) / 1e6, cpu_seconds)


def _idle_load(cluster: RealCluster) -> float:
    """Return the fraction of a core that kube-apiserver and etcd use with no proxy running."""
    loads = []
    for _ in range(_IDLE_SECONDS):
        before = _server_cpu_seconds(cluster)
        time.sleep(1.0)
        loads.append(_server_cpu_seconds(cluster) - before)
    return statistics.median(loads)


def _server_cpu_seconds(cluster: RealCluster) -> float:
    return sum(process_cpu_seconds(process.pid) for process in cluster.server.processes)


def _sent_bytes(cluster: RealCluster) -> int:
    argv = ["iptables-legacy", "--list", "INPUT", "1", "--verbose", "--exact", "--numeric"]
    _packets, sent, *_ = cluster.run(argv).split()
    return int(sent)


def _medians(samples: list[_Load]) -> _Load:
    return _Load(*map(statistics.median, zip(*samples, strict=True)))
