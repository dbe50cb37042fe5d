"""Generate the Services, EndpointSlices and Node of the cluster that the benchmarks run against.

Services and pods are identified by numbers starting at 0, which determine their names and IPs.

The objects are as large as those from a real API server. They include fields that the agent
ignores, such as managedFields and targetRef, because receiving and skipping them takes time.
"""

import functools
import ipaddress
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from agent.proxy.cluster.objects import EndpointSlice, Kind, Service, decode
from tests.support import objects as builders

Object = dict[str, Any]

NODE = "node-1"
NODE_IP = "192.0.2.10"
#: The pod CIDR, passed to the agent as --cluster-cidr.
CLUSTER_CIDR = "10.128.0.0/9"
SERVICE_CIDR = "10.64.0.0/16"
#: Their counterparts in a dual-stack cluster.
NODE_IPV6 = "2001:db8::10"
CLUSTER_CIDR_IPV6 = "fd00:128::/64"
SERVICE_CIDR_IPV6 = "fd00:64::/108"
#: Number of namespaces. Services are assigned to them round-robin.
NAMESPACES = 40
#: Number of other nodes that the endpoints are spread over.
WORKERS = 100
#: The port and targetPort of every Service.
PORT, TARGET_PORT = 80, 8080
#: The addresses of ``dns_objects``, which no numbered Service or pod has.
DNS_IP, DNS_PORT = "10.64.255.53", 53
DNS_ENDPOINTS = "10.191.0.1", "10.191.0.2"

#: Cluster IPs start at .2, because a real API server assigns .1 to the ``kubernetes`` Service.
_FIRST_IP = ipaddress.IPv4Address("10.64.0.2")
_FIRST_POD = ipaddress.IPv4Address("10.128.0.1")
#: The other nodes' IPs lie in the range for which ``bench.harness.pods`` replies, so that they
#: respond to the agent's probes.
_FIRST_WORKER_IP = ipaddress.IPv4Address("10.190.0.1")
_TIME = "2026-05-04T10:11:12Z"


def namespace(number: int) -> str:
    """Return the namespace of Service ``number``, from ``team-0`` to ``team-39``."""
    return f"team-{number % NAMESPACES}"


def name(number: int) -> str:
    """Return the name of Service ``number``, such as ``service-00042``."""
    return f"service-{number:05d}"


def cluster_ip(number: int) -> str:
    """Return the cluster IP of Service ``number``, counting up from 10.64.0.2."""
    return str(_FIRST_IP + number)


def pod_ip(number: int) -> str:
    """Return the IP of pod ``number``, counting up from 10.128.0.1."""
    return str(_FIRST_POD + number)


def service(number: int, *, node_port: int = 0, protocol: str = "TCP") -> Object:
    """Return a Service with one port: NodePort if ``node_port`` is set, otherwise ClusterIP."""
    obj = builders.service(
        name(number),
        cluster_ip(number),
        ports=[
            builders.port(
                PORT, node_port=node_port, name="http", protocol=protocol, target=TARGET_PORT
            )
        ],
        type="NodePort" if node_port else "ClusterIP",
        internalTrafficPolicy="Cluster",
        ipFamilyPolicy="SingleStack",
        selector={"app.kubernetes.io/name": name(number)},
        sessionAffinity="None",
    )
    meta = _metadata(name(number), namespace(number), {"app": name(number)}, "helm")
    return obj | {"metadata": meta, "status": {"loadBalancer": {}}}


def endpoint_slice(
    number: int,
    pods: Iterable[int],
    *,
    changed: str = _TIME,
    protocol: str = "TCP",
    part: int = 0,
) -> Object:
    """Return an EndpointSlice with a ready endpoint for each of ``pods``.

    Args:
        number: The number of the Service that owns the slice.
        pods: Pod numbers, such as those from ``pods_of``.
        changed: The RFC 3339 timestamp for the ``last-change-trigger-time`` annotation.
        protocol: The protocol of the slice's only port.
        part: An index that makes the name unique if the Service has several slices.
    """
    service_name = name(number)
    meta = _metadata(
        f"{service_name}-x7k{part}p",
        namespace(number),
        {
            "kubernetes.io/service-name": service_name,
            "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
        },
        "kube-controller-manager",
    )
    meta["annotations"] = {"endpoints.kubernetes.io/last-change-trigger-time": changed}
    endpoints = [_endpoint(service_name, namespace(number), pod) for pod in pods]
    ports = [{"name": "http", "port": TARGET_PORT, "protocol": protocol}]
    return builders.endpoint_slice(service_name, *endpoints, ports=ports) | {"metadata": meta}


def dns_objects() -> tuple[Object, Object]:
    """Return a Service like kube-dns, with UDP and TCP port 53, and a slice with two endpoints."""
    names = {"dns": "UDP", "dns-tcp": "TCP"}
    ports = [builders.port(DNS_PORT, name=n, protocol=p, target=DNS_PORT) for n, p in names.items()]
    targets = [{"name": n, "port": DNS_PORT, "protocol": p} for n, p in names.items()]
    endpoints = (builders.endpoint(ip, "worker-0") for ip in DNS_ENDPOINTS)
    return (
        builders.service("kube-dns", DNS_IP, ports=ports),
        builders.endpoint_slice("kube-dns", *endpoints, ports=targets),
    )


def pods_of(number: int, endpoints: int) -> range:
    """Return the numbers of the ``endpoints`` pods of Service ``number``. Pods are never shared."""
    return range(number * endpoints, (number + 1) * endpoints)


def node(*, dual_stack: bool = False) -> Object:
    """Return the Node that the agent runs on."""
    ips = (NODE_IP, NODE_IPV6) if dual_stack else (NODE_IP,)
    return builders.node(*ips, name=NODE, podCIDR="10.128.0.0/24")


def worker_ip(number: int) -> str:
    """Return the IP of the other node ``number``, counting up from 10.190.0.1."""
    return str(_FIRST_WORKER_IP + number)


def worker(number: int) -> Object:
    """Return another Node. It lists 40 container images, which account for most of its size."""
    obj = builders.node(worker_ip(number), name=f"worker-{number}")
    obj["status"]["images"] = [
        {"names": [f"registry.example/app-{image}@sha256:{image:064x}"], "sizeBytes": 10**8}
        for image in range(40)
    ]
    return obj


def cluster(services: int, endpoints: int) -> Iterator[Object]:
    """Yield ``services`` Services, each with an EndpointSlice of ``endpoints`` endpoints."""
    for number in range(services):
        yield service(number)
        yield endpoint_slice(number, pods_of(number, endpoints))


def decoded_service(obj: Object) -> Service:
    """Convert a Service dict to the agent's own type, using the agent's JSON decoder."""
    decoded_object = decode(Kind.SERVICE, msgspec.json.encode(obj))
    if not isinstance(decoded_object, Service):
        raise TypeError(decoded_object)
    return decoded_object


def decoded_slice(obj: Object) -> EndpointSlice:
    """Convert an EndpointSlice dict to the agent's own type, using the agent's JSON decoder."""
    decoded_object = decode(Kind.SLICE, msgspec.json.encode(obj))
    if not isinstance(decoded_object, EndpointSlice):
        raise TypeError(decoded_object)
    return decoded_object


@functools.lru_cache(maxsize=2)
def decoded(
    services: int, endpoints: int, protocol: str = "TCP"
) -> tuple[tuple[Service, ...], tuple[EndpointSlice, ...]]:
    """Return a whole cluster's Services and EndpointSlices as the agent's own types.

    The result is cached, because generating and decoding the objects takes seconds.
    """
    numbers = range(services)
    pods = (pods_of(number, endpoints) for number in numbers)
    slices = (
        endpoint_slice(n, pod_numbers, protocol=protocol)
        for n, pod_numbers in zip(numbers, pods, strict=True)
    )
    return (
        tuple(decoded_service(service(n, protocol=protocol)) for n in numbers),
        tuple(map(decoded_slice, slices)),
    )


def _metadata(
    object_name: str, namespace_name: str, labels: dict[str, str], manager: str
) -> Object:
    return {
        "name": object_name,
        "namespace": namespace_name,
        "uid": f"0b3d9c6e-52b1-4f0a-9d1e-{abs(hash(object_name)) % 16**12:012x}",
        "creationTimestamp": _TIME,
        "generation": 3,
        "labels": labels
        | {"app.kubernetes.io/name": object_name, "app.kubernetes.io/managed-by": "Helm"},
        "annotations": {"meta.helm.sh/release-name": object_name},
        "managedFields": [
            {
                "manager": manager,
                "operation": "Update",
                "apiVersion": "v1",
                "time": _TIME,
                "fieldsType": "FieldsV1",
                "fieldsV1": {
                    "f:metadata": {"f:labels": {".": {}, "f:app": {}, "f:name": {}}},
                    "f:spec": {"f:ports": {".": {}, 'k:{"port":80}': {".": {}, "f:port": {}}}},
                },
            }
        ],
    }


def _endpoint(service_name: str, namespace_name: str, pod: int) -> Object:
    return {
        "addresses": [pod_ip(pod)],
        "conditions": {"ready": True, "serving": True, "terminating": False},
        "nodeName": f"worker-{pod % WORKERS}",
        "zone": f"zone-{pod % 3}",
        "targetRef": {
            "kind": "Pod",
            "namespace": namespace_name,
            "name": f"{service_name}-6d4cf56db6-{pod:05x}",
            "uid": f"7f1c2a44-9e0b-4c4e-8a57-{pod:012x}",
        },
    }
