"""Compare the requests that an idle onenth and kube-proxy send to a real API server per hour.

The rates are computed from the server's audit log. A watch counts as lasting for the timeout that
it asked for, unless the proxy replaced it sooner. Lists of Nodes are timed with a faster clock.
"""

import datetime as dt
import json
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

from bench import limits
from bench.harness import fast_node_lists, objects
from bench.harness.empty_testbed import TIMEOUT
from bench.harness.figures import Figure
from bench.harness.real_cluster import (
    KUBE_PROXY,
    ONENTH,
    RealCluster,
    missing_program,
    real_cluster,
)
from bench.harness.scale import Scale
from tests.support.wait import until

_MODES = ("iptables", "nftables")
#: Long enough for onenth to give up a watch that gets no bookmarks.
_IDLE_SECONDS = 72
#: Watch timeouts are random, so kube-proxy's rate is the mean of this many starts.
_KUBE_PROXY_STARTS = 5
_HOUR = 3600


class _Request(NamedTuple):
    at: float
    resource: str
    query: dict[str, str]

    @property
    def is_watch(self) -> bool:
        return "watch" in self.query

    @property
    def is_node_table(self) -> bool:
        return self.resource == "nodes" and "includeObject" in self.query

    @property
    def is_about_other_nodes(self) -> bool:
        is_own = self.query.get("fieldSelector") == f"metadata.name={objects.NODE}"
        return self.resource == "nodes" and not is_own


class _HourlyLoad(NamedTuple):
    requests: float
    kube_proxy_requests: float
    node_rows: float


def measure(_scale: Scale) -> Iterator[Figure]:
    """Report the hourly requests, and how the listed Node rows grow with the cluster."""
    if problem := missing_program():
        sys.stdout.write(f"idle-requests benchmark skipped: it {problem}\n")
        return
    # Most of the time is spent waiting, so each mode gets its own cluster.
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(_measure_mode, _MODES))

    for mode, loads in zip(_MODES, results, strict=True):
        for nodes, load in loads.items():
            yield Figure(
                f"idle requests per hour vs. kube-proxy, {nodes} Nodes, {mode}",
                load.requests / load.kube_proxy_requests,
                "x",
                limits.IDLE_REQUESTS[nodes],
                note=f"{load.requests:.1f} vs. {load.kube_proxy_requests:.1f}",
            )
        small, large = min(loads), max(loads)
        yield Figure(
            f"Node rows listed per hour, {large} vs. {small} Nodes, {mode}",
            loads[large].node_rows / loads[small].node_rows,
            "x",
            limits.NODE_ROWS_GROWTH,
            note=f"{loads[large].node_rows:.0f} vs. {loads[small].node_rows:.0f}",
        )


def _measure_mode(mode: str) -> dict[int, _HourlyLoad]:
    """Return the load for each number of Nodes."""
    loads = {}
    with real_cluster(audit=True) as cluster:
        # The agent lists Nodes only if some endpoint is on another node.
        endpoint_slice = objects.endpoint_slice(0, [0])
        endpoint_slice["endpoints"][0]["nodeName"] = "worker-1"
        cluster.server.create([objects.service(0), endpoint_slice])
        existing = 1
        for nodes in sorted(limits.IDLE_REQUESTS):
            cluster.server.create(map(objects.worker, range(existing, nodes)))
            existing = nodes
            kube_proxy = statistics.mean(
                _watch_rate(_run_kube_proxy(cluster, mode)) for _ in range(_KUBE_PROXY_STARTS)
            )
            requests = _run_onenth(cluster, mode)
            lists, node_requests = _node_rates(requests)
            loads[nodes] = _HourlyLoad(
                _watch_rate(requests) + node_requests, kube_proxy, lists * nodes
            )
    return loads


def _run_kube_proxy(cluster: RealCluster, mode: str) -> list[_Request]:
    """Return the requests of a start. After that, an idle kube-proxy only renews its watches."""
    cluster.reset_node()
    began = time.time()
    with cluster.running(KUBE_PROXY, cluster.proxy_command(KUBE_PROXY, mode)) as proxy:
        proxy.wait_synced()
        time.sleep(1)
    return _requests(cluster, began)


def _run_onenth(cluster: RealCluster, mode: str) -> list[_Request]:
    """Return the requests of an agent that has idled, and has listed the Nodes three times."""
    cluster.reset_node()
    began = time.time()
    argv = [sys.executable, "-m", fast_node_lists.__name__, *cluster.proxy_arguments(ONENTH, mode)]
    with cluster.running(ONENTH, argv) as proxy:
        proxy.wait_synced()
        time.sleep(_IDLE_SECONDS)
        until(lambda: sum(each.is_node_table for each in _requests(cluster, began)) >= 3, TIMEOUT)
    return _requests(cluster, began)


def _requests(cluster: RealCluster, since: float) -> list[_Request]:
    """Return the proxy's requests from the given Unix time on, in order."""
    requests = {}  # by ID, because each stage of a request has its own entry
    *lines, _unfinished = cluster.server.audit_log.read_text("utf-8").split("\n")
    for entry in map(json.loads, lines):
        at = dt.datetime.fromisoformat(entry["requestReceivedTimestamp"]).timestamp()
        query = dict(parse_qsl(urlsplit(entry["requestURI"]).query))
        if at >= since:
            resource = entry.get("objectRef", {}).get("resource", "")
            requests[entry["auditID"]] = _Request(at, resource, query)
    return sorted(requests.values(), key=lambda request: request.at)


def _watch_rate(requests: list[_Request]) -> float:
    """Return the hourly requests for the watched objects, from each kind's first watch on."""
    rate = 0.0
    for resource in {request.resource for request in requests if request.is_watch}:
        own = [r for r in requests if r.resource == resource and not r.is_about_other_nodes]
        watches = [request for request in own if request.is_watch]
        first, last = watches[0], watches[-1]
        seconds = last.at - first.at + int(last.query["timeoutSeconds"])
        rate += _HOUR * sum(request.at >= first.at for request in own) / seconds
    return rate


def _node_rates(requests: list[_Request]) -> tuple[float, float]:
    """Return the hourly lists of all Nodes, and the hourly requests about other Nodes in total."""
    # The first interval is skipped, because it is random.
    _, first, *later = (request.at for request in requests if request.is_node_table)
    hours = (later[-1] - first) * fast_node_lists.SPEED / _HOUR
    total = sum(first < each.at <= later[-1] for each in requests if each.is_about_other_nodes)
    return len(later) / hours, total / hours
