"""Measure the worst-case sync cost of the load-balancing algorithms.

Any tenant can select an algorithm, so this uses Services up to the largest that the agent's size
limits allow (see docs/limits.md).
"""

import contextlib
import functools
import io
from collections.abc import Iterator
from typing import NamedTuple

from agent import logs
from agent.nftables.rules.map_shards import PORTS_PER_MAP
from agent.proxy.config.settings import MODE_ALGORITHMS
from agent.proxy.iptables.kernel.backend_choice import Backend
from agent.proxy.state.algorithms import AlgorithmPolicy
from agent.proxy.state.model import Algorithm
from agent.proxy.state.store import Store
from bench import limits
from bench.harness import objects
from bench.harness.empty_testbed import EmptyTestbed, nftables_syncer, syncer
from bench.harness.figures import Figure
from bench.harness.scale import Scale
from bench.harness.timing import time_call
from bench.harness.variants import compared
from tests.support import objects as builders

_PROTOCOLS = ("TCP", "UDP", "SCTP")
#: In iptables mode, skip scenarios in which a Service's ``ports * endpoints`` exceeds this. Such
#: scenarios take minutes and show little: the mode's only two algorithms, random and round robin,
#: need the same number of rules.
_MAX_IPTABLES_ENDPOINTS = 2500


class _Shape(NamedTuple):
    """The number and size of the Services in one scenario. All endpoints are on this node.

    ``ports``, ``endpoints`` and ``external_ips`` are counts per Service. Services with external IPs
    also get node ports. ``policy`` is the ``externalTrafficPolicy``.
    """

    services: int
    ports: int
    endpoints: int
    external_ips: int = 0
    policy: str = "Cluster"
    affinity: bool = False

    def __str__(self) -> str:
        external = f", {self.external_ips} IPs, {self.policy}" if self.external_ips else ""
        affinity = ", affinity" if self.affinity else ""
        return f"{self.services} x {self.ports} ports x {self.endpoints}{external}{affinity}"


_SHAPES = (
    _Shape(15, ports=20, endpoints=2),
    _Shape(1, ports=1, endpoints=10_000),
    _Shape(1, ports=1000, endpoints=10),
    _Shape(3, ports=1000, endpoints=2),
    _Shape(1, ports=1000, endpoints=2, external_ips=1),
    _Shape(1, ports=1000, endpoints=2, external_ips=1, policy="Local"),
    _Shape(1, ports=PORTS_PER_MAP, endpoints=10_000 // PORTS_PER_MAP, external_ips=3),
    _Shape(1, ports=1, endpoints=2500, external_ips=2000, policy="Local"),
    _Shape(1, ports=1, endpoints=2500, affinity=True),
    _Shape(1, ports=1000, endpoints=2, external_ips=2, policy="Local", affinity=True),
)


def measure(_scale: Scale) -> Iterator[Figure]:
    """Compare every algorithm with ``random``, for each proxy mode and each of the ``_SHAPES``."""
    logs.setup("json", stream=io.StringIO())
    for mode, algorithms in MODE_ALGORITHMS.items():
        for shape in _SHAPES:
            if mode == "iptables" and shape.ports * shape.endpoints > _MAX_IPTABLES_ENDPOINTS:
                continue
            seconds = {
                algorithm: _sync_cpu_seconds(mode, shape, algorithm) for algorithm in algorithms
            }
            for algorithm in algorithms[1:]:
                ratio = algorithm, Algorithm.RANDOM
                yield compared(f"{mode}, {shape}", [seconds], ratio, limit=limits.ALGORITHM_COSTLY)


def _sync_cpu_seconds(mode: str, shape: _Shape, algorithm: Algorithm) -> float:
    """Return the total CPU seconds of three syncs: first, partial (one pod removed), and full."""
    store = Store(objects.NODE, algorithms=AlgorithmPolicy(algorithm))
    for number in range(shape.services):
        store.put_service(objects.decoded_service(_service(number, shape)))
    seconds = 0.0
    with contextlib.ExitStack() as stack:
        testbed = stack.enter_context(EmptyTestbed(Backend.NFT))
        is_nftables = mode == "nftables"
        writer = nftables_syncer(testbed)[0] if is_nftables else syncer(testbed.kernel)
        for pods, full in (
            (shape.endpoints, True),
            (shape.endpoints - 1, False),
            (shape.endpoints, True),
        ):
            for number in range(shape.services):
                store.put_slice(objects.decoded_slice(_slice(number, shape, pods)))
            if full:
                writer.distrust_rules()
            result, spent = testbed.call(time_call, functools.partial(writer.sync, store))
            if result.quarantined:
                raise RuntimeError(f"the kernel rejected the rules for {shape} with {algorithm}")
            seconds += spent.cpu
    return seconds


def _ports(shape: _Shape) -> list[objects.Object]:
    return [
        builders.port(
            number + 1,
            name=f"p{number}",
            protocol=_PROTOCOLS[number // PORTS_PER_MAP % len(_PROTOCOLS)],
            node_port=30_000 + number if shape.external_ips else 0,
        )
        for number in range(shape.ports)
    ]


def _service(number: int, shape: _Shape) -> objects.Object:
    return builders.service(
        objects.name(number),
        objects.cluster_ip(number),
        ports=_ports(shape),
        externalIPs=[f"198.18.{n // 250}.{n % 250 + 1}" for n in range(shape.external_ips)],
        externalTrafficPolicy=shape.policy,
        sessionAffinity="ClientIP" if shape.affinity else "None",
    )


def _slice(number: int, shape: _Shape, pods: int) -> objects.Object:
    endpoints = (builders.endpoint(objects.pod_ip(pod), objects.NODE) for pod in range(pods))
    return builders.endpoint_slice(objects.name(number), *endpoints, ports=_ports(shape))
