"""Tests for parsing a YAML or JSON manifest file into Kubernetes objects."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from agent.proxy.cluster.manifest_parser import ManifestError, ManifestObject, parse_manifest
from agent.proxy.cluster.objects import Kind, Service, key_of
from tests.support.objects import endpoint_slice, named_node, service


def parse(text: str | bytes) -> list[ManifestObject]:
    return parse_manifest("a.yaml", text if isinstance(text, bytes) else text.encode())


def parsed_keys(text: str) -> list[str]:
    """Parse a manifest and return the ``[namespace/]name`` of each valid, supported object."""
    return [str(obj.key) for obj in parse(text) if obj.object is not None]


#: Ways to serialize objects: as YAML or JSON, and as a single List or as separate documents.
SERIALIZERS = (
    yaml.safe_dump_all,
    lambda objects: "\ufeff---\n# head\n---\n" + yaml.safe_dump_all(objects) + "\n---\n",
    lambda objects: json.dumps({"kind": "List", "items": objects}, indent="\t"),
    lambda objects: yaml.safe_dump({"kind": "List", "apiVersion": "v1", "items": objects}),
    lambda objects: "\n".join(json.dumps(obj, indent=1) for obj in objects),
    lambda objects: "".join(map(json.dumps, objects)),
    lambda objects: yaml.safe_dump_all(objects, default_flow_style=True, explicit_start=False),
)


@pytest.mark.parametrize("form", SERIALIZERS, ids=range(len(SERIALIZERS)))
def test_every_serialization_yields_the_same_objects(form: Any) -> None:
    objects = [
        service("a", "10.96.0.1"),
        endpoint_slice("a", "10.0.0.1", name="a"),
        named_node("n"),
    ]
    parsed = parse(form(objects))

    assert parsed == parse(yaml.safe_dump_all(objects))
    assert [str(obj.key) for obj in parsed] == ["default/a", "default/a", "n"]
    assert [key_of(obj.object) for obj in parsed if obj.object] == [obj.key for obj in parsed]


def test_lists_are_flattened() -> None:
    """Lists may be nested, and ``items: null`` counts as an empty list.

    The items of a typed list, such as a ServiceList, may omit their kind.
    """
    bare = {key: value for key, value in service("typed", "10.96.0.1").items() if key == "metadata"}
    lists: list[dict[str, Any]] = [
        {"kind": "ServiceList", "apiVersion": "v1", "items": [bare]},
        {"kind": "EndpointSliceList", "apiVersion": "discovery.k8s.io/v1", "items": None},
        {"kind": "List", "items": [{"kind": "List", "items": [service("inner", "10.96.0.1")]}]},
    ]

    assert [str(obj.key) for obj in parse(yaml.safe_dump_all(lists))] == [
        "default/typed",
        "default/inner",
    ]


def test_the_namespace_defaults_as_in_kubectl() -> None:
    """A missing or null namespace means ``default``. Nodes are cluster-scoped, so they get none."""
    text = (
        "{kind: Service, metadata: {name: a}}\n---\n"
        "{kind: Service, metadata: {name: b, namespace: }}\n---\n"
        "{kind: Service, metadata: {name: c, namespace: shop}}\n---\n"
        "{kind: Node, metadata: {name: n, namespace: shop}}"
    )

    assert parsed_keys(text) == ["default/a", "default/b", "shop/c", "n"]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{kind: Service, metadata: {name: bad}, spec: {ports: [{port: http}]}}", "got `str`"),
        ("{kind: Service, metadata: {name: on}}", "Expected `str`, got `bool`"),
        ("{kind: Service}", "metadata.name is empty"),
        ("{kind: [Service]}", "Expected `str | null`, got `array`"),
        ("{metadata: {name: bad}}", "it has no kind"),
        ("{kind: List, items: 7}", "Expected `array | null`, got `int`"),
        ("just text", "Expected `object`, got `str`"),
    ],
)
def test_an_invalid_object_does_not_affect_the_others(text: str, reason: str) -> None:
    """Instead of raising an error, the parser marks the object as invalid and records why."""
    alone = parse(text)
    (bad, good) = parse(f"{text}\n---\nkind: Service\nmetadata: {{name: good}}\n")

    assert alone == [bad]
    assert (bad.object, bad.is_valid, reason in bad.reason) == (None, False, True)
    assert str(good.key) == "default/good"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{kind: Deployment, apiVersion: apps/v1}", "apps/v1 Deployment is not supported"),
        ("{kind: Service, apiVersion: v2}", "v2 Service is not supported"),
        ("{kind: AllowList, apiVersion: x/v1}", "x/v1 AllowList is not supported"),
        ("{kind: Endpoints, apiVersion: v1}", "onenth reads EndpointSlices, not Endpoints"),
    ],
)
def test_unsupported_kinds_are_valid_but_ignored(text: str, reason: str) -> None:
    (obj,) = parse(text)

    assert (obj.object, obj.is_valid, obj.reason) == (None, True, reason)


def test_yaml_aliases_are_resolved_and_dates_stay_strings() -> None:
    """By default, PyYAML would turn an unquoted 2026-01-01 into a ``datetime.date``."""
    (obj,) = parse(
        "kind: Service\nmetadata: {name: one, labels: {onenth.dev/day: 2026-01-01}}\n"
        "spec: {ports: [&p {name: a, port: 80}, {<<: *p, name: b}]}\n"
    )

    assert isinstance(obj.object, Service)
    assert obj.object.metadata.labels == {"onenth.dev/day": "2026-01-01"}
    assert [(port.name, port.port) for port in obj.object.spec.ports or ()] == [
        ("a", 80),
        ("b", 80),
    ]


def test_aliases_in_unused_fields_are_not_expanded() -> None:
    """A "billion laughs" attack, whose nested aliases would expand to 9**12 values, is harmless."""
    lines = "".join(f"n{n + 1}: &n{n + 1} [{f'*n{n}, ' * 9}]\n" for n in range(12))

    assert parsed_keys(f"kind: Service\nmetadata: {{name: a}}\nn0: &n0 [1]\n{lines}") == [
        "default/a"
    ]


@pytest.mark.parametrize(
    ("data", "line"),
    [
        (b"a: 1\nb: [1\n---\n", "line 3: "),
        (b"a: 1\nb: !python/object:os.system x\n", "line 2: "),
        (b"a: 1\nb: \xff\n", "save it as UTF-8"),
        (b"a: 1\nb: \x00\n", "control characters"),
        (b"a: 1\n? [1]\n: 2\n", "line 2: "),
        (b'{"a": 1,\n"b": 2,\n"c" 3}\n', "line 3: "),
        (b"[" * 100_000, "nesting depth"),
        (b"a: *missing\n", "line 1: "),
        (b"&l {kind: List, items: [*l]}", "nested too deeply"),
        (b'a: !!bool "1"', "1"),
        (b"a: !!timestamp foo", "group"),
    ],
    ids=[
        *(
            "flow",
            "tag",
            "utf8",
            "nul",
            "key",
            "json",
            "deep",
            "alias",
            "itself",
            "bool",
            "timestamp",
        ),
    ],
)
def test_error_for_an_invalid_file_includes_the_line_or_reason(data: bytes, line: str) -> None:
    with pytest.raises(ManifestError) as caught:
        parse(data)

    assert line in str(caught.value)
    assert "\n" not in str(caught.value)


@given(
    st.binary(max_size=80)
    | st.text("{}[]:,-&*!|>'\"?%@#\n\t ab1\u0085", max_size=40).map(str.encode)
)
def test_arbitrary_bytes_give_objects_or_a_manifest_error(data: bytes) -> None:
    try:
        parsed = parse(data)
    except ManifestError:
        return

    assert all(obj.reason or obj.object for obj in parsed)


ODD_VALUES = [[], {}, "", "x", 0, -1, 1.5, True, None, ["v1"], {"v1": None}, [[[]]], "\0", "a/b"]


@pytest.mark.parametrize("odd", ODD_VALUES, ids=repr)
def test_an_unexpected_value_in_any_field_does_not_affect_other_objects(odd: object) -> None:
    """A valid Service must still be parsed after a series of corrupted ones in the same file."""

    def replaced(value: object) -> Iterator[object]:
        """Yield ``odd``, then copies of ``value`` with one nested field or item set to ``odd``."""
        yield odd
        pairs = value.items() if isinstance(value, dict) else ()
        yield from ({**value, key: new} for key, old in pairs for new in replaced(old))  # type: ignore[dict-item]
        items = enumerate(value) if isinstance(value, list) else ()
        yield from ([*value[:n], new, *value[n + 1 :]] for n, old in items for new in replaced(old))  # type: ignore[index]

    text = yaml.safe_dump_all(
        [*replaced(service("odd", "10.96.0.1")), service("good", "10.96.0.1")]
    )

    assert parsed_keys(text)[-1] == "default/good"
    assert Kind.SERVICE.value in {obj.kind for obj in parse(text)}


def test_nulls_are_read_as_the_api_server_reads_them() -> None:
    (parsed,) = parse("""
kind: Service
metadata:
  name: web
  resourceVersion:
  labels: {app: , service.kubernetes.io/headless: }
  annotations: {owner: null}
spec:
  clusterIP: 10.96.0.1
  ports: [{port: 80}, null]
  loadBalancerSourceRanges: [null]
""")

    assert isinstance(parsed.object, Service)
    assert parsed.object.metadata.labels == {"service.kubernetes.io/headless": ""}
    assert [port.port for port in parsed.object.spec.ports or ()] == [80, 0]
    assert parsed.object.spec.load_balancer_source_ranges == [""]


@pytest.mark.parametrize("dump", [json.dumps, yaml.safe_dump])
def test_a_utf16_file_gives_the_same_objects(dump: Callable[[object], str]) -> None:
    text = dump(service("web", "10.96.0.1"))

    assert parse(text.encode("utf-16")) == parse(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("kind: Node\nmetadata: {name: a}\n" * 2, "line 3: duplicate key 'kind'.* missing ---"),
        ("spec:\n  ports:\n  - port: 80\n    port: 81\n", "line 4: duplicate key 'port'"),
        ("spec: {<<: {type: NodePort}, <<: {ports: []}}", "line 1: duplicate key '<<'"),
        ('{"kind": "Service", "spec": {}, "spec": {}}', "duplicate key 'spec'"),
    ],
)
def test_a_duplicate_key_is_an_error(text: str, message: str) -> None:
    with pytest.raises(ManifestError, match=message):
        parse(text)


def test_keys_that_override_merged_ones_are_not_duplicates() -> None:
    (obj,) = parse("""
kind: Service
metadata: {name: web}
spec:
  ports:
  - &a {name: a, port: 80}
  - &b {<<: *a, name: b}
  - {<<: *b, port: 81}
  - {<<: [*b, {protocol: UDP}], name: d}
""")

    assert isinstance(obj.object, Service)
    ports = [(port.name, port.port) for port in obj.object.spec.ports or ()]
    assert ports == [("a", 80), ("b", 80), ("b", 81), ("d", 80)]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("metadata:\n\tname: a\n", "line 2 is indented with a tab"),
        ("kind:\u00a0Node\nmetadata: {name: a}\n", "line 1 has a no-break space"),
        ("```yaml\nkind: Node\n```\n", "line 1 is a Markdown code fence"),
    ],
)
def test_the_error_names_a_typing_mistake(text: str, cause: str) -> None:
    with pytest.raises(ManifestError, match=cause):
        parse(text)


def test_an_error_in_json_is_not_blamed_on_its_tabs() -> None:
    with pytest.raises(ManifestError) as caught:
        parse('{\n\t"kind": "Node"\n\t"spec": {}\n}')

    assert "tab" not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32"])
def test_an_encoding_that_yaml_cannot_tell_is_named(encoding: str) -> None:
    with pytest.raises(ManifestError, match="another encoding; save it as UTF-8"):
        parse("kind: Service".encode(encoding))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_json_as_powershell_saves_it_gives_the_same_objects(encoding: str) -> None:
    """``>>`` appends a second document, and YAML would reject both that and the escaped emoji."""
    first, second = service("a", "10.96.0.1"), service("b", "10.96.0.2")
    first["metadata"]["annotations"] = {"owner": "\N{ROCKET}"}
    text = "".join(f"{json.dumps(each, indent=4)}\n" for each in (first, second))

    assert parse(text.replace("\n", "\r\n").encode(encoding)) == parse(text)
