"""Tests for the warning about a manifest's misspelled or misindented fields."""

from typing import Any

import pytest
from kubernetes.client import models

from agent.proxy.cluster.manifest_parser import parse_manifest
from agent.proxy.cluster.objects import Kind
from agent.proxy.cluster.unknown_fields import first_unknown_field


def with_every_field(type_name: str) -> Any:
    """Return a value of one of the official client's types, whose scalars and maps are null."""
    if type_name.startswith("List["):
        return [with_every_field(type_name.removeprefix("List[").removesuffix("]"))]
    if "V1" not in type_name or type_name.startswith("Dict["):
        return None
    model = getattr(models, type_name)
    types = model.openapi_types
    return {field: with_every_field(types[name]) for name, field in model.attribute_map.items()}


@pytest.mark.parametrize("kind", Kind)
def test_every_field_of_the_official_client_is_known(kind: Kind) -> None:
    assert first_unknown_field(kind, with_every_field(f"V1{kind.value}")) == ""


@pytest.mark.parametrize(
    ("kind", "text", "warning"),
    [
        ("Service", "spec: {ports: [{nodeport: 30080}]}", "`nodeport` - at `$.spec.ports[0]`"),
        ("Service", "spec: {ports: [{80: 8080}]}", "a key that isn't a string in `$.spec.ports"),
        (
            "EndpointSlice",
            "endpoints:\n- conditions:\n  ready: false",
            "`ready` - at `$.endpoints[0]`",
        ),
        (
            "EndpointSlice",
            "endpoints:\n- conditions:\n\xa0\xa0ready: false",
            r"`\xa0\xa0ready`; replace its no-break spaces",
        ),
    ],
)
def test_the_warning_names_the_field(kind: str, text: str, warning: str) -> None:
    (obj,) = parse_manifest("a.yaml", f"kind: {kind}\nmetadata: {{name: a}}\n{text}".encode())

    assert warning in obj.warning
