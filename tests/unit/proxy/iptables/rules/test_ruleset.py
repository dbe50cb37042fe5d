"""Test ``RuleSet``, which incrementally compiles Services into the desired iptables rules.

A *shared* chain is one that doesn't belong to a single Service. The shared chains that match a
packet to its Service, such as KUBE-SERVICES, have one of two *layouts*: a flat list, or a search
tree whose subchains are called *branches*.
"""

from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent.addresses import Family
from agent.proxy.cluster.objects import Service
from agent.proxy.iptables.rules import dispatch, ruleset
from agent.proxy.iptables.rules.chain_names import is_tree_chain
from agent.proxy.iptables.rules.ruleset import RuleSet, iter_chains
from agent.proxy.state.cursor import Cursor
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint, endpoint_slice, key, service
from tests.support.fakes.dumps import desired_tables
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.walk import Packet, outcome_probabilities

NODE_CONFIG = NodeConfig(Family.V4, NODE, ip="192.0.2.2")
SERVICES = ("nat", "KUBE-SERVICES")


class CompiledStore:
    """A store of Services and EndpointSlices, and a ``RuleSet`` compiled from it on demand."""

    def __init__(self, layout: Any = "flat") -> None:
        self.store = Store(NODE)
        self.rules = RuleSet(NODE_CONFIG, layout)
        self._cursor = Cursor()

    def put(self, *objects: Service, **slices: int) -> CompiledStore:
        """Store Services and EndpointSlices. For example, ``a=2`` gives ``a`` two endpoints."""
        for obj in objects:
            self.store.put_service(obj)
        for name, count in slices.items():
            ips = [f"10.0.{n // 250}.{n % 250 + 1}" for n in range(count)]
            self.store.put_slice(endpoint_slice(*ips, service=name))
        return self

    def update(self) -> set[str]:
        """Compile pending changes, and return the names of the Services whose rules changed."""
        self.rules.pending.clear()
        self.rules.update(self._cursor.take_changed(self.store), self.store)
        return {service_key.name for service_key in self.rules.pending}


def test_a_rule_in_a_shared_chain_is_attributed_to_its_service() -> None:
    compiled = CompiledStore().put(service("a"), service("b", "10.96.0.2"), a=1, b=1)
    compiled.update()
    lines = [f"-A KUBE-SERVICES {text}" for _, text in compiled.rules.shared(SERVICES)]

    # The last rule is the jump to KUBE-NODEPORTS.
    assert [compiled.rules.owner_of("nat", line) for line in lines] == [key("a"), key("b"), None]


def test_update_returns_only_services_whose_rules_may_differ() -> None:
    """Adding an endpoint that isn't ready changes no rules, so its Service isn't returned."""
    compiled = CompiledStore().put(service("a"), service("b", "10.96.0.2"), a=1)

    assert compiled.update() == {"a", "b"}
    compiled.store.put_slice(
        endpoint_slice("10.0.0.1", endpoint("10.0.0.9", ready=False), service="a")
    )
    assert compiled.update() == set()
    assert compiled.put(a=2).update() == {"a"}


def test_headless_service_has_no_rules() -> None:
    compiled = CompiledStore().put(service("a"), a=1)
    compiled.update()
    compiled.store.put_service(service("a", "None"))

    assert compiled.update() == {"a"}
    assert compiled.rules.services == {}
    assert compiled.rules.total_endpoints == 0
    assert [chain for chain in desired_tables(compiled.rules)["nat"] if "SVC" in chain] == []


def test_first_endpoint_replaces_the_reject_rule() -> None:
    compiled = CompiledStore().put(service("a"))
    compiled.update()
    assert compiled.rules.total_endpoints == 0
    assert len(compiled.rules.shared(("filter", "KUBE-SERVICES"))) == 1
    assert len(compiled.rules.shared(SERVICES)) == 1  # only the jump to KUBE-NODEPORTS

    compiled.put(a=1).update()
    assert compiled.rules.total_endpoints == 1
    assert compiled.rules.shared(("filter", "KUBE-SERVICES")) == []
    assert len(compiled.rules.shared(SERVICES)) == 2


def test_renamed_port_replaces_the_rules_of_the_old_ports() -> None:
    compiled = CompiledStore().put(
        service("a", ports=[{"name": "x", "port": 1}, {"name": "y", "port": 2}])
    )
    compiled.update()
    compiled.store.put_service(service("a", ports=[{"name": "z", "port": 2}]))
    compiled.update()

    assert [owner[1] for owner in compiled.rules.services[key("a")]] == ["z"]
    assert len(compiled.rules.shared(("filter", "KUBE-SERVICES"))) == 1


def test_initial_layout_is_flat_unless_a_tree_is_configured() -> None:
    assert [
        RuleSet(NODE_CONFIG, layout).dispatch.is_tree for layout in ("flat", "auto", "tree")
    ] == [
        False,
        False,
        True,
    ]
    assert not RuleSet(NODE_CONFIG).dispatch.is_tree
    assert RuleSet(NODE_CONFIG).comments is True


def test_quarantined_service_has_no_rules() -> None:
    """A Service is quarantined (left without rules) when the kernel rejects its rules.

    Its endpoints must still count toward ``total_endpoints``. That total decides whether rules have
    comments, so lowering it could change the rules of other Services.
    """
    compiled = CompiledStore().put(service("a"), a=3)
    compiled.update()
    compiled.rules.quarantined = {key("a")}
    record = compiled.store.get(key("a"))
    assert record is not None

    compiled.rules.pending.clear()
    compiled.rules.update([record], ())
    assert compiled.rules.pending == {key("a")}
    assert compiled.rules.services == {}
    assert compiled.rules.total_endpoints == 3


def test_comments_are_omitted_while_the_cluster_is_large() -> None:
    """A cluster is large if it has more than ``LARGE_CLUSTER_ENDPOINTS`` endpoints.

    Crossing that threshold in either direction recompiles all Services.
    """
    with mock.patch.object(ruleset, "LARGE_CLUSTER_ENDPOINTS", 3):
        compiled = CompiledStore().put(service("a"), service("b", "10.96.0.2"), a=1)
        results = [
            (compiled.put(b=count).update(), compiled.rules.comments) for count in (2, 3, 4, 2)
        ]

    assert results == [
        ({"a", "b"}, True),
        ({"a", "b"}, False),
        ({"b"}, False),
        ({"a", "b"}, True),
    ]


def test_cluster_is_large_above_a_thousand_endpoints() -> None:
    compiled = CompiledStore().put(service("a"))

    for count, comments in ((1000, True), (1001, False)):
        compiled.put(a=count).update()
        assert compiled.rules.comments is comments


def test_new_node_config_recompiles_all_services() -> None:
    """``recompile`` returns only the Services whose rules changed.

    Enabling ``masquerade_all`` doesn't affect Service ``b``, which has no endpoints.
    """
    compiled = CompiledStore().put(service("a"), service("b", "10.96.0.2"), a=1)
    compiled.update()
    new = NodeConfig(Family.V4, NODE, ip="192.0.2.2", masquerade_all=True)

    compiled.rules.pending.clear()
    compiled.rules.recompile(compiled.store, new)
    assert compiled.rules.pending == {key("a")}


def test_shared_chains_are_reported_only_when_their_rules_change() -> None:
    """The first update reports even empty chains as changed, because they must be created."""
    compiled = CompiledStore().put(service("a"), a=1)
    compiled.update()
    changed = compiled.rules.dispatch.take_changed()

    assert ("nat", "KUBE-SERVICES") in changed
    assert ("filter", "KUBE-EXTERNAL-SERVICES") in changed
    compiled.put(a=2).update()
    assert compiled.rules.dispatch.take_changed() == set()
    compiled.put(service("b", "10.96.0.2")).update()
    assert compiled.rules.dispatch.take_changed() == {("filter", "KUBE-SERVICES")}


def test_the_node_port_rule_stays_last() -> None:
    """In both layouts, the jump to KUBE-NODEPORTS follows all Service rules in KUBE-SERVICES."""
    for layout in ("flat", "tree"):
        compiled = CompiledStore(layout).put(
            *(service(f"s{n}", f"10.96.0.{n + 1}") for n in range(40))
        )
        compiled.put(**{f"s{n}": 1 for n in range(40)})
        compiled.update()
        owner, text = compiled.rules.shared(SERVICES)[-1]

        assert owner is None
        assert "NOTE: this must be the last rule in this chain" in text


def test_rule_and_chain_counts_match_the_tables() -> None:
    for layout in ("flat", "tree"):
        compiled = CompiledStore(layout).put(
            service("a", type="NodePort", ports=[{"name": "http", "port": 80, "nodePort": 30000}]),
            service("b", "10.96.0.2", internalTrafficPolicy="Local"),
            service("c", "10.96.0.3"),
            a=2,
            b=1,
        )
        compiled.update()
        tables = desired_tables(compiled.rules)

        assert compiled.rules.counts() == {
            table: sum(map(len, chains.values())) for table, chains in tables.items()
        }
        assert (compiled.rules.no_local_internal, compiled.rules.no_local_external) == (1, 0)
        own = [
            chain
            for ports in compiled.rules.services.values()
            for chain in dict(iter_chains(ports))
        ]
        assert compiled.rules.own_count == len(own) == 4
        compiled.store.replace_services([])
        compiled.update()
        assert (compiled.rules.no_local_internal, compiled.rules.no_local_external) == (0, 0)
        assert compiled.rules.own_count == 0
        assert compiled.rules.counts() == {
            table: sum(map(len, chains.values()))
            for table, chains in desired_tables(compiled.rules).items()
        }


def test_local_policies_without_local_endpoints_are_counted() -> None:
    local: dict[str, Any] = {"type": "NodePort", "externalTrafficPolicy": "Local"}
    compiled = CompiledStore().put(
        service("a", **local),
        service("b", "10.96.0.2", **local),
        service("c", "10.96.0.3", **local, internalTrafficPolicy="Local"),
        a=1, b=1, c=1,
    )  # fmt: skip
    compiled.update()
    assert (compiled.rules.no_local_internal, compiled.rules.no_local_external) == (1, 3)
    compiled.store.put_service(service("b", "10.96.0.2"))
    compiled.update()
    assert (compiled.rules.no_local_internal, compiled.rules.no_local_external) == (1, 2)


def test_auto_layout_switches_between_flat_and_tree_with_hysteresis() -> None:
    """The layout becomes a tree above 200 Service ports, and flat again at 150 or fewer."""
    compiled = CompiledStore("auto")

    def with_ports(count: int) -> bool:
        ports = [{"name": f"p{n}", "port": n + 1} for n in range(count)]
        compiled.put(service("a", ports=ports)).update()
        return compiled.rules.dispatch.is_tree

    assert [with_ports(count) for count in (200, 201, 151, 150, 151)] == [
        False,
        True,
        True,
        False,
        False,
    ]
    assert not compiled.rules.dispatch.is_tree


def test_auto_layout_is_a_tree_if_few_service_ports_have_many_addresses() -> None:
    """Polls and audits read a root chain in one piece, so a long one would hold up all syncs."""
    compiled = CompiledStore("auto")
    for number in (1, 2):
        ips = [f"198.{number}.{n // 250}.{n % 250 + 1}" for n in range(1500)]
        compiled.put(service(f"s{number}", f"10.96.0.{number}", externalIPs=ips))
    compiled.put(s1=1, s2=1).update()

    assert len(compiled.rules.shared(SERVICES)) < 100


def test_switching_back_to_the_flat_layout_removes_the_branches() -> None:
    """The removed branches must be reported as changed, so that the next sync deletes them."""
    compiled = CompiledStore("auto")
    compiled.put(
        service("a", ports=[{"name": f"p{n}", "port": n + 1} for n in range(300)])
    ).update()
    branches = {chain for chain in compiled.rules.dispatch.chains() if is_tree_chain(chain[1])}
    compiled.rules.dispatch.take_changed()
    compiled.put(service("a")).update()

    assert branches
    assert not branches & set(compiled.rules.dispatch.chains())
    assert compiled.rules.dispatch.take_changed() >= branches


LAST_TWO_OCTETS = st.tuples(st.integers(0, 3), st.integers(1, 40))
PORTS = st.sampled_from([53, 80, 443, 8000, 8080])
#: For each Service: (last two octets of the cluster IP, ports, endpoint is ready, has external IP).
SERVICE_SPECS = st.lists(
    st.tuples(
        LAST_TWO_OCTETS, st.sets(PORTS, min_size=1, max_size=4), st.booleans(), st.booleans()
    ),
    max_size=12,
    unique_by=lambda spec: spec[0],
)


def load_rules(kernel: FakeKernel, rules: RuleSet) -> FakeKernel:
    """Load ``rules`` into ``kernel``, add jumps from the built-in chains, and return ``kernel``."""
    tables = desired_tables(rules)
    for table, chains in tables.items():
        lines = [f":{chain} - [0:0]" for chain in chains]
        lines += [f"-A {chain} {text}" for chain, texts in chains.items() for text in texts]
        kernel.tamper(table, *lines)
    kernel.tamper("nat", "-A PREROUTING -j KUBE-SERVICES")
    kernel.tamper("filter", "-A FORWARD -j KUBE-SERVICES", "-A INPUT -j KUBE-EXTERNAL-SERVICES")
    return kernel


@settings(max_examples=40)
@given(SERVICE_SPECS, st.integers(1, 3))
def test_tree_and_flat_layout_treat_packets_equally(specs: list[Any], limit: int) -> None:
    layouts = [CompiledStore("flat"), CompiledStore("tree")]
    packets = [Packet("192.0.2.2", 30000 + n) for n in range(12)]
    with mock.patch.multiple(dispatch, MAX_CHAIN_RULES=limit, MAX_INLINE_RULES=1):
        for index, ((third, last), numbers, ready, external) in enumerate(specs):
            ip = f"10.96.{third}.{last}"
            packets += [Packet(ip, port) for port in (53, 80, 443, 8000, 8080, 9999)]
            packets += [Packet(f"198.51.100.{last}", 80), Packet(f"10.96.{third}.{last + 1}", 80)]
            ports = [{"name": f"p{n}", "port": n} for n in numbers]
            ports[0]["nodePort"] = 30000 + index
            obj = service(
                f"s{index}",
                ip,
                type="NodePort",
                ports=ports,
                externalIPs=[f"198.51.100.{last}"] if external else [],
            )
            offered = [{"name": f"p{n}", "port": n + 1} for n in numbers]
            entries = endpoint_slice(
                endpoint("10.0.0.1", ready=ready), service=f"s{index}", ports=offered
            )
            for compiled in layouts:
                compiled.store.put_service(obj)
                compiled.store.put_slice(entries)
        for compiled in layouts:
            compiled.update()
        flat, tree = (load_rules(FakeKernel(), compiled.rules) for compiled in layouts)

    for packet in packets:
        assert outcome_probabilities(flat, packet) == outcome_probabilities(tree, packet), packet


def test_service_has_the_chains_of_all_its_ports() -> None:
    compiled = CompiledStore().put(
        service("a", ports=[{"name": "http", "port": 1}, {"name": "alt", "port": 2}])
    )
    compiled.store.put_slice(
        endpoint_slice(
            "10.0.0.1",
            service="a",
            ports=[{"name": "http", "port": 8080}, {"name": "alt", "port": 8081}],
        )
    )
    compiled.update()
    chains = dict(iter_chains(compiled.rules.services[key("a")]))

    assert sorted(chain[:9] for chain in chains) == ["KUBE-SEP-"] * 2 + ["KUBE-SVC-"] * 2


@pytest.mark.parametrize("layout", ["flat", "tree"])
def test_rules_do_not_depend_on_the_order_of_services(layout: Any) -> None:
    objects = [service(f"s{n}", f"10.96.0.{n + 1}") for n in range(45)]
    forward = CompiledStore(layout).put(*objects)
    backward = CompiledStore(layout).put(*reversed(objects))
    forward.update()
    backward.update()

    assert desired_tables(forward.rules) == desired_tables(backward.rules)
