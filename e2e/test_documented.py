"""The commands of README.md and docs/, executed in a reader's order on a kind cluster.

The pages use kind's default cluster name, so the test fails if that cluster exists. All commands
run in a copy of the repository, with a kubeconfig of their own. Each scenario continues the one
before it.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
from typing import TYPE_CHECKING

import pytest

from e2e.docker import IMAGE, ROOT
from e2e.shell import run, wait_for
from tests.doc_commands import find_command

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

CONTROL_PLANE, WORKER, _ = NODES = ("kind-control-plane", "kind-worker", "kind-worker2")
KUBECTL = "kubectl -n kube-system"
#: One step per line: a method of ``Reader``, its argument, and after "=>" a regular expression for
#: its output. The methods in ``DOCUMENTED`` take a pattern that selects one command of the pages.
SCENARIOS = {
    "getting started": """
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
        host * status daemonset/onenth --timeout=180s
        host kubectl wait *
        host * apply -f docs/try/web.yaml
        host * status deployment/web
        check_service
        host * exec *load_client* => "failures": {}
        host * exec * explain default/web => 1/3
        host * exec daemonset/onenth -- onenth verify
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
DOCUMENTED = ("host", "node", "create", "forward", "search")


def steps(scenario: str) -> Iterator[tuple[str, str, str]]:
    """Return method, argument and expected output of each step, with commands for patterns."""
    for line in SCENARIOS[scenario].strip().splitlines():
        step, _, expected = line.strip().partition(" => ")
        method, _, argument = step.partition(" ")
        yield method, find_command(argument) if method in DOCUMENTED else argument, expected


class Reader:
    """A terminal in a copy of the repository, and the steps that the pages describe in words."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.passed: list[str] = []
        self.registry = ""
        # These variables can select another cluster.
        foreign = ("HELM_", "KUBE", "KIND_CLUSTER_NAME")
        self.env = {key: value for key, value in os.environ.items() if not key.startswith(foreign)}
        self.env |= {
            "KUBECONFIG": str(folder / "kubeconfig"),
            "KUBECACHEDIR": str(folder / "cache"),
            "KUBE_EDITOR": "sed -i 's/FORMAT: json/FORMAT: text/'",
            "PATH": f"{os.environ['PATH']}:{ROOT}/.venv/bin",
            "BUILDX_NO_DEFAULT_ATTESTATIONS": "1",  # kind cannot load attestations
        }
        version = "$(kubeadm version -o short)"
        unchecked = "--ignore-preflight-errors=all"  # a node of kind is a container
        self.replacements = {
            "NAME": "kind",
            "NODE": WORKER,
            "KUBEADM-CONFIG": "/kind/kubeadm.conf",
            "192.0.2.10": CONTROL_PLANE,
            "apt install": "apt install --yes",
            "helm install": "helm install --set settings.ONENTH_CONNTRACK_MAX_PER_CORE=0",
            r"upgrade apply \S+": f"upgrade apply {version} --yes {unchecked}",
            "upgrade node": f"upgrade node {unchecked}",
            "init(?= --skip)": f"init --dry-run --kubernetes-version {version} {unchecked}",
        }

    def follow(self, scenario: str) -> None:
        """Execute the steps of a scenario."""
        for method, argument, expected in steps(scenario):
            print(method, argument)  # noqa: T201  shown after a failure
            output = getattr(self, method)(*filter(None, [argument])) or ""
            assert re.search(expected, output, re.DOTALL), output
        self.passed.append(scenario)

    def _fill(self, text: str) -> str:
        for placeholder, value in self.replacements.items():
            text = re.sub(rf"\b{placeholder}\b", value, text)
        return text

    def _block(self, page: str, pattern: str) -> str:
        (block,) = re.findall(pattern, (ROOT / "docs" / page).read_text("utf-8"), re.DOTALL)
        return self._fill(block)

    def shell(self, command: str, stdin: str = "") -> str:
        """Run a command unchanged, and return its output."""
        argv = ("bash", "-e", "-o", "pipefail", "-c", command)
        return run(*argv, stdin=stdin, env=self.env, cwd=self.folder, timeout=600).stdout.strip()

    def host(self, command: str) -> str:
        """Run a command on this machine."""
        return self.shell(self._fill(command))

    def node(self, command: str) -> str:
        """Run a command on the control plane node."""
        return self.host(f"docker exec -w /srv {CONTROL_PLANE} sh -c {shlex.quote(command)}")

    def search(self, command: str) -> str:
        """Run a pipe into grep, which may find nothing."""
        return self.host(f'{command} || [ "${{PIPESTATUS[*]}}" = "0 1" ]')

    def create(self, command: str) -> None:
        """Create the cluster, with IPv4 only like the examples of install.md."""
        config = self._block("getting-started.md", r"<<EOF\n(.*?) *EOF")
        self.shell(f"{command}\n{config.replace('dual', 'ipv4')}EOF")

    def forward(self, command: str) -> str:
        """Return the status page through a forwarded port."""
        curl = "curl --fail -H 'Accept: text/html' --noproxy '*' http://127.0.0.1:10249/statusz"
        with subprocess.Popen(shlex.split(command), env=self.env) as process:
            try:
                return wait_for("the status page", lambda: self.shell(curl))
            finally:
                process.terminate()

    def _pods(self, field: str) -> list[str]:
        pods = f"{KUBECTL} get pods -l app.kubernetes.io/name=onenth"
        return self.shell(f"{pods} -o jsonpath='{{.items[*].{field}}}'").split()

    def agents(self, count: str) -> str:
        """Wait for a number of ready agents, and return their images."""
        if int(count):
            self.shell(f"{KUBECTL} rollout status daemonset/onenth --timeout=180s")
        ready = "status.containerStatuses[0].ready"
        wait_for(f"{count} agents", lambda: self._pods(ready) == ["true"] * int(count), interval=1)
        return " ".join(self._pods("spec.containers[0].image"))

    def select_pod(self) -> None:
        """Select the pod for the placeholder POD."""
        self.replacements["POD"] = self._pods("metadata.name")[0]

    def restart_container(self) -> None:
        """Stop the agent in the selected pod, and wait until the kubelet restarts it."""
        self.host(f"{KUBECTL} exec POD -- sh -c 'kill 1'")
        restarts = "{.status.containerStatuses[0].restartCount}"
        self.host(f"{KUBECTL} wait pod/POD --for=jsonpath='{restarts}'=1 --timeout=90s")

    def start_registry(self) -> None:
        """Start a registry on this machine."""
        self.registry = self.shell("docker run -d --network kind -p 127.0.0.1::5000 registry:2")
        address = self.shell(f"docker port {self.registry} 5000")
        self.replacements["registry.example"] = address
        wait_for("the registry", lambda: self.shell(f"curl --noproxy '*' http://{address}/v2/"))

    def prepare_installation(self) -> None:
        """Write the overlays, and load the images: the nodes cannot reach the registry."""
        overlay = self._block("install.md", r"```yaml\n(.*?)```")
        overlay += '        ONENTH_CONNTRACK_MAX_PER_CORE: "0"\n'
        for name, base in (("my-cluster", "base"), ("my-check", "overlays/side-by-side")):
            text = overlay.replace("deploy/base", f"deploy/{base}")
            self.shell(f"mkdir {name}; cat > {name}/kustomization.yaml", text)
        images = f"registry.example/{IMAGE} registry.example/onenth:0.2.0"
        self.host(f"docker tag {images}; kind load docker-image {images}; docker rmi {images}")

    def configure_kube_proxy(self, mode: str) -> None:
        """Set kube-proxy's mode, and the values that migrate.md lists for kind."""
        settings = re.findall(r"`(\w+): (\w+)`", self._block("migrate.md", r"In kind, .*?\n\n"))
        text = self.shell(f"{KUBECTL} get configmap kube-proxy -o yaml")
        for key, value in (*settings, ("mode", mode)):
            text = re.sub(rf" {key}: .*", f" {key}: {value}", text)
        self.shell("kubectl replace -f -", text)

    def prepare_node(self) -> None:
        """Copy the repository to the control plane node, and write the configuration."""
        config = {
            "hostnameOverride": CONTROL_PLANE,
            "clientConnection": {"kubeconfig": "/etc/kubernetes/admin.conf"},
            "conntrack": {"maxPerCore": 0},
        }
        self.shell(f"{KUBECTL} wait pods -l k8s-app=kube-proxy --for=delete --timeout=60s")
        self.shell(f"rm onenth.tar; docker cp . {CONTROL_PLANE}:/srv")
        self.node(f"mkdir /etc/onenth && echo '{json.dumps(config)}' > /etc/onenth/config.yaml")
        self.node("apt update")

    def check_service(self, *nodes: str) -> None:
        """Check that a new Service answers. An old one also answers after its proxy stopped."""
        name = f"web-{os.urandom(4).hex()}"
        expose = f"kubectl expose deployment web --name {name} --type NodePort --port 8080"
        port = self.shell(f"{expose} -o jsonpath='{{.spec.ports[0].nodePort}}'")
        ask = f"exec 3<>/dev/tcp/$HOSTNAME/{port} && echo >&3 && head -n 1 <&3 | grep web-"
        script = "; ".join(f"docker exec {n} timeout 3 bash -c '{ask}'" for n in nodes or NODES)
        wait_for("an answer on each node", lambda: self.shell(script), interval=1)

    def check_no_rules(self, word: str) -> None:
        """Check that no iptables rule and no name of an nftables table contains a word."""
        for node in NODES:
            rules = self.shell(f"docker exec {node} sh -c 'iptables-save && nft list tables'")
            assert word not in rules


@pytest.fixture(scope="module", name="reader")
def _reader(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Reader]:
    if pytestconfig.getoption("--provider") != "kind":
        pytest.skip("needs --provider kind")
    reader = Reader(tmp_path_factory.mktemp("repository"))
    if "kind" in reader.shell("kind get clusters").split():
        pytest.fail("cannot create the cluster kind: it exists; delete it or deselect this test")
    for name in run("git", "ls-files", cwd=ROOT).stdout.splitlines():
        (reader.folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, reader.folder / name)
    yield reader
    if reader.registry:
        reader.shell(f"docker rm --force --volumes {reader.registry}")
    if not pytestconfig.getoption("--keep-cluster"):
        reader.shell("kind delete cluster")


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_documented_commands_work(reader: Reader, scenario: str) -> None:
    """Each command succeeds, and Services answer afterwards."""
    if len(reader.passed) < list(SCENARIOS).index(scenario):
        pytest.skip("needs the scenarios before it")
    if scenario == "demo" and os.geteuid() != 0:
        pytest.skip("needs root")
    reader.follow(scenario)
