"""Generate dumps (``iptables-save`` output) for a sample cluster."""

from collections.abc import Sequence

from agent.addresses import Family
from agent.proxy.iptables.rules.chain_names import CANARY
from agent.proxy.iptables.rules.ruleset import Layout, RuleSet, iter_chains
from agent.proxy.iptables.sync.planner import render
from agent.proxy.state.algorithms import AlgorithmPolicy
from agent.proxy.state.model import COUNTER_INVALID, COUNTER_LOCALHOST, Algorithm
from agent.proxy.state.node import KernelFacts, NodeInfo, NodeSettings, node_config
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint, endpoint_slice, service
from tests.support.fakes.kernel import FakeKernel

TABLES = ("mangle", "nat", "filter")
#: The endpoint IPs of the sample Services, sorted as strings.
IPS = ("10.64.0.1", "10.64.0.2", "10.64.1.3")


def sample_store(
    *left_out: str, endpoints: Sequence[str] = IPS, algorithm: Algorithm = Algorithm.RANDOM
) -> Store:
    """Build the agent's view of a cluster with five sample Services in the namespace ``shop``.

    They are ``web`` (NodePort), ``api`` (LoadBalancer with ``externalTrafficPolicy: Local``),
    ``sticky`` (session affinity), ``empty`` (no endpoints) and ``dns`` (UDP).

    Args:
        left_out: The names of Services to omit.
        endpoints: The endpoint IPs of ``web``.
        algorithm: The load-balancing algorithm for all Services.
    """
    store = Store(NODE, algorithms=AlgorithmPolicy(algorithm))
    local = [endpoint(ip, node=NODE if ip.startswith("10.64.0.") else "node-b") for ip in IPS]
    http = {"name": "http", "port": 80}
    services = [
        service("web", "10.96.0.1", type="NodePort", ports=[{**http, "nodePort": 30080}]),
        service(
            "api",
            "10.96.0.2",
            type="LoadBalancer",
            ports=[{**http, "nodePort": 30081}],
            ingress=["198.51.100.2"],
            externalTrafficPolicy="Local",
            healthCheckNodePort=32000,
            loadBalancerSourceRanges=["192.0.2.0/24"],
            externalIPs=["203.0.113.2"],
        ),
        service("sticky", "10.96.0.3", ports=[http], sessionAffinity="ClientIP"),
        service("empty", "10.96.0.4", ports=[http]),
        service("dns", "10.96.0.5", ports=[{"name": "dns", "port": 53, "protocol": "UDP"}]),
    ]
    store.replace_services([obj for obj in services if obj.metadata.name not in left_out])
    store.replace_slices(
        [
            endpoint_slice(*endpoints),
            endpoint_slice(*local, service="api"),
            endpoint_slice(*IPS, service="sticky"),
            endpoint_slice(
                *IPS[:2],
                service="dns",
                ports=[{"name": "dns", "port": 5353, "protocol": "UDP"}],
            ),
        ]
    )
    return store


def rules_for(store: Store, *, layout: Layout = "flat", mode: str = "ClusterCIDR") -> RuleSet:
    """Generate the IPv4 iptables rules for a store. ``mode`` is the ``--detect-local-mode``."""
    settings = NodeSettings(
        NODE, ips=("192.0.2.10",), detect_mode=mode, cluster_cidrs=("10.64.0.0/16",), bridge="cbr0"
    )
    facts = KernelFacts(addresses=("192.0.2.10/24",))
    rules = RuleSet(node_config(Family.V4, settings, NodeInfo(), facts), layout)
    rules.update(store.changed_since(0), store)
    return rules


def saved(rules: RuleSet) -> str:
    """Load ``rules`` into a fake kernel, and return its ``iptables-save`` output."""
    kernel = FakeKernel(rules.node.family)
    kernel.counters |= {COUNTER_INVALID, COUNTER_LOCALHOST}
    kernel.restore(render(rules))
    return "".join(kernel.save(table) for table in TABLES)


def desired_tables(rules: RuleSet) -> dict[str, dict[str, list[str]]]:
    """Return the desired rules as ``{table: {chain: rules}}``, except for the canaries."""
    result: dict[str, dict[str, list[str]]] = {"filter": {}, "nat": {}}
    for table, name in rules.chains(()):
        if name != CANARY:
            result[table][name] = [text for _, text in rules.shared((table, name))]
    for ports in rules.services.values():
        result["nat"] |= {name: list(texts) for name, texts in iter_chains(ports)}
    return result
