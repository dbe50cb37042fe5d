"""Test that an iptables sync keeps session affinity rules in step with endpoint readiness."""

from agent.addresses import Family
from agent.proxy.iptables.rules.ruleset import RuleSet
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint, endpoint_slice, service
from tests.support.fakes.kernel import FakeKernel


def test_affinity_drops_an_endpoint_that_is_not_ready() -> None:
    """Clients must not stay pinned to an endpoint that is no longer ready.

    A single sync removes its affinity rule from both load balancing chains: KUBE-SVC (all
    endpoints) and KUBE-SVL (local endpoints).
    """
    store, kernel = Store(NODE), FakeKernel()
    store.put_service(
        service(
            type="NodePort", externalTrafficPolicy="Local", sessionAffinity="ClientIP",
            ports=[{"name": "http", "port": 80, "nodePort": 30080}],
        )
    )  # fmt: skip
    syncer = IptablesSyncer(RuleSet(NodeConfig(Family.V4, NODE)), kernel, lambda: 0.0)

    def affinity_rules() -> list[list[str]]:
        chains = kernel.texts("nat").items()
        selectors = [rules for chain, rules in chains if chain.startswith(("KUBE-SVC", "KUBE-SVL"))]
        return [[rule for rule in rules if "--rcheck" in rule] for rules in selectors]

    ready = [endpoint(f"10.0.0.{n}", node=NODE) for n in (1, 2)]
    store.put_slice(endpoint_slice(*ready, endpoint("10.0.0.3", node=NODE)))
    syncer.sync(store)
    before = affinity_rules()
    store.put_slice(endpoint_slice(*ready, endpoint("10.0.0.3", node=NODE, ready=False)))
    syncer.sync(store)

    assert [len(rules) for rules in before] == [3, 3]
    assert [len(rules) for rules in affinity_rules()] == [2, 2]
    assert "10.0.0.3" in str(before)
    assert "10.0.0.3" not in str(affinity_rules())
