"""The settings that the chart's agent ends up with when it reads kube-proxy's ConfigMap."""

import functools
import tempfile
from pathlib import Path
from typing import Any

import pytest

from agent.proxy.config.loader import LoadedConfig, load
from tests.extended.deploy.kubeadm import KIND, MINIKUBE, kube_proxy_files
from tests.support.deploy import helm
from tests.support.objects import NODE

REUSE = "kubeProxyConfig: {configMap: onenth-kube-proxy}\n"
#: The non-default settings that kubeadm, kind and minikube clusters have in common.
COMMON = {
    "clientConnection.kubeconfig": "/var/lib/kube-proxy/kubeconfig.conf",
    "clusterCIDR": "10.244.0.0/16",
    "hostnameOverride": NODE,
    "allowedExternalIPs": "all",
}
#: What kube-proxy does in iptables mode only.
LOCALHOST = {"iptables.localhostNodePorts": "true"}


@functools.cache
def render(values: str) -> dict[str, Any]:
    return helm.objects(values)


def load_in_pod(files: dict[str, str], values: str = "") -> LoadedConfig:
    """Load the configuration as the agent would if the ConfigMap held these files."""
    variables = helm.environment(render(REUSE + values))
    with tempfile.TemporaryDirectory() as volume, pytest.MonkeyPatch.context() as patch:
        for name, content in files.items():
            Path(volume, name).write_text(content, "utf-8")
        for name, value in variables.items():
            patch.setenv(name, value)
        return load("--config", variables["ONENTH_CONFIG"].replace("/var/lib/kube-proxy", volume))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        pytest.param("", LOCALHOST, id="kubeadm"),
        pytest.param(
            KIND + "mode: iptables",
            {"conntrack.maxPerCore": "0", "iptables.minSyncPeriod": "1s"} | LOCALHOST,
            id="kind",
        ),
        pytest.param(
            KIND + "mode: nftables",
            {"conntrack.maxPerCore": "0", "mode": "nftables"},
            id="kind-nftables",
        ),
        pytest.param(
            KIND + "mode: ipvs",
            {
                "conntrack.maxPerCore": "0",
                "mode": "nftables",
                "algorithm": "round-robin",
                "nodePortAddresses": "all",
            },
            id="kind-ipvs",
        ),
        pytest.param(
            MINIKUBE,
            {
                "conntrack.maxPerCore": "0",
                "conntrack.tcpEstablishedTimeout": "0s",
                "conntrack.tcpCloseWaitTimeout": "0s",
                "metricsBindAddress": "0.0.0.0:10249",
                **LOCALHOST,
            },
            id="minikube",
        ),
        pytest.param(
            "logging: {format: text}", {"logging.format": "text"} | LOCALHOST, id="log-format"
        ),
        # A working cluster can have a bogus hostnameOverride in this file, because kubeadm
        # overrides it with a kube-proxy flag. The chart must likewise ignore the file's value.
        pytest.param("hostnameOverride: $(NODE_NAME)", LOCALHOST, id="placeholder-node-name"),
    ],
)
def test_the_file_determines_the_settings(fields: str, expected: dict[str, str]) -> None:
    assert load_in_pod(kube_proxy_files(fields)).changed() == COMMON | expected


@pytest.mark.parametrize("fields", ["", KIND + "mode: iptables", MINIKUBE])
def test_a_stock_file_causes_no_warnings(fields: str) -> None:
    assert load_in_pod(kube_proxy_files(fields)).ignored == []


def test_the_ipv6_bind_address_is_not_mistaken_for_the_node_ip() -> None:
    config = load_in_pod(kube_proxy_files(node_ip="2001:db8::1")).config

    assert (config.bind_address, config.node_ips) == ("::", ())


@pytest.mark.parametrize(
    ("values", "key", "in_file", "override"),
    [
        ("", "hostnameOverride", "control-plane", f"NODE_NAME={NODE}"),
        ("", "healthzBindAddress", "192.0.2.1:9000", "ONENTH_HEALTHZ_BIND_ADDRESS=0.0.0.0:10256"),
        (
            "monitoring: {enabled: true}",
            "metricsBindAddress",
            "127.0.0.1:10249",
            "ONENTH_METRICS_BIND_ADDRESS=0.0.0.0:10249",
        ),
        (
            "clusterCIDR: 10.8.0.0/14",
            "clusterCIDR",
            "10.244.0.0/16",
            "ONENTH_CLUSTER_CIDR=10.8.0.0/14",
        ),
    ],
)
def test_the_chart_overrides_the_file_with_a_warning(
    values: str, key: str, in_file: str, override: str
) -> None:
    loaded = load_in_pod(kube_proxy_files(f"{key}: {in_file}"), values)

    assert (key, override.partition("=")[2], "env") in loaded.describe()
    assert loaded.ignored == [f"{key}: {in_file} (file): overridden by {override}"]


def test_source_hash_is_accepted_if_the_file_selects_nftables() -> None:
    files = kube_proxy_files(KIND + "mode: nftables")

    assert load_in_pod(files, "algorithm: source-hash").config.algorithm == "source-hash"


@pytest.mark.parametrize(
    ("key", "mounted", "kubeconfig"),
    [("api", ["proxy", "api"], "/var/lib/kube-proxy/api"), ('""', ["proxy"], None)],
)
def test_custom_keys_are_mounted_where_the_agent_reads_them(
    key: str, mounted: list[str], kubeconfig: str | None
) -> None:
    objects = render(f"kubeProxyConfig: {{configMap: own, configKey: proxy, kubeconfigKey: {key}}}")
    volume = objects["DaemonSet/onenth"]["spec"]["template"]["spec"]["volumes"][0]
    variables = helm.environment(objects)

    items = [{"key": name, "path": name} for name in mounted]
    assert volume["configMap"] == {"name": "own", "items": items}
    assert variables["ONENTH_CONFIG"] == "/var/lib/kube-proxy/proxy"
    assert variables.get("ONENTH_KUBECONFIG") == kubeconfig


@pytest.mark.parametrize(
    ("values", "warns"),
    [
        ("", True),
        ('kubeProxyConfig: {configMap: own, kubeconfigKey: ""}', True),
        (REUSE, False),
        ("apiServer: 'https://192.0.2.1'", False),
        ("extraEnv: [{name: ONENTH_CONFIG, value: /config/proxy.yaml}]", False),
    ],
)
def test_the_notes_warn_only_if_nothing_locates_the_api_server(values: str, *, warns: bool) -> None:
    out = helm.dry_run_install(values)

    assert ("WARNING" in out.partition("NOTES:")[2]) is warns


def test_values_close_what_kube_proxys_configuration_leaves_open() -> None:
    values = """settings:
      ONENTH_ALLOWED_EXTERNAL_IPS: none
      ONENTH_IPTABLES_LOCALHOST_NODEPORTS: false
    """
    config = load_in_pod(kube_proxy_files(), values).config

    assert config.allowed_external_ips == ("none",)
    assert not config.iptables.localhost_node_ports
