"""Tests of the values that adapt the Helm chart to a cluster.

Like Flux and Argo CD, the tests pass values as YAML rather than with ``--set``.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.deploy import helm
from tests.support.deploy.doc_commands import yaml_example
from tests.support.paths import ROOT

MONITORING = {
    "podMonitor": "PodMonitor/onenth",
    "prometheusRule": "PrometheusRule/onenth",
    "dashboard": "ConfigMap/onenth-dashboard",
}
#: Standard Kubernetes structures, which the docs list as one value rather than field by field.
DOCUMENTED_AS_A_WHOLE = {
    "livenessProbe",
    "monitoring.dashboard.labels",
    "podSecurityContext",
    "readinessProbe",
    "resources",
    "securityContext",
    "startupProbe",
    "updateStrategy",
}


def pod_template(values: str, chart: Path = helm.CHART) -> Any:
    return helm.objects(values, chart)["DaemonSet/onenth"]["spec"]["template"]


def alerts(values: str) -> dict[str, Any]:
    """Render the chart with ``values`` under ``prometheusRule``, and return the alerts by name."""
    objects = helm.objects(f"monitoring: {{enabled: true, prometheusRule: {{{values}}}}}")
    (group,) = objects["PrometheusRule/onenth"]["spec"]["groups"]
    return {rule["alert"]: rule for rule in group["rules"]}


def value_paths(values: dict[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted path of each chart value, such as ``image.tag``."""
    for key, value in values.items():
        path = prefix + key
        if value and isinstance(value, dict) and path not in DOCUMENTED_AS_A_WHOLE:
            yield from value_paths(value, f"{path}.")
        else:
            yield path


def test_the_reference_page_lists_exactly_the_charts_values() -> None:
    values = yaml.safe_load((helm.CHART / "values.yaml").read_text("utf-8"))
    page = (ROOT / "docs/reference/helm-values.md").read_text("utf-8")

    first_column = "".join(re.findall(r"^\|([^|]+)", page, re.MULTILINE))

    assert sorted(re.findall(r"`([^`]+)`", first_column)) == sorted(value_paths(values))


@pytest.mark.parametrize(
    ("version", "label"),
    [
        ("2.5.0+0a1b2c", "onenth-2.5.0_0a1b2c"),
        # The chart replaces "+" with "_" and truncates the label value to 63 characters. Here that
        # leaves a trailing "_", which is invalid, so the chart must strip it.
        (f"2.5.0-{'a' * 49}+0a1b2c", f"onenth-2.5.0-{'a' * 49}"),
    ],
)
def test_the_version_becomes_a_valid_label(tmp_path: Path, version: str, label: str) -> None:
    objects = helm.objects("monitoring: {enabled: true}", helm.package(tmp_path, version))

    assert {obj["metadata"]["labels"]["helm.sh/chart"] for obj in objects.values()} == {label}


def test_bumping_only_the_chart_version_does_not_restart_pods(tmp_path: Path) -> None:
    assert pod_template("", helm.package(tmp_path, "2.5.0+0a1b2c")) == pod_template("")


@pytest.mark.parametrize("value", ["2097152", "0", "0.5", "false", "30s"])
def test_a_setting_is_rendered_verbatim(value: str) -> None:
    objects = helm.objects(f"settings: {{ONENTH_CONNTRACK_MIN: {value}}}")

    assert helm.environment(objects)["ONENTH_CONNTRACK_MIN"] == value


@pytest.mark.parametrize(
    ("healthz", "metrics", "ports"),
    [
        ("0.0.0.0:9101", "0.0.0.0:9102", [9101, 9102]),
        ("[::]:9101", "[::]:9102", [9101, 9102]),
        ("127.0.0.1", "::0", [10256, 10249]),
    ],
)
def test_container_ports_match_the_bind_addresses(
    healthz: str, metrics: str, ports: list[int]
) -> None:
    """The kubelet's probes and the PodMonitor find the agent through its named container ports."""
    (agent,) = pod_template(f"""
        monitoring: {{enabled: true}}
        settings:
          ONENTH_HEALTHZ_BIND_ADDRESS: "{healthz}"
          ONENTH_METRICS_BIND_ADDRESS: "{metrics}"
    """)["spec"]["containers"]

    assert [port["containerPort"] for port in agent["ports"]] == ports


@pytest.mark.parametrize("name", ["ONENTH_HEALTHZ_BIND_ADDRESS", "ONENTH_METRICS_BIND_ADDRESS"])
@pytest.mark.parametrize("address", ["0.0.0.0:9102", "[::]:9102", "::0"])
def test_settings_override_the_charts_bind_addresses(name: str, address: str) -> None:
    objects = helm.objects(f"monitoring: {{enabled: true}}\nsettings: {{{name}: '{address}'}}")

    assert helm.environment(objects)[name] == address


def test_all_objects_have_the_common_labels_and_annotations() -> None:
    objects = helm.objects("""
        monitoring: {enabled: true}
        commonLabels: {team: network}
        commonAnnotations: {wave: "-1"}
    """)

    for obj in objects.values():
        assert obj["metadata"]["labels"]["team"] == "network"
        assert obj["metadata"]["annotations"] == {"wave": "-1"}


def test_pod_labels_cannot_break_the_selector() -> None:
    values = "{commonLabels: {team: network}, podLabels: {app.kubernetes.io/name: other}}"

    labels = pod_template(values)["metadata"]["labels"]

    assert (labels["team"], labels["app.kubernetes.io/name"]) == ("network", "onenth")


def test_without_a_node_selector_the_pods_run_on_linux() -> None:
    """Clearing a custom selector must not also remove the chart's own OS restriction."""
    assert pod_template("nodeSelector: null")["spec"]["nodeSelector"] == {
        "kubernetes.io/os": "linux"
    }


def test_extra_env_overrides_the_charts_own_variables() -> None:
    variables = [
        {"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}},
        {"name": "ONENTH_HEALTHZ_BIND_ADDRESS", "value": "0.0.0.0:9101"},
        {"name": "ONENTH_METRICS_BIND_ADDRESS", "value": "$(NODE_NAME):9102"},
    ]

    values = f"monitoring: {{enabled: true}}\nextraEnv: {variables}"
    (agent,) = pod_template(values)["spec"]["containers"]

    assert agent["env"] == [{"name": "ONENTH_LOGGING_FORMAT", "value": "json"}, *variables]
    assert [port["containerPort"] for port in agent["ports"]] == [9101, 9102]


@pytest.mark.parametrize(
    ("null", "clean"),
    [
        ("migration:\n#  enabled: true", ""),
        ("kubeProxyConfig:", ""),
        ("{cleanup: true, migration: null}", "cleanup: true"),
        ("migration: {enabled: true, defaultProxy: null}", "migration: {enabled: true}"),
        ("migration: {enabled: true, kubeProxyMetricsPort: null}", "migration: {enabled: true}"),
    ],
)
def test_null_means_the_defaults_of_a_feature_that_is_off_by_default(null: str, clean: str) -> None:
    assert helm.manifests(null) == helm.manifests(clean)


@pytest.mark.parametrize(
    "path",
    ["image", "monitoring", "rbac", "serviceAccount", "sysctls", "sysctls.enabled"],
)
def test_a_null_that_would_turn_off_a_default_is_an_error_that_names_the_key(path: str) -> None:
    done = helm.run("template", helm.CHART, f"--set={path}=null")

    assert f"missing property '{path.rpartition('.')[2]}'" in done.stderr


@pytest.mark.parametrize("section", ["rbac", "serviceAccount"])
def test_a_null_switch_is_off(section: str) -> None:
    null, off = (f"{section}: {{create: {value}}}" for value in ("null", "false"))

    assert helm.manifests(null) == helm.manifests(off)


def test_resource_limits_can_be_set_to_null() -> None:
    (agent,) = pod_template("resources: {limits: null}")["spec"]["containers"]

    assert agent["resources"].get("limits") is None
    assert agent["resources"]["requests"] == {"cpu": "100m", "memory": "96Mi"}


def test_image_resources_env_and_mounts_apply_to_the_agent() -> None:
    digest = "sha256:" + "5e" * 32
    spec = pod_template(f"""
        image: {{tag: v9, digest: "{digest}"}}
        resources: {{limits: {{memory: 1Gi}}}}
        extraEnv: [{{name: NO_PROXY, value: .internal}}]
        extraVolumes: [{{name: config, configMap: {{name: kube-proxy}}}}]
        extraVolumeMounts: [{{name: config, mountPath: /config}}]
    """)["spec"]

    assert spec["volumes"][-1] == {"name": "config", "configMap": {"name": "kube-proxy"}}
    (container,) = spec["containers"]
    assert container["image"] == f"onenth:v9@{digest}"
    assert container["resources"]["limits"] == {"memory": "1Gi"}
    assert container["env"][-1] == {"name": "NO_PROXY", "value": ".internal"}
    assert container["volumeMounts"][-1] == {"name": "config", "mountPath": "/config"}


def test_probes_and_security_contexts_can_be_changed_or_removed() -> None:
    spec = pod_template("""
        podSecurityContext: {seLinuxOptions: {type: spc_t}}
        securityContext: {runAsGroup: 7}
        readinessProbe: {periodSeconds: 20}
        livenessProbe: null
    """)["spec"]
    (agent,) = spec["containers"]

    assert spec["securityContext"]["seLinuxOptions"] == {"type": "spc_t"}
    assert agent["securityContext"]["runAsGroup"] == 7
    assert agent["readinessProbe"]["periodSeconds"] == 20
    assert "livenessProbe" not in agent


def test_rollout_values_are_applied_to_the_daemonset() -> None:
    values = "{updateStrategy: {type: OnDelete}, minReadySeconds: 20, revisionHistoryLimit: 0}"

    spec = helm.objects(values)["DaemonSet/onenth"]["spec"]

    assert spec["updateStrategy"] == {"type": "OnDelete"}
    assert (spec["minReadySeconds"], spec["revisionHistoryLimit"]) == (20, 0)


def test_pods_and_bindings_use_the_named_service_account() -> None:
    values = "serviceAccount: {name: proxy, annotations: {role: reader}}"
    objects = helm.objects(values)

    assert objects["ServiceAccount/proxy"]["metadata"]["annotations"] == {"role": "reader"}
    assert pod_template(values)["spec"]["serviceAccountName"] == "proxy"
    subjects = objects["ClusterRoleBinding/onenth"]["subjects"]
    assert [subject["name"] for subject in subjects] == ["proxy"]


def test_roles_and_the_service_account_can_be_left_out() -> None:
    objects = helm.objects("{rbac: {create: false}, serviceAccount: {create: false}}")

    assert set(objects) == {"DaemonSet/onenth"}


def test_the_documented_values_add_the_label_that_kube_prometheus_stack_selects() -> None:
    objects = helm.objects(yaml_example("docs/monitor.md", "monitoring:"))

    for name in ("PodMonitor/onenth", "PrometheusRule/onenth"):
        assert objects[name]["metadata"]["labels"]["release"] == "kube-prometheus-stack"


@pytest.mark.parametrize("part", MONITORING)
def test_each_monitoring_object_can_be_disabled(part: str) -> None:
    objects = helm.objects(f"monitoring: {{enabled: true, {part}: {{enabled: false}}}}")

    assert set(MONITORING.values()) - set(objects) == {MONITORING[part]}


def test_a_pod_monitor_in_another_namespace_selects_the_agents_namespace() -> None:
    objects = helm.objects("monitoring: {enabled: true, namespace: metrics}")

    assert {objects[name]["metadata"]["namespace"] for name in MONITORING.values()} == {"metrics"}
    selector = objects["PodMonitor/onenth"]["spec"]["namespaceSelector"]
    assert selector == {"matchNames": ["kube-system"]}


def test_scrape_values_are_applied_to_the_pod_monitor() -> None:
    (endpoint,) = helm.objects("""
        monitoring:
          enabled: true
          podMonitor:
            interval: 1m
            scrapeTimeout: 20s
            relabelings: [{targetLabel: cluster, replacement: north}]
            metricRelabelings: [{action: labeldrop, regex: pod}]
    """)["PodMonitor/onenth"]["spec"]["podMetricsEndpoints"]

    assert (endpoint["interval"], endpoint["scrapeTimeout"]) == ("1m", "20s")
    assert [rule["targetLabel"] for rule in endpoint["relabelings"]] == ["node", "cluster"]
    assert endpoint["metricRelabelings"] == [{"action": "labeldrop", "regex": "pod"}]


def test_the_dashboards_labels_and_annotations_can_be_customized() -> None:
    metadata = helm.objects("""
        monitoring:
          enabled: true
          dashboard: {labels: {grafana_dashboard: main}, annotations: {folder: Network}}
    """)["ConfigMap/onenth-dashboard"]["metadata"]

    assert metadata["labels"]["grafana_dashboard"] == "main"
    assert metadata["annotations"] == {"folder": "Network"}


def test_custom_alert_labels_are_added_alongside_the_severity() -> None:
    labels = alerts("alertLabels: {team: network}")["OnenthDown"]["labels"]

    assert labels == {"severity": "critical", "team": "network"}


def test_only_the_disabled_alerts_are_left_out() -> None:
    remaining = alerts("disabledAlerts: [OnenthConntrackFull]")

    assert set(alerts("")) - set(remaining) == {"OnenthConntrackFull"}


def test_disabling_an_unknown_alert_is_an_error() -> None:
    values = "monitoring: {enabled: true, prometheusRule: {disabledAlerts: [OnenthDown, OnenthUp]}}"

    done = helm.run("template", helm.CHART, helm.IMAGE, "-f", "-", stdin=values)

    assert "unknown alerts: OnenthUp." in done.stderr
