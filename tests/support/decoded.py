"""Build Kubernetes objects as the typed structs that the agent decodes API responses into.

The default Service is shop/web. For plain JSON dictionaries, use ``tests.support.objects``.
"""

from collections.abc import Sequence
from typing import Any

from agent.proxy.cluster.objects import EndpointSlice, Key, Kind, Node, Service
from tests.support import objects
from tests.support.objects import convert

NODE = "node-a"


def service(
    name: str = "web",
    ip: str | None = "10.96.0.1",
    *,
    namespace: str = "shop",
    ports: Sequence[dict[str, Any]] = ({"name": "http", "port": 80},),
    ingress: Sequence[Any] = (),
    created: str | None = None,
    **spec: Any,
) -> Service:
    """Build a Service, by default with TCP port 80, named ``http``.

    ``ip`` is the cluster IP, ``created`` is the creation timestamp, and ``spec`` holds additional
    spec fields. Each item of ``ingress`` is an IP or a full ``status.loadBalancer.ingress`` entry.
    """
    # Leave clusterIPs and ipFamilies empty, so that they can't contradict a test's clusterIP.
    spec = {"clusterIP": ip, "clusterIPs": [], "ipFamilies": [], **spec}
    obj = objects.service(name, ip or "", namespace=namespace, ports=ports, ingress=ingress, **spec)
    obj["metadata"]["creationTimestamp"] = created
    decoded = convert(Kind.SERVICE, obj)
    assert isinstance(decoded, Service)
    return decoded


def endpoint(ip: str, *, node: str | None = None, **fields: Any) -> dict[str, Any]:
    """Build an endpoint dictionary to pass to ``endpoint_slice``.

    The keywords ``ready``, ``serving`` and ``terminating`` go under ``conditions``. Other
    ``fields`` are set on the endpoint itself.
    """
    names = ("ready", "serving", "terminating")
    conditions = {name: fields.pop(name) for name in names if name in fields}
    entry: dict[str, Any] = {"addresses": [ip], "conditions": conditions, **fields}
    if node:
        entry["nodeName"] = node
    return entry


def hints(*, zones: Sequence[str] = (), nodes: Sequence[str] = ()) -> dict[str, Any]:
    """Build an endpoint's topology ``hints`` field from zone and node names."""
    return {
        "forZones": [{"name": name} for name in zones],
        "forNodes": [{"name": name} for name in nodes],
    }


def endpoint_slice(
    *endpoints: str | dict[str, Any],
    service: str = "web",
    name: str = "",
    namespace: str = "shop",
    ports: Any = ({"name": "http", "port": 8080},),
    family: str = "IPv4",
    **fields: Any,
) -> EndpointSlice:
    """Build an EndpointSlice, by default with TCP port 8080, named ``http``.

    Each endpoint is either a dictionary from ``endpoint`` or just the IP of a ready endpoint.
    """
    entries = [endpoint(e) if isinstance(e, str) else e for e in endpoints]
    obj = objects.endpoint_slice(service, name=name, namespace=namespace, ports=ports)
    decoded = convert(Kind.SLICE, obj | {"addressType": family, "endpoints": entries} | fields)
    assert isinstance(decoded, EndpointSlice)
    return decoded


def node(name: str = NODE, **parts: Any) -> Node:
    """Build a Node. Keywords other than ``spec`` and ``status`` become metadata fields."""
    outer: dict[str, Any] = {p: parts.pop(p) for p in ("spec", "status") if p in parts}
    meta: dict[str, Any] = {"name": name, **parts}
    decoded = convert(Kind.NODE, {"metadata": meta, **outer})
    assert isinstance(decoded, Node)
    return decoded


def key(name: str = "web", namespace: str = "shop") -> Key:
    return Key(namespace, name)
