"""Generate random Services, for comparing onenth's rules with kube-proxy's."""

import random
from collections.abc import Sequence
from typing import Any

from agent.addresses import Family
from agent.diagnostics.testbed.testbed import Pair
from tests.support import objects as builders
from tests.support.objects import NODE, OTHER_NODE

SERVICES = 8
#: Prefixes for cluster IPs, load balancer IPs and external IPs. No interface has these addresses.
RANGES = {
    Family.V4: ("10.96.0.", "198.51.100.", "203.0.113."),
    Family.V6: ("fd00:96::", "2001:db8:1::", "2001:db8:2::"),
}
_SOURCE_RANGES = (
    "192.168.0.0/24",
    "10.64.0.0/16",
    "2001:db8::/64",
    "fd00:10:64::/48",
    "172.16.0.0/12",
)


def services(rng: random.Random, pods: Sequence[Pair]) -> list[dict[str, Any]]:
    """Return dual-stack Services with random types and options, and their EndpointSlices.

    Endpoints are drawn from ``pods``, which holds an ``(IPv4, IPv6)`` address pair for each pod.
    """
    items: list[dict[str, Any]] = []
    for number in range(SERVICES):
        name = f"s{number}"
        items.append(_service(rng, name, number))
        for index, family in enumerate(Family):
            endpoints = [
                builders.endpoint(
                    ips[index], rng.choice([NODE, NODE, OTHER_NODE]), ready=rng.random() < 0.8
                )
                for ips in pods
                if rng.random() < 0.7
            ]
            ports = [{"name": "a", "port": 8080, "protocol": "TCP"}]
            ports.append({"name": "b", "port": 8080, "protocol": "UDP"})
            items.append(
                {
                    "apiVersion": "discovery.k8s.io/v1",
                    "kind": "EndpointSlice",
                    "metadata": {
                        "namespace": "default",
                        "name": f"{name}-{family.value.lower()}",
                        "labels": {"kubernetes.io/service-name": name},
                    },
                    "addressType": family.value,
                    "ports": ports,
                    "endpoints": endpoints,
                }
            )
    return items


def _service(rng: random.Random, name: str, number: int) -> dict[str, Any]:
    spec: dict[str, Any] = {"type": rng.choice(["ClusterIP", "NodePort", "LoadBalancer"])}
    ports = []
    for offset, (port, protocol) in enumerate((("a", "TCP"), ("b", "UDP"))):
        ports.append({"name": port, "port": 80 + offset, "protocol": protocol, "targetPort": 8080})
        if spec["type"] != "ClusterIP":
            ports[-1]["nodePort"] = 30000 + number * 2 + offset
    if rng.random() < 0.4:
        spec["internalTrafficPolicy"] = "Local"
    if spec["type"] != "ClusterIP" and rng.random() < 0.5:
        spec["externalTrafficPolicy"] = "Local"
    if rng.random() < 0.3:
        spec["sessionAffinity"] = "ClientIP"
        spec["sessionAffinityConfig"] = {"clientIP": {"timeoutSeconds": 100 + number}}
    if rng.random() < 0.4:
        spec["externalIPs"] = [f"{RANGES[family][2]}{number + 10}" for family in Family]
    ingress = []
    if spec["type"] == "LoadBalancer":
        ingress = [f"{RANGES[family][1]}{number + 10}" for family in Family]
        if rng.random() < 0.5:
            # A family without a range is open with kube-proxy, but closed with onenth.
            spec["loadBalancerSourceRanges"] = [
                rng.choice([cidr for cidr in _SOURCE_RANGES if Family.of(cidr) is family])
                for family in Family
            ]
    ips = [f"{RANGES[family][0]}{number + 10}" for family in Family]
    return builders.service(name, *ips, ports=ports, ingress=ingress, **spec)
