"""Measure the cost of checking for dead endpoints while healthy pods are continuously replaced.

The agent probes removed endpoints that still have connections, and resets the connections if the
endpoint is dead. Here, the node has a large conntrack table, and every removed pod stays alive
with its connections open, as a draining pod does.

The baseline is an agent with ``--failover retry``, which doesn't reset connections. It runs at the
same time, on a second node with the same load.
"""

import contextlib
import itertools
import time
from collections.abc import Iterator

from agent.diagnostics.testbed.namespaces import Namespace
from bench import limits
from bench.harness import objects
from bench.harness.daemon import Cluster, Writer, pid_of, process_cpu_seconds
from bench.harness.figures import Figure
from bench.harness.pods import Pods
from bench.harness.scale import Scale
from tests.support.netns.running import NFTABLES

_CONNTRACK_ENTRIES = 50_000
_PODS_PER_SECOND = 3
_SECONDS = 60
#: The number of Services that the conntrack entries are spread over.
_BUSY_SERVICES = 100
_PORTS_PER_CLIENT = 50_000


def measure(scale: Scale) -> Iterator[Figure]:
    """Report the relative CPU usage, and the number of connections that were wrongly reset."""
    with contextlib.ExitStack() as stack:
        clusters = [_busy_node(stack, scale, level) for level in ("eject", "retry")]
        eject, retry = _cpu_percent_during_rollouts(clusters, scale)
        agent = clusters[0].agent()
        resets = agent.metric("onenth_failover_resets_total", ip_family="IPv4") or 0
        probes = agent.metric("onenth_failover_probes_total", ip_family="IPv4") or 0

    name = f"rollouts, {_PODS_PER_SECOND} pods/s, {_CONNTRACK_ENTRIES} conntrack entries"
    yield Figure(
        f"{name}: CPU, eject vs. retry",
        eject / retry,
        "x",
        limits.ROLLOUTS_CPU,
        note=f"{eject:.1f}% of a core vs. {retry:.1f}%",
    )
    yield Figure(f"{name}: connections reset", resets, "", 0, note=f"{probes:.0f} probes")


def _busy_node(stack: contextlib.ExitStack, scale: Scale, level: str) -> Cluster:
    cluster = Cluster(scale.services, scale.endpoints, NFTABLES, ("--failover", level))
    stack.callback(cluster.close)
    stack.enter_context(Pods(cluster.testbed.namespace))
    cluster.agent()
    _add_conntrack_entries(cluster.testbed.namespace, _CONNTRACK_ENTRIES, scale.endpoints)
    return cluster


def _add_conntrack_entries(node: Namespace, count: int, endpoints: int) -> None:
    """Add ``count`` conntrack entries for established TCP connections.

    They are spread over the first ``_BUSY_SERVICES`` Services, with ``endpoints`` pods each.
    """
    pods = itertools.cycle(range(_BUSY_SERVICES * endpoints))
    lines = [
        "-A -t 3000 -u SEEN_REPLY,ASSURED -p tcp --state ESTABLISHED"
        f" -s 172.16.0.{number // _PORTS_PER_CLIENT} --sport {1024 + number % _PORTS_PER_CLIENT}"
        f" -d {objects.cluster_ip(pod // endpoints)} --dport {objects.PORT}"
        f" --dst-nat {objects.pod_ip(pod)}:{objects.TARGET_PORT}\n"
        for number, pod in zip(range(count), pods, strict=False)
    ]
    node.run(["conntrack", "-R", "/dev/stdin"], stdin="".join(lines))


def _cpu_percent_during_rollouts(clusters: list[Cluster], scale: Scale) -> list[float]:
    pids = [pid_of(cluster.agent()) for cluster in clusters]
    before = {pid: process_cpu_seconds(pid) for pid in pids}
    began = time.monotonic()
    for step in range(_SECONDS * _PODS_PER_SECOND):
        for cluster in clusters:
            cluster.testbed.namespace.call(_replace_pod, cluster.url, step, scale)
        time.sleep(max(0.0, began + (step + 1) / _PODS_PER_SECOND - time.monotonic()))
    seconds = time.monotonic() - began
    return [100 * (process_cpu_seconds(pid) - before[pid]) / seconds for pid in pids]


def _replace_pod(url: str, step: int, scale: Scale) -> None:
    """Replace one pod per ``step``, cycling through the Services that have connections."""
    already_replaced, service = divmod(step, _BUSY_SERVICES)
    old = objects.pods_of(service, scale.endpoints)[already_replaced + 1 :]
    new = objects.pods_of(scale.services + service, scale.endpoints)[: already_replaced + 1]
    with contextlib.closing(Writer(url)) as writer:
        writer.put(objects.endpoint_slice(service, [*old, *new]))
