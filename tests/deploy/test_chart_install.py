"""A real API server accepts the chart, as Flux, Argo CD and a parent chart install it.

The controllers of Flux and Argo CD do not run. The tests take their steps with helm and kubectl.
"""

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING, Any

import pytest
import yaml

from agent import __version__
from agent.testbed.namespaces import Namespace, owned_name
from tests.support import helm, programs
from tests.support.doc_commands import yaml_example
from tests.support.netns.requirements import skip_reason
from tests.support.real_api_server import RealApiServer

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = [pytest.mark.slow, pytest.mark.root]

#: The chart itself also writes a key of each of these mappings.
VALUES = """
monitoring: {enabled: true, labels: {app.kubernetes.io/instance: stack}}
nodeSelector: {kubernetes.io/os: linux}
commonLabels: {app.kubernetes.io/component: network}
podLabels: {app.kubernetes.io/name: proxy}
podAnnotations: {kubectl.kubernetes.io/default-container: onenth}
"""


def run(api: RealApiServer, command: str, stdin: str = "") -> str:
    """Return the output of a command of helm or kubectl, which must succeed."""
    program, *arguments = command.split()
    variables = f"KUBECONFIG={api.kubeconfig('admin')}", f"HOME={api.folder}"
    argv = ["env", *variables, programs.require(program), *arguments]
    return api.namespace.run(argv, stdin=stdin).stdout


def daemonset(api: RealApiServer) -> Any:
    return json.loads(run(api, "kubectl get daemonset onenth -n kube-system -o json"))


def definition(kind: str) -> str:
    """Return a definition of a kind of the Prometheus operator that accepts any field."""
    return f"""
        apiVersion: apiextensions.k8s.io/v1
        kind: CustomResourceDefinition
        metadata: {{name: {kind.lower()}s.monitoring.coreos.com}}
        spec:
          group: monitoring.coreos.com
          scope: Namespaced
          names: {{kind: {kind}, plural: {kind.lower()}s}}
          versions:
            - name: v1
              served: true
              storage: true
              schema:
                openAPIV3Schema: {{type: object, x-kubernetes-preserve-unknown-fields: true}}
    """


@pytest.fixture(name="server", scope="module")
def _server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealApiServer]:
    if reason := skip_reason():
        pytest.skip(reason)
    with contextlib.closing(Namespace.create(owned_name("chart"))) as namespace:
        namespace.run(["ip", "link", "set", "lo", "up"])
        with RealApiServer(namespace, tmp_path_factory.mktemp("chart") / "api") as api:
            for kind in ("PodMonitor", "PrometheusRule"):
                run(api, "kubectl create -f -", definition(kind))
            run(api, "kubectl wait crd --all --for condition=Established")
            yield api


@pytest.fixture(name="api")
def _api(server: RealApiServer) -> Iterator[RealApiServer]:
    """The server, from which the chart's objects are removed after the test."""
    yield server
    run(server, "kubectl delete --ignore-not-found -f -", helm.manifests(VALUES))


@pytest.mark.repetition
def test_flux_upgrades_a_release_of_helm_and_keeps_its_pods(
    api: RealApiServer, tmp_path: Path
) -> None:
    """Flux appends the digest of an OCI artifact to the version of the chart."""
    _, release = yaml.safe_load_all(yaml_example("docs/gitops.md", "kind: HelmRelease"))
    values = VALUES + yaml.safe_dump(release["spec"]["values"])
    name, namespace = release["metadata"]["name"], release["metadata"]["namespace"]
    chart = helm.package(tmp_path, f"{__version__}+0a1b2c3d4e5f")
    run(api, f"helm install onenth {helm.CHART} -n kube-system -f -", values)

    run(api, f"helm upgrade {name} {chart} -n {namespace} -f -", values)

    metadata = daemonset(api)["metadata"]
    assert metadata["labels"]["helm.sh/chart"] == f"onenth-{__version__}_0a1b2c3d4e5f"
    assert metadata["generation"] == 1


@pytest.mark.repetition
def test_the_objects_pass_kustomize_and_strict_validation(
    api: RealApiServer, tmp_path: Path
) -> None:
    """Flux adds its labels with kustomize, which rejects a key that is written twice."""
    (tmp_path / "chart.yaml").write_text(helm.manifests(VALUES), "utf-8")
    kustomization = "{resources: [chart.yaml], labels: [{pairs: {origin: flux}}]}"
    (tmp_path / "kustomization.yaml").write_text(kustomization, "utf-8")

    run(api, f"kubectl create --validate=strict --warnings-as-errors -k {tmp_path}")

    assert daemonset(api)["metadata"]["labels"]["origin"] == "flux"


@pytest.mark.repetition
@pytest.mark.parametrize("flag", ["--server-side=false", "--server-side"])
def test_argo_cd_finds_no_difference_after_a_sync(api: RealApiServer, flag: str) -> None:
    """Argo CD renders the chart without a cluster, and again for each comparison."""
    application = yaml.safe_load(yaml_example("docs/gitops.md", "kind: Application"))
    values = VALUES + yaml.safe_dump(application["spec"]["source"]["helm"]["valuesObject"])

    run(api, f"kubectl apply {flag} -f -", helm.manifests(values))

    assert run(api, f"kubectl diff {flag} -f -", helm.manifests(values)) == ""


@pytest.mark.repetition
def test_a_parent_chart_installs_agents_with_their_rights_in_another_namespace(
    api: RealApiServer, tmp_path: Path
) -> None:
    """Helm passes the parent's condition and global values on to the chart."""
    parent = "apiVersion: v2\nname: platform\nversion: 3.0.0\n"
    parent += yaml_example("docs/gitops.md", "dependencies:")
    (tmp_path / "Chart.yaml").write_text(parent, "utf-8")
    helm.package(tmp_path / "charts", __version__)
    values = "global: {region: north}\n" + yaml_example("docs/gitops.md", "namespaceOverride:")

    run(api, f"helm install platform {tmp_path} -n platform --create-namespace -f -", values)

    assert daemonset(api)["metadata"]["labels"]["app.kubernetes.io/instance"] == "platform"
    account = "system:serviceaccount:kube-system:onenth"
    assert run(api, f"kubectl auth can-i watch services -A --as {account}") == "yes\n"
