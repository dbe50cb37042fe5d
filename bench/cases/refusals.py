"""Measure connection latency and failure rates with failover while endpoints refuse connections.

Failover retries a refused connection when the client retransmits its SYN. The client's kernel waits
for a timer before doing so, which is why the results are elapsed time rather than CPU time. Only
the failure rates have limits.
"""

import socket
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from bench import limits
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.timing import median, percentile
from tests.support.failover.endpoints import address_family
from tests.support.failover.failover_cluster import FailoverCluster, Service
from tests.support.netns.running import NFTABLES

_CONNECTIONS = 600
_SHORT_TIMEOUT_SECONDS = 0.1
_LONG_TIMEOUT_SECONDS = 5.0
#: Number of Services in the low-traffic scenario, which gets only a few samples from each.
_SERVICES = 20
#: Connections per Service in the low-traffic scenario.
_LOW_TRAFFIC_CONNECTIONS = 40


class _ConnectResult(NamedTuple):
    milliseconds: float
    has_failed: bool


def measure(_scale: Scale) -> Iterator[Figure]:
    """Run each scenario at the lowest failover level that retries its connections.

    One proxy mode is enough, because both modes use the same nftables rules for retries.
    """
    with FailoverCluster(NFTABLES, "retry") as cluster:
        yield from _all_refuse(cluster)
        yield from _one_refuses(cluster)
        yield _sticky(cluster, "source-hash", algorithm="source-hash")
        yield _low_traffic(cluster)
    with FailoverCluster(NFTABLES, "full") as cluster:
        yield _sticky(cluster, "affinity at full", sessionAffinity="ClientIP")


def _connect(
    cluster: FailoverCluster, service: Service, timeout: float = _LONG_TIMEOUT_SECONDS
) -> _ConnectResult:
    """Time one TCP connection attempt from a pod to the Service."""
    address = service.address()
    with cluster.clients["pod"].call(socket.socket, address_family(address[0])) as client:
        client.settimeout(timeout)
        started = time.perf_counter()
        error = client.connect_ex(address)
        return _ConnectResult(1000 * (time.perf_counter() - started), bool(error))


def _times(results: Sequence[_ConnectResult]) -> list[float]:
    return [attempt.milliseconds for attempt in results]


def _all_refuse(cluster: FailoverCluster) -> Iterator[Figure]:
    """Measure the time until "connection refused" after a working Service's pods stop listening."""
    endpoints = cluster.endpoints(3)
    service = cluster.service(endpoints)
    _connect(cluster, service)
    for endpoint in endpoints:
        endpoint.refuse()
    times = _times([_connect(cluster, service) for _ in range(_CONNECTIONS)])
    name = "all endpoints stop listening: time to refusal"
    note = f"median {median(times):.0f} ms"
    yield Figure(f"{name}, p99", percentile(times, 99), "ms", note=note)
    yield Figure(f"{name}, slowest", max(times), "ms")


def _one_refuses(cluster: FailoverCluster) -> Iterator[Figure]:
    endpoints = cluster.endpoints(3)
    endpoints[0].refuse()
    service = cluster.service(endpoints)
    results = [_connect(cluster, service, _SHORT_TIMEOUT_SECONDS) for _ in range(_CONNECTIONS)]
    name = "one of three endpoints refuses"
    yield _failures(f"{name}: failures (100 ms timeout)", results, 0)
    yield Figure(f"{name}: p99", percentile(_times(results), 99), "ms")


def _sticky(cluster: FailoverCluster, name: str, **options: Any) -> Figure:
    """Measure the failure rate when the endpoint that the client is pinned to starts refusing."""
    endpoints = cluster.endpoints(3)
    service = cluster.service(endpoints, **options)
    (pinned_ip,) = cluster.outcomes(service, 1)
    next(endpoint for endpoint in endpoints if endpoint.ip == pinned_ip).refuse()
    results = [_connect(cluster, service, _SHORT_TIMEOUT_SECONDS) for _ in range(_CONNECTIONS)]
    return _failures(f"endpoint pinned by {name} refuses: failures (100 ms timeout)", results, 0)


def _low_traffic(cluster: FailoverCluster) -> Figure:
    """Measure the failure rate at one connection per second, with 25 of 100 endpoints refusing.

    Many Services run in parallel to collect enough samples. They share their endpoints but don't
    affect each other: the node tracks which endpoints refused, and where to retry, separately for
    each Service.
    """
    endpoints = cluster.endpoints(100)
    services = [cluster.service(endpoints) for _ in range(_SERVICES)]
    for service in services:
        _connect(cluster, service)
    for endpoint in endpoints[:25]:
        endpoint.refuse()
    futures = []
    with ThreadPoolExecutor(_SERVICES) as pool:
        for service in services * _LOW_TRAFFIC_CONNECTIONS:
            futures.append(pool.submit(_connect, cluster, service))
            time.sleep(1 / _SERVICES)
    results = [future.result() for future in futures]
    name = "25 of 100 endpoints refuse, one connection per second: failures"
    return _failures(name, results, limits.QUIET_FAILURES_PERCENT)


def _failures(name: str, results: Sequence[_ConnectResult], limit: float) -> Figure:
    failed = sum(attempt.has_failed for attempt in results)
    return Figure(name, 100 * failed / len(results), "%", limit, note=f"{failed} of {len(results)}")
