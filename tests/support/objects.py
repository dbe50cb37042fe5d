"""Build Kubernetes objects as plain dictionaries, as an API server stores them."""

import copy
import ipaddress
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from agent.proxy.cluster.objects import Kind, decode
from agent.proxy.cluster.objects import Object as Decoded

#: The agent under test runs on ``NODE``.
NODE = "node-1"
OTHER_NODE = "node-2"
FAMILIES = ("IPv4", "IPv6")
#: The default target port, on which test pods listen.
TARGET = 8080

Object = dict[str, Any]


def port(
    number: int = 80,
    *,
    node_port: int = 0,
    name: str = "",
    protocol: str = "TCP",
    target: int = TARGET,
) -> Object:
    """Build an entry for a Service's ``spec.ports``. A ``node_port`` of 0 omits that field."""
    fields: Object = {"name": name, "port": number, "protocol": protocol, "targetPort": target}
    return fields | ({"nodePort": node_port} if node_port else {})


def service(
    name: str,
    *ips: str,
    namespace: str = "default",
    ports: Sequence[Object] = (port(),),
    ingress: Sequence[str | Object] = (),
    labels: dict[str, str] | None = None,
    **spec: Any,
) -> Object:
    """Build a Service with the cluster IPs ``ips``, by default of type ClusterIP on TCP port 80.

    ``ingress`` lists load balancer IPs or complete ``status.loadBalancer.ingress`` entries. Extra
    keyword arguments become ``spec`` fields.
    """
    obj: Object = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": namespace, "name": name, "labels": labels or {}},
        "spec": {
            "type": "ClusterIP",
            "clusterIP": ips[0],
            "clusterIPs": list(ips),
            "ipFamilies": [family_of(ip) for ip in ips],
            "ports": copy.deepcopy(list(ports)),
            **spec,
        },
    }
    if ingress:
        entries = [{"ip": entry} if isinstance(entry, str) else entry for entry in ingress]
        obj["status"] = {"loadBalancer": {"ingress": entries}}
    return obj


def endpoint(
    ip: str,
    node: str | None = NODE,
    *,
    ready: bool = True,
    serving: bool | None = None,
    terminating: bool | None = None,
    **more: Any,
) -> Object:
    """Build an entry for an EndpointSlice's ``endpoints``. None omits the node or a condition."""
    conditions = {"ready": ready, "serving": serving, "terminating": terminating}
    return {
        "addresses": [ip],
        "conditions": {key: value for key, value in conditions.items() if value is not None},
        **({"nodeName": node} if node else {}),
        **more,
    }


def terminating(ip: str, node: str | None = NODE) -> Object:
    """Build an endpoint that is terminating and no longer ready, but still serving."""
    return endpoint(ip, node, ready=False, serving=True, terminating=True)


def endpoint_slice(
    of: str,
    *endpoints: str | Object,
    name: str = "",
    namespace: str = "default",
    ports: Sequence[Object] | None = ({"name": "", "port": TARGET, "protocol": "TCP"},),
    suffix: str = "1",
    family: str = "",
    labels: dict[str, str] | None = None,
) -> Object:
    """Build an EndpointSlice for the Service named ``of``.

    An endpoint given as a plain IP is ready and has no ``nodeName``. The name defaults to
    ``{of}-{suffix}``, and the IP family to that of the first endpoint (IPv4 if there is none).
    """
    entries = [endpoint(e, None, serving=True) if isinstance(e, str) else e for e in endpoints]
    address_type = family or (family_of(entries[0]["addresses"][0]) if entries else "IPv4")
    return {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "namespace": namespace,
            "name": name or f"{of}-{suffix}",
            "labels": {"kubernetes.io/service-name": of, **(labels or {})},
        },
        "addressType": address_type,
        "ports": None if ports is None else copy.deepcopy(list(ports)),
        "endpoints": entries,
    }


def node(
    *ips: str,
    name: str = NODE,
    labels: dict[str, str] | None = None,
    **spec: Any,
) -> Object:
    """Build a Node with ``ips`` as its InternalIPs. Extra keyword arguments go into ``spec``."""
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, **(labels or {})}},
        "spec": spec,
        "status": {"addresses": [{"type": "InternalIP", "address": ip} for ip in ips]},
    }


def family_of(ip: str) -> str:
    return "IPv6" if ":" in ip else "IPv4"


def convert(kind: Kind, obj: object) -> Decoded:
    """Decode a dictionary as if it came from the API server."""
    return decode(kind, msgspec.json.encode(obj))


def named_node(name: str, ip: str = "192.0.2.10") -> Object:
    """Build a Node with one InternalIP and a fixed pod CIDR."""
    return node(ip, name=name, podCIDR="10.244.0.0/24")


def generated_cluster(services: int, endpoints: int) -> Iterator[Object]:
    """Yield ``services`` Services, each with an EndpointSlice of ``endpoints`` unique IPs."""
    virtual = ipaddress.IPv4Address("10.96.0.0")
    pod = ipaddress.IPv4Address("10.128.0.0")
    for i in range(services):
        name = f"svc-{i:05d}"
        yield service(name, str(virtual + i + 1))
        ips = [str(pod + i * endpoints + j + 1) for j in range(endpoints)]
        yield endpoint_slice(name, *ips, suffix="abcde")


def service_cidr(name: str, *cidrs: str) -> dict[str, Any]:
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "ServiceCIDR",
        "metadata": {"name": name},
        "spec": {"cidrs": list(cidrs)},
    }
