"""Invalid values for each Service, EndpointSlice and Node field that the agent reads.

Each value comes with an *expected report*, which says how the agent should react. ``REJECTED``
means that it rejects the whole object, and ``QUIET`` that it reports nothing. Any other string must
appear in its message about the invalid field.

Fields are identified by paths such as ``spec.ports[].port`` or ``metadata.labels{}``, where ``[]``
is a list item and ``{}`` is a map value. A unit test compares ``FIELD_CASES`` with the fields of
the agent's msgspec structs, and fails if an entry is missing.

``FIELD_CASES`` only lists values of the right JSON type, such as a port number that is out of
range. Values of the wrong type are generated automatically.
"""

import copy
import types
import typing
from typing import Any, NamedTuple

import msgspec

from agent.proxy.cluster.objects import LABEL_SERVICE_NAME, LABEL_ZONE, Kind

if typing.TYPE_CHECKING:
    from collections.abc import Iterator

#: Expected report: the agent rejects the whole object.
REJECTED = "cannot be used"
#: Expected report: nothing, because the value is valid or has no effect.
QUIET = ""

_KEY = {"name": "evil", "namespace": "shop"}
_META = _KEY | {
    "resourceVersion": "7",
    "labels": {"app": "evil"},
    "annotations": {"endpoints.kubernetes.io/last-change-trigger-time": "2026-01-01T00:00:00Z"},
    "creationTimestamp": "2026-01-01T00:00:00Z",
    "deletionTimestamp": None,
}
#: A valid object of each kind, with every field that the agent reads.
HONEST: dict[Kind, dict[str, Any]] = {
    Kind.SERVICE: {
        "metadata": _META,
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.9.9",
            "clusterIPs": ["10.96.9.9", "fd00:96::9:9"],
            "ports": [
                {"name": "http", "port": 80, "protocol": "TCP", "nodePort": 31080},
                {"name": "dns", "port": 53, "protocol": "UDP", "nodePort": 31053},
            ],
            "externalIPs": ["198.51.100.9", "2001:db8:9::9"],
            "loadBalancerSourceRanges": ["192.0.2.0/24", "198.51.100.0/24", "2001:db8::/64"],
            "loadBalancerIP": "203.0.113.9",
            "externalTrafficPolicy": "Local",
            "internalTrafficPolicy": "Cluster",
            "healthCheckNodePort": 31999,
            "sessionAffinity": "ClientIP",
            "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}},
        },
        "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.9", "ipMode": "VIP"}]}},
    },
    Kind.SLICE: {
        "metadata": _META | {"name": "evil-1", "labels": {LABEL_SERVICE_NAME: "evil"}},
        "addressType": "IPv4",
        "endpoints": [
            {
                "addresses": ["10.0.9.9"],
                "conditions": {"ready": True, "serving": True, "terminating": False},
                "nodeName": "node-a",
                "hints": {"forZones": [{"name": "a"}], "forNodes": [{"name": "node-a"}]},
            },
            {"addresses": ["10.0.9.8"], "conditions": {}},
        ],
        "ports": [
            {"name": "http", "port": 8080, "protocol": "TCP"},
            {"name": "dns", "port": 5353, "protocol": "UDP"},
        ],
    },
    Kind.NODE: {
        "metadata": _META | {"name": "node-a", "namespace": "", "labels": {LABEL_ZONE: "a"}},
        "spec": {
            "podCIDR": "10.64.0.0/24",
            "podCIDRs": ["10.64.0.0/24", "fd00:64::/64"],
            "taints": [{"key": "example.com/full"}],
        },
        "status": {
            "addresses": [{"type": "InternalIP", "address": "192.0.2.10"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
        },
    },
}

#: Empty or whitespace-only strings.
BLANK = ("", " ", "\t\n")
#: Hostile values that are tried in every string field. Most have a special meaning to a shell,
#: iptables, a terminal or a file system.
TEXTS = (
    "a\nCOMMIT\n*nat\n-F", 'x" -j ACCEPT -m comment --comment "', "x -j DROP", "--modprobe=/bin/sh",
    "$(reboot)", "`id`", "'; rm -rf / #", "a\x00b", "\x1b[2J", "%s%n%x", "../../etc/passwd", "\\",
    "\u202egpj.exe", "é" * 300, "🐍", "a" * 100_000, "-", "!", "KUBE-MARK-MASQ",
)  # fmt: skip
#: Malformed IP addresses.
NO_ADDRESS = (
    "10.96.0.256", "10.96.0", "10.96.0.1.2", "0x0a.0.0.1", "10.96.0.1/32", "10.96.0.1 -j DROP",
    "10.96.0.1\n-F", "1e1.0.0.1", "-1.0.0.0", "٣.0.0.1", "fe80::1%eth0", "fd00:::1", "::1::2",
    "[fd00::1]", "localhost", "999999999.1.1.1",
)  # fmt: skip
#: Malformed CIDRs.
NO_RANGE = (
    "10.0.0.0", "10.0.0.0/33", "10.0.0.0/-1", "10.0.0.0/", "/24", "10.0.0.0/24/24", "fd00::/129",
    "10.0.0.0/255.0.0.0", "10.0.0.0/ 8 -j DROP", "!10.0.0.0/8",
)  # fmt: skip
NO_PORT = (-1, 65536, 2**31 - 1, -(2**31))


class Cases(NamedTuple):
    """Test values for one field, all of the correct JSON type.

    Attributes:
        reason: The expected report for each value in ``wrong``. For a string field, it also applies
            to the hostile strings in ``TEXTS``.
        wrong: Invalid values that are specific to this field.
        right: Edge cases that the agent must accept or ignore without reporting a problem.
    """

    reason: str
    wrong: tuple[Any, ...] = ()
    right: tuple[Any, ...] = ()


_ANY = Cases(QUIET, (), BLANK)
_ENUM = "is unknown"  # the expected report for an unknown value in an enum field
_OUT_OF_RANGE = "is not between"
_BAD_LABEL = "not a DNS label"
#: The test values for every string, integer and boolean field, by kind and field path.
FIELD_CASES: dict[Kind, dict[str, Cases]] = {
    Kind.SERVICE: {
        "metadata.name": Cases(
            _BAD_LABEL, (" ", "\t\n", "Evil", "a.b", "a" * 64, "-a", "a-", "a/b"),
        ),
        "metadata.namespace": Cases(_BAD_LABEL, (*BLANK, "Shop", "a.b", "a" * 64, "a/b")),
        "metadata.uid": _ANY,
        "metadata.resourceVersion": _ANY,
        "metadata.labels{}": _ANY,
        "metadata.annotations{}": _ANY,
        "metadata.creationTimestamp": _ANY,
        "metadata.deletionTimestamp": _ANY,
        "spec.type": Cases(_ENUM, (" ", "\t\n", "loadbalancer"), ("", "ExternalName", "ClusterIP")),
        "spec.clusterIP": Cases(QUIET, (), ("", "None", "10.96.9.010", "fd00::9")),
        "spec.clusterIPs[]": Cases(
            "cluster IP", (" ", "\t\n", *NO_ADDRESS), ("", "010.096.09.9", "fd00::1")
        ),
        "spec.ports[].name": Cases(_BAD_LABEL, (" ", "\t\n", "HTTP", "a.b", "a" * 64), ("", "alt")),
        "spec.ports[].port": Cases("number", (0, *NO_PORT), (1, 65535)),
        "spec.ports[].protocol": Cases(
            "unknown protocol", (" ", "\t\n", "tcp", "ICMP", "all"), ("", "SCTP")
        ),
        "spec.ports[].nodePort": Cases(_OUT_OF_RANGE, NO_PORT, (0, 1, 80, 65535)),
        "spec.externalIPs[]": Cases(
            "external IP", NO_ADDRESS,
            (*BLANK, "0.0.0.0", "::", "010.1.1.1", " 10.1.1.1 ", "::ffff:10.1.1.1", "10.96.0.1"),
        ),
        "spec.loadBalancerSourceRanges[]": Cases(
            "source range", NO_RANGE, (*BLANK, "192.0.2.7/24", " 010.0.0.0/8 ", "0.0.0.0/0", "::/0")
        ),
        "spec.loadBalancerIP": Cases(QUIET, (), (*BLANK, *NO_ADDRESS, "010.1.1.1")),
        "spec.externalTrafficPolicy": Cases(_ENUM, (" ", "\t\n", "local"), ("", "Cluster")),
        "spec.internalTrafficPolicy": Cases(_ENUM, (" ", "\t\n", "local"), ("", "Local")),
        "spec.healthCheckNodePort": Cases(_OUT_OF_RANGE, NO_PORT, (0, 65535)),
        "spec.sessionAffinity": Cases(_ENUM, (" ", "\t\n", "clientIP"), ("", "None")),
        "spec.sessionAffinityConfig.clientIP.timeoutSeconds": Cases(
            _OUT_OF_RANGE, (0, 86401, -1, 2**31 - 1), (1, 86400)
        ),
        "status.loadBalancer.ingress[].ip": Cases("load balancer IP", (*NO_ADDRESS, "::1"), BLANK),
        "status.loadBalancer.ingress[].ipMode": Cases(_ENUM, (" ", "\t\n", "vip"), ("", "Proxy")),
    },
    Kind.SLICE: {
        "metadata.name": Cases(QUIET, (), (" ", "\t\n")),
        "metadata.namespace": _ANY,
        "metadata.uid": _ANY,
        "metadata.resourceVersion": _ANY,
        "metadata.labels{}": Cases(_BAD_LABEL, (" ", "\t\n", "Evil", "a.b"), ("other",)),
        "metadata.annotations{}": Cases(QUIET, (), (*BLANK, "0001-01-01T00:00:00+23:59")),
        "metadata.creationTimestamp": _ANY,
        "metadata.deletionTimestamp": _ANY,
        "addressType": Cases(_ENUM, (" ", "\t\n", "ipv4"), ("FQDN",)),
        "endpoints[].addresses[]": Cases(
            "endpoint address", (*BLANK, *NO_ADDRESS, "fd00::1"), ("010.0.9.9", " 10.0.9.9")
        ),
        "endpoints[].conditions.ready": Cases(QUIET, (), (True, False)),
        "endpoints[].conditions.serving": Cases(QUIET, (), (True, False)),
        "endpoints[].conditions.terminating": Cases(QUIET, (), (True, False)),
        "endpoints[].nodeName": _ANY,
        "endpoints[].hints.forZones[].name": _ANY,
        "endpoints[].hints.forNodes[].name": _ANY,
        "ports[].name": Cases(_BAD_LABEL, (" ", "\t\n", "HTTP"), ("", "other")),
        "ports[].protocol": Cases("unknown protocol", (" ", "\t\n", "tcp"), ("", "SCTP")),
        "ports[].port": Cases(_OUT_OF_RANGE, NO_PORT, (1, 65535)),
    },
    Kind.NODE: {
        "metadata.name": Cases(QUIET, (), (" ", "\t\n")),
        "metadata.namespace": _ANY,
        "metadata.uid": _ANY,
        "metadata.resourceVersion": _ANY,
        "metadata.labels{}": _ANY,
        "metadata.annotations{}": _ANY,
        "metadata.creationTimestamp": _ANY,
        "metadata.deletionTimestamp": _ANY,
        "spec.podCIDR": Cases(QUIET, (), (*BLANK, *NO_RANGE, "010.64.0.7/24", "0.0.0.0/0")),
        "spec.podCIDRs[]": Cases("invalid pod CIDR", NO_RANGE, ("", "010.64.0.7/24", "::/0")),
        "spec.taints[].key": _ANY,
        "status.addresses[].type": _ANY,
        "status.addresses[].address": Cases(
            "invalid address", (*BLANK, *NO_ADDRESS), ("0.0.0.0", "::1", "010.0.0.1")
        ),
        "status.daemonEndpoints.kubeletEndpoint.Port": Cases(QUIET, (), (0, 1, 65535, *NO_PORT)),
    },
}  # fmt: skip
#: Overrides the expected report for individual values, keyed by (kind, path, value). For example,
#: the agent reports port 0 as a missing port number rather than an invalid one.
#: An empty list or map isn't hashable, so it is written as "[]" or "{}".
SPECIAL = {
    (Kind.SERVICE, "metadata.name", ""): REJECTED,
    (Kind.SLICE, "metadata.name", ""): REJECTED,
    (Kind.NODE, "metadata.name", ""): REJECTED,
    (Kind.SERVICE, "spec.ports[].port", 0): "has no number",
    (Kind.SLICE, "ports[].port", None): "has no number",
    (Kind.SLICE, "ports[].port", 0): "has no number",
    (Kind.SLICE, "metadata.labels{}", ""): "has no label",
    (Kind.SLICE, "metadata.labels", None): "has no label",
    (Kind.SLICE, "metadata.labels", "{}"): "has no label",
    (Kind.SLICE, "addressType", ""): _ENUM,
    (Kind.SLICE, "endpoints[].addresses", None): "has no address",
    (Kind.SLICE, "endpoints[].addresses", "[]"): "has no address",
    (Kind.SERVICE, "spec.ports[].port", None): REJECTED,
}
#: Values of every JSON type, which are used to provoke type errors in each field.
_JUNK: tuple[Any, ...] = (
    None, True, 0, -7, 1.5, 1e300, "80", "true", [], {}, [None], [[]], [1], {"a": None}, {"a": {}},
)  # fmt: skip


def fields(kind: Kind) -> dict[str, Any]:
    """Map the path of each field of ``kind``, such as ``spec.ports[].port``, to its type."""
    from agent.proxy.cluster.objects import KIND_TYPES  # noqa: PLC0415

    return dict(_fields(KIND_TYPES[kind], ""))


def _fields(cls: Any, path: str) -> Iterator[tuple[str, Any]]:
    bare = _without_none(cls)
    if path:
        yield path, cls
    if typing.get_origin(bare) is list:
        yield from _fields(typing.get_args(bare)[0], f"{path}[]")
    elif typing.get_origin(bare) is dict:
        yield f"{path}{{}}", typing.get_args(bare)[1]
    elif isinstance(bare, type) and issubclass(bare, msgspec.Struct):
        hints = typing.get_type_hints(bare)
        for field in msgspec.structs.fields(bare):
            inner = f"{path}.{field.encode_name}" if path else field.encode_name
            yield from _fields(hints[field.name], inner)


def _without_none(cls: Any) -> Any:
    if typing.get_origin(cls) in {types.UnionType, typing.Union}:
        return next(member for member in typing.get_args(cls) if member is not type(None))
    return cls


def matches_type(cls: Any, value: Any) -> bool:
    """Return whether a JSON value has the type ``cls``. Any JSON object matches a struct type."""
    bare = _without_none(cls)
    if value is None:
        return bare is not cls
    if typing.get_origin(bare) is list:
        return isinstance(value, list) and all(
            matches_type(typing.get_args(bare)[0], v) for v in value
        )
    if typing.get_origin(bare) is dict:
        of = typing.get_args(bare)[1]
        return isinstance(value, dict) and all(matches_type(of, item) for item in value.values())
    if bare in {str, bool}:
        return isinstance(value, bare)
    if bare is int:
        return isinstance(value, int) and not isinstance(value, bool)
    return isinstance(value, dict)  # a struct, whose decoder ignores unknown fields


def is_leaf(cls: Any) -> bool:
    """Return whether a field is a string, a number or a boolean."""
    return _without_none(cls) in {str, int, bool}


def field_values(kind: Kind, path: str, cls: Any) -> Iterator[tuple[Any, str | None]]:
    """Yield ``(value, expected report)`` pairs for the field at ``path``, whose type is ``cls``.

    An expected report of None means that any report, or none at all, is acceptable.
    """
    for value in _JUNK:
        if not matches_type(cls, value):
            yield value, REJECTED
        elif not is_leaf(cls) or value is None:
            text = {"[]": "[]", "{}": "{}"}.get(str(value))
            yield value, SPECIAL.get((kind, path, text if value is not None else None))
    if not is_leaf(cls):
        return
    cases = FIELD_CASES[kind][path]
    texts = TEXTS if _without_none(cls) is str else ()
    for value in (*texts, *cases.wrong):
        yield value, SPECIAL.get((kind, path, value), cases.reason)
    for value in cases.right:
        yield value, SPECIAL.get((kind, path, value), QUIET)


def poisoned(kind: Kind, path: str, value: Any) -> dict[str, Any]:
    """Return a copy of ``HONEST[kind]`` with the field at ``path`` set to ``value``.

    In the path, ``[]`` and ``{}`` select the first item of the list or map.
    """
    obj = copy.deepcopy(HONEST[kind])
    inner: Any = obj
    steps = [step for part in path.split(".") for step in _steps(part)]
    for step in steps[:-1]:
        inner = _child(inner, step)
    last = steps[-1]
    inner[next(iter(inner)) if last == "{}" else last] = value
    return obj


def _steps(part: str) -> list[str | int]:
    if part.endswith("{}"):
        return [part[:-2], "{}"]
    return [part[:-2], 0] if part.endswith("[]") else [part]


def _child(value: Any, step: str | int) -> Any:
    return value[next(iter(value)) if step == "{}" else step]
