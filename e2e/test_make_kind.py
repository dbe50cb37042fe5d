"""``make kind`` and the commands of the README that follow it, on a cluster of their own."""

from __future__ import annotations

import re
import secrets
from typing import TYPE_CHECKING

import pytest

from e2e.framework.shell import run, wait_for
from e2e.providers.kind import node_image
from e2e.providers.node_image.build import install_kind
from tests.support import programs
from tests.support.doc_commands import TRY_ON_KIND
from tests.support.paths import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

    from e2e.framework.docker import Docker

CREATE, *EXAMPLE, DELETE = TRY_ON_KIND


class Terminal:
    """A shell in the checkout. Its variables select the images that were built for the tests."""

    def __init__(self, docker: Docker, kubeconfig: str) -> None:
        self.cluster = f"onenth-{secrets.token_hex(3)}"
        self._environment = docker.env | {
            "PATH": programs.search_path(),
            "KUBECONFIG": kubeconfig,
            "KIND_CLUSTER": self.cluster,
            "KIND_NODE_IMAGE": node_image(docker),
            "DOCKER_BUILD_ARGS": "--network host",  # a private daemon has no bridge network
        }

    def __call__(self, command: str) -> str:
        """Run a command that must succeed, and return its output."""
        return run("sh", "-c", command, env=self._environment, cwd=ROOT, timeout=900).stdout


@pytest.fixture(scope="module", name="terminal")
def _terminal(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Terminal]:
    if request.config.getoption("--provider") != "kind":
        pytest.skip("needs --provider kind")
    docker = request.getfixturevalue("docker")
    if programs.find("kind") is None:
        install_kind(docker)
    terminal = Terminal(docker, str(tmp_path_factory.mktemp("kind") / "kubeconfig"))
    yield terminal
    terminal(f"kind delete cluster --name {terminal.cluster}")


def test_make_kind_creates_a_cluster_without_kube_proxy(terminal: Terminal) -> None:
    """Its last lines are the commands of the README."""
    output = terminal(CREATE)

    assert re.findall(r"^  ((?:kubectl|sleep) .*)", output, re.MULTILINE) == EXAMPLE
    daemon_sets = terminal("kubectl -n kube-system get daemonsets -o name").split()
    assert "daemonset.apps/onenth" in daemon_sets
    assert "daemonset.apps/kube-proxy" not in daemon_sets


def test_service_of_the_readme_survives_a_killed_server(terminal: Terminal) -> None:
    show_totals = next(command for command in EXAMPLE if " logs " in command)
    for command in EXAMPLE:
        terminal(command)
    restarts = "kubectl get pods -l app=web -o jsonpath={..restartCount}"
    wait_for("a restart", lambda: terminal(restarts), accept=lambda counts: "1" in counts)

    assert "failed connects: 0," in terminal(show_totals).splitlines()[-1]


def test_second_run_keeps_the_cluster_and_its_objects(terminal: Terminal) -> None:
    terminal(CREATE)

    assert terminal("kubectl get service web -o name") == "service/web\n"


def test_make_kind_delete_removes_the_cluster(terminal: Terminal) -> None:
    terminal(DELETE)

    assert terminal.cluster not in terminal("kind get clusters").split()


@pytest.mark.parametrize("command", [CREATE, DELETE])
def test_cluster_of_another_origin_stays(terminal: Terminal, command: str) -> None:
    """kind finds a cluster by this label of its nodes."""
    name = terminal.cluster
    node = f"--name {name}-control-plane --label io.x-k8s.kind.cluster={name}"
    terminal(f"docker create {node} $KIND_NODE_IMAGE")
    try:
        assert "was not created by 'make kind'" in terminal(f"! {command} 2>&1")
        assert name in terminal("kind get clusters").split()
    finally:
        terminal(f"docker rm --volumes {name}-control-plane")
