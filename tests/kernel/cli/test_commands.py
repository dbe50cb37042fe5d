"""Test ``onenth verify``, ``explain`` and ``cleanup`` on the rules that an agent has written."""

import pytest

from tests.support.netns.forked import run_onenth
from tests.support.netns.other_programs import restore
from tests.support.netns.running import NFTABLES, Host
from tests.support.objects import endpoint, endpoint_slice, service

pytestmark = pytest.mark.parametrize("backend", ["nft", NFTABLES])

CLUSTER_IP = "10.96.0.1"
PODS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")


@pytest.fixture(autouse=True)
def _rules(host: Host, backend: str) -> None:
    """Have an agent program default/web, a Service with three endpoints, and then stop it."""
    host.namespace.run(["ip", "route", "add", "local", "10.0.0.0/8", "dev", "lo"])
    host.namespace.write_sysctl("net/ipv4/ip_forward", 1)
    host.api.put(service("web", CLUSTER_IP), endpoint_slice("web", *map(endpoint, PODS)))
    host.agent(backend=backend).start().stop()


def test_verify_has_the_agent_repair_deleted_balancing_rules(host: Host, backend: str) -> None:
    host.agent(backend=backend, module="tests.support.netns.unaware_agent").start()
    if backend == NFTABLES:
        host.namespace.run(["nft", "flush map ip onenth tcp-endpoints"])
    else:
        restore(host.namespace, backend, "nat", "-F KUBE-SVC-LOLE4ISW44XBNF3G")

    damaged = run_onenth(host.namespace, "verify")
    repaired = run_onenth(host.namespace, "verify")

    assert damaged.returncode == 1
    assert "default/web" in damaged.stdout
    assert repaired.returncode == 0, repaired.stdout


def test_explain_gives_each_endpoint_a_third_of_the_connections(host: Host) -> None:
    output = run_onenth(host.namespace, "explain", f"{CLUSTER_IP}:80", check=True).stdout

    assert [pod for pod in PODS if f"1/3  {pod}:8080" in output] == list(PODS)


def test_cleanup_removes_only_the_rules_of_onenth(host: Host) -> None:
    host.namespace.run(["nft", "add table ip other"])

    run_onenth(host.namespace, "cleanup", check=True)

    remaining = host.namespace.run(["nft", "list", "ruleset"]).stdout
    assert "table ip other" in remaining
    assert [name for name in ("onenth", "KUBE-SERVICES", CLUSTER_IP) if name in remaining] == []
