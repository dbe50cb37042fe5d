"""Run commands such as ``make kind`` in the repository, without touching the user's clusters."""

import contextlib
import secrets
from collections.abc import Iterator
from pathlib import Path

from e2e.framework.docker import Docker
from e2e.framework.shell import run
from e2e.providers.kind import node_image
from tests.support import programs
from tests.support.paths import ROOT


class Terminal:
    """A shell in which ``make kind`` uses a random cluster name and a separate kubeconfig.

    The cluster gets the same kind node image as in the other end-to-end tests.

    Args:
        docker: The daemon that builds the images and runs the cluster.
        directory: An empty directory for the kubeconfig and the kubectl plugin.
    """

    def __init__(self, docker: Docker, directory: Path) -> None:
        self.cluster = f"onenth-{secrets.token_hex(3)}"
        self.kubeconfig = directory / "kubeconfig"
        self._environment = docker.env | {
            "PATH": f"{directory}:{programs.search_path()}",
            "KUBECONFIG": str(self.kubeconfig),
            "KIND_CLUSTER": self.cluster,
            "KIND_NODE_IMAGE": node_image(docker),
            # Build on the host network, because a Docker daemon started by the tests has no default
            # bridge network.
            "DOCKER_BUILD_ARGS": "--network host",
            "UV_TOOL_DIR": str(directory / "tools"),
            "UV_TOOL_BIN_DIR": str(directory),
        }

    def __call__(self, *commands: str) -> str:
        """Run commands in one shell, and return their standard output.

        Raises:
            CommandError: One of the commands failed.
        """
        # "sh -e" isn't enough: it ignores failures on the left of "&&" and in "! command".
        script = "\n".join(f"{command} || exit" for command in commands)
        return run("sh", "-c", script, env=self._environment, cwd=ROOT, timeout=900).stdout


@contextlib.contextmanager
def open_terminal(docker: Docker, directory: Path) -> Iterator[Terminal]:
    """Provide a terminal, and delete its cluster after the ``with`` block."""
    programs.require("kind")
    terminal = Terminal(docker, directory)
    try:
        yield terminal
    finally:
        terminal(f"kind delete cluster --name {terminal.cluster}")
