"""Generate Kubernetes objects in which one field has an extreme value.

The fields come from a real API server's OpenAPI schema. Tests start from an ``ordinary`` object,
``apply`` one of the ``extremes``, and submit the result. The server rejects most of these objects,
and the agent must cope with the rest.
"""

import copy
import ipaddress
import itertools
import json
import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

from tests.support import objects
from tests.support.netns.running import HOST_IPS
from tests.support.objects import Object
from tests.support.real_api_server import RealApiServer

TENANT = "tenant"
#: The location of a field as dictionary keys and list indexes: ``("spec", "ports", 0, "name")``.
Path = tuple[str | int, ...]

_SCHEMAS = {
    "Service": ("api/v1", "io.k8s.api.core.v1.Service"),
    "Node": ("api/v1", "io.k8s.api.core.v1.Node"),
    "EndpointSlice": ("apis/discovery.k8s.io/v1", "io.k8s.api.discovery.v1.EndpointSlice"),
}
_ADDRESSES = (
    "0.0.0.0", "255.255.255.255", "127.0.0.1", "224.0.1.1", "010.096.009.001", "1.2.3", "0x1.2.3.4",
    " 203.0.113.7 ", "203.0.113.7\n", "\u0661.\u0662.\u0663.\u0664", "0" * 300 + "1.2.3.4",
    HOST_IPS[0], "10.96.0.1", "::", "::1", "::1.2.3.4", "::ffff:1.2.3.4", "::ffff:0:0",
    "64:ff9b::1.2.3.4", "FD00:0:0:0::000A", "fd00::1%eth0", "fe80::1", "ff05::1",
    "ffff:" * 7 + "ffff",
)  # fmt: skip
_CIDRS = (
    "0.0.0.0/0", "1.2.3.4/0", "1.2.3.4/8", " 1.2.3.4/32 ", "01.02.03.04/024", "1.2.3.4/33", "::/0",
    "::/128", "::ffff:0:0/96", "::ffff:1.2.3.4/64", "::1.2.3.4/120", "FD00::1/064",
)  # fmt: skip
_STRINGS = (
    "", " ", "0", "null", "a" * 63, "a" * 253, "a" * 200_000, "<" * 200_000, "9" * 5000,
    "\x00", "\x1b[2J", "\x7f\x85\ufffe", "\ud800", "\U0010ffff", "\u202e\u2028", "\u0130\u00df",
    'a" -j ACCEPT\nCOMMIT\n', "a; flush ruleset", "%s{0}$x\\", '},{"metadata":{', "[" * 20_000,
    "None", "Local", "ClientIP", "ExternalName", "Proxy", "SCTP", "UDP", "FQDN", "IPv6",
    "source-hash", "round-robin", "eject",
    "0000-01-01T00:00:00Z", "0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59",
    *_ADDRESSES, *_CIDRS,
)  # fmt: skip
_NUMBERS = (-(2**63), -(2**31), -1, 0, 1, 65_535, 65_536, 86_401, 2**31 - 1, 2**63 - 1)
_LENGTHS = (0, 2, 100, 1000, 20_000)
#: Keys to try in maps such as labels and annotations, including keys that the agent interprets.
_KEYS = (
    "a", "kubernetes.io/service-name", "topology.kubernetes.io/zone", "onenth.dev/algorithm",
    "onenth.dev/failover", "onenth.dev/" + "a" * 63, "service.kubernetes.io/topology-mode",
    "endpoints.kubernetes.io/last-change-trigger-time",
)  # fmt: skip
#: Fields whose values must be unique among the items of a list.
_UNIQUE_KEYS = {"name", "port", "ip", "addresses", "address", "key", "manager", "uid"}


class Extreme(NamedTuple):
    """One test case: an object kind, the path of a field, and the value or length to give it."""

    kind: str
    path: Path
    value: Any = None
    length: int | None = None  # if set, generate this many list or map items and ignore value

    def __str__(self) -> str:
        value = f"{self.length} items" if self.length is not None else ascii(self.value)[:60]
        return f"{self.kind} {'.'.join(map(str, self.path))}: {value}"


def extremes(server: RealApiServer, kind: str) -> list[Extreme]:
    """Return the test cases for every field in the server's OpenAPI schema for ``kind``."""
    group, name = _SCHEMAS[kind]
    schemas = server.request("GET", f"/openapi/v3/{group}").json()["components"]["schemas"]

    def walk(schema: Object, path: Path) -> Iterator[Extreme]:
        for choice in (*schema.get("allOf", ()), *schema.get("oneOf", ())):
            yield from walk(choice, path)
        if reference := schema.get("$ref"):
            yield from walk(schemas[reference.rpartition("/")[2]], path)
        for key, field in schema.get("properties", {}).items():
            yield from walk(field, (*path, key))
        if "items" in schema or "additionalProperties" in schema:
            yield from (Extreme(kind, path, length=length) for length in _LENGTHS)
        if "items" in schema:
            yield from walk(schema["items"], (*path, 0))
        for key in _KEYS if "additionalProperties" in schema else ():
            yield from walk(schema["additionalProperties"], (*path, key))
        values = {"string": _STRINGS, "integer": _NUMBERS, "boolean": (True, False)}
        yield from (Extreme(kind, path, value) for value in values.get(schema.get("type", ""), ()))

    return list(filter(_can_be_sent, walk(schemas[name], ())))


def _can_be_sent(extreme: Extreme) -> bool:
    if extreme.path in {("metadata", "name"), ("metadata", "generateName")}:
        # Skip very long and non-alphanumeric names, which can stall the API server. Given some
        # invalid Service names, it retries cluster IP allocation with every IP in the Service CIDR.
        return bool(extreme.value.isalnum() and len(extreme.value) < 300)
    return extreme.path not in {("kind",), ("apiVersion",), ("metadata", "namespace")}


def ordinary(kind: str, name: str, family: str = "IPv4") -> Object:
    """Build a valid Service, EndpointSlice or Node to apply an extreme value to.

    The API server accepts some fields only in combination with others, such as ``type:
    LoadBalancer``. Those prerequisites are filled in.

    ``name`` is the name of the Service, or of the Service that owns the EndpointSlice. It is
    ignored for a Node.
    """
    if kind == "Node":
        obj = objects.node(HOST_IPS[0], taints=[{"key": "a", "effect": "NoSchedule"}])
    elif kind == "Service":
        obj = _load_balancer(name)
    else:
        hints = {"forZones": [{"name": "a"}], "forNodes": [{"name": objects.NODE}]}
        ip = "10.0.9.1" if family == "IPv4" else "fd00:9::1"
        ports = [{"name": "a", "port": 80, "protocol": "TCP"}]
        endpoint = objects.endpoint(ip, hints=hints)
        obj = objects.endpoint_slice(
            name, endpoint, namespace=TENANT, ports=ports, suffix=family.lower()
        )
    entry = {"manager": "a", "operation": "Update", "apiVersion": obj["apiVersion"]}
    obj["metadata"]["managedFields"] = [entry | {"fieldsType": "FieldsV1", "fieldsV1": {"f:a": {}}}]
    owner = {"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": "a"}
    obj["metadata"]["ownerReferences"] = [owner]
    return obj


def _load_balancer(name: str) -> Object:
    spec = {
        "type": "LoadBalancer",
        "ipFamilyPolicy": "PreferDualStack",
        "ports": [{"name": "a", "port": 80}],
        "externalTrafficPolicy": "Local",
        "loadBalancerSourceRanges": ["198.51.100.0/24", "2001:db8:1::/64"],
        "sessionAffinity": "ClientIP",
    }
    ip = ipaddress.IPv4Address("198.18.0.0") + zlib.crc32(name.encode()) % 2**17
    ingress = [{"ip": str(ip), "ipMode": "VIP", "ports": [{"port": 80, "protocol": "TCP"}]}]
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": TENANT, "name": name},
        "spec": spec,
        "status": {"loadBalancer": {"ingress": ingress}},
    }


def apply(extreme: Extreme, obj: Object) -> None:
    """Set the extreme value in ``obj``, in place, creating any missing parent fields."""
    if extreme.path == ("spec", "ports"):
        # Allocating thousands of node ports would block the API server for minutes.
        obj["spec"]["allocateLoadBalancerNodePorts"] = False
    parent: Any = obj
    for key, next_key in itertools.pairwise(extreme.path):
        if not _get(parent, key):
            parent[key] = [None] if next_key == 0 else {}
        parent = parent[key]
    key = extreme.path[-1]
    if extreme.length is None:
        parent[key] = extreme.value
    elif key in {"labels", "annotations", "selector", "capacity", "deprecatedTopology"}:
        parent[key] = {f"k{n}": "1" for n in range(extreme.length)} | (_get(parent, key) or {})
    else:
        first = (_get(parent, key) or ["203.0.113.1" if str(key).endswith("IPs") else {}])[0]
        parent[key] = [_variant(first, number) for number in range(extreme.length)]


def _get(parent: Any, key: str | int) -> Any:
    return parent[key] if isinstance(key, int) else parent.get(key)


def _variant(item: Any, number: int) -> Any:
    """Copy a list item, using ``number`` to make its names, ports and IPs unique."""
    if isinstance(item, dict):
        return {
            key: _variant(value, number) if key in _UNIQUE_KEYS else copy.deepcopy(value)
            for key, value in item.items()
        }
    if isinstance(item, list):
        return [_variant(item[0], number)]
    if isinstance(item, int):
        return number + 1
    if item[0].isdigit():
        return f"11.0.{number // 256}.{number % 256}{'/32' if '/' in item else ''}"
    return f"fd00:9::{number + 1:x}" if ":" in item else f"{item}{number}"


def nested_json(obj: Object, levels: int) -> bytes:
    """Encode ``obj`` as JSON, with ``managedFields[0].fieldsV1`` nested ``levels`` deep.

    ``obj`` must have been built by ``ordinary``.
    """
    return json.dumps(obj).encode().replace(b'{"f:a": {}}', nested_fields(levels))


def nested_fields(levels: int, key: bytes = b"a") -> bytes:
    """Return a nested ``fieldsV1`` value, such as ``{"f:a":{"f:a":{}}}`` for two levels."""
    return b'{"f:%b":' % key * levels + b"{}" + b"}" * levels


def protobuf_service(name: str, fields: bytes, annotation: bytes = b"") -> bytes:
    """Encode a Service as Protobuf, with the given raw ``fieldsV1`` and annotation values.

    Protobuf lets a test store values that it can't submit as JSON: invalid UTF-8, or a ``fieldsV1``
    so deep that the Service would exceed the API server's JSON nesting limit. The field numbers
    come from generated.proto in k8s.io/api and k8s.io/apimachinery.
    """
    entry = _message({1: b"a", 2: b"Update", 3: b"v1", 6: b"FieldsV1", 7: _message({1: fields})})
    metadata = _message({1: name.encode(), 12: _message({1: b"a", 2: annotation}), 17: entry})
    spec = _message({1: b"\x18\x50"})  # one ServicePort, whose field 3 (port) is 80
    service = _message({1: metadata, 2: spec})
    return b"k8s\x00" + _message({1: _message({1: b"v1", 2: b"Service"}), 2: service})


def _message(fields: dict[int, bytes]) -> bytes:
    """Encode a Protobuf message from length-delimited values, keyed by field number."""
    return b"".join(
        _varint(n << 3 | 2) + _varint(len(value)) + value for n, value in fields.items()
    )


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)
