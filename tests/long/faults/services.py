"""The Services used in the fault tests.

*Stable* Services never change, and receive the test traffic. *Churned* Services receive no traffic,
and change during every fault so that the agent always has something to sync.

Each ``pods`` argument lists five test pods: three on the agent's node, one on another node, and the
*failing pod*, which drops or refuses connections during some faults.
"""

import random
from collections.abc import Iterator, Sequence

from agent.diagnostics.testbed.testbed import CLIENT_IPS, NODE_IPS, Pod
from agent.proxy.cluster.objects import ANNOTATION_ALGORITHM
from agent.proxy.state.model import Algorithm
from tests.long.faults.traffic import Target
from tests.support.objects import OTHER_NODE, Object, endpoint, endpoint_slice, port, service

NODE_PORT, LOCAL_NODE_PORT = 30080, 30090
_LB = ("203.0.113.10", "2001:db8:1::10")
_FAMILIES = ("v4", "v6")
#: The churned Services that come and go at random. No real pods back their endpoints.
CHURNED = tuple(f"churn-{number}" for number in range(8))


def _cluster_ips(number: int) -> tuple[str, str]:
    return f"10.96.0.{number}", f"fd00:96::{number:x}"


#: The cluster IPs of the Service that includes the failing pod, and that pod's index in ``pods``.
FAILING_IPS = _cluster_ips(7)
FAILING_POD = 4
#: The failing pod's Node. It has the same IPs as the pod, as if the pod used the host network, so
#: cutting off the pod looks like a node failure.
FAILING_NODE = "node-3"


def untouched(pods: Sequence[Pod], algorithm: Algorithm) -> list[Object]:
    """Return the stable Services and their EndpointSlices.

    ``algorithm`` is the agent's default load-balancing algorithm.
    """
    remote = pods[3]
    ranges = [f"{CLIENT_IPS[0]}/32", f"{CLIENT_IPS[1]}/128"]
    sticky = {"clientIP": {"timeoutSeconds": 600}}
    failing = service("failing", *FAILING_IPS)
    if algorithm is Algorithm.SOURCE_HASH:
        # Use random balancing so that some connections reach the failing pod. All connections come
        # from one client, so source hashing could send them all to the same healthy pod.
        failing["metadata"]["annotations"] = {ANNOTATION_ALGORITHM: Algorithm.RANDOM.value}
    services = [
        service("web", *_cluster_ips(1), ports=[port(node_port=NODE_PORT)], type="NodePort"),
        service(
            "sticky", *_cluster_ips(2), sessionAffinity="ClientIP", sessionAffinityConfig=sticky
        ),
        service(
            "balanced",
            *_cluster_ips(3),
            ports=[port(node_port=LOCAL_NODE_PORT)],
            ingress=_LB,
            externalTrafficPolicy="Local",
            type="LoadBalancer",
            loadBalancerSourceRanges=ranges,
        ),
        service("dns", *_cluster_ips(4), ports=[port(53, protocol="UDP")]),
        service("empty", *_cluster_ips(5)),
        service("remote", *_cluster_ips(6)),
        failing,
    ]
    pods_by_service: dict[str, Sequence[Pod]] = {
        "web": (pods[0], pods[1], remote), "sticky": pods[:2], "balanced": pods[:2],
        "dns": pods[:3], "remote": (remote,), "failing": (*pods[:2], pods[FAILING_POD]),
    }  # fmt: skip
    nodes = {remote.name: OTHER_NODE, pods[FAILING_POD].name: FAILING_NODE}
    slices = [
        endpoint_slice(
            name,
            *(endpoint(pod.ips[n], nodes.get(pod.name, "node-1")) for pod in served),
            suffix=_FAMILIES[n],
            ports=[{"name": "", "port": 8080, "protocol": "UDP" if name == "dns" else "TCP"}],
        )
        for name, served in pods_by_service.items()
        for n in (0, 1)
    ]
    return [*services, *slices]


def targets(pods: Sequence[Pod], families: Sequence[int]) -> Iterator[Target]:
    """Yield what the traffic generator connects to. In ``families``, 0 is IPv4 and 1 is IPv6."""
    local = tuple(pod.name for pod in pods[:3])
    remote = pods[3].name
    for n in families:

        def to(
            name: str, place: str, address: str, number: int, *outcomes: str, n: int = n,
            held: int = 0, protocol: str = "tcp",
        ) -> Target:  # fmt: skip
            label = f"{name} from {place} {_FAMILIES[n]}"
            return Target(label, place, address, number, outcomes, protocol, held)

        yield to("web", "client", _cluster_ips(1)[n], 80, *local[:2], remote, held=3)
        yield to("web", "pod", _cluster_ips(1)[n], 80, *local[:2], remote, held=2)
        yield to("web", "node", _cluster_ips(1)[n], 80, *local[:2], remote)
        yield to("node port", "client", NODE_IPS[n], NODE_PORT, *local[:2], remote, held=2)
        yield to("sticky", "client", _cluster_ips(2)[n], 80, *local[:2], held=1)
        yield to("balanced", "client", _LB[n], 80, *local[:2], held=2)
        yield to("local node port", "client", NODE_IPS[n], LOCAL_NODE_PORT, *local[:2])
        yield to("dns", "client", _cluster_ips(4)[n], 53, *local, protocol="udp")
        yield to("dns", "pod", _cluster_ips(4)[n], 53, *local, protocol="udp")
        # Test the Service that has no endpoints over IPv4 only. With IPv6, the kernel takes a
        # second to report that a connection was refused.
        if n == 0:
            yield to("empty", "client", _cluster_ips(5)[n], 80, "refused")
        yield to("remote", "pod", _cluster_ips(6)[n], 80, remote, held=1)


def churn(
    rng: random.Random, present: set[str], algorithms: Sequence[str]
) -> tuple[list[Object], list[tuple[str, str]]]:
    """Return random changes to the churned Services.

    One Service, named ``always``, gets new IPv4 and IPv6 endpoints on every call. This forces the
    agent to sync both IP families.

    Args:
        rng: The source of randomness.
        present: The names in ``CHURNED`` that currently exist. Updated in place.
        algorithms: The load-balancing algorithms to choose from for the ``CHURNED`` Services.

    Returns:
        The objects to create or update, and the ``(kind, name)`` of each object to delete.
    """
    put: list[Object] = []
    gone: list[tuple[str, str]] = []
    for name in rng.sample(CHURNED, rng.randint(1, 3)):
        number = CHURNED.index(name)
        if name in present and rng.random() < 0.25:
            gone += [("Service", name), *(("EndpointSlice", f"{name}-{f}") for f in _FAMILIES)]
            present.discard(name)
            continue
        present.add(name)
        kind = rng.choice(["ClusterIP", "ClusterIP", "NodePort"])
        ports = [port(node_port=31000 + number if kind == "NodePort" else 0)]
        ips = f"10.96.1.{number + 1}", f"fd00:96:1::{number + 1:x}"
        changed = service(name, *ips, ports=ports, type=kind)
        changed["metadata"]["annotations"] = {ANNOTATION_ALGORITHM: str(rng.choice(algorithms))}
        put += [changed, *_random_slices(rng, name)]
    mark = rng.randrange(1 << 16)
    pods = f"10.65.{mark >> 8}.{mark & 255}", f"fd00:10:65::{mark:x}"
    put.append(service("always", "10.96.2.1", "fd00:96:2::1"))
    put += [endpoint_slice("always", endpoint(pods[n]), suffix=_FAMILIES[n]) for n in (0, 1)]
    return put, gone


def _random_slices(rng: random.Random, name: str) -> Iterator[Object]:
    numbers = [rng.randint(1, 250) for _ in range(rng.choice([0, 1, 2, 5]))]
    for n in (0, 1):
        ips = [(f"10.66.0.{number}", f"fd00:10:66::{number:x}")[n] for number in set(numbers)]
        endpoints = [endpoint(ip, "node-1") for ip in ips]
        yield endpoint_slice(name, *endpoints, suffix=_FAMILIES[n], family=("IPv4", "IPv6")[n])
