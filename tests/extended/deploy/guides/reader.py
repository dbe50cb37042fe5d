"""A reader of the installation guides, and what a cluster has before onenth is installed."""

import re
import subprocess
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path

import yaml

from agent import __version__
from tests.extended.deploy import kubeadm
from tests.extended.deploy.guides.simulated_nodes import (
    CONFIG_MAPS,
    DAEMONSETS,
    SimulatedNodes,
    owner,
)
from tests.support import programs
from tests.support.deploy.guides import SET, Section
from tests.support.node_types import LINUX
from tests.support.objects import Object
from tests.support.paths import ROOT
from tests.support.wait import DEADLINE, until

CANARY, OTHER = "worker-1", "worker-2"
KUBE_PROXY, ONENTH = "kube-proxy", "onenth"
ONE_PROXY = frozenset({KUBE_PROXY, ONENTH})
BOTH = "kube-proxy and onenth and stale rules"
NEEDS_KUBELET = re.compile(r"kubectl (onenth|.*\b(exec|logs)) ")
MAX_ATTEMPTS = 30
SHOP_SERVICES = "/api/v1/namespaces/shop/services"
KUBEADM_CONFIG = {
    "apiVersion": "kubeadm.k8s.io/v1beta4",
    "kind": "ClusterConfiguration",
    "networking": {"podSubnet": "10.244.0.0/16"},
    "proxy": {},
}


class Reader:
    """Pastes the guides' commands into a shell, in a directory that has a copy of deploy/.

    Attributes:
        edits: Regular expressions to replace in each command, as the guides tell the reader to.
    """

    def __init__(self, nodes: SimulatedNodes, directory: Path) -> None:
        self.nodes = nodes
        self.directory = directory
        self.shell = "bash"
        self.edits: dict[str, str] = {}
        self.variables = {
            "KUBECONFIG": str(nodes.api.kubeconfig("admin")),
            "HOME": str(nodes.api.directory),
            "PATH": programs.search_path(),
            "CALLS": str(directory / "calls"),
            "MIGRATION_PAUSE": "0",
            # These save kubectl and helm a quarter of their CPU time.
            "GOGC": "400",
            "GOMAXPROCS": "1",
        }

    def start(self, script: str) -> subprocess.Popen[str]:
        argv = [programs.require(self.shell), "-c", script]
        return self.nodes.api.namespace.popen(
            argv, cwd=self.directory, env=self.variables,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def run(self, script: str) -> tuple[int, str]:
        """Return a script's exit status and output, which pytest shows if the test fails."""
        with self.start(script) as process:
            try:
                output, _ = process.communicate(timeout=DEADLINE)
            finally:
                process.kill()
        print(f"$ {script}\n{output}")  # noqa: T201
        return process.returncode, output

    def commands(self, *sections: Section) -> Iterator[str]:
        for section in sections:
            for example in section.examples:
                command = example.command
                for pattern, replacement in self.edits.items():
                    command = re.sub(pattern, replacement, command)
                if not NEEDS_KUBELET.match(command):
                    yield section.shell_functions + command

    def follow(self, *sections: Section) -> None:
        for command in self.commands(*sections):
            assert self.run(command)[0] == 0

    def fail(self, section: Section) -> str:
        """Run a section's first command, which must fail, and return its output."""
        status, output = self.run(next(self.commands(section)))
        assert status != 0
        return output

    def persist(self, *sections: Section, allowed: AbstractSet[str] = ONE_PROXY) -> None:
        """Follow sections while every kubectl and helm call fails in turn, repeating as needed.

        After each attempt, every node must have a working proxy, and so must one that joins. Each
        command must also succeed when it is repeated once more at the end.
        """
        for command in self.commands(*sections):
            (self.directory / "calls").write_text("", "utf-8")
            for _ in range(MAX_ATTEMPTS):
                status, _output = self.run(
                    f"source {ROOT}/tests/extended/deploy/guides/flaky_commands.sh\n{command}"
                )
                self.assert_every_node_has_a_proxy(allowed)
                if status == 0:
                    break
            assert (status, self.run(command)[0]) == (0, 0)

    def assert_every_node_has_a_proxy(self, allowed: AbstractSet[str] = ONE_PROXY) -> None:
        self.nodes.add("new")
        until(
            lambda: set(self.nodes.proxies().values()) <= allowed,
            what=self.nodes.proxies,
        )
        self.nodes.delete("new")

    def expect(self, canary: str, other: str) -> None:
        """Wait until the two nodes run these proxies."""
        expected = {CANARY: canary, OTHER: other}
        until(lambda: self.nodes.proxies() == expected, what=self.nodes.proxies)

    def set_values(self, values: str) -> None:
        assert self.run(f"{SET} {values}")[0] == 0

    def agent(self, node: str) -> Object:
        """Return the agent's container on a node."""
        (pod,) = [pod for pod in self.nodes.pods(node) if owner(pod) == ONENTH]
        container: Object = pod["spec"]["containers"][0]
        return container

    def settings(self, node: str) -> dict[str, str]:
        return {item["name"]: item.get("value") for item in self.agent(node)["env"]}

    def expect_settings(self, **settings: str) -> None:
        """Wait for the rollout, and check that the agents have these variables."""
        assert self.run("kubectl -n kube-system rollout status daemonset/onenth")[0] == 0
        assert settings.items() <= self.settings(OTHER).items()

    def daemonsets(self) -> list[str]:
        return [item["metadata"]["name"] for item in self.nodes.send("GET", DAEMONSETS)["items"]]

    def kubeadm_config(self) -> object:
        data = self.nodes.send("GET", f"{CONFIG_MAPS}/kubeadm-config")["data"]
        return yaml.safe_load(data["ClusterConfiguration"])

    def expect_on_new_node(self, proxy: str, labels: dict[str, str] = LINUX) -> None:
        """Add the node "new", and wait until it runs this proxy."""
        self.nodes.add("new", labels)
        until(lambda: self.nodes.proxies()["new"] == proxy, what=self.nodes.proxies)

    def move_to_next_version(self) -> None:
        chart = self.directory / "deploy/chart/Chart.yaml"
        chart.write_text(chart.read_text("utf-8").replace(__version__, "9.0.0"), "utf-8")


def add_kube_proxy(nodes: SimulatedNodes) -> None:
    """Create or replace a DaemonSet that is scheduled like kubeadm's kube-proxy."""
    labels = {"k8s-app": KUBE_PROXY}
    pod = {
        "nodeSelector": LINUX,
        "tolerations": [{"operator": "Exists"}],
        "containers": [{"name": KUBE_PROXY, "image": KUBE_PROXY}],
        "volumes": [{"name": "config", "configMap": {"name": KUBE_PROXY}}],
    }
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    config_map = {"metadata": {"name": KUBE_PROXY}, "data": kubeadm.kube_proxy_files()}
    nodes.send("POST", CONFIG_MAPS, config_map)
    daemonset = {"metadata": {"name": KUBE_PROXY}, "spec": spec}
    nodes.send("POST", DAEMONSETS, daemonset)
    nodes.send("PUT", f"{DAEMONSETS}/{KUBE_PROXY}", daemonset)


def add_kubeadm_config(nodes: SimulatedNodes, config: Object) -> None:
    data = {"ClusterConfiguration": yaml.safe_dump(config)}
    nodes.send("POST", CONFIG_MAPS, {"metadata": {"name": "kubeadm-config"}, "data": data})


def add_service(
    reader: Reader, name: str, *, metadata: Object | None = None, ingress: Sequence[Object] = (),
    **spec: object,
) -> None:  # fmt: skip
    """Add a Service to the namespace "shop". It's a load balancer if it has ``ingress``."""
    spec = {"ports": [{"port": 80}], "type": "LoadBalancer" if ingress else "ClusterIP"} | spec
    service = {"metadata": {"name": name, **(metadata or {})}, "spec": spec}
    reader.nodes.send("POST", SHOP_SERVICES, service)
    status = {"status": {"loadBalancer": {"ingress": ingress}}}
    reader.nodes.send("PATCH", f"{SHOP_SERVICES}/{name}/status", status)


def crash(daemonset: str, nodes: SimulatedNodes) -> None:
    """Make a DaemonSet's new pods crash."""
    nodes.on_start = lambda _node, pod: "CrashLoopBackOff" if owner(pod) == daemonset else None
