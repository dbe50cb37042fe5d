"""Test how the agent sets sysctls from an unprivileged container."""

import re
from pathlib import Path

import pytest

from agent.linux.sysctl import ROUTE_LOCALNET, read_int
from tests.support.netns.forked import run_onenth
from tests.support.netns.pod_sandbox import pod_prefix
from tests.support.netns.running import (
    LOCALHOST_NODE_PORTS,
    NFTABLES,
    Host,
    RunningAgent,
    nftables_objects,
)
from tests.support.netns.shim import Shim
from tests.support.wait import until

ESTABLISHED = "net/netfilter/nf_conntrack_tcp_timeout_established"
LOCALHOST = (LOCALHOST_NODE_PORTS, "--nodeport-addresses=primary,localhost")


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
def test_sysctls_and_the_loopback_guard_are_written_before_the_first_sync(
    host: Host, tmp_path: Path, backend: str
) -> None:
    host.api.stall()
    agent = host.agent(*LOCALHOST, backend=backend, prefix=pod_prefix(tmp_path)).launch()
    agent.wait_logged("kernel setting changed", name=ESTABLISHED)

    values = [host.namespace.call(read_int, name) for name in (ROUTE_LOCALNET, ESTABLISHED)]
    assert values == [1, 86400]
    if backend == NFTABLES:
        guard = str(nftables_objects(host.namespace, "onenth-loopback", "IPv4"))
    else:
        guard = agent.rules("KUBE-FIREWALL", "filter")
    assert "127.0.0.0/8" in guard


def test_route_localnet_stays_off_without_its_guard(host: Host, tmp_path: Path) -> None:
    shim = Shim(tmp_path)
    shim.refuse("block incoming localnet")
    agent = host.agent(*LOCALHOST, prefix=[*shim.prefix, *pod_prefix(tmp_path)]).launch()
    agent.wait_logged("kernel setting changed", name=ESTABLISHED)

    assert host.namespace.call(read_int, ROUTE_LOCALNET) == 0


def refused_agent(host: Host, directory: Path, *flags: str, backend: str = "nft") -> RunningAgent:
    """Start an agent that can't write sysctls, and run the command that it suggests."""
    prefix = pod_prefix(directory, mounts_sysctls=False)
    flags = (*LOCALHOST, "--iptables-sync-period=1s", *flags)
    agent = host.agent(*flags, prefix=prefix, backend=backend).start()
    line = agent.wait_logged("kernel setting or missing route affects connections")
    assert host.namespace.call(read_int, ROUTE_LOCALNET) == 0

    (arguments,) = re.findall(r"'onenth (init.*?)'", line["problem"])
    run_onenth(host.namespace, *arguments.split(), "--strict", check=True)
    return agent


def test_a_refused_write_is_a_condition_that_the_quoted_command_ends(host, tmp_path) -> None:
    """The running agent then serves node ports on 127.0.0.1 too, without a restart."""
    agent = refused_agent(host, tmp_path)

    agent.wait_rules("-d 127.0.0.", chain="KUBE-SERVICES")
    until(lambda: "not in effect" not in run_onenth(host.namespace, "verify").stdout)


def test_the_quoted_command_applies_the_agents_own_settings(host, tmp_path) -> None:
    names = ROUTE_LOCALNET, ESTABLISHED, "net/netfilter/nf_conntrack_udp_timeout"
    before = host.namespace.call(read_int, ESTABLISHED)
    flags = "--conntrack-tcp-timeout-established=0", "--conntrack-udp-timeout=45s"

    refused_agent(host, tmp_path, *flags, backend=NFTABLES)

    assert [host.namespace.call(read_int, name) for name in names] == [1, before, 45]
    assert nftables_objects(host.namespace, "onenth-loopback", "IPv4")
