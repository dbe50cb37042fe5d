"""Run the agents of the local provider as containers, configured from the DaemonSet in deploy/."""

from __future__ import annotations

import os
import signal
import urllib.error
import urllib.request
from typing import TYPE_CHECKING

from e2e.framework.docker import IMAGE, NEXT, container_pid
from e2e.framework.shell import run, wait_for
from e2e.local.daemonset import container_options, daemonset
from e2e.local.machines import LABEL

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path
    from typing import Any

    from e2e.framework.docker import Docker
    from e2e.local.machines import Machines, Node

_METRICS, _HEALTH = 10249, 10256
_GRACE = 10


class LocalAgents:
    """See ``e2e.framework.interface.Agents``.

    Args:
        docker: the daemon.
        machines: the nodes.
        objects: renders the manifests for an image.
        account: folder with the ServiceAccount's token and certificate.
    """

    def __init__(
        self,
        docker: Docker,
        machines: Machines,
        objects: Callable[[str], list[dict[str, Any]]],
        account: Path,
    ) -> None:
        self._docker = docker
        self._machines = machines
        self._objects = objects
        self._account = account
        self._image = IMAGE

    def deploy(self) -> None:
        """See ``Agents``."""
        for node in self._machines.nodes:
            self._start(node)
        self.wait_ready()

    def _start(self, node: Node) -> None:
        objects = self._objects(self._image)
        spec = daemonset(objects)["spec"]["template"]["spec"]
        for container in spec["initContainers"]:
            self._run(["--rm"], objects, container, node)
        name = self._container(node)
        options = ["--detach", "--name", name, "--restart", "always"]
        self._run(options, objects, spec["containers"][0], node)

    def _run(
        self,
        options: list[str],
        objects: list[dict[str, Any]],
        container: dict[str, Any],
        node: Node,
    ) -> None:
        privileged = self._docker.privileged()
        self._docker(
            "run", *options, "--label", f"{LABEL}={self._machines.id}",
            *container_options(objects, container, node, self._account, privileged),
            container["image"], *container["args"],
        )  # fmt: skip

    def _container(self, node: Node) -> str:
        return f"{node.container}-agent"

    def _node(self, name: str) -> Node:
        (node,) = (node for node in self._machines.nodes if node.name == name)
        return node

    def wait_ready(self, timeout: float = 90.0) -> None:
        """See ``Agents``."""
        for node in self._machines.nodes:
            wait_for(
                f"agent on {node.name} ready",
                lambda name=node.name: self.probe(name, "readyz"),  # type: ignore[misc]
                accept=lambda status: status == 200,
                timeout=timeout,
            )

    def kill(self, node: str) -> None:
        """See ``Agents``. Docker restarts the container, as the kubelet would."""
        os.kill(container_pid(self._docker, self._container(self._node(node))), signal.SIGKILL)

    def restart(self) -> None:
        """See ``Agents``."""
        for node in self._machines.nodes:
            self._stop(node)
            self._start(node)
            self.wait_ready()

    def upgrade(self) -> None:
        """See ``Agents``."""
        self._image = NEXT if self._image == IMAGE else IMAGE
        self.restart()

    def remove(self) -> None:
        """See ``Agents``."""
        for node in self._machines.nodes:
            self._stop(node)

    def _stop(self, node: Node) -> None:
        name = self._container(node)
        self._docker("stop", "--time", str(_GRACE), name)
        self._docker("rm", name)

    def node_stops(self, node: Node) -> None:
        """Kill and remove the agent's container before its node restarts."""
        self._docker("rm", "--force", self._container(node))

    def node_restarted(self, node: Node) -> None:
        """Start the agent in the new network namespace of a restarted node."""
        self._start(node)

    def logs(self, node: str) -> str:
        """See ``Agents``."""
        name = self._container(self._node(node))
        result = run("docker", "logs", name, env=self._docker.env, check=False)
        return result.stdout + result.stderr

    def images(self) -> set[str]:
        """See ``Agents``."""
        return {
            self._docker.inspect(self._container(node))["Image"] for node in self._machines.nodes
        }

    def command(self, node: str, *argv: str) -> list[str]:
        """See ``Agents``."""
        name = self._container(self._node(node))
        return [*self._docker.command, "exec", "--interactive", name, *argv]

    def metrics(self, node: str) -> str:
        """See ``Agents``."""
        return self._get(node, _METRICS, "metrics")[1]

    def metrics_target(self, node: str) -> str:
        """See ``Agents``."""
        return f"{self._node(node).ips['IPv4']}:{_METRICS}"

    def probe(self, node: str, which: str) -> int:
        """See ``Agents``."""
        return self._get(node, _HEALTH, which)[0]

    def _get(self, node: str, port: int, path: str) -> tuple[int, str]:
        url = f"http://{self._node(node).ips['IPv4']}:{port}/{path}"
        try:
            with urllib.request.urlopen(url, timeout=5) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
