"""Tests for removing onenth's iptables rules while leaving foreign rules intact.

A *foreign* rule is one that belongs to another program, such as the kubelet or a firewall.
"""

from unittest import mock

import pytest

from agent.addresses import Family
from agent.proxy.iptables.kernel.leftovers import remove_replaced_rules
from agent.proxy.iptables.rules import dispatch
from agent.proxy.iptables.rules.chain_names import is_tree_chain
from agent.proxy.iptables.rules.ruleset import Layout, RuleSet
from agent.proxy.iptables.sync.removal import (
    cleanup_updates,
    exclude_forward_chain,
    foreign_jumps,
    is_proxy_chain,
)
from agent.proxy.iptables.sync.syncer import IptablesSyncer
from agent.proxy.iptables.syntax.save_parser import parse_save
from agent.proxy.state.model import NodeConfig
from agent.proxy.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, service
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.walk import UNTRANSLATED, Packet, outcome_probabilities

TABLES = ("mangle", "nat", "filter")
FOREIGN = (
    ":FOREIGN - [0:0]",
    ":KUBE-KUBELET-CANARY - [0:0]",
    ":KUBE-IPTABLES-HINT - [0:0]",
    "-A FOREIGN -p tcp -j RETURN",
    "-A OUTPUT -j FOREIGN",
    '-A OUTPUT -m comment --comment "kubernetes service portals" -j FOREIGN',
)


def saved_rules(kernel: FakeKernel) -> dict[str, dict[str, list[str]]]:
    """Return the kernel's ``iptables-save`` output as ``{table: {chain: [rule, ...]}}``."""
    texts = [parse_save(kernel.save(table)) for table in TABLES]
    return {table: dict(chains) for dump in texts for table, chains in dump.items()}


def clean(kernel: FakeKernel) -> None:
    iptables = mock.Mock(wraps=kernel, batch_characters=kernel.batch_characters, family=Family.V4)
    iptables.tool = mock.Mock()
    iptables.save_all = lambda: "".join(map(kernel.save, TABLES))
    remove_replaced_rules(iptables)


def kernels_with_and_without_proxy(
    layout: Layout = "flat", services: int = 3
) -> tuple[FakeKernel, FakeKernel]:
    """Return two fake kernels with the same foreign rules. Only the first has onenth's rules too.

    The first kernel has rules for ``2 * services`` Services, half of which have no endpoints. After
    cleanup, it should be identical to the second kernel.
    """
    kernel, before = FakeKernel(), FakeKernel()
    for target in (kernel, before):
        for table in TABLES:
            target.tamper(table, *FOREIGN)
    store = Store(NODE)
    for n in range(1, services + 1):
        store.put_service(service(f"s{n}", f"10.96.0.{n}", internalTrafficPolicy="Local"))
        store.put_service(service(f"t{n}", f"10.96.1.{n}"))
        store.put_slice(endpoint_slice(f"10.0.0.{n}", service=f"t{n}"))
    rules = RuleSet(NodeConfig(Family.V4, NODE), layout)
    IptablesSyncer(rules, kernel, lambda: 0.0).sync(store)
    return kernel, before


@pytest.mark.parametrize("layout", ["flat", "tree"])
def test_cleanup_removes_only_proxy_rules(layout: Layout) -> None:
    """Cleanup must also remove the subchains into which the tree layout splits KUBE-SERVICES.

    The test lowers the chain size limits so that a few Services are enough to cause a split.
    """
    with mock.patch.multiple(dispatch, MAX_CHAIN_RULES=1, MAX_INLINE_RULES=0):
        kernel, before = kernels_with_and_without_proxy(layout)
    assert any(map(is_tree_chain, kernel.rules("nat"))) == (layout == "tree")
    clean(kernel)

    assert saved_rules(kernel) == saved_rules(before)
    assert cleanup_updates(saved_rules(kernel)) == []


def test_cleanup_never_leaves_a_partial_service() -> None:
    """After every commit, a packet is either handled as before the cleanup or not DNATed at all."""
    kernel, _ = kernels_with_and_without_proxy()
    packet = Packet("10.96.1.1", 80)
    whole = outcome_probabilities(kernel, packet)
    seen = []
    kernel.on_commit = lambda _table: seen.append(outcome_probabilities(kernel, packet))
    clean(kernel)

    assert seen
    assert all(outcome in (whole, {UNTRANSLATED: 1}) for outcome in seen)
    assert seen[-1] == {UNTRANSLATED: 1}


def test_cleanup_in_batches_removes_everything() -> None:
    with mock.patch.multiple(dispatch, MAX_CHAIN_RULES=1, MAX_INLINE_RULES=0):
        kernel, before = kernels_with_and_without_proxy("tree", services=10)
    kernel.batch_characters = lambda: 200
    kernel.inputs.clear()
    clean(kernel)

    assert max(text.count(":KUBE-S") for text in kernel.inputs) <= 7
    assert saved_rules(kernel) == saved_rules(before)


def test_duplicate_jumps_are_all_removed() -> None:
    kernel, before = kernels_with_and_without_proxy()
    jump = '-m comment --comment "kubernetes service portals" -j KUBE-SERVICES'
    kernel.tamper("nat", f"-A PREROUTING {jump}", f"-A PREROUTING {jump}")
    clean(kernel)

    assert saved_rules(kernel) == saved_rules(before)


def test_chain_that_a_foreign_rule_jumps_to_is_only_flushed() -> None:
    """The kernel can't delete a chain while rules jump to it. ``foreign_jumps`` lists such rules.

    A comment that merely looks like a jump doesn't count. Once the foreign rules are gone, another
    cleanup deletes the chain.
    """
    kernel, before = kernels_with_and_without_proxy()
    svc = next(chain for chain in kernel.rules("nat") if chain.startswith("KUBE-SVC-"))
    foreign = [f"-A FOREIGN -p udp -j {svc}", "-A OUTPUT -p udp -j KUBE-SERVICES"]
    for target in (kernel, before):
        target.tamper("nat", f":{svc} - [0:0]", ":KUBE-SERVICES - [0:0]", *foreign)
    kernel.tamper("nat", '-I FOREIGN -m comment --comment "-j KUBE-SERVICES" -j RETURN')
    before.tamper("nat", '-I FOREIGN -m comment --comment "-j KUBE-SERVICES" -j RETURN')
    reported = foreign_jumps(saved_rules(kernel))
    clean(kernel)

    assert reported == {("nat", svc): [foreign[0]], ("nat", "KUBE-SERVICES"): [foreign[1]]}
    assert saved_rules(kernel) == saved_rules(before)
    kernel.tamper("nat", "-F FOREIGN", "-F OUTPUT")
    assert foreign_jumps(saved_rules(kernel)) == {}
    clean(kernel)
    assert not any(is_proxy_chain("nat", chain) for chain in kernel.rules("nat"))


def test_cleanup_keeps_rules_that_it_cannot_parse() -> None:
    kernel, _ = kernels_with_and_without_proxy()
    tables = saved_rules(kernel)
    tables["filter"]["OUTPUT"].append("-m conntrack [unsupported revision] -g KUBE-SERVICES")

    blocks = {update.table: update.text() for update in cleanup_updates(tables)}
    assert "unsupported" not in blocks["filter"]
    assert "-X KUBE-SERVICES" in blocks["nat"]
    assert "-X KUBE-SERVICES" not in blocks["filter"]
    assert foreign_jumps(tables).keys() == {("filter", "KUBE-SERVICES")}


@pytest.mark.parametrize(
    ("table", "chain", "ours"),
    [
        ("nat", "KUBE-SERVICES", True),
        ("filter", "KUBE-SERVICES", True),
        ("mangle", "KUBE-SERVICES", False),
        ("raw", "KUBE-SERVICES", False),
        ("nat", "KUBE-SVC-AAAAAAAAAAAAAAAA", True),
        ("filter", "KUBE-SVC-AAAAAAAAAAAAAAAA", False),
        ("nat", "KUBE-SEP-AAAAAAAAAAAAAAAA", True),
        ("filter", "KUBE-FIREWALL", False),
        ("mangle", "KUBE-PROXY-CANARY", True),
        ("raw", "KUBE-PROXY-CANARY", False),
        ("mangle", "KUBE-KUBELET-CANARY", False),
        ("mangle", "KUBE-IPTABLES-HINT", False),
        ("nat", "KUBE-PROXY-PROBE", True),
        ("nat", "CNI-KUBE-SVC-A", False),
        ("nat", "KUBE-FW-ADMIN", False),
        ("nat", "KUBE-SVC-TREE-OF-ADMIN", False),
        ("nat", "POSTROUTING", False),
    ],
)
def test_proxy_chains_are_recognized_by_table_and_name(
    table: str, chain: str, *, ours: bool
) -> None:
    assert is_proxy_chain(table, chain) is ours


@pytest.mark.parametrize(
    ("last", "is_needed"),
    [("-m comment --comment deny -j DROP", True), ("-j deny", True), ("-i eth1 -j deny", False)],
)
def test_kube_forward_is_kept_if_the_firewall_drops_by_default(
    last: str, *, is_needed: bool
) -> None:
    """If FORWARD ends in an unconditional DROP or REJECT, Service traffic needs KUBE-FORWARD.

    This holds even after a switch to nftables mode, whose rules can't override a drop in iptables.

    Cleanup only deletes what it finds in ``chains``. To keep KUBE-FORWARD and the jump to it in the
    kernel, ``exclude_forward_chain`` removes both from that dict.
    """
    chains = {
        "FORWARD": ["-j KUBE-FORWARD", last],
        "KUBE-FORWARD": ["-m conntrack --ctstate INVALID -j DROP"],
        "deny": ["-j REJECT --reject-with icmp-host-prohibited"],
    }

    assert exclude_forward_chain(chains, drops_by_policy=False) is is_needed
    assert ("KUBE-FORWARD" not in str(chains)) is is_needed
