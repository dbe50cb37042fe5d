"""Tests for decoding Services, EndpointSlices and Nodes from untrusted API JSON."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.proxy.cluster.objects import (
    LABEL_HEADLESS,
    LABEL_PROXY_NAME,
    SERVICE_SELECTOR,
    SLICE_SELECTOR,
    EndpointSlice,
    InvalidObjectError,
    Key,
    Kind,
    Node,
    Service,
    decode,
    is_proxied,
    key_of,
)
from tests.support.objects import convert

_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3)
    ),
    max_leaves=10,
)
_FIELDS = st.sampled_from(
    [
        "metadata",
        "name",
        "namespace",
        "labels",
        "spec",
        "status",
        "ports",
        "port",
        "endpoints",
        "addresses",
        "conditions",
        "ready",
        "clusterIP",
        "addressType",
        "loadBalancer",
        "ingress",
    ]
)
_OBJECTS = st.recursive(
    _JSON, lambda inner: st.dictionaries(_FIELDS, inner, max_size=4), max_leaves=20
)


def _service(raw: bytes) -> Service:
    obj = decode(Kind.SERVICE, raw)
    assert isinstance(obj, Service)
    return obj


def _slice(raw: bytes) -> EndpointSlice:
    obj = decode(Kind.SLICE, raw)
    assert isinstance(obj, EndpointSlice)
    return obj


def test_missing_conditions_are_none() -> None:
    """None must stay distinct from False, because the API defines a null ``ready`` as true."""
    decoded = _slice(
        b'{"metadata":{"name":"s"},"endpoints":[{"addresses":["10.0.0.1"]},'
        b'{"addresses":null,"conditions":null},{"conditions":{"ready":null,"serving":false}}]}'
    )

    assert decoded.endpoints is not None
    first, second, third = decoded.endpoints
    assert first.conditions is None
    assert second.addresses is None
    assert third.conditions is not None
    assert (third.conditions.ready, third.conditions.serving) == (None, False)


def test_service_fields_are_decoded_from_their_api_names() -> None:
    decoded = _service(
        b'{"metadata":{"name":"s","namespace":"n","resourceVersion":"7"},"spec":{"type":"NodePort",'
        b'"clusterIP":"10.0.0.1","clusterIPs":["10.0.0.1","2001:db8::1"],'
        b'"ports":[{"name":"a","port":80,"nodePort":30080,"protocol":"UDP"}],'
        b'"externalIPs":["192.0.2.1"],"loadBalancerSourceRanges":["192.0.2.0/24"],'
        b'"loadBalancerIP":"192.0.2.9",'
        b'"externalTrafficPolicy":"Local","internalTrafficPolicy":"Cluster",'
        b'"healthCheckNodePort":31000,"sessionAffinity":"ClientIP",'
        b'"sessionAffinityConfig":{"clientIP":{"timeoutSeconds":60}}},'
        b'"status":{"loadBalancer":{"ingress":[{"ip":"203.0.113.1","ipMode":"Proxy"}]}}}'
    )

    assert key_of(decoded) == Key("n", "s")
    assert decoded.metadata.resource_version == "7"
    spec = msgspec.structs.asdict(decoded.spec)
    ports, affinity = spec.pop("ports"), spec.pop("session_affinity_config")
    assert spec == {
        "type": "NodePort",
        "cluster_ip": "10.0.0.1",
        "cluster_ips": ["10.0.0.1", "2001:db8::1"],
        "external_ips": ["192.0.2.1"],
        "load_balancer_ip": "192.0.2.9",
        "load_balancer_source_ranges": ["192.0.2.0/24"],
        "external_traffic_policy": "Local",
        "internal_traffic_policy": "Cluster",
        "health_check_node_port": 31000,
        "session_affinity": "ClientIP",
    }
    assert (ports[0].port, ports[0].name, ports[0].protocol, ports[0].node_port) == (
        80, "a", "UDP", 30080,
    )  # fmt: skip
    assert affinity.client_ip.timeout_seconds == 60
    assert decoded.status is not None
    assert decoded.status.load_balancer is not None
    assert decoded.status.load_balancer.ingress is not None
    assert decoded.status.load_balancer.ingress[0].ip == "203.0.113.1"
    assert decoded.status.load_balancer.ingress[0].ip_mode == "Proxy"


def test_topology_hints_and_node_fields_are_decoded() -> None:
    decoded = _slice(
        b'{"metadata":{"name":"s"},"endpoints":[{"nodeName":"n1","hints":'
        b'{"forZones":[{"name":"z"}],"forNodes":[{"name":"n"}]}}]}'
    )
    node = decode(
        Kind.NODE,
        b'{"metadata":{"name":"n"},"spec":{"podCIDR":"10.1.0.0/24","podCIDRs":["10.1.0.0/24"],'
        b'"taints":[{"key":"k","effect":"NoSchedule"}]},'
        b'"status":{"addresses":[{"type":"InternalIP","address":"192.0.2.1"}]}}',
    )

    assert decoded.endpoints is not None
    (endpoint,) = decoded.endpoints
    assert endpoint.node_name == "n1"
    assert endpoint.hints is not None
    assert endpoint.hints.for_zones is not None
    assert endpoint.hints.for_nodes is not None
    assert [z.name for z in endpoint.hints.for_zones + endpoint.hints.for_nodes] == ["z", "n"]
    assert isinstance(node, Node)
    assert node.spec is not None
    assert (node.spec.pod_cidr, node.spec.pod_cidrs) == ("10.1.0.0/24", ["10.1.0.0/24"])
    assert node.status is not None
    assert node.status.addresses is not None
    assert node.status.addresses[0].address == "192.0.2.1"
    assert str(key_of(node)) == "n"


@pytest.mark.parametrize(
    ("raw", "key", "reason"),
    [
        (b'{"metadata":{"name":"s","namespace":"n"},"spec":7}', Key("n", "s"), "spec"),
        (b'{"metadata":{"name":"s"},"spec":{"ports":[{"port":"80"}]}}', Key("", "s"), "port"),
        (b'{"metadata":{"name":"s"},"spec":{"ports":[{"port":1e99}]}}', Key("", "s"), "port"),
        (b'{"metadata":{"name":7}}', None, "name"),
        (b'{"metadata":{}}', None, "metadata.name is empty"),
        (b"{}", None, "metadata.name is empty"),
        (b"[]", None, "object"),
        (b"nonsense", None, "malformed"),
        (b"", None, "truncated"),
        (b'{"metadata":{"name":"s"},"later":' + b"[" * 100_000, None, "truncated"),
        (b'{"metadata":{"name":"\xff"}}', None, "utf-8"),
    ],
)
def test_error_names_the_invalid_object_and_the_reason(
    raw: bytes, key: Key | None, reason: str
) -> None:
    """``key`` is None where the input is too broken to read a name from."""
    with pytest.raises(InvalidObjectError) as caught:
        decode(Kind.SERVICE, raw)

    assert caught.value.key == key
    assert reason in caught.value.reason.lower()
    assert str(key or "(no name)") in str(caught.value)


def test_unknown_fields_are_skipped() -> None:
    """Newer Kubernetes versions add fields, which must not break decoding."""
    decoded = _service(
        b'{"kind":"Service","metadata":{"name":"s","managedFields":[{"x":1}]},'
        b'"spec":{"trafficDistribution":"PreferClose","new":{"deep":[1,2]}},"later":null}'
    )

    assert decoded == Service(metadata=decoded.metadata)
    assert decoded.metadata.name == "s"


@pytest.mark.parametrize(
    "spec",
    [
        *({"ports": [{"port": number}]} for number in (-(2**31) - 1, 2**31, 2**64)),
        {"ports": [{"port": 80, "nodePort": 2**31}]},
        {"healthCheckNodePort": 2**31},
        {"sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 2**31}}},
    ],
)
def test_numbers_that_exceed_32_bits_are_rejected(spec: dict[str, Any]) -> None:
    """The API server wouldn't accept these Services either."""
    with pytest.raises(InvalidObjectError, match="Expected `int`"):
        convert(Kind.SERVICE, {"metadata": {"name": "s"}, "spec": spec})


@pytest.mark.parametrize(
    ("kind", "label", "proxied"),
    [
        (Kind.SERVICE, LABEL_PROXY_NAME, False),
        (Kind.SLICE, LABEL_PROXY_NAME, False),
        (Kind.SLICE, LABEL_HEADLESS, False),
        # The headless label only has meaning on an EndpointSlice, so it is ignored on a Service.
        (Kind.SERVICE, LABEL_HEADLESS, True),
    ],
)
@pytest.mark.parametrize("value", ["other", ""])
def test_proxy_name_and_headless_labels_exclude_an_object(
    kind: Kind, label: str, value: str, *, proxied: bool
) -> None:
    """Only the presence of the label matters, not its value.

    ``is_proxied``, which filters manifests, must agree with the label selectors used for watches.
    """
    raw = b'{"metadata":{"name":"s","labels":{"%b":"%b"}}}' % (label.encode(), value.encode())
    selector = {Kind.SERVICE: SERVICE_SELECTOR, Kind.SLICE: SLICE_SELECTOR}[kind]

    assert is_proxied(decode(kind, raw)) is proxied
    assert (f"!{label}" not in selector.split(",")) is proxied


def test_other_labels_do_not_exclude_an_object() -> None:
    for labels in (b"{}", b"null", b'{"app":"x"}'):
        assert is_proxied(
            decode(Kind.SERVICE, b'{"metadata":{"name":"s","labels":' + labels + b"}}")
        )


@given(_OBJECTS, st.sampled_from(Kind))
def test_arbitrary_json_decodes_or_raises_invalid_object_error(value: object, kind: Kind) -> None:
    try:
        named = convert(kind, value).metadata.name
    except InvalidObjectError as error:
        named = str(error)

    assert named


def test_irrelevant_labels_and_annotations_are_discarded() -> None:
    """Discarding them saves memory when the agent lists all objects of a kind from the API."""
    labels = {"app": "web", "kubernetes.io/service-name": "web"}
    annotations = {"note": "x", "onenth.dev/typo": "x"}
    metadata = {"name": "s", "labels": labels, "annotations": annotations}

    decoded = decode(Kind.SLICE, {"metadata": metadata}).metadata

    assert decoded.labels == {"kubernetes.io/service-name": "web"}
    assert decoded.annotations == {"onenth.dev/typo": "x"}
