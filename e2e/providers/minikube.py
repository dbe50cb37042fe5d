"""Create a minikube cluster in a new profile for the e2e tests (``--provider minikube``)."""

import secrets
from pathlib import Path

from e2e.framework.cluster import Cluster
from e2e.framework.docker import IMAGE, NEXT, Docker
from e2e.framework.manifests import agent_objects
from e2e.framework.shell import run
from tests.support import programs


class MinikubeCluster(Cluster):
    """A minikube profile without kube-proxy: two workers and the control plane."""

    def __init__(self, docker: Docker, directory: Path) -> None:
        super().__init__(directory / "kubeconfig", agent_objects("minikube", {}, IMAGE), IMAGE)
        self.name = f"onenth-{secrets.token_hex(3)}"
        self._docker = docker
        self._program = programs.require("minikube")

    def create(self) -> None:
        without_kube_proxy = ("--extra-config", "kubeadm.skip-phases=addon/kube-proxy")
        # Wait only for the API server. System pods need Services, which need the agent.
        self._minikube("start", "--nodes", "3", "--wait", "apiserver", *without_kube_proxy)
        self._minikube("image", "load", IMAGE, NEXT)

    def delete(self) -> None:
        self._minikube("delete")

    def export_logs(self, directory: Path) -> None:
        self._minikube("logs", "--file", str(directory / "minikube.log"), check=False)

    def node_command(self, node: str) -> tuple[str, ...]:
        # The nodes are containers only if minikube uses its Docker driver.
        if not self._docker.has_container(node):
            return super().node_command(node)
        return (*self._docker.command, "exec", "-i", node)

    def reboot(self, node: str) -> None:
        self._minikube("node", "stop", node)
        self._minikube("node", "start", node)

    def _minikube(self, *argv: str, check: bool = True) -> None:
        env = {**self._docker.env, "KUBECONFIG": str(self.kubectl.kubeconfig)}
        run(self._program, *argv, "--profile", self.name, env=env, check=check, timeout=900)
