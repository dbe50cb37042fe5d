"""Compare how long a rollout closes the health ports with onenth and with kube-proxy.

A load balancer drops a node after a few failed checks, although its rules still work. Run this on
an idle machine, with ``-s`` to see the figures.
"""

import contextlib
import http.client
import itertools
import statistics
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e.framework.agents import HEALTH_PORT
from e2e.framework.cluster import Cluster
from e2e.framework.kube_proxy import kube_proxy
from e2e.framework.kubectl import SYSTEM
from e2e.framework.services import expose
from e2e.framework.shell import wait_for
from e2e.providers.kind import KindCluster

ROLLOUTS = 5
CHECK_INTERVAL_SECONDS = 0.1
MAX_RATIO = 2


def is_healthy(ip: str, port: int) -> bool:
    connection = http.client.HTTPConnection(ip, port, timeout=1)
    with contextlib.closing(connection):
        try:
            connection.request("GET", "/healthz")
            return connection.getresponse().status == 200
        except OSError, http.client.HTTPException:
            return False


def longest_gap(ip: str, port: int, is_done: threading.Event) -> float:
    """Return the longest time between two passed checks, from now until ``is_done`` is set."""
    passed_at = [time.monotonic()]
    while not is_done.wait(CHECK_INTERVAL_SECONDS):
        if is_healthy(ip, port):
            passed_at.append(time.monotonic())
    passed_at.append(time.monotonic())
    return max(later - earlier for earlier, later in itertools.pairwise(passed_at))


def median_gaps(cluster: Cluster, daemonset: str, ports: Mapping[str, int]) -> dict[str, float]:
    """Restart a DaemonSet repeatedly, and return each port's median gap on the first node."""
    ip = cluster.nodes[0].ip

    def wait_healthy() -> None:
        wait_for("the checks pass", lambda: all(is_healthy(ip, port) for port in ports.values()))

    wait_healthy()
    gaps: dict[str, list[float]] = {name: [] for name in ports}
    for _ in range(ROLLOUTS):
        is_done = threading.Event()
        with ThreadPoolExecutor(len(ports)) as pool:
            checks = {name: pool.submit(longest_gap, ip, ports[name], is_done) for name in ports}
            try:
                cluster.kubectl("-n", SYSTEM, "rollout", "restart", daemonset)
                cluster.kubectl.wait_rolled_out(daemonset, SYSTEM)
                wait_healthy()  # kube-proxy has no readiness probe
            finally:
                is_done.set()
        for name, check in checks.items():
            gaps[name].append(round(check.result(), 2))
    print(f"{daemonset}: seconds without a passed check: {gaps}")  # noqa: T201  the measurement
    return {name: statistics.median(seconds) for name, seconds in gaps.items()}


@pytest.mark.timeout(1800, func_only=True)
def test_a_rollout_closes_the_health_ports_at_most_twice_as_long_as_with_kube_proxy(
    cluster: Cluster,
) -> None:
    if not isinstance(cluster, KindCluster):
        pytest.skip("needs --provider kind")
    node = cluster.nodes[0]
    web = cluster.workload("web", 1, [node])
    service = expose(web, type="LoadBalancer", externalTrafficPolicy="Local")
    ports = {"node": HEALTH_PORT, "Service": service.health_check_node_port}

    ours = median_gaps(cluster, "daemonset/onenth", ports)
    with cluster.agents.removed_from(node):
        mode = "nftables" if "onenth" in node.run("nft", "list", "tables").split() else "iptables"
        node.run("onenth", "cleanup")
        with kube_proxy(cluster, mode, node.name):
            theirs = median_gaps(cluster, "daemonset/kube-proxy", ports)

    assert all(ours[name] <= MAX_RATIO * theirs[name] for name in ports), (ours, theirs)
