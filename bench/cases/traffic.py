"""Measure the agent's CPU usage on a busy node, with ``--failover eject``.

With that setting, the agent retries failed connection attempts and stops using dead nodes. It sends
*probes* (pings or TCP connection attempts) to check whether a node or a removed endpoint is alive.

The node has many established connections, and a pod keeps opening new ones to 1,000 endpoints. The
result covers everything that the agent does, not just failover.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from typing import TYPE_CHECKING

from bench.harness import objects
from bench.harness.daemon import Cluster, pid_of, process_cpu_seconds
from bench.harness.figures import Figure
from bench.harness.pods import Pods
from tests.support.netns.running import NFTABLES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.testbed.namespaces import Namespace
    from bench.harness.scale import Scale
    from tests.support.netns.running import RunningAgent

_CONNECTIONS_PER_SECOND = 3000
#: Number of Services that the new and established connections are spread over.
BUSY_SERVICES = 100
#: Warm-up time, to exclude one-time work that the agent does right after its first sync.
_WARMUP_SECONDS = 3
_PORTS_PER_CLIENT = 50_000


def measure(scale: Scale) -> Iterator[Figure]:
    """Report the percentage of a core that the agent uses while no endpoints change."""
    cluster = Cluster(scale.services, scale.endpoints, NFTABLES, ("--failover", "eject"))
    node = cluster.testbed.namespace
    with contextlib.closing(cluster), Pods(node) as pods:
        # Closed connections must expire quickly, or the conntrack table fills up.
        node.write_sysctl("net/netfilter/nf_conntrack_tcp_timeout_time_wait", 1)
        agent = cluster.agent()
        add_conntrack_entries(node, scale.entries, scale.endpoints)
        _connect(pods, _WARMUP_SECONDS)
        percent, note = _cpu_percent_while_connecting(agent, pods, scale.churn_seconds)
    name = f"eject, {_CONNECTIONS_PER_SECOND} connections/s, {scale.entries} conntrack entries"
    yield Figure(f"{name}: CPU usage", percent, "%", note=note)


def add_conntrack_entries(node: Namespace, count: int, endpoints: int) -> None:
    """Add ``count`` conntrack entries for established TCP connections.

    They are spread over the first ``BUSY_SERVICES`` Services, which have ``endpoints`` pods each.
    """
    pods = itertools.cycle(range(BUSY_SERVICES * endpoints))
    lines = [
        "-A -t 3000 -u SEEN_REPLY,ASSURED -p tcp --state ESTABLISHED"
        f" -s 172.16.0.{number // _PORTS_PER_CLIENT} --sport {1024 + number % _PORTS_PER_CLIENT}"
        f" -d {objects.cluster_ip(pod // endpoints)} --dport {objects.PORT}"
        f" --dst-nat {objects.pod_ip(pod)}:{objects.TARGET_PORT}\n"
        for number, pod in zip(range(count), pods, strict=False)
    ]
    node.run(["conntrack", "-R", "/dev/stdin"], stdin="".join(lines))


def _cpu_percent_while_connecting(
    agent: RunningAgent, pods: Pods, seconds: int
) -> tuple[float, str]:
    """Open connections for ``seconds``, and return the agent's CPU usage in percent of a core.

    The second value is a note for the result table, such as "12 probes in 30.0 s".
    """
    probes = _probes(agent)
    before = process_cpu_seconds(pid_of(agent))
    began = time.monotonic()
    _connect(pods, seconds)
    elapsed = time.monotonic() - began
    share = (process_cpu_seconds(pid_of(agent)) - before) / elapsed
    return 100 * share, f"{_probes(agent) - probes:.0f} probes in {elapsed:.1f} s"


def _probes(agent: RunningAgent) -> float:
    return agent.metric("onenth_failover_probes_total", ip_family="IPv4") or 0.0


def _connect(pods: Pods, seconds: int) -> None:
    """Open connections at a fixed rate for ``seconds``, or longer if the machine can't keep up."""
    addresses = [objects.cluster_ip(number) for number in range(BUSY_SERVICES)]
    began = time.monotonic()
    for opened in range(BUSY_SERVICES, _CONNECTIONS_PER_SECOND * seconds + 1, BUSY_SERVICES):
        pods.connect(addresses)
        time.sleep(max(0.0, began + opened / _CONNECTIONS_PER_SECOND - time.monotonic()))
