"""Test the rule that drops packets which conntrack marks INVALID, and its counter."""

import socket

import pytest

from tests.support import objects
from tests.support.netns import raw
from tests.support.netns.running import NFTABLES, Host, RunningAgent
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import endpoint, endpoint_slice, service
from tests.support.wait import until

BE_LIBERAL_SYSCTL = "net/netfilter/nf_conntrack_tcp_be_liberal"


@pytest.mark.usefixtures("counters")
@pytest.mark.parametrize("family", [0, 1], ids=objects.FAMILIES)
def test_out_of_window_packets_are_dropped_and_counted(cluster: SmallCluster, family: int) -> None:
    """Conntrack marks out-of-window TCP segments INVALID. The connection must survive them."""
    name = "kubeproxy_iptables_ct_state_invalid_dropped_packets_total"
    ip = ("10.96.2.8", "fd00:96::2:8")[family]
    with cluster.putting(
        service("window", ip),
        endpoint_slice("window", endpoint(cluster.testbed.pods[0].ips[family])),
    ):
        before = cluster.agent.metric(name)

        def inject() -> bytes:
            with socket.create_connection((ip, 80), 3) as connection:
                raw.send_out_of_window(connection, 7)
                connection.sendall(b"who\n")
                return connection.recv(100)

        answer = cluster.testbed.client.call(inject)
        after = cluster.agent.metric(name)

    assert answer.startswith(b"pod-1 ")
    assert before is not None
    assert after == before + 7


def has_invalid_rule(agent: RunningAgent) -> list[bool]:
    """Return whether the rule for INVALID packets exists, as ``[IPv4, IPv6]``."""
    rule = "ct state invalid" if agent.backend == NFTABLES else "--ctstate INVALID"
    return [rule in str(agent.tables(family)) for family in objects.FAMILIES]


@pytest.mark.parametrize("backend", ["nft", NFTABLES])
@pytest.mark.parametrize("is_liberal", [False, True])
def test_the_rule_exists_only_while_tcp_be_liberal_is_off(
    host: Host, backend: str, *, is_liberal: bool
) -> None:
    """The agent reads the sysctl at startup, and follows later changes to it."""
    host.namespace.write_sysctl(BE_LIBERAL_SYSCTL, int(is_liberal))
    agent = host.agent("--iptables-sync-period", "300ms", backend=backend).start()

    assert has_invalid_rule(agent) == [not is_liberal] * 2
    assert agent.metric("onenth_conntrack_tcp_be_liberal") == int(is_liberal)
    assert len(agent.logged("node settings", drop_invalid=False)) == (2 if is_liberal else 0)

    host.namespace.write_sysctl(BE_LIBERAL_SYSCTL, int(not is_liberal))
    until(lambda: has_invalid_rule(agent) == [is_liberal] * 2, what=agent.recent_log)
