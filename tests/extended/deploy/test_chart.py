"""Tests that the Helm chart validates and applies its values."""

from typing import Any

import kubernetes_validate
import pytest
import yaml
from kubernetes_validate.utils import latest_version

from tests.support.deploy.helm import CHART, IMAGE, dry_run_install, run

AFFINITY = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms"

Objects = list[dict[str, Any]]


def template(*values: str, namespace: str = "kube-system") -> Objects:
    """Render the chart with ``values`` as ``--set`` flags, and return the objects."""
    sets = [word for value in values for word in ("--set", value)]
    done = run("template", "onenth", str(CHART), IMAGE, "--namespace", namespace, *sets)
    assert done.returncode == 0, done.stderr
    return [obj for obj in yaml.safe_load_all(done.stdout) if obj]


def pod_template(objects: Objects) -> dict[str, Any]:
    (daemonset,) = [obj for obj in objects if obj["kind"] == "DaemonSet"]
    template: dict[str, Any] = daemonset["spec"]["template"]
    return template


def settings(objects: Objects) -> dict[str, str]:
    (agent,) = pod_template(objects)["spec"]["containers"]
    return {variable["name"]: variable.get("value") for variable in agent["env"]}


def test_a_checkouts_chart_has_no_default_image() -> None:
    """Otherwise, upgrading a release with this chart would silently replace the released image."""
    assert "image.repository is not set" in run("template", "onenth", str(CHART)).stderr


def test_observe_mode_only_reads() -> None:
    """It has no writable sysctls, no API writes, and no probes, which would reach kube-proxy."""
    objects = template("observe=true")
    spec = pod_template(objects)["spec"]
    (container,) = spec["containers"]
    verbs = {verb for obj in objects for rule in obj.get("rules", ()) for verb in rule["verbs"]}

    assert (container["args"], verbs) == (["observe"], {"list", "watch"})
    assert "/proc/sys" not in str(spec)
    assert not container.keys() & {"ports", "startupProbe", "livenessProbe", "readinessProbe"}


def test_with_sysctls_disabled_the_agent_leaves_them_alone() -> None:
    objects = template("sysctls.enabled=false")
    variables = settings(objects)

    assert "/proc/sys" not in str(pod_template(objects))
    assert [value for name, value in variables.items() if "CONNTRACK" in name] == ["0", "0s", "0s"]


def test_the_release_label_hint_is_omitted_without_prometheus_operator_objects() -> None:
    values = """
        monitoring: {enabled: true, podMonitor: {enabled: false}, prometheusRule: {enabled: false}}
    """

    assert "monitoring.labels.release" not in dry_run_install(values)


def test_observe_mode_is_checked_with_explain() -> None:
    """``onenth verify`` would fail, because no agent is running."""
    notes = dry_run_install("observe: true")

    assert ("kubectl onenth explain" in notes, "-- onenth verify" in notes) == (True, False)


def test_the_cleanup_keeps_the_agents_image_and_nodes() -> None:
    """Other nodes may have another proxy."""
    spec = pod_template(template("cleanup=true", "image.tag=v9", "nodeSelector.pool=edge"))["spec"]

    assert spec["initContainers"][0]["image"] == "onenth:v9"
    assert spec["nodeSelector"] == {"kubernetes.io/os": "linux", "pool": "edge"}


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
    done = run("template", "onenth", str(CHART), IMAGE, "--set", f"{value}=true,observe=true")
    assert f"{value} can't be combined with observe" in done.stderr


@pytest.mark.parametrize(
    "value",
    [
        "nodeSelector.pool=blue",
        f"{AFFINITY}[0].matchExpressions[0].key=pool",
        "tolerations[0].key=pool",
        "tolerations[0].operator=Exists,tolerations[0].effect=NoSchedule",
    ],
)
def test_onenth_can_only_be_the_default_if_it_runs_on_every_node(value: str) -> None:
    values = f"migration.enabled=true,migration.defaultProxy=onenth,{value}"
    done = run("template", "onenth", str(CHART), IMAGE, "--set", values)
    assert "onenth can't be the default proxy" in done.stderr


def test_onenth_can_be_the_default_if_its_tolerations_add_up_to_all_taints() -> None:
    template(
        "migration.enabled=true,migration.defaultProxy=onenth",
        "tolerations[0].operator=Exists,tolerations[0].effect=NoSchedule",
        "tolerations[1].operator=Exists,tolerations[1].effect=NoExecute",
    )


def test_the_chart_passes_helm_lint() -> None:
    done = run("lint", "--strict", str(CHART), IMAGE)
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
        kubernetes_validate.validate(obj, latest_version(), strict=True)
    config = settings(objects)
    (daemonset,) = [obj for obj in objects if obj["kind"] == "DaemonSet"]
    spec, (container,) = pod_template(objects)["spec"], pod_template(objects)["spec"]["containers"]

    assert (config["ONENTH_DISPATCH"], config["ONENTH_VERBOSITY"]) == ("tree", "4")
    assert (config["ONENTH_ALGORITHM"], config["ONENTH_FAILOVER"]) == ("round-robin", "eject")
    assert (container["image"], container["imagePullPolicy"]) == (
        "registry.example/onenth:v9", "Always",
    )  # fmt: skip
    assert container["resources"] == {
        "requests": {"cpu": "100m", "memory": "96Mi"}, "limits": {"memory": "256Mi"},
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
    assert set(places) == {"proxies", None}
    assert set(subjects) == {"proxies"}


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
        ("settings.ONENTH_PROXY_MODE=nftable", "use one of iptables, nftables, ipvs"),
        ("extraEnv[0].name=ONENTH_DISPATCH,extraEnv[0].value=deep", '"deep" for ONENTH_DISPATCH'),
        ("sysctls=true", "sysctls"),
        ("image.pullPolicy=Sometimes", "pullPolicy"),
    ],
)
def test_error_names_an_invalid_value(value: str, field: str) -> None:
    done = run("template", "onenth", str(CHART), IMAGE, "--set", value)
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
    done = run("template", "onenth", str(CHART), IMAGE, "--set", values)
    assert done.returncode != 0
    assert "set settings.ONENTH_PROXY_MODE to nftables" in done.stderr


@pytest.mark.parametrize("mode", ["nftables", "ipvs"])
def test_source_hash_is_accepted_in_modes_that_support_it(mode: str) -> None:
    objects = template("algorithm=source-hash", f"settings.ONENTH_PROXY_MODE={mode}")
    assert settings(objects)["ONENTH_ALGORITHM"] == "source-hash"


def test_an_entry_in_settings_overrides_a_top_level_value() -> None:
    values = (
        "apiServer=https://192.0.2.1:6443",
        "settings.ONENTH_API_SERVER=https://192.0.2.2:6443",
    )
    assert settings(template(*values))["ONENTH_API_SERVER"] == "https://192.0.2.2:6443"
