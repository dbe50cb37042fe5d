"""Tests for merging parsed manifest objects and reporting those that produce no proxy rules."""

from typing import Any

import pytest
import yaml

from agent.proxy.cluster.manifest_parser import parse_manifest
from agent.proxy.cluster.manifest_source import Manifests, merge
from agent.proxy.cluster.objects import LABEL_HEADLESS, LABEL_PROXY_NAME, Key, Kind
from tests.support.objects import endpoint_slice, named_node, service


def read(*objects: dict[str, Any]) -> Manifests:
    """Parse and merge the objects as if they came from a file named a.yaml."""
    return merge(parse_manifest("a.yaml", yaml.safe_dump_all(objects).encode()))


def with_fields(obj: dict[str, Any], **fields: Any) -> dict[str, Any]:
    """Copy an object and set ``fields``: in a Service's spec or at an EndpointSlice's top level."""
    if obj["kind"] == "Service":
        return {**obj, "spec": {**obj["spec"], **fields}}
    return {**obj, **fields}


def with_label(obj: dict[str, Any], label: str) -> dict[str, Any]:
    labels = {**obj["metadata"]["labels"], label: "x"}
    return {**obj, "metadata": {**obj["metadata"], "labels": labels}}


WEB = with_fields(service("web", "10.96.0.1"), ports=[{"name": "http", "port": 80}])
SLICE = with_fields(
    endpoint_slice("web", "10.0.0.1", name="web"), ports=[{"name": "http", "port": 8080}]
)
NO_SERVICE_REASON = "Service default/web is not in the manifests or produces no rules"


def test_objects_with_rules_are_not_reported_as_unused() -> None:
    """Nodes and empty EndpointSlices are normal input, so they must not be reported as unused."""
    empty = with_fields(endpoint_slice("web", name="web"), endpoints=None, ports=None)
    for obj in (SLICE, empty, with_label(named_node("n"), LABEL_PROXY_NAME)):
        manifests = read(WEB, obj)
        assert (len(manifests.services), len(manifests.slices) + len(manifests.nodes)) == (1, 1)
        assert manifests.unused == ()


@pytest.mark.parametrize(
    ("objects", "reasons"),
    [
        ([with_fields(WEB, clusterIP=None)], ["it has no clusterIP"]),
        ([with_fields(WEB, clusterIP="None")], ["headless"]),
        ([with_fields(WEB, type="ExternalName")], ["ExternalName"]),
        ([with_fields(WEB, ports=[])], ["it has no ports"]),
        ([with_label(WEB, LABEL_PROXY_NAME)], ["assigns it to another proxy"]),
        ([SLICE], [NO_SERVICE_REASON]),
        ([with_fields(SLICE, endpoints=None)], [NO_SERVICE_REASON]),
        ([with_fields(WEB, clusterIP=None), SLICE], ["it has no clusterIP", NO_SERVICE_REASON]),
        ([WEB, with_label(SLICE, LABEL_HEADLESS)], [LABEL_HEADLESS]),
        ([WEB, with_fields(SLICE, addressType="IPv6")], ["default/web has no IPv6 address"]),
        (
            [WEB, with_fields(SLICE, ports=[{"port": 8080}])],
            ["it has port (no name)/TCP, but Service default/web has port http/TCP"],
        ),
        ([{"kind": "Endpoints", "apiVersion": "v1"}], ["reads EndpointSlices, not Endpoints"]),
        ([WEB, WEB], ["overridden by a later definition in a.yaml"]),
    ],
)
def test_an_object_without_rules_is_reported_with_the_reason(
    objects: list[dict[str, Any]], reasons: list[str]
) -> None:
    actual = [obj.reason for obj in read(*objects).unused]

    assert len(actual) == len(reasons)
    assert [part for part, reason in zip(reasons, actual, strict=True) if part not in reason] == []


def test_the_last_definition_of_an_object_wins() -> None:
    (last,) = read(WEB, with_fields(WEB, clusterIP="10.96.0.9")).services

    assert last.spec.cluster_ip == "10.96.0.9"


def test_objects_with_the_proxy_name_or_headless_label_are_excluded() -> None:
    """This mirrors the label selectors that the agent uses when it watches an API server."""
    manifests = read(with_label(WEB, LABEL_PROXY_NAME), with_label(SLICE, LABEL_HEADLESS))

    assert (manifests.services, manifests.slices) == ((), ())


def test_error_for_an_invalid_object_names_its_file() -> None:
    (rejected,) = read(WEB, with_fields(service("bad", "10.96.0.1"), ports=7)).rejected

    assert (rejected.kind, rejected.key) == (Kind.SERVICE, Key("default", "bad"))
    assert rejected.reason.endswith("(a.yaml)")
