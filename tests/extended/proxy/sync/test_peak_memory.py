"""Test how much memory the agent needs for the largest Services that it accepts."""

import ipaddress
import tracemalloc
from collections.abc import Callable

import pytest

from agent.addresses import Family
from agent.failover.ejection.node_endpoints import NodeEndpoints
from agent.failover.table.elements import all_elements
from agent.nftables.rules.table_content import DesiredTable
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.state.algorithms import AlgorithmPolicy
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.model import Algorithm, NodeConfig
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, service
from tests.support.fakes.dumps import desired_tables

FIRST_POD_IP = ipaddress.IPv4Address("10.128.0.0")


def iptables_text(state: Store, node: NodeConfig) -> str:
    """Render the store's iptables rules as ``-A`` lines."""
    rules = RuleSet(node, "auto")
    rules.update(state, state)
    chains = [chain for table in desired_tables(rules).values() for chain in table.items()]
    return "\n".join(f"-A {chain} {rule}" for chain, texts in chains for rule in texts)


def nftables_text(state: Store, node: NodeConfig) -> str:
    """Render the nft script for a full sync of the store."""
    table = DesiredTable(node)
    table.update(state)
    return table.full_sync_commands()


@pytest.mark.parametrize(
    ("text", "affinity", "external", "algorithm"),
    [
        (iptables_text, "None", 1, Algorithm.RANDOM),
        (nftables_text, "ClientIP", 80_000, Algorithm.RANDOM),
        (nftables_text, "None", 1, Algorithm.SOURCE_HASH),
    ],
)
def test_the_costliest_services_need_less_than_200_mb(
    text: Callable[[Store, NodeConfig], str], affinity: str, external: int, algorithm: Algorithm
) -> None:
    """The Service has maximum-length names, 1,000 ports and 1,000 endpoints.

    Peak memory is measured while storing the Service, building the data used to fail over between
    its endpoints, and rendering its rules.
    """
    name = "n" * 63
    specs = [{"name": f"p{n:062}", "port": n + 1, "nodePort": 30_000 + n} for n in range(1000)]
    ips = [str(FIRST_POD_IP - n) for n in range(1, external + 1)]
    obj = service(
        name, namespace=name, ports=specs, type="LoadBalancer", externalTrafficPolicy="Local",
        sessionAffinity=affinity, externalIPs=ips, ingress=["203.0.113.1", "203.0.113.2"],
        loadBalancerSourceRanges=[f"192.0.2.{2 * n}/32" for n in range(100)],
    )  # fmt: skip
    local = [{"addresses": [str(FIRST_POD_IP + n)], "nodeName": NODE} for n in range(1000)]
    slice_ = endpoint_slice(*local, service=name, name="s", namespace=name, ports=specs)
    tracemalloc.start()
    try:
        state = Store(NODE, algorithms=AlgorithmPolicy(algorithm))
        state.put_service(obj)
        state.put_slice(slice_)
        destinations = Destinations()
        index = NodeEndpoints()
        index.update(Family.V4, destinations.update(state, NodeConfig(Family.V4, NODE)))
        all_elements(destinations)
        text(state, NodeConfig(Family.V4, NODE))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 200_000_000
