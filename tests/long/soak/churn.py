"""Simulate a busy cluster with random changes that are reproducible from a seed.

The number of Services of each kind (such as dual-stack or UDP) is constant, so any
sustained growth in the agent's resource usage is a leak. Service names are never reused, which
exposes leaks in state keyed by name. Pod IPs are reused from a pool, as in a real cluster.
"""

import datetime as dt
import ipaddress
import itertools
import random
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.support import objects
from tests.support.fakes.apiserver import FakeAPIServer

ENDPOINTS = 10
ALL_CIDRS = ("0.0.0.0/0", "::/0")
#: Agent flags that serve node ports on all IPs. By default, nftables mode serves health check node
#: ports only on the Node's IP, which isn't assigned in the test's network namespace.
ALL_ADDRESSES = ("--nodeport-addresses", ",".join(ALL_CIDRS))
#: The size of each IP family's pod IP pool, as a multiple of the number of Services. The pool is
#: small so that caches keyed by IP fill up early, and their growth isn't mistaken for a leak.
_POD_IPS_PER_SERVICE = {"IPv4": 4.0, "IPv6": 0.5}
_V4, _V6 = int(ipaddress.IPv4Address("10.96.0.0")), int(ipaddress.IPv6Address("fd00:96::"))
_POD4, _POD6 = int(ipaddress.IPv4Address("10.64.0.0")), int(ipaddress.IPv6Address("fd00:64::"))
_TRIGGER = "endpoints.kubernetes.io/last-change-trigger-time"
_KINDS = ("plain", "plain", "plain", "dual", "udp", "node", "local")
_AFFINITIES = ("None", "None", "None", "ClientIP")


class ServiceShape(NamedTuple):
    """The properties of a Service that determine its number of rules."""

    kind: str
    affinity: str


class Churn:
    """Populates a fake API server with a Node, Services and EndpointSlices, and mutates them.

    Attributes:
        steps: The number of changes made so far.
    """

    def __init__(self, api: FakeAPIServer, services: int, rng: random.Random) -> None:
        self._api = api
        self._rng = rng
        self._pods = {
            family: range(1, max(round(services * share), 40))
            for family, share in _POD_IPS_PER_SERVICE.items()
        }
        self._numbers = itertools.count()
        self._free = list(range(1, services * 2))
        self._services: dict[str, tuple[int, ServiceShape]] = {}
        self.steps = 0
        api.put(self._node(0))
        for _ in range(services):
            self._create(ServiceShape(rng.choice(_KINDS), rng.choice(_AFFINITIES)))

    def step(self) -> None:
        """Make one random change."""
        self.steps += 1
        actions: list[tuple[int, Callable[[], None]]] = [
            (60, self._replace_random_endpoints), (15, self._replace_service),
            (10, self._swap_shapes), (10, self._relabel_service),
            (3, self._add_invalid), (2, self._relabel_node),
        ]  # fmt: skip
        (action,) = self._rng.choices(
            [action for _, action in actions], [weight for weight, _ in actions]
        )
        action()

    def cluster_ips(self) -> list[str]:
        """Return every Service's IPv4 cluster IP."""
        return [str(ipaddress.IPv4Address(_V4 + number)) for number, _ in self._services.values()]

    def _create(self, shape: ServiceShape) -> None:
        name = f"svc-{next(self._numbers):07}"
        self._services[name] = (self._free.pop(0), shape)
        self._put_service(name)
        self._put_endpoints(name)

    def _put_service(self, name: str) -> None:
        """Create or update the Service on the API server, according to its current shape."""
        number, (kind, affinity) = self._services[name]
        spec: dict[str, Any] = {"sessionAffinity": affinity}
        ips = [str(ipaddress.IPv4Address(_V4 + number))]
        if kind == "dual":
            ips.append(str(ipaddress.IPv6Address(_V6 + number)))
        port = objects.port(80, protocol="UDP" if kind == "udp" else "TCP")
        if kind in {"node", "local"}:
            spec |= {"type": "LoadBalancer"}
            port["nodePort"] = 20000 + number
        if kind == "local":
            spec |= {"externalTrafficPolicy": "Local", "healthCheckNodePort": 25000 + number}
        labels = {"changed": str(self.steps)}
        self._api.put(objects.service(name, *ips, ports=[port], labels=labels, **spec))

    def _put_endpoints(self, name: str) -> None:
        """Give a Service a new random set of endpoints, which is occasionally empty."""
        _, (kind, _) = self._services[name]
        count = self._rng.choice([0, *range(ENDPOINTS - 4, ENDPOINTS + 5)])
        protocol = "UDP" if kind == "udp" else "TCP"
        ports = [objects.port(8080, protocol=protocol)]
        for family, start in (("IPv4", _POD4), ("IPv6", _POD6)):
            if family == "IPv6" and kind != "dual":
                continue
            chosen = self._rng.sample(self._pods[family], count)
            ips = [str(ipaddress.ip_address(start + number)) for number in chosen]
            new_slice = objects.endpoint_slice(
                name,
                *(objects.endpoint(ip, self._rng.choice([objects.NODE, "node-2"])) for ip in ips),
                ports=ports, suffix=family.lower(), family=family,
            )  # fmt: skip
            new_slice["metadata"]["annotations"] = {_TRIGGER: dt.datetime.now(dt.UTC).isoformat()}
            self._api.put(new_slice)

    def _random_service(self) -> str:
        return self._rng.choice(list(self._services))

    def _replace_random_endpoints(self) -> None:
        self._put_endpoints(self._random_service())

    def _replace_service(self) -> None:
        """Delete a Service and create a new Service of the same kind."""
        name = self._random_service()
        number, shape = self._services.pop(name)
        self._free.append(number)
        self._api.delete("Service", name)
        for family in ("ipv4", "ipv6"):  # the Service may have been dual-stack earlier
            self._api.delete("EndpointSlice", f"{name}-{family}")
        self._create(shape)

    def _swap_shapes(self) -> None:
        """Swap the kind and affinity of two Services."""
        first, second = self._rng.sample(list(self._services), 2)
        shapes = self._services[first][1], self._services[second][1]
        for name, shape in ((first, shapes[1]), (second, shapes[0])):
            self._services[name] = (self._services[name][0], shape)
            self._put_service(name)
            self._put_endpoints(name)

    def _relabel_service(self) -> None:
        """Update a random Service's label, which has no effect on the rules."""
        self._put_service(self._random_service())

    def _add_invalid(self) -> None:
        """Create and delete an invalid Service and EndpointSlice."""
        name = f"bad-{next(self._numbers):07}"
        bad = objects.service(name, "10.96.255.300", externalIPs=["here"])
        self._api.put(bad, objects.endpoint_slice(name, objects.endpoint("nowhere")))
        self._api.delete("Service", name)
        self._api.delete("EndpointSlice", f"{name}-1")

    def _relabel_node(self) -> None:
        self._api.put(self._node(self.steps))

    def _node(self, beat: int) -> objects.Object:
        return objects.node("192.0.2.10", "2001:db8::10", labels={"beat": str(beat)})
