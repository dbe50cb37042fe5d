"""Generate a seeded cluster whose Services differ as much as those of a real one.

Most Services have one to three endpoints, some have none, and one in 600 has 500 to 2,000. The
shares of the other traits are the constants below. A cluster starts with the Services of any
smaller one that has the same seed, and the first three are always ``DNS``, ``WEB`` and ``ROLLOUT``.
"""

import dataclasses
import ipaddress
import itertools
import random
from collections.abc import Iterator, Sequence

from bench.harness import objects
from bench.harness.objects import Object

#: Ranges for a Service's number of endpoints, and the percentage of Services in each.
_SIZES = {(0, 0): 8, (1, 3): 77, (4, 12): 12, (13, 60): 3}
_HUGE_SIZE = 500, 2000
_HUGE_EVERY = 600
_TYPES = {"ClusterIP": 86, "NodePort": 9, "LoadBalancer": 5}
_SEVERAL_PORTS = 0.3
_DUAL_STACK = 0.2
_STICKY = 0.05
_UDP = 0.04
#: The default of the EndpointSlice controller.
_ENDPOINTS_PER_SLICE = 100
_MAX_PORTS = 4
_SOURCE_RANGES = ["198.51.100.0/24", "203.0.113.0/25"]
_FIRST_IPV6 = ipaddress.IPv6Address("fd00:64::2")
_FIRST_IPV6_POD = ipaddress.IPv6Address("fd00:128::1")
_FIRST_LOAD_BALANCER = ipaddress.IPv4Address("198.18.0.1")


@dataclasses.dataclass(frozen=True)
class Workload:
    """A Service and its pods, numbered as in ``objects``. ``protocols`` has one item per port."""

    number: int
    pods: Sequence[int]
    protocols: Sequence[str] = ("TCP",)
    type: str = "ClusterIP"
    is_dual_stack: bool = False
    is_sticky: bool = False
    is_local: bool = False
    has_source_ranges: bool = False

    @property
    def name(self) -> str:
        """The Service's ``namespace/name``."""
        return f"{objects.namespace(self.number)}/{objects.name(self.number)}"

    def service(self) -> Object:
        """Return the Service. The API server allocates its node ports."""
        service = objects.service(self.number)
        spec = service["spec"]
        spec["type"] = self.type
        spec["ports"] = [
            port | {"port": objects.PORT + index, "targetPort": port["port"]}
            for index, port in enumerate(self._ports())
        ]
        if self.is_dual_stack:
            spec["ipFamilyPolicy"] = "RequireDualStack"
            spec["ipFamilies"].append("IPv6")
            spec["clusterIPs"].append(str(_FIRST_IPV6 + self.number))
        if self.is_sticky:
            spec["sessionAffinity"] = "ClientIP"
        if self.is_local:
            spec["externalTrafficPolicy"] = "Local"
        if self.has_source_ranges:
            spec["loadBalancerSourceRanges"] = _SOURCE_RANGES
        if self.type == "LoadBalancer":
            ingress = {"ip": str(_FIRST_LOAD_BALANCER + self.number), "ipMode": "VIP"}
            service["status"] = {"loadBalancer": {"ingress": [ingress]}}
        return service

    def slices(self) -> Iterator[Object]:
        """Yield the EndpointSlices. A Service without pods has an empty one."""
        batches = itertools.batched(self.pods, _ENDPOINTS_PER_SLICE, strict=False)
        for part, pods in enumerate(list(batches) or [()]):
            yield self._slice(pods, 2 * part)
            if self.is_dual_stack:
                ipv6 = self._slice(pods, 2 * part + 1)
                ipv6["addressType"] = "IPv6"
                for endpoint, pod in zip(ipv6["endpoints"], pods, strict=True):
                    endpoint["addresses"] = [str(_FIRST_IPV6_POD + pod)]
                yield ipv6

    def _slice(self, pods: Sequence[int], part: int) -> Object:
        result = objects.endpoint_slice(self.number, pods, part=part)
        result["ports"] = self._ports()
        for endpoint in result["endpoints"]:
            if endpoint["nodeName"] == "worker-0":
                endpoint["nodeName"] = objects.NODE
        return result

    def _ports(self) -> list[Object]:
        return [
            {"name": f"port-{index}", "protocol": protocol, "port": objects.TARGET_PORT + index}
            for index, protocol in enumerate(self.protocols)
        ]


DNS = Workload(0, range(1, 3), protocols=("UDP", "TCP"))
WEB = Workload(1, range(3, 6))
ROLLOUT = Workload(2, range(6, 106))


def workloads(count: int, seed: int) -> list[Workload]:
    """Return the first ``count`` Services of the cluster that ``seed`` determines."""
    chance = random.Random(seed)  # noqa: S311 (reproducible)
    result = [DNS, WEB, ROLLOUT]
    first_pod = ROLLOUT.pods[-1] + 1
    for number in range(len(result), count):
        result.append(_draw(chance, number, first_pod))
        first_pod += len(result[-1].pods)
    return result


def _draw(chance: random.Random, number: int, first_pod: int) -> Workload:
    (sizes,) = chance.choices(list(_SIZES), list(_SIZES.values()))
    size = chance.randint(*_HUGE_SIZE if (number + 1) % _HUGE_EVERY == 0 else sizes)
    ports = chance.randint(2, _MAX_PORTS) if chance.random() < _SEVERAL_PORTS else 1
    (kind,) = chance.choices(list(_TYPES), list(_TYPES.values()))
    is_load_balancer = kind == "LoadBalancer"
    return Workload(
        number,
        range(first_pod, first_pod + size),
        protocols=["UDP" if chance.random() < _UDP else "TCP", *["TCP"] * (ports - 1)],
        type=kind,
        is_dual_stack=chance.random() < _DUAL_STACK,
        is_sticky=chance.random() < _STICKY,
        is_local=is_load_balancer and chance.choice((False, True)),
        has_source_ranges=is_load_balancer and chance.choice((False, True)),
    )
