"""The DaemonSets select only nodes that can run onenth."""

from collections.abc import Iterable
from typing import Any

import pytest
import yaml

from tests.support.deploy import helm
from tests.support.node_types import SUPPORTED, UNSUPPORTED
from tests.support.paths import DEPLOY

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
HAS_TYPE = {"matchExpressions": [{"key": "type", "operator": "Exists"}]}


def satisfies(fields: dict[str, str], requirement: dict[str, Any]) -> bool:
    """Evaluate a NodeSelectorRequirement against a node's labels and fields."""
    exists = requirement["key"] in fields
    is_listed = fields.get(requirement["key"]) in requirement.get("values", ())
    results = {"In": is_listed, "NotIn": not is_listed}
    results |= {"Exists": exists, "DoesNotExist": not exists}
    return results[requirement["operator"]]


def selected_nodes(objects: Iterable[Any]) -> set[str]:
    """Return the names of the sample nodes on which the DaemonSet would create a pod."""
    (spec,) = [obj["spec"]["template"]["spec"] for obj in objects if obj["kind"] == "DaemonSet"]
    selected = set()
    for term in spec["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]:
        requirements = term.get("matchExpressions", []) + term.get("matchFields", [])
        for name, labels in (SUPPORTED | UNSUPPORTED).items():
            results = [satisfies(labels | {"metadata.name": name}, each) for each in requirements]
            if results and all(results) and spec["nodeSelector"].items() <= labels.items():
                selected.add(name)
    return selected


@pytest.mark.parametrize("name", ["base/install.yaml", "cleanup.yaml"])
def test_manifests_skip_unsupported_nodes(name: str) -> None:
    objects = yaml.safe_load_all((DEPLOY / name).read_text("utf-8"))
    assert selected_nodes(objects) == set(SUPPORTED)


@pytest.mark.parametrize("values", ["", "affinity: null", "affinity: {nodeAffinity: null}"])
def test_chart_skips_unsupported_nodes(values: str) -> None:
    assert selected_nodes(helm.objects(values).values()) == set(SUPPORTED)


def test_chart_restricts_each_of_the_users_terms() -> None:
    """Node selector terms are ORed, so the chart must exclude unsupported nodes in each one.

    Otherwise, the custom affinity in this test would select the virtual-kubelet and Fargate nodes.
    """
    by_name = [
        {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}
        for name in ("plain", "fargate")
    ]
    affinity = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [HAS_TYPE, *by_name, {}]}}}
    objects = helm.objects(yaml.safe_dump({"affinity": affinity}))
    assert selected_nodes(objects.values()) == {"gpu", "plain"}


def test_chart_keeps_the_rest_of_the_users_affinity() -> None:
    preferred = [{"weight": 1, "preference": HAS_TYPE}]
    affinity = {
        "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred},
        "podAntiAffinity": {REQUIRED: [{"topologyKey": "kubernetes.io/hostname"}]},
    }
    daemonset = helm.objects(yaml.safe_dump({"affinity": affinity}))["DaemonSet/onenth"]
    rendered = daemonset["spec"]["template"]["spec"]["affinity"]
    del rendered["nodeAffinity"][REQUIRED]
    assert rendered == affinity
