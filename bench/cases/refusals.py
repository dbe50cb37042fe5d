"""Measure how long connects take, and how many fail, while endpoints refuse.

These are times on the clock, because the client's kernel waits for a timer before its next SYN.
"""

from __future__ import annotations

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, NamedTuple

from bench import limits
from bench.harness.figures import Figure
from bench.harness.timing import median, percentile
from tests.support.netns.endpoints import address_family
from tests.support.netns.failover_cluster import V6, FailoverCluster
from tests.support.netns.running import NFTABLES

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bench.harness.daemon import Clusters
    from bench.harness.scale import Scale
    from tests.support.netns.failover_cluster import Service

_CONNECTS = 600
#: Timeouts of connects, in seconds.
_SHORT = 0.1
_LONG = 5.0
#: Services that are measured together where one has too few connects, and the connects of each.
_SERVICES = 20
_QUIET_CONNECTS = 40


class _Connect(NamedTuple):
    milliseconds: float
    has_failed: bool


def measure(_scale: Scale, _clusters: Clusters) -> Iterator[Figure]:
    """Measure the default level. The table of failover is the same in both modes."""
    with FailoverCluster(NFTABLES, "retry") as cluster:
        yield _never_accepted(cluster)
        yield from _all_refuse(cluster)
        yield _rejected(cluster)
        yield from _one_refuses(cluster)
        yield _sticky(cluster, "session affinity", sessionAffinity="ClientIP")
        yield _sticky(cluster, "source-hash", algorithm="source-hash")
        yield _quiet(cluster)


def _connect(cluster: FailoverCluster, service: Service, timeout: float = _LONG) -> _Connect:
    address = service.address()
    with cluster.clients["pod"].call(socket.socket, address_family(address[0])) as client:
        client.settimeout(timeout)
        started = time.perf_counter()
        error = client.connect_ex(address)
        return _Connect(1000 * (time.perf_counter() - started), bool(error))


def _times(connects: Sequence[_Connect]) -> list[float]:
    return [connect.milliseconds for connect in connects]


def _never_accepted(cluster: FailoverCluster) -> Figure:
    """Measure the first connect, which is the slowest, to pods that do not listen on IPv6."""
    endpoints = cluster.endpoints(3, V6)
    for endpoint in endpoints:
        endpoint.refuse()
    _connect(cluster, cluster.service(endpoints, failover="none"))  # resolves the neighbors
    times = _times([_connect(cluster, cluster.service(endpoints)) for _ in range(_SERVICES)])
    name = "an address that never accepts: first refusal, median"
    return Figure(
        name, median(times), "ms", limits.FIRST_REFUSAL_MS, note=f"most {max(times):.0f} ms"
    )


def _all_refuse(cluster: FailoverCluster) -> Iterator[Figure]:
    endpoints = cluster.endpoints(3)
    service = cluster.service(endpoints)
    _connect(cluster, service)
    for endpoint in endpoints:
        endpoint.refuse()
    times = _times([_connect(cluster, service) for _ in range(_CONNECTS)])
    name = "all endpoints stop: refusal"
    note = f"median {median(times):.0f} ms"
    yield Figure(f"{name}, p99", percentile(times, 99), "ms", limits.REFUSAL_P99_MS, note=note)
    yield Figure(f"{name}, slowest", max(times), "ms", limits.SLOWEST_REFUSAL_MS)


def _rejected(cluster: FailoverCluster) -> Figure:
    endpoints = cluster.endpoints(3)
    service = cluster.service(endpoints)
    _connect(cluster, service)
    for endpoint in endpoints:
        endpoint.filter("reject")
    times = _times([_connect(cluster, service) for _ in range(_SERVICES)])
    return Figure("a policy rejects with ICMP: median", median(times), "ms", limits.REJECTION_MS)


def _one_refuses(cluster: FailoverCluster) -> Iterator[Figure]:
    endpoints = cluster.endpoints(3)
    endpoints[0].refuse()
    service = cluster.service(endpoints)
    connects = [_connect(cluster, service, _SHORT) for _ in range(_CONNECTS)]
    name = "one of three endpoints refuses"
    yield _failures(f"{name}: failed within 100 ms", connects, 0)
    yield Figure(f"{name}: p99", percentile(_times(connects), 99), "ms", limits.REFUSAL_P99_MS)


def _sticky(cluster: FailoverCluster, name: str, **options: Any) -> Figure:
    endpoints = cluster.endpoints(3)
    service = cluster.service(endpoints, **options)
    (own,) = cluster.outcomes(service, 1)
    next(endpoint for endpoint in endpoints if endpoint.ip == own).refuse()
    connects = [_connect(cluster, service, _SHORT) for _ in range(_CONNECTS)]
    return _failures(f"the endpoint of {name} refuses: failed within 100 ms", connects, 0)


def _quiet(cluster: FailoverCluster) -> Figure:
    """Measure many Services. The node has other spares and other records for each."""
    endpoints = cluster.endpoints(100)
    services = [cluster.service(endpoints) for _ in range(_SERVICES)]
    for service in services:
        _connect(cluster, service)
    for endpoint in endpoints[:25]:
        endpoint.refuse()
    futures = []
    with ThreadPoolExecutor(_SERVICES) as pool:
        for service in services * _QUIET_CONNECTS:
            futures.append(pool.submit(_connect, cluster, service))
            time.sleep(1 / _SERVICES)
    connects = [future.result() for future in futures]
    name = "25 of 100 endpoints refuse, one connect per second: failed"
    return _failures(name, connects, limits.QUIET_FAILURES_PERCENT)


def _failures(name: str, connects: Sequence[_Connect], limit: float) -> Figure:
    failed = sum(connect.has_failed for connect in connects)
    return Figure(
        name, 100 * failed / len(connects), "%", limit, note=f"{failed} of {len(connects)}"
    )
