"""Create a kind cluster for the e2e tests (``--provider kind``), and simulate node failures."""

import contextlib
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import yaml

from e2e.framework.cluster import Cluster
from e2e.framework.docker import IMAGE, NEXT, PID_FILE, Docker
from e2e.framework.kubectl import SYSTEM, Object, is_ready
from e2e.framework.manifests import agent_objects, containers, pod_spec
from e2e.framework.shell import run, wait_for
from e2e.providers.node_image.build import build_node_image
from tests.support import programs

PUBLISHED_IMAGE = f"kindest/node:v{programs.KUBERNETES_VERSION}"
_CONFIG_DIRECTORY = "/etc/onenth"
#: Keeps the control plane stable when a test stops the API server. Leader election is off, or the
#: controller manager and scheduler would lose their leases and exit. The node monitor grace period
#: is long, so that heartbeats missed during the outage aren't mistaken for node failures.
_KUBEADM_PATCH = """
kind: ClusterConfiguration
controllerManager:
  extraArgs: {leader-elect: "false", node-monitor-grace-period: 30m}
scheduler:
  extraArgs: {leader-elect: "false"}
"""
_GRACE_OPTION = "node-monitor-grace-period"
_CONTROLLERS_MANIFEST = "/etc/kubernetes/manifests/kube-controller-manager.yaml"
_DROP_ALL_RULESET = """
table inet cut-off {
    chain in { type filter hook prerouting priority -500; iifname eth0 drop; }
    chain out { type filter hook postrouting priority 500; oifname eth0 drop; }
}
"""


class NodeSetup(NamedTuple):
    """How the agent and the kubelet are configured on one node.

    Attributes:
        mode: The agent's proxy mode, ``iptables`` or ``nftables``.
        backend: The kubelet's iptables backend, ``nft`` or ``legacy``.
        failover: The agent's ``--failover`` setting, such as ``retry``, or empty for the default.
    """

    mode: str
    backend: str
    failover: str = ""


#: Covers both proxy modes and both iptables backends in one cluster. The order matches
#: ``Cluster.nodes``: two workers, then the control plane.
MIXED_NODES = (
    NodeSetup("nftables", "nft"),
    NodeSetup("iptables", "nft"),
    NodeSetup("iptables", "legacy"),
)


class KindCluster(Cluster):
    """A kind cluster without kube-proxy.

    Args:
        docker: A Docker daemon that has the agent's images.
        directory: An empty directory for the kubeconfig and other generated files.
        family: ``ipv4``, ``ipv6`` or ``dual``.
        setups: One entry per worker, followed by one for the control plane.
        pod_labels: Additional labels for the agents' pods.
        failover: The ``--failover`` setting of all agents, or None for the default.
    """

    def __init__(
        self,
        docker: Docker,
        directory: Path,
        family: str,
        *,
        failover: str | None,
        setups: Sequence[NodeSetup] = MIXED_NODES,
        pod_labels: Mapping[str, str] | None = None,
    ) -> None:
        self.name = f"onenth-{secrets.token_hex(3)}"
        self._docker = docker
        self._directory = directory
        self._family = family
        self.setups = setups
        settings = {
            "ONENTH_API_SERVER": f"https://{self.name}-control-plane:6443",
            "ONENTH_CONFIG": f"{_CONFIG_DIRECTORY}/config.yaml",
        }
        if failover:
            settings["ONENTH_FAILOVER"] = failover
        objects = agent_objects("kind", settings, IMAGE)
        (daemonset,) = (obj for obj in objects if obj["kind"] == "DaemonSet")
        daemonset["spec"]["template"]["metadata"]["labels"].update(pod_labels or {})
        _mount_config_directory(objects)
        super().__init__(directory / "kubeconfig", objects, IMAGE)
        self.node_image = node_image(docker)

    def create(self) -> None:
        roles = ["worker"] * (len(self.setups) - 1) + ["control-plane"]
        config = {
            "kind": "Cluster",
            "apiVersion": "kind.x-k8s.io/v1alpha4",
            "networking": {"kubeProxyMode": "none", "ipFamily": self._family},
            "kubeadmConfigPatches": [_KUBEADM_PATCH],
            "nodes": [
                {"role": role, "image": self.node_image, "extraMounts": self._mounts(setup)}
                for role, setup in zip(roles, self.setups, strict=True)
            ],
        }
        path = self._directory / "kind.yaml"
        path.write_text(yaml.safe_dump(config), "utf-8")
        self._kind("create", "cluster", "--config", str(path), "--retain")
        self.load_images(IMAGE, NEXT)

    def _mounts(self, setup: NodeSetup) -> list[Object]:
        """Write the files that select a node's mode and backend, and return their mounts."""
        directory = self._directory / "-".join(setup)
        directory.mkdir(exist_ok=True)
        config = directory / "config.yaml"
        failover = f"failover: {setup.failover}\n" if setup.failover else ""
        # An upstream conformance test expects iptables mode to serve node ports on 127.0.0.1.
        localhost = "iptables: {localhostNodePorts: true}\n" if setup.mode == "iptables" else ""
        config.write_text(f"mode: {setup.mode}\n{failover}{localhost}", "utf-8")
        # Make the kubelet use ``setup.backend`` by shadowing the node's iptables with a wrapper
        # script. The agent needs no setting, because it detects the kubelet's backend.
        script = directory / "iptables"
        command = f'exec xtables-{setup.backend}-multi "$(basename "$0")" "$@"'
        script.write_text(f"#!/bin/sh\n{command}\n", "utf-8")
        script.chmod(0o755)
        files = {
            f"{_CONFIG_DIRECTORY}/config.yaml": config,
            "/usr/local/sbin/iptables": script,
            "/usr/local/sbin/ip6tables": script,
        }
        return [
            {"containerPath": target, "hostPath": str(source), "readOnly": True}
            for target, source in files.items()
        ]

    def load_images(self, *images: str) -> None:
        """Copy images from Docker to all nodes."""
        archive = self._directory / "images.tar"
        self._docker.save(archive, *images)
        self._kind("load", "image-archive", str(archive))
        archive.unlink()

    def delete(self) -> None:
        self._kind("delete", "cluster")

    def commands_to_delete(self) -> list[str]:
        """Return shell commands to delete the cluster and stop Docker if the tests started it."""
        delete = f"{programs.require('kind')} delete cluster --name {self.name}"
        if not self._docker.is_private:
            return [delete]
        host = f"export DOCKER_HOST={self._docker.env['DOCKER_HOST']}"
        return [host, delete, "docker network prune --force", f"pkill --pidfile {PID_FILE}"]

    def export_logs(self, directory: Path) -> None:
        # kind fails if a node is missing a binary such as journalctl, but still writes the rest.
        self._kind("export", "logs", str(directory / "kind"), check=False)

    def node_command(self, node: str) -> tuple[str, ...]:
        return (*self._docker.command, "exec", "-i", node)

    def container_command(self, container: str) -> tuple[str, ...]:
        # Use runc directly, because Debian doesn't package crictl.
        return ("runc", "--root", "/run/containerd/runc/k8s.io", "exec", container)

    def reboot(self, node: str) -> None:
        self._docker("restart", node)

    def power_off(self, node: str) -> None:
        """Stop a node abruptly, as in a power failure.

        The link goes down first. Otherwise, the kernel would close the connections of the killed
        processes, and their peers would be notified.
        """
        run(*self.node_command(node), "ip", "link", "set", "eth0", "down")
        self._docker("kill", node)

    def power_on(self, node: str) -> None:
        """Boot a node after ``power_off``, without waiting for it to become ready."""
        self._docker("start", node)

    def delay_kubelet(self, node: str, seconds: int) -> None:
        """Delay the next start of a node's kubelet, using a wrapper that removes itself."""
        path = "/usr/bin/kubelet"
        wrapper = f'#!/bin/sh\nsleep {seconds}\nmv {path}.real {path}\nexec {path} "$@"\n'
        install = f"mv {path} {path}.real && cat >{path} && chmod +x {path}"
        run(*self.node_command(node), "sh", "-c", install, stdin=wrapper)

    def cut_off(self, node: str) -> None:
        """Make a running node look powered off by dropping all its network traffic, even ARP."""
        run(*self.node_command(node), "ip", "link", "set", "eth0", "arp", "off")
        run(*self.node_command(node), "nft", "--file", "-", stdin=_DROP_ALL_RULESET)

    def reconnect(self, node: str) -> None:
        """Undo ``cut_off``."""
        run(*self.node_command(node), "ip", "link", "set", "eth0", "arp", "on")
        run(*self.node_command(node), "nft", "add table inet cut-off; delete table inet cut-off")

    @contextlib.contextmanager
    def default_node_grace_period(self) -> Iterator[None]:
        """Let Kubernetes notice dead nodes after the usual 50 s, during a ``with`` block.

        Outside the block, this cluster's node monitor grace period is 30 minutes.
        """
        manifest = run(*self.node_command(self.nodes[-1].name), "cat", _CONTROLLERS_MANIFEST).stdout
        lines = manifest.splitlines(keepends=True)
        try:
            self._replace_controller_manager(
                "".join(line for line in lines if _GRACE_OPTION not in line)
            )
            yield
        finally:
            self._replace_controller_manager(manifest)

    def _replace_controller_manager(self, manifest: str) -> None:
        """Replace kube-controller-manager's static pod, and wait until the new one is ready."""
        # Move the file into place, so that the kubelet never reads a half-written manifest.
        script = f"cat >/root/manifest && mv /root/manifest {_CONTROLLERS_MANIFEST}"
        run(*self.node_command(self.nodes[-1].name), "sh", "-c", script, stdin=manifest)
        command = yaml.safe_load(manifest)["spec"]["containers"][0]["command"]
        wait_for(
            "kube-controller-manager has restarted",
            lambda: self.kubectl.pods("component=kube-controller-manager", SYSTEM),
            accept=lambda pods: any(
                is_ready(pod) and pod["spec"]["containers"][0]["command"] == command for pod in pods
            ),
        )

    def _kind(self, *argv: str, check: bool = True) -> None:
        env = {**self._docker.env, "KUBECONFIG": str(self.kubectl.kubeconfig)}
        run(programs.require("kind"), *argv, "--name", self.name, env=env, check=check, timeout=900)


def node_image(docker: Docker) -> str:
    """Return the name of the node image, pulling or building the image if necessary.

    ``$ONENTH_KIND_IMAGE`` takes precedence. The default is kind's published image. If that can't be
    pulled, or ``$KUBERNETES_BIN`` is set, one is built from packages and the Kubernetes binaries.
    """
    if image := os.environ.get("ONENTH_KIND_IMAGE"):
        return image
    if not programs.SUPPLIED_KUBERNETES and docker.pull(PUBLISHED_IMAGE):
        return PUBLISHED_IMAGE
    return build_node_image(docker)


def _mount_config_directory(objects: list[Object]) -> None:
    """Mount each node's config directory into its agent, so that nodes can use different modes."""
    pod_spec(objects)["volumes"].append({"name": "config", "hostPath": {"path": _CONFIG_DIRECTORY}})
    for container in containers(objects):
        container["volumeMounts"].append({"name": "config", "mountPath": _CONFIG_DIRECTORY})
