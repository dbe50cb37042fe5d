"""Tests of the plain manifest and its overlays, the cleanup DaemonSet and the systemd unit.

``directory`` always names a kustomization under deploy/.
"""

from typing import Any

import kubernetes_validate
import pytest
import yaml
from kubernetes_validate.utils import latest_version

from agent import __version__
from agent.daemon import watchdog
from agent.proxy.config.loader import load
from agent.proxy.config.settings import Config
from tests.support.deploy.kustomize import render
from tests.support.netns.pod_sandbox import SYSCTL_MOUNT
from tests.support.paths import DEPLOY

OVERLAYS = ("base", "overlays/kind", "overlays/minikube")


def pod_spec(directory: str) -> dict[str, Any]:
    (daemonset,) = [obj for obj in render(directory) if obj["kind"] == "DaemonSet"]
    spec: dict[str, Any] = daemonset["spec"]["template"]["spec"]
    return spec


def agent_container(directory: str) -> dict[str, Any]:
    (agent,) = pod_spec(directory)["containers"]
    assert isinstance(agent, dict)
    return agent


def environment(directory: str) -> dict[str, str]:
    """Return the agent container's environment, with 192.0.2.7 in place of each ``valueFrom``."""
    variables = agent_container(directory)["env"]
    return {variable["name"]: variable.get("value", "192.0.2.7") for variable in variables}


def load_config(variables: dict[str, str]) -> Config:
    """Return the configuration that the agent would load with these environment variables set."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        return load().config


@pytest.mark.parametrize("directory", OVERLAYS)
def test_every_object_passes_the_strict_schema(directory: str) -> None:
    """Strict validation rejects unknown fields as well as wrong types."""
    for obj in render(directory):
        kubernetes_validate.validate(obj, latest_version(), strict=True)


@pytest.mark.parametrize("directory", OVERLAYS)
def test_the_agent_accepts_the_environment_from_the_manifests(directory: str) -> None:
    config = load_config(environment(directory))
    assert config.hostname_override == "192.0.2.7"
    assert config.logging.format == "json"


@pytest.mark.parametrize(
    ("directory", "address"),
    [
        ("overlays/kind", "https://kind-control-plane:6443"),
        ("overlays/minikube", "https://control-plane.minikube.internal:8443"),
    ],
)
def test_cluster_overlays_set_the_api_server_address(directory: str, address: str) -> None:
    """The agent needs a direct address for the API server.

    The ``kubernetes`` Service's cluster IP doesn't work until the agent has written its rules.
    """
    assert load_config(environment(directory)).api_server == address


def conntrack_settings(directory: str) -> tuple[float, float, float]:
    """Return the per-core entry limit, and the ESTABLISHED and CLOSE_WAIT timeouts in seconds."""
    settings = load_config(environment(directory)).conntrack
    return settings.max_per_core, settings.tcp_established_timeout, settings.tcp_close_wait_timeout


@pytest.mark.parametrize(
    ("directory", "per_core"),
    [("base", 32768), ("overlays/kind", 0), ("overlays/minikube", 0)],
)
def test_the_agent_writes_kube_proxys_kernel_settings(directory: str, per_core: int) -> None:
    """The expected conntrack settings are kube-proxy's defaults, with one exception.

    kind and minikube nodes are containers that share the host's conntrack table, so their overlays
    set the per-core maximum to 0, which leaves the table's size alone.
    """
    assert conntrack_settings(directory) == (per_core, 86400, 3600)


def test_image_tags_match_the_package_version() -> None:
    assert agent_container("base")["image"] == f"onenth:{__version__}"


@pytest.mark.parametrize("directory", OVERLAYS)
def test_a_mount_of_the_network_sysctls_takes_the_place_of_an_init_container(
    directory: str,
) -> None:
    spec = pod_spec(directory)
    (volume,) = (each for each in spec["volumes"] if each["hostPath"]["path"] == "/proc/sys/net")

    mounts = agent_container(directory)["volumeMounts"]
    assert {"name": volume["name"], "mountPath": SYSCTL_MOUNT} in mounts
    assert "initContainers" not in spec


@pytest.mark.parametrize("directory", OVERLAYS)
def test_the_container_is_unprivileged_with_only_net_admin_and_net_raw(directory: str) -> None:
    security = agent_container(directory)["securityContext"]
    assert security["capabilities"] == {"drop": ["ALL"], "add": ["NET_ADMIN", "NET_RAW"]}
    assert security["privileged"] is False
    assert security["allowPrivilegeEscalation"] is False
    assert security["readOnlyRootFilesystem"] is True
    assert pod_spec(directory)["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}


def test_the_systemd_unit_has_the_same_capabilities_as_the_container() -> None:
    unit = (DEPLOY / "systemd/onenth.service").read_text("utf-8")
    names = agent_container("base")["securityContext"]["capabilities"]["add"]
    assert f"CapabilityBoundingSet={' '.join(f'CAP_{name}' for name in names)}\n" in unit
    assert "NoNewPrivileges=yes\n" in unit


@pytest.mark.parametrize("directory", OVERLAYS)
def test_probes_use_loopback_and_the_configured_port(directory: str) -> None:
    """The kubelet can reach the agent at 127.0.0.1 because the pod uses the host network."""
    agent = agent_container(directory)
    port = int(load_config(environment(directory)).healthz_bind_address.rpartition(":")[2])
    ports = {entry["name"]: entry["containerPort"] for entry in agent["ports"]}
    paths = {}
    for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
        action = agent[kind]["httpGet"]
        assert (action["host"], ports[action["port"]]) == ("127.0.0.1", port)
        paths[kind] = action["path"]
    assert paths == {
        "startupProbe": "/livez", "livenessProbe": "/livez", "readinessProbe": "/readyz",
    }  # fmt: skip


@pytest.mark.parametrize("kind", ["startupProbe", "livenessProbe"])
def test_probes_wait_as_long_as_the_watchdog(kind: str) -> None:
    """The kubelet's probes must have the same time limit as the agent's own watchdog.

    The watchdog exits the process when the main loop hangs. The limit must be generous (over ten
    minutes), so that an agent that is merely starved of CPU isn't restarted.
    """
    probe = agent_container("base")[kind]

    assert probe["periodSeconds"] * probe["failureThreshold"] == watchdog.EXIT_AFTER_SECONDS > 600


def test_cleanup_runs_with_the_agents_privileges_on_the_same_nodes() -> None:
    """Only the init container, which runs ``onenth cleanup``, gets the agent's capabilities."""
    daemonset = yaml.safe_load((DEPLOY / "cleanup.yaml").read_text("utf-8"))
    kubernetes_validate.validate(daemonset, latest_version(), strict=True)
    spec, agents = daemonset["spec"]["template"]["spec"], pod_spec("base")
    (cleanup,), (done,) = spec["initContainers"], spec["containers"]
    agent = agent_container("base")

    assert cleanup["args"] == ["cleanup", "--kube-proxy-metrics-port=10249"]
    for key in ("image", "securityContext"):
        assert cleanup[key] == agent[key]
    assert cleanup["volumeMounts"] == agent["volumeMounts"][:1]  # the lock, but not the sysctls
    for key in ("hostNetwork", "nodeSelector", "tolerations", "securityContext"):
        assert spec[key] == agents[key]
    assert spec["volumes"] == agents["volumes"][:1]
    assert done["image"] == agent["image"]
    assert done["securityContext"]["capabilities"] == {"drop": ["ALL"]}


@pytest.mark.parametrize("directory", ["overlays/kind", "overlays/minikube"])
def test_an_overlay_lets_the_agent_recognize_pods(directory: str) -> None:
    assert "10.244.0.0/16" in load_config(environment(directory)).cluster_cidr
