"""Measure how long the kubectl plugin takes for a large cluster of simulated nodes."""

from __future__ import annotations

import subprocess
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

from bench.harness.figures import Figure
from bench.harness.timing import median, time_call
from tests.support.fakes.exec_cluster import ExecCluster, pod
from tests.support.plugin import install_plugin, large_cluster, web_objects
from tests.support.shop import Shop, server, service

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from bench.harness.scale import Scale

_NODES = 500
_PODS = 20_000
_ENDPOINTS = 200


def measure(_scale: Scale) -> Iterator[Figure]:
    """Measure ``kubectl onenth explain`` with 500 nodes, and separately with 20,000 pods."""
    yield _many_nodes()
    yield _many_pods()


def _many_nodes() -> Figure:
    """Measure the plugin's total elapsed time, including a TLS connection for each node."""
    with tempfile.TemporaryDirectory() as directory, ExecCluster(Path(directory)) as cluster:
        cluster.reset(large_cluster(_NODES, delay=1.0), *web_objects())
        environment = install_plugin(Path(directory), cluster.kubeconfig)
        argv = ["kubectl-onenth", "explain", "svc/web"]
        started = time.monotonic()
        result = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
        seconds = time.monotonic() - started
    if f"{_NODES - 2} nodes: 1/3 to each of 3 endpoints" not in result.stdout:
        raise RuntimeError(f"unexpected plugin output: {result.stdout}{result.stderr}")
    note = f"{cluster.peak_concurrency} at a time, {len(result.stdout.splitlines())} lines"
    name = f"kubectl onenth explain, {_NODES} nodes that respond after 1 s"
    return Figure(name, seconds, "s", note=note)


def _many_pods() -> Figure:
    """Measure the CPU time that unrelated pods add to ``explain`` for a large Service."""
    objects = service(*map(server, range(1, _ENDPOINTS + 1)))
    other_pods = []
    for number in range(_PODS):
        other_pod = pod(f"job-{number}", "node-2", f"10.65.{number // 250}.{number % 250 + 1}")
        other_pod["metadata"]["labels"] = {"app": f"job-{number // 10}"}
        other_pods.append(other_pod)
    few, many = [], []
    with tempfile.TemporaryDirectory() as directory, ExecCluster(Path(directory)) as cluster:
        environment = install_plugin(Path(directory), cluster.kubeconfig)
        shop = Shop(cluster)
        shop.explain("svc/web", *objects)
        for _ in range(3):
            shop.change(*objects)
            few.append(_cpu_seconds(environment))
            shop.change(*other_pods, *objects)
            many.append(_cpu_seconds(environment))
    name = f"kubectl onenth explain, CPU time for {_PODS:,} additional pods"
    note = f"{median(many):.2f} s instead of {median(few):.2f} s, including the list requests"
    return Figure(name, median(many) - median(few), "s", note=note)


def _cpu_seconds(environment: Mapping[str, str]) -> float:
    """Run the plugin and return its CPU seconds."""
    argv = ["kubectl-onenth", "explain", "svc/web"]
    output, spent = time_call(lambda: subprocess.check_output(argv, env=environment, text=True))
    if "the rules are up to date" not in output:
        raise RuntimeError(f"unexpected plugin output: {output}")
    return spent.children
