"""Tests that the Helm chart validates and applies its values, and matches kustomize's output."""

from __future__ import annotations

import copy
from operator import itemgetter
from typing import Any

import kubernetes_validate
import pytest
import yaml

from agent import __version__
from tests.support.helm import CHART, run
from tests.support.kustomize import render

INSTANCE = "app.kubernetes.io/instance"
#: The standard Helm labels, which the chart sets but deploy/base doesn't.
HELM_LABELS = {
    INSTANCE: "onenth",
    "app.kubernetes.io/version": __version__,
    "app.kubernetes.io/managed-by": "Helm",
    "helm.sh/chart": f"onenth-{__version__}",
}
CHECKSUM = "checksum/settings"
KEEP_CONNTRACK_MAX = "settings.ONENTH_CONNTRACK_MAX_PER_CORE=0"
KIND = (
    "apiServer=https://kind-control-plane:6443",
    "clusterCIDR=10.244.0.0/16\\,fd00:10:244::/56",
    KEEP_CONNTRACK_MAX,
)
AFFINITY = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms"
MINIKUBE = (
    "apiServer=https://control-plane.minikube.internal:8443",
    "clusterCIDR=10.244.0.0/16",
    KEEP_CONNTRACK_MAX,
)

Objects = list[dict[str, Any]]


def template(*values: str, namespace: str = "kube-system") -> Objects:
    """Render the chart with ``values`` as ``--set`` flags, and return the sorted objects."""
    sets = [word for value in values for word in ("--set", value)]
    done = run("template", "onenth", str(CHART), "--namespace", namespace, *sets)
    assert done.returncode == 0, done.stderr
    return sort_objects([obj for obj in yaml.safe_load_all(done.stdout) if obj])


def sort_objects(objects: Objects) -> Objects:
    """Return the objects sorted by kind and name, so that two renderings can be compared.

    Also sorts the containers' ``ports`` in place, because kustomize puts patched entries first.
    """
    for obj in objects:
        if obj["kind"] == "DaemonSet":
            for container in obj["spec"]["template"]["spec"]["containers"]:
                container.get("ports", []).sort(key=itemgetter("name"))
    return sorted(objects, key=lambda obj: (obj["kind"], obj["metadata"]["name"]))


def without_chart_only_fields(objects: Objects) -> Objects:
    """Check the fields that the chart sets but kustomize doesn't. Return a copy without them."""
    copies = copy.deepcopy(objects)
    for obj in copies:
        labels = obj["metadata"]["labels"]
        assert {name: labels.pop(name) for name in HELM_LABELS} == HELM_LABELS
        if (obj["kind"], obj["metadata"]["name"]) == ("DaemonSet", "onenth"):
            annotations = obj["spec"]["template"]["metadata"]["annotations"]
            assert len(annotations.pop(CHECKSUM)) == 64
            assert obj["spec"]["template"]["metadata"]["labels"].pop(INSTANCE) == "onenth"
            assert obj["spec"].pop("revisionHistoryLimit") == 10  # the Kubernetes default
    return copies


def pod_template(objects: Objects) -> dict[str, Any]:
    (daemonset,) = [obj for obj in objects if obj["kind"] == "DaemonSet"]
    template: dict[str, Any] = daemonset["spec"]["template"]
    return template


@pytest.mark.parametrize(
    ("values", "directory", "components"),
    [
            ((), "base", ()),
            (KIND, "overlays/kind", ()),
            (MINIKUBE, "overlays/minikube", ()),
            (("observe=true",), "overlays/side-by-side", ()),
            (("sysctls.enabled=false",), "base", ("no-sysctls",)),
            (("podLabels.k8s-app=kube-proxy",), "base", ("kube-proxy-label",)),
            ((*KIND, "monitoring.enabled=true"), "overlays/kind", ("monitoring",)),
            (
                (*MINIKUBE, "monitoring.enabled=true", "sysctls.enabled=false"),
                "overlays/minikube",
                ("monitoring", "no-sysctls"),
            ),
            (("kubeProxyConfig.configMap=onenth-kube-proxy",), "base", ("kube-proxy-config",)),
            (
                ("kubeProxyConfig.configMap=onenth-kube-proxy", "sysctls.enabled=false"),
                "base",
                ("kube-proxy-config", "no-sysctls"),
            ),
            (
                ("kubeProxyConfig.configMap=onenth-kube-proxy", "sysctls.enabled=false"),
                "base",
                ("no-sysctls", "kube-proxy-config"),
            ),
            (
                ("migration.enabled=true", "kubeProxyConfig.configMap=onenth-kube-proxy"),
                "base",
                ("migration", "kube-proxy-config"),
            ),
            (
                (
                    "observe=true",
                    "kubeProxyConfig.configMap=onenth-kube-proxy",
                ),
                "overlays/side-by-side",
                ("kube-proxy-config",),
            ),
        ],
    ids=[
        "base", "kind", "minikube", "observe", "no-sysctls", "label", "monitoring", "both",
        "file", "file-then-no-sysctls", "no-sysctls-then-file", "migration", "observe-components",
    ],
)  # fmt: skip
def test_the_chart_renders_the_same_objects_as_kustomize(
    values: tuple[str, ...], directory: str, components: tuple[str, ...]
) -> None:
    expected = sort_objects(render(directory, *components))
    for obj in expected:
        # Ignore the annotations that only tell kustomize components which patches to skip.
        markers = {"onenth.dev/sysctls": "disabled"}
        annotations = obj["metadata"].get("annotations")
        if annotations and annotations.items() <= markers.items():
            del obj["metadata"]["annotations"]

    assert without_chart_only_fields(template(*values)) == expected


def test_the_rollback_uses_the_agents_image_and_kube_proxys_metrics_port() -> None:
    objects = template(
        "migration.enabled=true", "migration.kubeProxyMetricsPort=9249",
        "image.repository=registry.example/onenth", "image.tag=v9", "imagePullSecrets[0].name=key",
    )  # fmt: skip
    rollback = [obj for obj in objects if obj["metadata"]["name"] == "onenth-rollback"]
    spec = pod_template(rollback)["spec"]
    (cleanup,), (done,) = spec["initContainers"], spec["containers"]

    assert cleanup["image"] == done["image"] == "registry.example/onenth:v9"
    assert spec["imagePullSecrets"] == [{"name": "key"}]
    assert "--kube-proxy-metrics-port=9249" in cleanup["args"]


def test_the_rollback_does_not_inherit_the_agents_resources() -> None:
    """The DaemonSet that rolls a node back to kube-proxy must not get the agent's memory limit.

    The user may be rolling back precisely because that limit is too low.
    """
    objects = template("migration.enabled=true", "resources.limits.memory=16Mi")
    rollback = [obj for obj in objects if obj["metadata"]["name"] == "onenth-rollback"]
    (cleanup,) = pod_template(rollback)["spec"]["initContainers"]

    assert "resources" not in cleanup


@pytest.mark.parametrize("value", ["migration.enabled", "monitoring.enabled"])
def test_values_that_need_an_agent_cannot_be_combined_with_observe(value: str) -> None:
    done = run("template", "onenth", str(CHART), "--set", f"{value}=true,observe=true")
    assert f"{value} can't be combined with observe" in done.stderr


def test_the_chart_passes_helm_lint() -> None:
    done = run("lint", "--strict", str(CHART))
    assert done.returncode == 0, done.stdout


def test_each_value_is_rendered_into_the_right_field() -> None:
    objects = template(
        "image.repository=registry.example/onenth", "image.tag=v9", "image.pullPolicy=Always",
        "imagePullSecrets[0].name=registry", "resources.limits.memory=256Mi",
        "updateStrategy.rollingUpdate.maxUnavailable=1", "nodeSelector.pool=edge",
        f"{AFFINITY}[0].matchExpressions[0].key=pool",
        f"{AFFINITY}[0].matchExpressions[0].operator=Exists",
        "priorityClassName=system-cluster-critical", "podAnnotations.a=b", "podLabels.c=d",
        "settings.ONENTH_DISPATCH=tree", "settings.ONENTH_VERBOSITY=4",
        "algorithm=round-robin", "failover=eject", namespace="proxies",
    )  # fmt: skip
    for obj in objects:
        kubernetes_validate.validate(obj, "1.36", strict=True)
    (config,) = [obj["data"] for obj in objects if obj["kind"] == "ConfigMap"]
    (daemonset,) = [obj for obj in objects if obj["kind"] == "DaemonSet"]
    spec, (container,) = pod_template(objects)["spec"], pod_template(objects)["spec"]["containers"]

    assert (config["ONENTH_DISPATCH"], config["ONENTH_VERBOSITY"]) == ("tree", "4")
    assert (config["ONENTH_ALGORITHM"], config["ONENTH_FAILOVER"]) == ("round-robin", "eject")
    assert (container["image"], container["imagePullPolicy"]) == (
        "registry.example/onenth:v9", "Always",
    )  # fmt: skip
    assert container["resources"] == {
        "requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"},
    }  # fmt: skip
    (term,) = spec["affinity"]["nodeAffinity"][AFFINITY.split(".")[2]]["nodeSelectorTerms"]
    assert term["matchExpressions"][0] == {"key": "pool", "operator": "Exists"}
    assert spec["imagePullSecrets"] == [{"name": "registry"}]
    assert spec["nodeSelector"] == {"kubernetes.io/os": "linux", "pool": "edge"}
    assert spec["priorityClassName"] == "system-cluster-critical"
    assert daemonset["spec"]["updateStrategy"]["rollingUpdate"] == {"maxUnavailable": 1}
    assert pod_template(objects)["metadata"]["annotations"]["a"] == "b"
    assert pod_template(objects)["metadata"]["labels"]["c"] == "d"
    places = [obj["metadata"].get("namespace") for obj in objects if obj["kind"] != "ClusterRole"]
    subjects = [subject["namespace"] for obj in objects for subject in obj.get("subjects", ())]
    assert set(places) == {"proxies", "default", None}
    assert set(subjects) == {"proxies"}


def test_changed_settings_change_the_pod_checksum() -> None:
    """The agent only reads its environment at startup, so a ConfigMap change must roll the pods."""
    sums = [
        pod_template(template(*values))["metadata"]["annotations"][CHECKSUM]
        for values in ((), KIND, ("settings.ONENTH_DISPATCH=flat",), ())
    ]
    assert len(set(sums)) == 3
    assert sums[0] == sums[3]


@pytest.mark.parametrize(
    ("value", "field"),
    [
        ("apiserver=https://192.0.2.1:6443", "apiserver"),
        ("apiServer=192.0.2.1:6443", "apiServer"),
        ("clusterCIDR=all", "clusterCIDR"),
        ("algorithm=fastest", "algorithm"),
        ("failover=always", "failover"),
        ("settings.dispatch=tree", "dispatch"),
        ("settings.ONENTH_MODE=nftables", "ONENTH_MODE"),
        ("extraEnv[0].name=ONENTH_FAILOVR", "ONENTH_FAILOVR"),
        ("sysctls=true", "sysctls"),
        ("image.pullPolicy=Sometimes", "pullPolicy"),
    ],
)
def test_error_names_an_invalid_value(value: str, field: str) -> None:
    done = run("template", "onenth", str(CHART), "--set", value)
    assert done.returncode != 0
    assert field in done.stderr


@pytest.mark.parametrize(
    "values",
    [
        "algorithm=source-hash",
        "settings.ONENTH_ALGORITHM=source-hash",
        "algorithm=source-hash,settings.ONENTH_PROXY_MODE=iptables",
    ],
)
def test_source_hash_in_iptables_mode_fails_with_a_suggested_fix(values: str) -> None:
    """If the chart allowed this unsupported combination, the agent would exit on every node."""
    done = run("template", "onenth", str(CHART), "--set", values)
    assert done.returncode != 0
    assert "set settings.ONENTH_PROXY_MODE to nftables" in done.stderr


@pytest.mark.parametrize("mode", ["nftables", "ipvs"])
def test_source_hash_is_accepted_in_modes_that_support_it(mode: str) -> None:
    objects = template("algorithm=source-hash", f"settings.ONENTH_PROXY_MODE={mode}")
    (config,) = [obj for obj in objects if obj["kind"] == "ConfigMap"]
    assert config["data"]["ONENTH_ALGORITHM"] == "source-hash"


def test_an_entry_in_settings_overrides_a_top_level_value() -> None:
    values = (
        "apiServer=https://192.0.2.1:6443",
        "settings.ONENTH_API_SERVER=https://192.0.2.2:6443",
    )
    (config,) = [obj for obj in template(*values) if obj["kind"] == "ConfigMap"]
    assert config["data"]["ONENTH_API_SERVER"] == "https://192.0.2.2:6443"
