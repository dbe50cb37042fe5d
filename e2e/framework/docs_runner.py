"""Run the commands in README.md and docs/ as a reader would, in a copy of the repository.

``e2e.framework.scenarios`` defines the scenarios as scripts with one step per line::

    METHOD [ARGUMENT] [=> REGEX]

A step calls the named ``DocsRunner`` method, and searches its output for the regular expression.
For example, ``host docker push * => digest`` finds the command in the docs that matches
``docker push *``, passes it to ``DocsRunner.host``, and expects "digest" in the output.

The docs contain placeholders, such as ``NAME``, which ``DocsRunner.replacements`` maps to values.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from string import Template

from agent import __version__
from agent.build import COMMIT_FILE, commit
from e2e.framework.docker import IMAGE
from e2e.framework.shell import run, wait_for
from tests.support import programs
from tests.support.deploy import helm
from tests.support.deploy.doc_commands import SEE_IT_WORK, find_command, yaml_example
from tests.support.paths import ROOT

CONTROL_PLANE = "kind-control-plane"
NODES = (CONTROL_PLANE, "kind-worker", "kind-worker2")
KUBECTL = "kubectl -n kube-system"
#: Methods whose argument in a script is a glob pattern that matches one command in the docs.
DOCUMENTED = ("host", "node", "assign", "create", "forward", "search")


def steps(script: str) -> Iterator[tuple[str, str, str]]:
    """Parse a script, and yield ``(method, argument, output regex)`` for each step.

    For the methods in ``DOCUMENTED``, the glob pattern is replaced by the command that it matches.
    """
    for line in script.strip().splitlines():
        step, _, expected = line.strip().partition(" => ")
        method, _, argument = step.partition(" ")
        yield method, find_command(argument) if method in DOCUMENTED else argument, expected


class DocsRunner:
    """Runs scenarios on kind, after copying the repository's tracked files to ``directory``.

    Some methods run a command from the docs. Others check the results, or carry out instructions
    that the docs give only in prose.

    Attributes:
        passed: The names of the scenarios that have succeeded so far.
        registry: The container ID of the image registry, or empty if none was started.
        replacements: Regular expressions and their substitutions, which fill in placeholders and
            adapt documented commands to run unattended on kind.
    """

    def __init__(self, directory: Path) -> None:
        for name in run("git", "ls-files", cwd=ROOT).stdout.splitlines():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, directory / name)
        # The copy has no git repository, but its image replaces the one that other tests use.
        (directory / COMMIT_FILE.relative_to(ROOT)).write_text(commit(), "ascii")
        self.directory = directory
        self.nodes: tuple[str, ...] = NODES
        self.passed: list[str] = []
        self.registry = ""
        # Drop environment variables that could point the commands at the user's own cluster.
        dropped = ("HELM_", "KUBE", "KIND_CLUSTER_NAME")
        self.env = {key: value for key, value in os.environ.items() if not key.startswith(dropped)}
        self.env |= {
            "KUBECONFIG": str(directory / "kubeconfig"),
            "KUBECACHEDIR": str(directory / "cache"),
            "PATH": f"{directory}/bin:{programs.search_path()}:{ROOT}/.venv/bin",
            "UV_TOOL_DIR": str(directory / "tools"),
            "UV_TOOL_BIN_DIR": str(directory / "bin"),
            "BUILDX_NO_DEFAULT_ATTESTATIONS": "1",  # kind cannot load attestations
        }
        version = "$(kubeadm version -o short)"
        no_preflight = "--ignore-preflight-errors=all"  # the checks can fail inside a container
        self.replacements = {
            "NAME": "kind",
            "worker-1": "kind-worker",
            "KUBEADM-CONFIG": "/kind/kubeadm.conf",
            "192.0.2.10": CONTROL_PLANE,
            "apt install": "apt install --yes",
            "REVISION": "1",
            "install onenth": "install --set settings.ONENTH_CONNTRACK_MAX_PER_CORE=0 onenth",
            "init(?= --skip)": f"init --dry-run --kubernetes-version {version} {no_preflight}",
        }

    def follow(self, scenario: str, script: str) -> None:
        """Run a script, checking each step's output, and then add ``scenario`` to ``passed``."""
        for method, argument, expected in steps(script):
            print(method, argument)  # noqa: T201  pytest shows this on failure
            output = getattr(self, method)(*filter(None, [argument])) or ""
            assert re.search(expected, output, re.DOTALL), output
        self.passed.append(scenario)

    def _fill_placeholders(self, text: str) -> str:
        for placeholder, value in self.replacements.items():
            text = re.sub(rf"\b{placeholder}\b", value, text)
        return text

    def _read_snippet(self, page: str, pattern: str) -> str:
        (block,) = re.findall(pattern, (ROOT / "docs" / page).read_text("utf-8"), re.DOTALL)
        return self._fill_placeholders(block)

    def shell(self, command: str, stdin: str = "") -> str:
        """Run a command in bash without filling in placeholders, and return its stripped stdout."""
        argv = ("bash", "-e", "-o", "pipefail", "-c", command)
        return run(*argv, stdin=stdin, env=self.env, cwd=self.directory, timeout=600).stdout.strip()

    def host(self, command: str) -> str:
        """Fill in a command's placeholders, and run it on this machine."""
        return self.shell(self._fill_placeholders(command))

    def node(self, command: str) -> str:
        """Fill in a command's placeholders, and run it in /srv on the control plane node."""
        return self.host(f"docker exec -w /srv {CONTROL_PLANE} sh -c {shlex.quote(command)}")

    def assign(self, command: str) -> str:
        """Run ``VARIABLE=...``, export the variable to later steps, and return its value."""
        variable = command.partition("=")[0]
        self.env[variable] = self.host(f'{command}; echo "${variable}"')
        return self.env[variable]

    def search(self, command: str) -> str:
        """Run a ``COMMAND | grep ...`` pipeline, and succeed even if grep finds no match."""
        return self.host(f'{command} || [ "${{PIPESTATUS[*]}}" = "0 1" ]')

    def create(self, command: str) -> None:
        """Run ``kind create cluster`` with the configuration from get-started.md.

        The cluster is made IPv4-only, to match the examples in install.md.
        """
        config = self._read_snippet("get-started.md", r"<<EOF\n(.*?) *EOF")
        self.shell(f"{command}\n{config.replace('dual', 'ipv4')}EOF")

    def forward(self, command: str) -> str:
        """Run a ``kubectl port-forward`` command, and fetch the agent's /statusz through it."""
        curl = "curl --fail -H 'Accept: text/html' --noproxy '*' http://127.0.0.1:10249/statusz"
        argv = shlex.split(Template(command).substitute(self.env))
        with subprocess.Popen(argv, env=self.env) as process:
            try:
                return wait_for("the status page", lambda: self.shell(curl))
            finally:
                process.terminate()

    def see_it_work(self) -> str:
        """Run the commands under "See it work" in get-started.md, in a single shell."""
        return self.shell("\n".join(SEE_IT_WORK))

    def _pod_fields(self, field: str) -> list[str]:
        pods = f"{KUBECTL} get pods -l app.kubernetes.io/name=onenth"
        return self.shell(f"{pods} -o jsonpath='{{.items[*].{field}}}'").split()

    def agents(self, count: str) -> str:
        """Wait for exactly ``count`` ready agents, and return their images, space-separated."""
        if int(count):
            self.shell(f"{KUBECTL} rollout status daemonset/onenth --timeout=180s")
        ready = "status.containerStatuses[0].ready"
        wait_for(f"{count} agents", lambda: self._pod_fields(ready) == ["true"] * int(count))
        return " ".join(self._pod_fields("spec.containers[0].image"))

    def restart_container(self) -> None:
        """Terminate the agent in ``$POD``, and wait for the kubelet to restart it."""
        self.host(f"{KUBECTL} exec $POD -- sh -c 'kill 1'")
        restarts = "{.status.containerStatuses[0].restartCount}"
        self.host(f"{KUBECTL} wait $POD --for=jsonpath='{restarts}'=1 --timeout=90s")

    def start_registry(self) -> None:
        """Start a local image registry, which replaces ``registry.example`` in later commands."""
        self.registry = self.shell("docker run -d --network kind -p 127.0.0.1::5000 registry:2")
        address = self.shell(f"docker port {self.registry} 5000")
        self.replacements["registry.example"] = address
        wait_for("the registry", lambda: self.shell(f"curl --noproxy '*' http://{address}/v2/"))

    def prepare_installation(self) -> None:
        """Create the kustomize overlay shown in the docs, and preload the agent's images.

        The images are loaded with kind because the nodes can't reach the local registry.
        """
        overlay = self._read_snippet("install.md", r"```yaml\n(.*?)```")
        setting = '{name: ONENTH_CONNTRACK_MAX_PER_CORE, value: "0"}'
        overlay = re.sub(r"( +)env:\n", rf"\g<0>\1  - {setting}\n", overlay)
        self.shell("mkdir my-cluster; cat > my-cluster/kustomization.yaml", overlay)
        images = f"registry.example/{IMAGE} registry.example/onenth:9.0.0"
        self.host(f"docker tag {images}; kind load docker-image {images}; docker rmi {images}")

    def set_version(self, version: str = __version__) -> None:
        """Make the chart install this version of the image, as if that version were checked out."""
        self.shell(f"sed -i 's/^appVersion: .*/appVersion: {version}/' deploy/chart/Chart.yaml")

    def prepare_monitoring(self) -> None:
        """Save the Helm values from docs/monitor.md as monitoring.yaml.

        The cluster has no Prometheus Operator, so this also creates stub CRDs that let the chart
        install its PodMonitor and PrometheusRule.
        """
        values = yaml_example("docs/monitor.md", "monitoring:")
        (self.directory / "monitoring.yaml").write_text(values, "utf-8")
        for kind in ("PodMonitor", "PrometheusRule"):
            self.shell("kubectl create -f -", helm.monitoring_crd(kind))
        self.shell("kubectl wait crd --all --for condition=Established")

    def reset_tcp_be_liberal(self) -> None:
        """Turn off the ``nf_conntrack_tcp_be_liberal`` sysctl on every node.

        The "runbooks" scenario turns it on, and uninstalling onenth doesn't undo that. If left on,
        it would change the rules that onenth generates in later scenarios.
        """
        sysctl = "/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal"
        for node in self.nodes:
            self.shell(f"docker exec {node} sh -c 'echo 0 > {sysctl}'")

    def configure_kube_proxy(self, mode: str) -> None:
        """Set kube-proxy's mode, and the conntrack options that migrate.md gives for kind."""
        paragraph = self._read_snippet("migrate.md", r"On kind, .*?\n\n")
        settings = re.findall(r"`(\w+): (\w+)`", paragraph)
        text = self.shell(f"{KUBECTL} get configmap kube-proxy -o yaml")
        for key, value in (*settings, ("mode", mode)):
            text = re.sub(rf" {key}: .*", f" {key}: {value}", text)
        self.shell("kubectl replace -f -", text)

    def prepare_node(self) -> None:
        """Prepare the control plane node for installing the agent as a systemd service.

        Waits until kube-proxy is gone, copies the repository to /srv, installs Python, and writes
        the agent's config.
        """
        config = {
            "hostnameOverride": CONTROL_PLANE,
            "clientConnection": {"kubeconfig": "/etc/kubernetes/admin.conf"},
            "conntrack": {"maxPerCore": 0},
        }
        self.shell(f"{KUBECTL} wait pods -l k8s-app=kube-proxy --for=delete --timeout=60s")
        self.shell(f"rm onenth.tar; docker cp . {CONTROL_PLANE}:/srv")
        self.shell(f"hack/python.sh python; docker cp python/. {CONTROL_PLANE}:/")
        self.node(f"mkdir /etc/onenth && echo '{json.dumps(config)}' > /etc/onenth/config.yaml")
        self.node("apt update")

    def check_service(self, *nodes: str) -> None:
        """Create a NodePort Service, and wait until it responds on ``nodes`` (by default, all).

        Only a new Service proves that onenth or kube-proxy is running, because the rules for
        existing Services keep working after the proxy stops.
        """
        nodes = nodes or self.nodes
        name = f"web-{os.urandom(4).hex()}"
        expose = f"kubectl expose deployment web --name {name} --type NodePort --port 8080"
        port = self.shell(f"{expose} -o jsonpath='{{.spec.ports[0].nodePort}}'")
        request = f'exec 3<>/dev/tcp/$HOSTNAME/{port} && printf "GET /\\n\\n" >&3 && grep web- <&3'
        script = "; ".join(f"docker exec {n} timeout 3 bash -c '{request}'" for n in nodes)
        wait_for("a response from every node", lambda: self.shell(script))

    def check_no_rules(self, word: str) -> None:
        """Assert that ``word`` isn't in any node's iptables-save output or nftables table names."""
        for node in self.nodes:
            rules = self.shell(f"docker exec {node} sh -c 'iptables-save && nft list tables'")
            assert word not in rules


class MinikubeDocsRunner(DocsRunner):
    """Runs scenarios in a new minikube profile, so that they can't affect an existing cluster."""

    def __init__(self, directory: Path, home: Path) -> None:
        super().__init__(directory)
        profile = f"onenth-docs-{os.urandom(3).hex()}"
        self.nodes = (profile, f"{profile}-m02")
        self.env |= {
            "MINIKUBE_PROFILE": profile,  # minikube names its Docker resources after the profile
            # Use a separate home, or "minikube delete" would reset the user's active profile.
            "MINIKUBE_HOME": str(home),
            # Pin the driver: the "none" and "ssh" drivers would modify an existing machine.
            "MINIKUBE_DRIVER": "docker",
        }

    def select_version(self) -> None:
        """Use the cluster's Kubernetes version for the ``VERSION`` placeholder."""
        versions = json.loads(self.shell("kubectl get --raw /version"))
        self.replacements["VERSION"] = versions["gitVersion"]
