"""Test how the agent sets sysctls from an unprivileged container."""

import sys
from pathlib import Path

import pytest

from agent.linux.sysctl import ROUTE_LOCALNET, read_int
from tests.support.netns.pod_sandbox import pod_prefix
from tests.support.netns.running import LOCALHOST_NODE_PORTS, NFTABLES, Host, nftables_objects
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


def test_a_refused_write_is_a_condition_that_onenth_init_ends(host: Host, tmp_path: Path) -> None:
    """The running agent then serves node ports on 127.0.0.1 too, without a restart."""
    prefix = pod_prefix(tmp_path, mounts_sysctls=False)
    agent = host.agent(*LOCALHOST, "--iptables-sync-period=1s", prefix=prefix).start()
    line = agent.wait_logged("kernel setting or missing route affects connections")
    assert "'onenth init'" in line["problem"]
    assert "-d 127.0.0." not in agent.rules()

    flags = (*LOCALHOST, "--iptables-backend=nft", "--conntrack-max-per-core=0")
    host.namespace.run([sys.executable, "-m", "agent", "init", "--strict", *flags])

    agent.wait_rules("-d 127.0.0.", chain="KUBE-SERVICES")
    verify = [sys.executable, "-m", "agent", "verify"]
    until(lambda: "not in effect" not in host.namespace.run(verify, check=False).stdout)
