"""Run the commands shown in the README and docs on a node with an agent and a fake API server."""

import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS
from tests.support import objects as builders
from tests.support.deploy.doc_commands import COMMANDS, in_pod, is_run
from tests.support.fakes.apiserver import write_kubeconfig
from tests.support.netns.running import environment
from tests.support.netns.small_cluster import SmallCluster
from tests.support.paths import ROOT
from tests.support.wait import until

#: Patterns for commands that run until interrupted, mapped to output that shows they are working.
LONG_RUNNING = {
    r"onenth run": "synced",
    r"onenth top(?!.*--once)": "SERVICE",
}
#: Substitutes for placeholders in the docs, and for kubectl calls, which need a real cluster.
PLACEHOLDERS = {
    "DIRECTORY": "./manifests",
    "FILE": "/var/lib/kube-proxy/config.conf",
    "$(kubectl get service web -o jsonpath='{.spec.clusterIP}')": "10.96.0.2",
    "kubectl get svc,endpointslices -Ao json": "cat manifests/all.json",
}
COMMAND_LINES = sorted({in_pod(command) for command in COMMANDS if is_run(command)})


class Node:
    """A node with two Services, and a directory of the files that the documented commands use."""

    def __init__(self, cluster: SmallCluster, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory
        items = [builders.node("192.168.0.2")]
        for namespace, ip, node_port in (("shop", "10.96.0.1", 30080), ("default", "10.96.0.2", 0)):
            port = builders.port(name="http", node_port=node_port)
            kind = "NodePort" if node_port else "ClusterIP"
            pods = [builders.endpoint(pod.ips[0]) for pod in cluster.testbed.pods[:3]]
            objects = [
                builders.service("web", ip, ports=[port], type=kind),
                builders.endpoint_slice("web", *pods, ports=[port | {"port": builders.TARGET}]),
            ]
            for obj in objects:
                obj["metadata"]["namespace"] = namespace
            items += objects
        cluster.put(*items)
        # The test cluster's dummy Service has no real pods, which ``onenth verify`` would report.
        cluster.api.delete("Service", "marker")
        until(lambda: not any("marker" in str(cluster.agent.tables(f)) for f in builders.FAMILIES))
        kubeconfig = write_kubeconfig(directory / "kubeconfig", cluster.api).read_text("utf-8")
        proxy = (ROOT / "tests/data/kubeadm-1.36.yaml").read_text("utf-8")
        files = {
            "manifests/all.json": json.dumps({"kind": "List", "items": items}),
            "saved.txt": cluster.testbed.node.run(["iptables-nft-save"]).stdout,
            "etc/kubernetes/admin.conf": kubeconfig,
            ".kube/config": kubeconfig,
            "etc/onenth/config.yaml": "conntrack: {maxPerCore: 0}\n",
            "var/lib/kube-proxy/config.conf": proxy.replace("/var/", f"{directory}/var/"),
            "var/lib/kube-proxy/kubeconfig.conf": kubeconfig,
        }
        for name, text in files.items():
            path = directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, "utf-8")
        for name in ("etc/bash_completion.d", "usr/local/share/zsh/site-functions"):
            (directory / name).mkdir(parents=True)
        (directory / ".config/fish/completions").mkdir(parents=True)

    def start(self, command: str) -> subprocess.Popen[str]:
        """Start a shell command on the node, in an environment like that of the agent's pod.

        Placeholders are filled in, and absolute and ``~/`` paths are moved under ``directory``.
        """
        for word, value in PLACEHOLDERS.items():
            command = command.replace(word, value)
        command = re.sub(r"(?<=\s)~?/", f"{self.directory}/", command)
        variables = {
            "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(self.directory),
            "NODE_NAME": builders.NODE,
            "ONENTH_KUBECONFIG": str(self.directory / ".kube/config"),
            "ONENTH_CLUSTER_CIDR": ",".join(CLUSTER_CIDRS),
            "ONENTH_CONNTRACK_MAX_PER_CORE": "0",
        }
        shell = ["bash", "-o", "pipefail", "-c", command if "|" in command else f"exec {command}"]
        if command.startswith("onenth run") and "--kubeconfig" not in command:
            # This command starts a second agent with different settings. Give it its own network
            # namespace, so that it doesn't overwrite the rules that later commands inspect.
            shell = ["unshare", "--net", *shell]
            variables |= {"ONENTH_KUBECONFIG": "", "ONENTH_MANIFESTS": "manifests"}
        with (self.directory / "output").open("w") as output:
            return self.cluster.testbed.node.popen(
                shell, cwd=self.directory, env=environment() | variables,
                stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT,
            )  # fmt: skip

    def output(self) -> str:
        """Return what the last command printed."""
        return (self.directory / "output").read_text("utf-8")


@pytest.fixture(scope="module", name="node")
def _node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with SmallCluster("nft", "--iptables-sync-period", "1s") as cluster:
        yield Node(cluster, tmp_path_factory.mktemp("node"))


@pytest.mark.parametrize("command", COMMAND_LINES)
def test_documented_command_succeeds(node: Node, command: str) -> None:
    """Each command exits with status 0.

    Commands in ``LONG_RUNNING`` are stopped with SIGINT once they have printed the expected text,
    so they may also exit with 130 (128 + SIGINT).
    """
    process = node.start(command)
    expected = next((text for name, text in LONG_RUNNING.items() if re.match(name, command)), "")
    if expected:
        until(lambda: expected in node.output() or process.poll() is not None, what=node.output)
        assert process.poll() is None, node.output()
        process.send_signal(signal.SIGINT)

    assert process.wait(60) in ({0, 130} if expected else {0}), node.output()
    if command.startswith("onenth run"):
        # "onenth run" started a second agent alongside the fixture's, and may have deleted entries
        # from the onenth-failover nftables table. Later tests need correct rules, so wait for the
        # fixture's agent to repair the table. "onenth verify" exits with 0 once the rules match.
        until(lambda: node.start("onenth verify").wait(60) == 0, what=node.output)
