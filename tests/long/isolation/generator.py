"""Generate a tenant's Services that are valid and within the limits, but extreme in several ways.

A *shape* says how many ports, addresses, source ranges and endpoints a Service has, how they are
distributed, and which policies apply. The same seed always gives the same shape and objects.
"""

import dataclasses
import ipaddress
import itertools
import random
from collections.abc import Iterator, Sequence

from agent.proxy.cluster.objects import ANNOTATION_ALGORITHM
from agent.proxy.state import limits
from tests.support.objects import (
    FAMILIES,
    NODE,
    OTHER_NODE,
    Object,
    endpoint,
    endpoint_slice,
    service,
)

NAMESPACE = "tenant"
#: The API server's limits on one EndpointSlice.
_SLICE_ENDPOINTS = 1000
_SLICE_PORTS = 100
_NODE_PORTS = range(30_000, 32_768)
_MAX_COPIES = 100
#: The first IP of each kind. No two kinds overlap, except that spread-out IPs can be anywhere.
_FIRST_IPS = {
    "cluster": ("10.97.0.1", "fd00:97::1"),
    "external": ("100.100.100.100", "2001:1111:1111:1111:1111:1111:1111:1111"),
    "balancer": ("150.150.150.150", "2002:2222:2222:2222:2222:2222:2222:2222"),
    "source": ("172.16.0.0", "fd00:16::"),
    "pod": ("10.128.0.1", "fd00:128::1"),
}


@dataclasses.dataclass(frozen=True)
class Shape:
    """The description of a tenant's Services. The defaults describe one ordinary Service.

    Attributes:
        copies: The number of Services, which differ in their names and addresses.
        numbering: How IPs and ports are picked: ``consecutive``, ``random``, or ``spread`` so that
            they differ in as many hex digits as possible, which makes a radix tree deep.
        endpoints: The number of endpoints of the port that has the most, in each IP family.
        distribution: Whether each port has the same endpoints (``even``), a different number of
            them (``staircase``), or only the first port has any (``single``).
        local_share: The fraction of the endpoints that are on the node under test.
        conditions: The endpoints are ``ready``, ``terminating``, or a ``mixed`` lot.
    """

    copies: int = 1
    families: tuple[str, ...] = ("IPv4",)
    ports: int = 1
    protocols: tuple[str, ...] = ("TCP",)
    has_node_ports: bool = False
    external_ips: int = 0
    balancer_ips: int = 0
    source_ranges: int = 0
    numbering: str = "consecutive"
    endpoints: int = 10
    distribution: str = "even"
    local_share: float = 0.1
    conditions: str = "ready"
    internal_policy: str = "Cluster"
    external_policy: str = "Cluster"
    affinity: str = "None"
    algorithm: str = "random"
    name_length: int = 10

    def endpoint_counts(self) -> list[int]:
        """Return each port's number of endpoints."""
        if self.distribution == "staircase":
            return [max(self.endpoints - index, 0) for index in range(self.ports)]
        others = self.endpoints if self.distribution == "even" else 0
        return [self.endpoints, *[others] * (self.ports - 1)]

    def size(self) -> int:
        """Estimate the number of rules for one Service."""
        per_port = 2 + self.external_ips + 2 * self.balancer_ips + self.source_ranges
        return len(self.families) * (self.ports * per_port + 3 * sum(self.endpoint_counts()))


def random_shape(seed: int, *, scale: float = 1.0, max_rules: int = 60_000) -> Shape:
    """Pick a shape within ``scale`` times the limits, with as many copies as ``max_rules`` fits."""
    rng = random.Random(seed)  # noqa: S311 (test data)
    families = rng.choice([FAMILIES[:1], FAMILIES[:1], FAMILIES[1:], FAMILIES])

    def up_to(limit: float) -> int:
        """Return the limit a third of the time, and otherwise any order of magnitude below it."""
        most = max(int(limit * scale / len(families)), 1)
        return most if rng.random() < 1 / 3 else round(most ** rng.random())

    def none_or_up_to(limit: float) -> int:
        return rng.choice([0, up_to(limit)])

    ports = up_to(limits.MAX_PORTS)
    max_ranges = min(
        limits.MAX_SOURCE_RANGES / ports, limits.MAX_FAMILY_SOURCE_RANGES * len(families)
    )
    balancer_ips = none_or_up_to(limits.MAX_ADDRESSES / ports)
    shape = Shape(
        families=families,
        ports=ports,
        protocols=rng.choice([("TCP",), ("UDP",), ("TCP", "UDP")]),
        has_node_ports=rng.random() < 1 / 2 and ports < len(_NODE_PORTS),
        external_ips=none_or_up_to(limits.MAX_ADDRESSES / ports),
        balancer_ips=balancer_ips,
        source_ranges=none_or_up_to(max_ranges) if balancer_ips else 0,
        numbering=rng.choice(["consecutive", "random", "spread"]),
        distribution=rng.choice(["even", "even", "staircase", "single"]),
        local_share=rng.choice([0, 0.1, 0.5, 1]),
        conditions=rng.choice(["ready", "ready", "terminating", "mixed"]),
        internal_policy=rng.choice(["Cluster", "Cluster", "Local"]),
        external_policy=rng.choice(["Cluster", "Local"]),
        affinity=rng.choice(["None", "None", "ClientIP"]),
        algorithm=rng.choice(["random", "random", "round-robin", "source-hash"]),
        name_length=rng.choice([10, 63]),
    )

    is_sticky = shape.affinity != "None"
    limit = limits.MAX_STICKY_ENDPOINTS if is_sticky else limits.MAX_SERVICE_ENDPOINTS
    budget = rng.choice([0, up_to(limit), up_to(limit), up_to(limit)])
    shape = dataclasses.replace(shape, endpoints=budget)
    while sum(shape.endpoint_counts()) > budget:
        shape = dataclasses.replace(shape, endpoints=shape.endpoints * 19 // 20)

    copies = min(max_rules // shape.size(), _MAX_COPIES, len(_NODE_PORTS) // (ports + 1))
    return dataclasses.replace(shape, copies=max(copies, 1))


def objects(shape: Shape) -> list[Object]:
    """Return the Services of a shape, each followed by its EndpointSlices."""
    return list(_Builder(shape).objects())


class _Builder:
    """Builds a shape's objects, making sure that no address or node port is used twice."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape
        self._rng = random.Random(0)  # noqa: S311 (test data)
        self._node_ports = iter(_NODE_PORTS)
        self._ips = {
            (kind, family): self._unique_ips(kind, ipaddress.ip_address(first))
            for kind, firsts in _FIRST_IPS.items()
            for family, first in zip(FAMILIES, firsts, strict=True)
        }

    def objects(self) -> Iterator[Object]:
        shape = self._shape
        offsets = itertools.islice(self._offsets(bits=15), shape.ports)
        ports = [
            {"name": f"p{index}", "port": offset + 1, "protocol": protocol}
            for (index, offset), protocol in zip(
                enumerate(offsets), itertools.cycle(shape.protocols)
            )
        ]
        for number in range(shape.copies):
            name = f"s{number}-".ljust(shape.name_length, "x")
            yield self._service(name, ports)
            for family in shape.families:
                yield from self._slices(name, ports, family)

    def _offsets(self, bits: int) -> Iterator[int]:
        """Yield distinct numbers of at most ``bits`` bits, according to the shape's numbering."""
        candidates: Iterator[int] = itertools.count()
        if self._shape.numbering == "random":
            candidates = (self._rng.getrandbits(bits) for _ in itertools.count())
        elif self._shape.numbering == "spread":
            candidates = itertools.chain([0], (1 << bit for bit in range(0, bits, 4)), candidates)
        seen: set[int] = set()
        for offset in candidates:
            if offset not in seen:
                seen.add(offset)
                yield offset

    def _unique_ips(
        self, kind: str, first: ipaddress.IPv4Address | ipaddress.IPv6Address
    ) -> Iterator[str]:
        if kind in {"cluster", "pod"}:  # a tenant can't choose these freely
            return (str(first + offset) for offset in itertools.count())
        if kind == "source":  # leave gaps, so that the ranges can't be merged
            return (f"{first + 2 * offset}/{first.max_prefixlen}" for offset in itertools.count())
        offsets = self._offsets(bits=29 if first.version == 4 else 112)
        return (str(type(first)(int(first) ^ offset)) for offset in offsets)

    def _take(self, kind: str, count: int, families: Sequence[str]) -> list[str]:
        return [
            ip for family in families for ip in itertools.islice(self._ips[kind, family], count)
        ]

    def _service(self, name: str, ports: Sequence[Object]) -> Object:
        shape = self._shape
        spec: Object = {
            "internalTrafficPolicy": shape.internal_policy,
            "sessionAffinity": shape.affinity,
            "externalIPs": self._take("external", shape.external_ips, shape.families),
        }
        if shape.affinity != "None":
            spec["sessionAffinityConfig"] = {"clientIP": {"timeoutSeconds": 10_800}}
        if shape.has_node_ports:
            spec["type"] = "NodePort"
            ports = [port | {"nodePort": next(self._node_ports)} for port in ports]
        if shape.balancer_ips:
            spec["type"] = "LoadBalancer"
            spec["allocateLoadBalancerNodePorts"] = shape.has_node_ports
            ranges = self._take("source", shape.source_ranges, shape.families)
            spec["loadBalancerSourceRanges"] = ranges
            if shape.external_policy == "Local":
                spec["healthCheckNodePort"] = next(self._node_ports)
        if "type" in spec or shape.external_ips:
            spec["externalTrafficPolicy"] = shape.external_policy

        built = service(
            name,
            *self._take("cluster", 1, shape.families),
            namespace=NAMESPACE,
            ports=ports,
            ingress=self._take("balancer", shape.balancer_ips, shape.families),
            **spec,
        )
        built["metadata"]["annotations"] = {ANNOTATION_ALGORITHM: shape.algorithm}
        return built

    def _slices(self, name: str, ports: Sequence[Object], family: str) -> Iterator[Object]:
        """Yield slices that give each port its number of endpoints, within the API's limits."""
        counts = self._shape.endpoint_counts()
        pods = [self._endpoint(ip) for ip in self._take("pod", self._shape.endpoints, [family])]
        suffixes = itertools.count()

        # The pods between two consecutive counts all serve the same ports.
        for start, stop in itertools.pairwise(sorted({0, *counts})):
            served = [port for port, count in zip(ports, counts, strict=True) if count >= stop]
            for some_pods, some_ports in itertools.product(
                _chunks(pods[start:stop], _SLICE_ENDPOINTS), _chunks(served, _SLICE_PORTS)
            ):
                suffix = f"{family.lower()}-{next(suffixes)}"
                yield endpoint_slice(
                    name, *some_pods, namespace=NAMESPACE, ports=some_ports, suffix=suffix
                )

    def _endpoint(self, ip: str) -> Object:
        node = NODE if self._rng.random() < self._shape.local_share else OTHER_NODE
        conditions = self._shape.conditions
        if conditions == "mixed":
            conditions = self._rng.choice(["ready", "terminating", "not ready"])
        return endpoint(
            ip,
            node,
            ready=conditions == "ready",
            serving=conditions != "not ready",
            terminating=conditions == "terminating",
        )


def _chunks(items: Sequence[Object], size: int) -> list[Sequence[Object]]:
    return [items[start : start + size] for start in range(0, len(items), size)]
