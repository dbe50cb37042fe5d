"""Test that the plugin follows kubectl's conventions for flags, kubeconfigs and completion.

This module also covers running without Linux-only APIs, and the ``top`` command's live display and
port selection.
"""

import os
import pty
import select
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from agent.diagnostics.top.statistics import EndpointRow
from kubectl_onenth.commands import plugin
from kubectl_onenth.completions import completion_lines
from tests.support import programs
from tests.support.kubectl_onenth.exec_cluster import ExecCluster, FakeNode, namespace_object, pod
from tests.support.kubectl_onenth.plugin import (
    connections,
    healthy_nodes,
    install_plugin,
    kubectl_onenth,
    printing,
    web_objects,
)
from tests.support.wait import until

#: A script that simulates macOS by removing Linux-only modules and APIs, then runs the plugin.
WITHOUT_LINUX = """
import os, select, socket, sys
class LinuxOnly:
    def find_spec(self, name, path, target=None):
        modules = "agent.linux.netlink", "agent.failover.table", "agent.modes"
        if name in ("iptc", "pyroute2", *modules):
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, LinuxOnly())
for module, names in {
    os: "sched_getaffinity eventfd memfd_create pidfd_open pipe2 setns unshare O_PATH",
    select: "epoll",
    socket: "AF_NETLINK AF_PACKET SO_MARK SO_BINDTODEVICE SOCK_CLOEXEC TCP_KEEPIDLE",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
from kubectl_onenth.__main__ import main
main()
"""


def copy_config(cluster: ExecCluster, path: Path, name: str, **context: Any) -> str:
    """Copy the cluster's kubeconfig to ``path`` with a single context, and return the path.

    The context is called ``name``, has the fields in ``context``, and is the current context.
    """
    config = yaml.safe_load(cluster.kubeconfig.read_text("utf-8"))
    config["contexts"] = [
        {"name": name, "context": {"cluster": "default", "user": "default"} | context}
    ]
    path.write_text(yaml.safe_dump(config | {"current-context": name}), "utf-8")
    return str(path)


@pytest.mark.parametrize(
    ("command", "namespace"),
    [
        ("verify", "first"),
        ("verify --context b", "second"),
        ("verify --context b -n third", "third"),
        ("--context b -o wide verify", "second"),
        ("-n=third verify -o=wide", "third"),
        ("--namespace=third verify", "third"),
        ("verify --kubeconfig {directory}/c", "default"),
    ],
)
def test_context_and_namespace_are_selected_as_in_kubectl(
    cluster: ExecCluster, tmp_path: Path, command: str, namespace: str
) -> None:
    """Of the two files in KUBECONFIG, the first sets the current context."""
    cluster.set_objects(namespace_object(namespace))
    first = copy_config(cluster, tmp_path / "a", "a", namespace="first")
    second = copy_config(cluster, tmp_path / "b", "b", namespace="second")
    copy_config(cluster, tmp_path / "c", "c")
    argv = command.format(directory=tmp_path).split()

    result = kubectl_onenth(cluster, *argv, KUBECONFIG=f"{first}{os.pathsep}{second}")

    assert result.stdout.startswith(f"namespace {namespace}: no problems found")


@pytest.mark.parametrize(
    ("option", "error"),
    [
        ("--context=other", "it has no context 'other'. Select one with --context: default"),
        ("--kubeconfig=absent", "absent: it does not exist. Select another one with --kubeconfig"),
    ],
)
def test_missing_context_or_kubeconfig_is_an_error_with_a_suggested_fix(
    cluster: ExecCluster, option: str, error: str
) -> None:
    """The plugin must not fall back to another context, which could be a different cluster."""
    result = kubectl_onenth(cluster, "status", option)

    assert error in " ".join(result.stderr.split())
    assert result.exit_code == 2


def test_rejected_credentials_are_an_error_with_a_suggested_fix(
    cluster: ExecCluster, tmp_path: Path
) -> None:
    """The context has no user, so the API server rejects the requests as unauthenticated."""
    anonymous = copy_config(cluster, tmp_path / "config", "a", user="")

    assert "Log in again" in " ".join(
        kubectl_onenth(cluster, "status", KUBECONFIG=anonymous).stderr.split()
    )


def test_exec_bypasses_the_proxy_for_a_loopback_server(cluster: ExecCluster) -> None:
    """Go programs such as kubectl ignore HTTPS_PROXY for loopback IPs, like the fake server's.

    Nothing listens on the proxy's port, so the command would fail if it used the proxy.
    """
    proxy = "http://127.0.0.1:1"
    variables = {"HTTPS_PROXY": proxy, "https_proxy": proxy, "NO_PROXY": "", "no_proxy": ""}

    assert kubectl_onenth(cluster, "verify", **variables).exit_code == 0


@pytest.mark.parametrize(
    ("options", "asked"),
    [("--node node-1 --node node-3", {"node-1", "node-3"}), ("-l zone=b", {"node-2"})],
)
def test_only_the_selected_nodes_are_queried(
    cluster: ExecCluster, options: str, asked: set[str]
) -> None:
    nodes = healthy_nodes(3)
    nodes[1].labels = {"zone": "b"}
    cluster.reset(nodes)

    kubectl_onenth(cluster, "verify", *options.split())

    assert {node for node, _ in cluster.commands} == asked


@pytest.mark.parametrize(
    ("line", "candidates"),
    [
        ("ex", ["explain"]),
        ("explain ", ["svc/web"]),
        ("explain s", ["svc/web"]),
        ("top w", ["web"]),
        ("explain -n other ", []),
        ("explain -n other shop/", ["shop/web"]),
        ("-n shop explain svc/", ["svc/web"]),
        ("status --node ", ["node-1", "node-2"]),
        ("explain web --from pod/", ["pod/client"]),
        ("verify -o w", ["wide"]),
        ("verify --all", ["--all-namespaces"]),
        ("status --context absent --node ", []),
    ],
)
def test_completion_offers_the_matching_candidates(
    cluster: ExecCluster, monkeypatch: pytest.MonkeyPatch, line: str, candidates: list[str]
) -> None:
    """The candidates are followed by ``:4``, which tells kubectl not to complete file names."""
    cluster.reset(healthy_nodes(2), *web_objects(), pod("client", "node-1"))
    monkeypatch.setenv("KUBECONFIG", str(cluster.kubeconfig))

    lines = completion_lines(plugin, line.split(" "))

    assert [each.partition("\t")[0] for each in lines] == [*candidates, ":4"]


def test_kubectl_finds_the_completion_executable(cluster: ExecCluster, tmp_path: Path) -> None:
    """Every shell's completion script calls ``kubectl __complete``, so this covers all shells."""
    argv = [programs.require("kubectl"), "__complete", "onenth", "explain", "svc/"]
    environment = install_plugin(tmp_path, cluster.kubeconfig)

    result = subprocess.run(argv, env=environment, capture_output=True, text=True, check=True)

    assert result.stdout.splitlines() == ["svc/web", ":4"]


def test_plugin_runs_without_linux_only_apis(cluster: ExecCluster, tmp_path: Path) -> None:
    """``explain`` makes a good smoke test, as it both lists API objects and execs into pods."""
    argv = [sys.executable, "-c", WITHOUT_LINUX, "explain", "svc/web"]
    environment = install_plugin(tmp_path, cluster.kubeconfig)

    result = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)

    assert (result.stderr, result.returncode) == ("", 0)


def test_top_in_a_terminal_shows_progress_and_refreshes(
    cluster: ExecCluster, tmp_path: Path
) -> None:
    """A node starts reporting traffic, which a later refresh shows. Ctrl-C then exits with 0."""
    nodes = [FakeNode(name, printing({"rows": []})) for name in "ab"]
    cluster.reset(nodes, *web_objects())
    environment = install_plugin(tmp_path, cluster.kubeconfig) | {"TERM": "xterm"}
    argv = [programs.require("kubectl"), "onenth", "top", "svc/web", "--interval=0.1s"]
    terminal, device = pty.openpty()
    screen = bytearray()

    def shows(text: bytes) -> bool:
        """Read any pending terminal output, and return whether ``text`` has appeared so far."""
        while select.select([terminal], [], [], 0)[0]:
            screen.extend(os.read(terminal, 65536))
        return text in screen

    with subprocess.Popen(argv, env=environment, stdout=device, stderr=device) as process:
        try:
            until(lambda: shows(b"no Service has endpoints"), what=lambda: screen)
            row = connections(EndpointRow("10.64.0.1:8080", 7.5, 0, None, 0))
            nodes[0].run = printing({"rows": [row]})
            until(lambda: shows(b"7.5 new connections per second"), what=lambda: screen)
        finally:
            process.send_signal(signal.SIGINT)
            until(lambda: shows(b"") and process.poll() is not None)
            os.close(terminal)
            os.close(device)

    assert b"Querying nodes" in screen
    assert process.returncode == 0


@pytest.mark.parametrize(("port", "status"), [("8080", 0), ("80", 2)])
def test_top_selects_a_port_by_its_numeric_name(
    cluster: ExecCluster, port: str, status: int
) -> None:
    web, _ = web_objects()
    web["spec"]["ports"][0]["name"] = "8080"
    cluster.reset([FakeNode("node-1", printing({"rows": []}))], web)

    assert kubectl_onenth(cluster, "top", f"svc/web:{port}").exit_code == status


def test_kubeconfig_can_be_a_pipe(cluster: ExecCluster) -> None:
    reader, writer = os.pipe()
    with os.fdopen(reader):
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(cluster.kubeconfig.read_bytes())

        assert kubectl_onenth(cluster, "verify", f"--kubeconfig=/dev/fd/{reader}").exit_code == 0


@pytest.mark.parametrize("name", ["arn:aws:eks:prod", "~old.yaml"])
def test_kubeconfig_flag_is_one_literal_path(
    cluster: ExecCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    copy_config(cluster, tmp_path / name, "a")

    assert kubectl_onenth(cluster, "verify", "--kubeconfig", name).exit_code == 0


def test_top_finds_a_port_whose_name_nftables_truncates(cluster: ExecCluster) -> None:
    name = "x" * 63
    web, _ = web_objects()
    web["metadata"] |= {"namespace": name, "name": name}
    row = connections(EndpointRow("10.64.0.1:8080", 7.5, 0, None, 0), service=f"{name}/{name}")
    cluster.reset([FakeNode("node-1", printing({"rows": [row]}))], web)

    assert "7.5 new connections" in kubectl_onenth(cluster, "top", f"{name}/{name}:http").stdout
