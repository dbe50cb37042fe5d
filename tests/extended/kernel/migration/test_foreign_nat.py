"""Test that Service NAT takes precedence over iptables NAT rules that other programs append.

This must hold in both of onenth's proxy modes, iptables and nftables.
"""

from collections.abc import Iterator

import pytest

from tests.support.failover.endpoints import failures
from tests.support.failover.failover_cluster import FailoverCluster
from tests.support.netns.running import BACKENDS, NFTABLES, Host, iptables
from tests.support.objects import endpoint_slice, service


@pytest.fixture(
    name="node",
    scope="module",
    params=[("nft", "nft"), *((NFTABLES, backend) for backend in BACKENDS)],
    ids="-".join,
)
def _node(request: pytest.FixtureRequest) -> Iterator[tuple[FailoverCluster, str]]:
    """Yield a cluster with a running agent, and the iptables backend for the other program's rules.

    The tests add those rules after the agent has created its own chains.
    """
    mode, backend = request.param
    with FailoverCluster(mode, "retry") as cluster:
        yield cluster, backend


@pytest.mark.parametrize("path", ["pod cluster-ip", "host cluster-ip", "external node-port"])
def test_service_dnat_and_steering_take_precedence_over_foreign_dnat(
    node: tuple[FailoverCluster, str], path: str
) -> None:
    """Another program's DNAT rule for the Service's address must never match.

    The AWS VPC CNI relies on this: it appends a nat rule that marks connections, and that rule must
    not see Service addresses.

    One endpoint refuses connections in order to trigger *steering*, in which onenth DNATs the
    client's retransmitted SYN to another endpoint. The other program's rule must not match that
    SYN either.
    """
    cluster, backend = node
    host_port, refusing, accepting = cluster.endpoints(3)
    refusing.refuse()
    web = cluster.service([refusing, accepting])
    ip, port = web.address(path.split()[1])
    for chain in ("PREROUTING", "OUTPUT"):
        rule = f"-t nat -A {chain} -d {ip} -p tcp --dport {port} -j DNAT --to {host_port.ip}:8080"
        iptables(cluster.node, backend, *rule.split())

    assert cluster.outcomes(web, 20, path) == {accepting.ip: 20}


def test_masquerading_takes_precedence_over_foreign_snat(
    node: tuple[FailoverCluster, str],
) -> None:
    """Another program's SNAT rule must not match before onenth's masquerade rule.

    The test's rule sets the source to the endpoint's own IP, so any connection it matches fails.
    """
    cluster, backend = node
    (endpoint,) = cluster.endpoints(1)
    web = cluster.service([endpoint])
    rule = f"-t nat -A POSTROUTING -d {endpoint.ip} -j SNAT --to {endpoint.ip}"
    iptables(cluster.node, backend, *rule.split())

    assert failures(cluster.outcomes(web, 3, "external node-port").elements()) == 0


def test_a_host_port_without_a_service_works(node: tuple[FailoverCluster, str]) -> None:
    cluster, backend = node
    (host_port,) = cluster.endpoints(1)
    deleted = cluster.service([host_port])
    cluster.api.delete("Service", deleted.name)
    cluster.settle()
    _, port = deleted.address("node-port")
    rule = f"-t nat -A PREROUTING -p tcp --dport {port} -j DNAT --to {host_port.ip}:8080"
    iptables(cluster.node, backend, *rule.split())

    assert cluster.outcomes(deleted, 3, "external node-port") == {host_port.ip: 3}


def test_a_base_chain_with_another_priority_is_replaced(host: Host) -> None:
    """The kernel can't change an existing chain's priority, so the agent must recreate it."""
    chain = "chain nat-output { type nat hook output priority -100; }"
    host.namespace.run(["nft", f"table ip onenth {{ {chain}; }}"])
    host.api.put(service("web", "10.96.0.1"), endpoint_slice("web", "10.1.0.1"))

    agent = host.agent(backend=NFTABLES).start()

    assert "priority -102" in agent.rules("nat-output", "onenth").replace("dstnat - 2", "-102")
