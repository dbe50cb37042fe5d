"""Test that the proxy doesn't depend on nftables mode, failover or the diagnostic tools.

The tests run a copy of the ``agent`` package without failover/ and diagnostics/, and also without
nftables/ unless they need that mode.
"""

import contextlib
import shutil
import sys
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from tests.support.failover.failover_cluster import FailoverCluster
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import NFTABLES, Host, add_flows
from tests.support.objects import port
from tests.support.objects import service as service_object
from tests.support.paths import ROOT

ONENTH = (sys.executable, "-P", "-m", "agent")


def copy_without(directory: Path, *packages: str) -> tuple[str, ...]:
    """Create a stripped-down copy, and return a command prefix that makes Python import it."""
    shutil.copytree(ROOT / "agent", directory / "agent", ignore=shutil.ignore_patterns(*packages))
    return "env", f"PYTHONPATH={directory}"


@pytest.fixture(scope="module")
def in_copy(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ...]:
    directory = tmp_path_factory.mktemp("proxy-only")
    return copy_without(directory, "nftables", "failover", "diagnostics")


@pytest.fixture(scope="module")
def with_both_modes(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ...]:
    return copy_without(tmp_path_factory.mktemp("both-modes"), "failover", "diagnostics")


def test_the_copy_does_not_fall_back_to_the_installed_package(
    namespace: Namespace, in_copy: tuple[str, ...]
) -> None:
    code = "import importlib.util; print(importlib.util.find_spec('agent.diagnostics'))"

    assert namespace.run([*in_copy, sys.executable, "-P", "-c", code]).stdout == "None\n"


def test_help_lists_the_commands(namespace: Namespace, in_copy: tuple[str, ...]) -> None:
    assert "Run the agent." in namespace.run([*in_copy, *ONENTH, "--help"]).stdout


def test_init_writes_kernel_settings(namespace: Namespace, in_copy: tuple[str, ...]) -> None:
    flags = ["--conntrack-max-per-core=0", "--conntrack-tcp-timeout-close-wait=77s"]

    namespace.run([*in_copy, *ONENTH, "init", *flags])

    setting = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait"
    assert namespace.run(["cat", setting]).stdout == "77\n"


@pytest.mark.parametrize("command", ["verify", "demo"])
def test_command_that_needs_a_missing_package_names_it_in_the_error(
    namespace: Namespace, in_copy: tuple[str, ...], command: str
) -> None:
    result = namespace.run([*in_copy, *ONENTH, command], check=False)

    assert result.returncode == 2
    assert result.stderr.startswith("Error: this command needs agent.diagnostics, which is missing")


def test_nftables_mode_is_an_error_that_names_the_package(
    namespace: Namespace, in_copy: tuple[str, ...]
) -> None:
    result = namespace.run([*in_copy, *ONENTH, "init", "--proxy-mode=nftables"], check=False)

    assert result.returncode == 2
    assert "this command needs agent.nftables, which is missing" in result.stderr


def test_cleanup_hands_the_node_back_to_kube_proxy(
    host: Host, with_both_modes: tuple[str, ...]
) -> None:
    host.api.put(service_object("dns", "10.97.0.53", ports=[port(53, protocol="UDP")]))
    host.agent(backend=NFTABLES).start().stop()
    with contextlib.closing(KubeProxy(host.namespace, host.directory, host.api)) as kube_proxy:
        kube_proxy.start()
        add_flows(host.namespace, ("10.97.0.53", 53), ("10.64.0.22", 53), 1)

        result = host.namespace.run([*with_both_modes, *ONENTH, "cleanup", "--keep-kube-proxy"])

    assert "IPv4: removed 1 stale UDP flow, nftables table ip onenth," in result.stdout


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_a_service_is_balanced_and_measured_until_cleanup(
    backend: str, in_copy: tuple[str, ...], with_both_modes: tuple[str, ...]
) -> None:
    prefix = with_both_modes if backend == NFTABLES else in_copy
    with FailoverCluster(backend, "none", prefix=prefix) as cluster:
        endpoints = cluster.endpoints(2)
        service = cluster.service(endpoints)
        cluster_ip, _ = service.address()

        assert cluster.outcomes(service, 40).keys() == {endpoint.ip for endpoint in endpoints}
        assert cluster.agent.metric("onenth_services")
        assert cluster.agent.stop() == 0
        assert cluster_ip in cluster.nft("list ruleset")

        cluster.node.run([*prefix, *ONENTH, "cleanup"])

        assert cluster_ip not in cluster.nft("list ruleset")


def test_cleanup_deletes_the_failover_table(namespace: Namespace, in_copy: tuple[str, ...]) -> None:
    namespace.run(["nft", "add table ip onenth-failover"])

    namespace.run([*in_copy, *ONENTH, "cleanup"])

    assert namespace.run(["nft", "list tables"]).stdout.count("onenth-failover") == 0


@pytest.mark.parametrize("level", ["retry", "eject", "full"])
def test_enabling_failover_is_an_error_that_names_the_package(
    namespace: Namespace, in_copy: tuple[str, ...], tmp_path: Path, level: str
) -> None:
    flags = [f"--manifests={tmp_path}", "--node-name=node-1", "--conntrack-max-per-core=0"]

    result = namespace.run([*in_copy, *ONENTH, "run", *flags, f"--failover={level}"], check=False)

    assert result.returncode == 2
    assert "the package agent.failover is missing" in result.stderr
