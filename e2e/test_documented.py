"""The commands of README.md and docs/, executed in a reader's order on kind or minikube.

The pages use kind's default cluster name, so the test fails if that cluster exists. minikube gets
a new profile. All commands run in a copy of the repository, with a kubeconfig of their own. Each
scenario continues the one before it.

The commands need a running Docker daemon and access to registries, as a reader has them.
"""

from __future__ import annotations

import os
import shutil
from typing import TYPE_CHECKING

import pytest

from e2e.framework.reader import MinikubeReader, Reader

if TYPE_CHECKING:
    from collections.abc import Iterator

_FIRST_SERVICE = """
    host * status daemonset/onenth --timeout=180s
    host kubectl wait *
    see_it_work => 1/3.*sound
    check_service
""".strip()
#: One step per line: a method of ``Reader``, its argument, and after "=>" a regular expression for
#: its output.
KIND_SCENARIOS = {
    "getting started": f"""
        host make image
        create kind create cluster *
        host kind load docker-image *
        host docker save *
        host kind load image-archive *
        host * apply -k deploy/overlays/kind
        host * status daemonset/onenth --timeout=120s
        host * status deployment/coredns *
        host * patch configmap onenth *ONENTH_API_SERVER*
        host * restart daemonset/onenth
        {_FIRST_SERVICE}
    """,
    "inspect": """
        host * get pods -l * => Running
        host * describe daemonset onenth
        select_pod
        host * exec POD -- onenth status
        host * exec POD -- onenth verify
        host kubectl get svc,endpointslices * => default/web
        forward kubectl port-forward * => <html
        restart_container
        host * logs POD --previous => synced
        search * logs POD | grep *
        shell kubectl delete -k deploy/overlays/kind
        agents 0
    """,
    "Helm": """
        start_registry
        host docker tag *
        host docker push * => digest
        host * cluster-info * => https://kind-control-plane:6443
        host * kubeadm-config * => 10.244.0.0/16
        prepare_installation
        host helm install */16
        host * status daemonset/onenth
        check_service
        host helm upgrade * image.tag=*
        agents 3 => :0.2.0
        check_service
        host * delete daemonset onenth
        host helm uninstall *
        agents 0
    """,
    "kustomize": """
        host * apply -k my-cluster
        host * status daemonset/onenth
        host * edit configmap onenth => edited
        host * restart daemonset/onenth
        agents 3
        host * exec * onenth config => format.*text
        host * set image *
        agents 3 => :0.2.0
        host * undo daemonset/onenth
        agents 3 => ^(?!.*:0.2.0)
        check_service
    """,
    "remove": """
        host * delete daemonset onenth
        host * apply -f deploy/cleanup.yaml
        host * status daemonset/onenth-cleanup
        host * delete -f deploy/cleanup.yaml
        host * delete -k my-cluster*
        check_no_rules KUBE-SVC
    """,
    "kube-proxy from kubeadm": """
        node kubeadm init phase addon *
        host docker exec * kubeadm init phase addon *
        configure_kube_proxy iptables
        shell kubectl -n kube-system delete pods -l k8s-app=kube-proxy
        check_service
    """,
    "side by side": """
        host * > kube-proxy.yaml
        host * get configmap kube-proxy * => mode: iptables
        host * apply -k my-check
        agents 3
        host * exec * plan --diff => Plan: no changes
        host * delete -k my-check
        agents 0
        check_service
    """,
    "one node first, and back to mode iptables": """
        host * label node NODE service-proxy=onenth
        host * patch daemonset kube-proxy *
        host helm install * nodeSelector*
        agents 1
        check_service
        host * exec daemonset/onenth -- onenth verify
        host * label node NODE service-proxy-
        agents 0
        check_service
        host * delete daemonset kube-proxy
        host helm upgrade * nodeSelector*
        agents 3
        check_service
        host * delete daemonset onenth
        host * apply -f kube-proxy.yaml
        host helm uninstall *
        agents 0
        check_service
    """,
    "migrate, and back to mode nftables": """
        host * delete daemonset kube-proxy
        host * apply -k my-cluster
        host * status daemonset/onenth
        check_service
        configure_kube_proxy nftables
        host * patch configmap onenth *ONENTH_PROXY_MODE*
        host * restart daemonset/onenth
        host * status daemonset/onenth
        host * delete daemonset onenth
        host * apply -f kube-proxy.yaml
        shell sed -i '/args:/s/cleanup/&, --keep-kube-proxy/' deploy/cleanup.yaml
        host * apply -f deploy/cleanup.yaml
        host * status daemonset/onenth-cleanup
        host * delete -f deploy/cleanup.yaml
        host * delete -k my-cluster*
        check_no_rules onenth
        check_service
    """,
    "systemd": """
        host * delete daemonset kube-proxy
        prepare_node
        node apt install *
        node python3 -m venv *
        node */pip install *
        node ln *
        node cp *
        node systemctl enable *
        check_service kind-control-plane
    """,
    "kubeadm without kube-proxy": """
        node kubeadm upgrade apply * => SUCCESS
        node kubeadm upgrade node *
        shell kubectl -n kube-system get daemonsets => ^(?!.*kube-proxy)
        check_service kind-control-plane
        node kubeadm init --skip-phases* => ^(?!.*addon: kube-proxy).*addon: CoreDNS
    """,
    "delete the cluster": "host kind delete cluster",
    "demo": """
        host make demo
        host make demo BACKEND=legacy
    """,
}
MINIKUBE_SCENARIOS = {
    "getting started": f"""
        host make image
        host minikube start --nodes *
        shell kubectl -n kube-system get daemonsets => ^(?!.*kube-proxy)
        host minikube image load *
        host * apply -k deploy/overlays/minikube
        {_FIRST_SERVICE}
    """,
    "kube-proxy from kubeadm": """
        host * delete daemonset onenth
        agents 0
        select_version
        host minikube ssh * => addon: kube-proxy
        shell kubectl delete -k deploy/overlays/minikube --ignore-not-found
        check_service
    """,
    "migrate": """
        host minikube image load *
        host * delete daemonset kube-proxy
        host * apply -k deploy/overlays/minikube
        shell kubectl -n kube-system wait pods -l k8s-app=kube-proxy --for=delete --timeout=60s
        agents 2
        check_service
        host * exec daemonset/onenth -- onenth verify
    """,
    "delete the cluster": """
        host minikube delete
        shell docker ps --all --quiet --filter name=$MINIKUBE_PROFILE => ^$
    """,
}


@pytest.fixture(scope="module", name="kind")
def _kind(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Reader]:
    if pytestconfig.getoption("--provider") != "kind":
        pytest.skip("needs --provider kind")
    reader = Reader(tmp_path_factory.mktemp("repository"))
    if "kind" in reader.shell("kind get clusters").split():
        pytest.fail("cannot create the cluster kind: it exists; delete it or deselect this test")
    yield reader
    if reader.registry:
        reader.shell(f"docker rm --force --volumes {reader.registry}")
    if not pytestconfig.getoption("--keep-cluster"):
        reader.shell("kind delete cluster")


@pytest.fixture(scope="module", name="minikube")
def _minikube(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Reader]:
    if pytestconfig.getoption("--provider") != "minikube":
        pytest.skip("needs --provider minikube")
    if os.environ.get("MINIKUBE_ACTIVE_DOCKERD"):
        pytest.fail("cannot use the Docker of a minikube cluster: use a shell without docker-env")
    home = tmp_path_factory.mktemp("minikube")
    reader = MinikubeReader(tmp_path_factory.mktemp("repository"), home)
    yield reader
    if not pytestconfig.getoption("--keep-cluster"):
        reader.shell("minikube delete")
        shutil.rmtree(home)  # contains large downloads


def _follow(reader: Reader, scenarios: dict[str, str], scenario: str) -> None:
    if len(reader.passed) < list(scenarios).index(scenario):
        pytest.skip("needs the scenarios before it")
    reader.follow(scenario, scenarios[scenario])


@pytest.mark.parametrize("scenario", KIND_SCENARIOS)
def test_the_documented_commands_work_on_kind(kind: Reader, scenario: str) -> None:
    """Each command succeeds, and Services answer afterwards."""
    if scenario == "demo" and os.geteuid() != 0:
        pytest.skip("needs root")
    _follow(kind, KIND_SCENARIOS, scenario)


@pytest.mark.parametrize("scenario", MINIKUBE_SCENARIOS)
def test_the_documented_commands_work_on_minikube(minikube: Reader, scenario: str) -> None:
    """Each command succeeds, and Services answer afterwards."""
    _follow(minikube, MINIKUBE_SCENARIOS, scenario)
