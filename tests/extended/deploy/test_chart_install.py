"""Tests that install the chart on a real API server, as Flux, Argo CD or a parent chart would.

The Flux and Argo CD controllers don't run; the tests imitate them with helm and kubectl.
"""

import contextlib
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent import __version__
from agent.diagnostics.testbed.namespaces import Namespace, NamespaceError, owned_name
from tests.extended.deploy import kubeadm
from tests.support import programs
from tests.support.deploy import helm
from tests.support.deploy.doc_commands import read_examples
from tests.support.netns.running import RunningAgent
from tests.support.objects import node
from tests.support.paths import ROOT
from tests.support.real_api_server import RealApiServer

pytestmark = pytest.mark.root

GITOPS = ROOT / "deploy/gitops"
#: Values that collide with keys the chart sets itself, to expose any duplicate YAML keys.
VALUES = """
clusterCIDR: 10.244.0.0/16
monitoring: {enabled: true, labels: {app.kubernetes.io/instance: stack}}
nodeSelector: {kubernetes.io/os: linux}
commonLabels: {app.kubernetes.io/component: network}
podLabels: {app.kubernetes.io/name: proxy}
podAnnotations: {kubectl.kubernetes.io/default-container: onenth}
"""


def run(api: RealApiServer, command: str, stdin: str = "") -> str:
    """Run a helm or kubectl command as the cluster admin, and return its stdout.

    Raises NamespaceError if the command fails.
    """
    program, *arguments = command.split()
    variables = f"KUBECONFIG={api.kubeconfig('admin')}", f"HOME={api.directory}"
    argv = ["env", *variables, programs.require(program), *arguments]
    return api.namespace.run(argv, stdin=stdin).stdout


def daemonset(api: RealApiServer) -> Any:
    return json.loads(run(api, "kubectl get daemonset onenth -n kube-system -o json"))


@pytest.fixture(name="server", scope="module")
def _server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealApiServer]:
    """Run a real API server in its own network namespace, with the monitoring CRDs installed."""
    with contextlib.closing(Namespace.create(owned_name("chart"))) as namespace:
        namespace.run(["ip", "link", "set", "lo", "up"])
        # One test runs "onenth verify" in this namespace, and that command expects a default route.
        namespace.run(["ip", "route", "add", "default", "dev", "lo"])
        with RealApiServer(namespace, tmp_path_factory.mktemp("chart") / "api") as api:
            for kind in ("PodMonitor", "PrometheusRule"):
                run(api, "kubectl create -f -", helm.monitoring_crd(kind))
            run(api, "kubectl wait crd --all --for condition=Established")
            yield api


@pytest.fixture(name="api")
def _api(server: RealApiServer) -> Iterator[RealApiServer]:
    """Yield the shared API server, and delete the chart's objects after the test."""
    yield server
    run(server, "kubectl delete --ignore-not-found -f -", helm.manifests(VALUES))


def test_flux_adopts_a_helm_release_without_restarting_its_pods(
    api: RealApiServer, tmp_path: Path
) -> None:
    """Flux appends the OCI digest to the chart version, which must not alter the DaemonSet spec."""
    _, release = yaml.safe_load_all((GITOPS / "flux.yaml").read_text("utf-8"))
    values = VALUES + yaml.safe_dump(release["spec"]["values"])
    name, namespace = release["metadata"]["name"], release["metadata"]["namespace"]
    chart = helm.package(tmp_path, f"{__version__}+0a1b2c3d4e5f")
    run(api, f"helm install onenth {helm.CHART} {helm.IMAGE} -n kube-system -f -", values)

    run(api, f"helm upgrade {name} {chart} {helm.IMAGE} -n {namespace} -f -", values)

    metadata = daemonset(api)["metadata"]
    assert metadata["labels"]["helm.sh/chart"] == f"onenth-{__version__}_0a1b2c3d4e5f"
    assert metadata["generation"] == 1


def test_the_objects_pass_kustomize_and_strict_validation(
    api: RealApiServer, tmp_path: Path
) -> None:
    """Flux adds its labels with kustomize, which rejects duplicate YAML keys."""
    (tmp_path / "chart.yaml").write_text(helm.manifests(VALUES), "utf-8")
    kustomization = "{resources: [chart.yaml], labels: [{pairs: {origin: flux}}]}"
    (tmp_path / "kustomization.yaml").write_text(kustomization, "utf-8")

    run(api, f"kubectl create --validate=strict --warnings-as-errors -k {tmp_path}")

    assert daemonset(api)["metadata"]["labels"]["origin"] == "flux"


@pytest.mark.parametrize("flag", ["--server-side=false", "--server-side"])
def test_argo_cd_finds_no_difference_after_a_sync(api: RealApiServer, flag: str) -> None:
    """Argo CD renders the chart offline for each comparison, so the output must be stable."""
    application = yaml.safe_load((GITOPS / "argo-cd.yaml").read_text("utf-8"))
    values = VALUES + yaml.safe_dump(application["spec"]["source"]["helm"]["valuesObject"])

    run(api, f"kubectl apply {flag} -f -", helm.manifests(values))

    assert run(api, f"kubectl diff {flag} -f -", helm.manifests(values)) == ""


def test_a_parent_chart_installs_the_agent_and_its_rbac_in_another_namespace(
    api: RealApiServer, tmp_path: Path
) -> None:
    """The chart's values schema must allow the extra keys that Helm passes to a subchart.

    These are ``global``, and the ``enabled`` flag with which the parent turns the subchart on.
    """
    dependencies, example_values = (GITOPS / "parent-chart.yaml").read_text("utf-8").split("---")
    parent = "apiVersion: v2\nname: platform\nversion: 3.0.0\n" + dependencies
    (tmp_path / "Chart.yaml").write_text(parent, "utf-8")
    helm.package(tmp_path / "charts", __version__)
    values = "global: {region: north}\n" + example_values
    values += "  image: {repository: onenth}\n"

    run(api, f"helm install platform {tmp_path} -n platform --create-namespace -f -", values)

    assert daemonset(api)["metadata"]["labels"]["app.kubernetes.io/instance"] == "platform"
    account = "system:serviceaccount:kube-system:onenth"
    assert run(api, f"kubectl auth can-i watch services -A --as {account}") == "yes\n"


def create_config_map(api: RealApiServer, metadata: dict[str, Any], data: dict[str, str]) -> None:
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
    run(api, "kubectl create -n kube-system -f -", json.dumps(manifest))


def test_the_documented_copy_is_immutable_and_keeps_only_the_data(server: RealApiServer) -> None:
    """With the original's labels or owners, an add-on manager would delete the copy."""
    metadata = {
        "name": "kube-proxy",
        "labels": {"stack": "proxy"},
        "annotations": {"checksum": "1"},
        "ownerReferences": [{"apiVersion": "v1", "kind": "Addon", "name": "proxy", "uid": "1"}],
    }
    create_config_map(server, metadata, kubeadm.kube_proxy_files())
    example, _ = read_examples("docs/migrate.md", "Install onenth")
    variables = f"KUBECONFIG={server.kubeconfig('admin')}", f"HOME={server.directory}"

    server.namespace.run(
        ["env", *variables, f"PATH={programs.search_path()}", "bash", "-c", example.command]
    )

    copy = json.loads(run(server, "kubectl get configmap onenth-kube-proxy -n kube-system -o json"))
    assert not copy["metadata"].keys() & {"labels", "annotations", "ownerReferences"}
    assert (copy["data"], copy["immutable"]) == (kubeadm.kube_proxy_files(), True)


def test_an_upgrade_cannot_change_the_tag_of_a_pinned_image(api: RealApiServer) -> None:
    old, new = ("sha256:" + digit * 64 for digit in "12")
    run(
        api,
        f"helm install pinned {helm.CHART} {helm.IMAGE} -n kube-system --set image.digest={old}"
        " --set clusterCIDR=none",
    )
    upgrade = f"helm upgrade pinned {helm.CHART} -n kube-system --reset-then-reuse-values"

    with pytest.raises(NamespaceError, match="still pins the old image"):
        run(api, f"{upgrade} --set image.tag=9.0.0")
    run(api, f"{upgrade} --set failover=retry")
    run(api, f"{upgrade} --set image.tag=9.0.0,image.digest={new}")


FIRST_INSTALL = f"helm install first {helm.CHART} {helm.IMAGE} -n kube-system --dry-run=server -f -"


@pytest.mark.parametrize(
    "values",
    [
        "",
        "settings: {ONENTH_CLUSTER_CIDR: ''}",
        "settings: {ONENTH_DETECT_LOCAL_MODE: ClusterCIDR}",
    ],
)
def test_a_first_install_must_say_how_to_recognize_pods(server: RealApiServer, values: str) -> None:
    with pytest.raises(NamespaceError, match="clusterCIDR is not set"):
        run(server, FIRST_INSTALL, values)


@pytest.mark.usefixtures("config_map")
@pytest.mark.parametrize(
    "values",
    [
        "clusterCIDR: 10.244.0.0/16",
        "clusterCIDR: none",
        "kubeProxyConfig: {configMap: copy}",
        "settings: {ONENTH_DETECT_LOCAL_MODE: NodeCIDR}",
        "extraEnv: [{name: ONENTH_CLUSTER_CIDR, valueFrom: {configMapKeyRef: {name: a, key: b}}}]",
        "observe: true",
        "cleanup: true",
    ],
)
def test_a_first_install_accepts_any_explicit_choice(server: RealApiServer, values: str) -> None:
    assert "clusterCIDR is not set" not in run(server, FIRST_INSTALL, values)


def test_an_upgrade_without_a_cluster_cidr_only_gets_a_note(api: RealApiServer) -> None:
    options = f"{helm.CHART} {helm.IMAGE} -n kube-system"
    run(api, f"helm install older {options} --set clusterCIDR=none")
    assert "ONENTH_CLUSTER_CIDR" not in json.dumps(daemonset(api))

    assert "Note: clusterCIDR" in run(api, f"helm upgrade older {options} --reset-values")


def test_helm_adopts_running_agents_without_a_cluster_cidr(api: RealApiServer) -> None:
    run(api, "kubectl apply -f -", helm.manifests(""))

    assert "Note: clusterCIDR" in run(api, f"{FIRST_INSTALL} --take-ownership")


@pytest.fixture(name="config_map", scope="module")
def _config_map(server: RealApiServer) -> None:
    """Create a copy of kube-proxy's ConfigMap, named ``copy``, and some unusable ones."""
    files = kubeadm.kube_proxy_files()
    contents = {
        "copy": files,
        "only-kubeconfig": {"kubeconfig": files["kubeconfig.conf"]},  # as on EKS
        "malformed": files | {"config.conf": files["config.conf"] + "\n  mode: [nftables"},
    }
    for name, data in contents.items():
        create_config_map(server, {"name": name}, data)


@pytest.mark.usefixtures("config_map")
@pytest.mark.parametrize(
    ("value", "error"),
    [
        ("kubeProxyConfig.configMap=typo", '"typo" not found in namespace "kube-system"'),
        ("namespaceOverride=empty", '"copy" not found in namespace "empty"'),
        ("kubeProxyConfig.configKey=typo", 'no key "typo": set kubeProxyConfig.configKey'),
        ("kubeProxyConfig.kubeconfigKey=typo", 'no key "typo": set kubeProxyConfig.kubeconfigKey'),
        ("kubeProxyConfig.configKey=kubeconfig.conf", 'configKey to one of ["config.conf"]'),
        ("kubeProxyConfig.kubeconfigKey=config.conf", 'no kubeconfig in key "config.conf"'),
        ("kubeProxyConfig.kubeconfigKey=", "kubeconfig.conf, which wouldn't be mounted"),
        ("kubeProxyConfig.configMap=only-kubeconfig", "some clusters keep elsewhere"),
        ("kubeProxyConfig.configMap=malformed", "error converting YAML"),
    ],
)
def test_the_install_error_names_the_unusable_config_map_or_key(
    server: RealApiServer, value: str, error: str
) -> None:
    values = f"kubeProxyConfig.configMap=copy,{value}"

    with pytest.raises(NamespaceError, match=re.escape(error)):
        run(server, f"helm install wrong {helm.CHART} {helm.IMAGE} -n kube-system --set {values}")


def test_a_parent_chart_can_create_the_config_map_in_the_same_release(
    server: RealApiServer, tmp_path: Path
) -> None:
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: parent, version: 1.0.0}", "utf-8")
    helm.package(tmp_path / "charts", __version__)
    value = "onenth.kubeProxyConfig.configMap=not-yet,onenth.image.repository=onenth"

    output = run(server, f"helm install parent {tmp_path} --dry-run=server --set {value}")

    assert 'name: "not-yet"' in output


def pod_prefix(api: RealApiServer, directory: Path, files: dict[str, str]) -> list[str]:
    """Return a prefix that runs a command with the volumes that the agent's pod would have.

    These are the service account's credentials and kube-proxy's ConfigMap, which holds ``files``.
    """
    account = "run/secrets/kubernetes.io/serviceaccount"
    contents = {
        f"{account}/token": run(api, "kubectl create token onenth -n kube-system"),
        f"{account}/ca.crt": (api.directory / "ca.pem").read_text("utf-8"),
        **{f"lib/kube-proxy/{key}": content for key, content in files.items()},
    }
    var = directory / "var"
    for name, content in contents.items():
        (var / name).parent.mkdir(parents=True, exist_ok=True)
        (var / name).write_text(content, "utf-8")
    script = f'mount --bind {var} /var && exec "$@"'
    return ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, "sh"]


@pytest.mark.usefixtures("config_map")
def test_the_agent_and_its_commands_need_only_the_config_map(
    api: RealApiServer, tmp_path: Path
) -> None:
    values = "kubeProxyConfig: {configMap: copy}"
    run(api, f"helm install reuse {helm.CHART} {helm.IMAGE} -n kube-system -f -", values)
    api.put(node("192.0.2.10"))
    files = kubeadm.kube_proxy_files(kubeadm.KIND + "mode: nftables")
    variables = helm.environment(helm.objects(values))
    pod = [*pod_prefix(api, tmp_path, files), "env", *map("=".join, variables.items())]
    agent = RunningAgent(api.namespace, tmp_path, None, backend="", node="", prefix=pod)

    with contextlib.closing(agent):
        agent.start()
        rules = api.namespace.run(["nft", "list", "table", "ip", "onenth"]).stdout
        report = api.namespace.run([*pod, sys.executable, "-m", "agent", "verify"]).stdout

    assert "10.96.0.1" in rules  # the "kubernetes" Service
    assert "10.244.0.0/16" in rules
    assert "last heard from the API server" in report


def test_explicit_values_override_the_config_map_and_are_logged(
    api: RealApiServer, tmp_path: Path
) -> None:
    values = """
        kubeProxyConfig: {configMap: copy}
        apiServer: https://127.0.0.1:6443
        clusterCIDR: 10.8.0.0/14
    """
    run(api, "kubectl apply -f -", helm.manifests(values))
    api.put(node("192.0.2.10"))
    files = kubeadm.kube_proxy_files(kubeadm.KIND + "mode: nftables", api_server="192.0.2.99:6443")
    variables = helm.environment(helm.objects(values))
    pod = [*pod_prefix(api, tmp_path, files), "env", *map("=".join, variables.items())]
    agent = RunningAgent(api.namespace, tmp_path, None, backend="", node="", prefix=pod)

    with contextlib.closing(agent):
        agent.start()

    override = "clusterCIDR: 10.244.0.0/16 (file): overridden by ONENTH_CLUSTER_CIDR=10.8.0.0/14"
    assert agent.logged("setting has no effect", setting=override)
    assert agent.logged("apiServer overrides the kubeconfig's server")
