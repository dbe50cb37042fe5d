"""Tests that a batched full sync rewrites only the iptables chains that are wrong or missing.

A *full sync* reads the kernel's rules and compares every Service against them. It writes new chains
in batches, and then makes them reachable in a final transaction, the *switch*. A Service whose
rules the kernel rejects is *quarantined*: left without rules so that the others can be written.

The *tree layout* splits KUBE-SERVICES by destination prefix into subchains called *branches*.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING
from unittest import mock

import pytest

from agent.errors import RestoreError
from agent.modes.iptables.rules import chain_names, dispatch
from agent.modes.iptables.rules.ruleset import Layout, RuleSet
from agent.modes.iptables.sync.syncer import IptablesSyncer
from agent.state.model import Family, NodeConfig
from agent.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, key, service
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.walk import Packet, outcome_probabilities

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.sync.family_syncer import SyncResult

SERVICES = 7
TABLES = ("nat", "filter", "mangle")
#: The chains of the Service port shop/web:http and of its endpoint 10.0.0.1.
SVC, SEP = "KUBE-SVC-67NZLRHBNDSAWJRO", "KUBE-SEP-CABXVTEVWWXCT3SI"


class RestartableNode:
    """A fake kernel, a syncer that writes five chains per batch, and seven unsynced Services.

    The Services are ``s1`` to ``s6`` with one endpoint each, and ``web`` with two.
    """

    def __init__(self) -> None:
        self.store = Store(NODE)
        self.kernel = FakeKernel()
        for number in range(1, SERVICES):
            self.put(f"s{number}", number)
        self.put("web", 100, "10.0.0.1", "10.0.0.2")
        self.syncer = self.new_syncer()

    def put(self, name: str, number: int, *ips: str) -> None:
        """Store a Service at ``10.96.0.{number}``. Its endpoint defaults to ``10.0.1.{number}``."""
        self.store.put_service(service(name, f"10.96.0.{number}"))
        self.store.put_slice(endpoint_slice(*(ips or [f"10.0.1.{number}"]), service=name))

    def new_syncer(self, layout: Layout = "flat") -> IptablesSyncer:
        """Return a new syncer that knows nothing of earlier syncs, as after an agent restart."""
        rules = RuleSet(NodeConfig(Family.V4, NODE), layout)
        return IptablesSyncer(rules, self.kernel, lambda: 0.0, batch_characters=1500)

    def tables(self) -> dict[str, dict[str, list[str]]]:
        return {table: self.kernel.texts(table) for table in TABLES}

    def full_sync(self) -> tuple[SyncResult, str]:
        """Run a full sync, and return its result and all of its iptables-restore input."""
        before = len(self.kernel.inputs)
        outcome = self.syncer.sync(self.store, full=True)
        return outcome, "".join(self.kernel.inputs[before:])


@pytest.fixture(params=["the same process", "another process"])
def node(request: pytest.FixtureRequest) -> RestartableNode:
    """Return a node that has synced once, with or without an agent restart afterward."""
    node = RestartableNode()
    node.full_sync()
    if request.param == "another process":
        node.syncer = node.new_syncer()
    return node


def test_full_sync_does_not_rewrite_correct_chains(node: RestartableNode) -> None:
    before = node.tables()
    outcome, sent = node.full_sync()

    assert "KUBE-SVC-" not in sent
    assert "KUBE-SEP-" not in sent
    assert ":KUBE-SERVICES" not in sent.partition("*nat")[2].rpartition("*filter")[0]
    assert outcome.deleted == 0
    assert node.tables() == before


@pytest.mark.parametrize(
    ("damage", "written"),
    [
        (f":{SVC} - [0:0]", SVC),  # flushes the chain
        (f"-A {SVC} -j ACCEPT", SVC),
        (f"-D {SEP} -m comment --comment shop/web:http -s 10.0.0.1 -j KUBE-MARK-MASQ", SEP),
        ("-A KUBE-SERVICES -j RETURN", "KUBE-SERVICES"),
        (":KUBE-SERVICES - [0:0]", "KUBE-SERVICES"),
        (":KUBE-MARK-MASQ - [0:0]", "KUBE-MARK-MASQ"),
    ],
)
def test_full_sync_rewrites_only_the_drifted_chain(
    node: RestartableNode, damage: str, written: str
) -> None:
    before = node.tables()
    node.kernel.tamper("nat", damage)
    _, sent = node.full_sync()

    assert node.tables() == before
    assert f":{written} - [0:0]\n" in sent
    for chain in (SVC, SEP, "KUBE-SERVICES"):
        assert (f"-A {chain} " in sent) == (chain == written)


def test_full_sync_writes_changed_services(node: RestartableNode) -> None:
    """The rules end up the same as on a new node, even if the agent was down during the changes."""
    node.put("web", 100, "10.0.0.2", "10.0.0.3")
    node.put("s1", 1, "10.0.9.9")
    node.store.delete_service(next(r.key for r in node.store if r.key.name == "s2"))
    _, sent = node.full_sync()
    other = RestartableNode()
    other.store = node.store
    other.full_sync()

    assert node.tables() == other.tables()
    assert "10.0.1.3:" not in sent  # the endpoint of s3, which didn't change


@pytest.mark.parametrize("names", ["own", "commit"])
def test_quarantine_removes_the_rule_from_an_unchanged_dispatch_chain(
    node: RestartableNode, names: str
) -> None:
    """Quarantining a Service must update KUBE-SERVICES, even if the sync wasn't going to touch it.

    The test damages only the KUBE-SVC chain of ``web``, and makes the kernel reject the repair.
    ``web`` is then quarantined, so its jump must be removed from KUBE-SERVICES.

    ``names`` selects whether the error reports the rejected rule's line or the COMMIT line.
    """
    node.kernel.tamper("nat", f"-A {SVC} -j ACCEPT")
    node.kernel.refuse("shop/web:http -> ", names=names)
    outcome, _ = node.full_sync()

    assert [key.name for key in outcome.quarantined] == ["web"]
    assert outcome_probabilities(node.kernel, Packet("10.96.0.100", 80)) == {"untranslated": 1}
    assert outcome_probabilities(node.kernel, Packet("10.96.0.1", 80)) == {"to 10.0.1.1:8080": 1}
    assert SVC not in node.kernel.texts("nat")


# Tree layout ----------------------------------------------------------------------------------


@pytest.fixture
def tree_node() -> Iterator[RestartableNode]:
    """Yield an unsynced node with the tree layout, and size limits low enough to nest branches."""
    with mock.patch.multiple(dispatch, MAX_CHAIN_RULES=2, MAX_INLINE_RULES=1):
        node = RestartableNode()
        for number in (17, 18, 19, 33, 34, 35, 49, 50, 51):  # three Services in each of three /28s
            node.put(f"s{number}", number)
        for number in (1, 2, 3):  # a second /24, which pushes the /28 branches down a level
            node.store.put_service(service(f"far{number}", f"10.96.1.{number}"))
            node.store.put_slice(endpoint_slice(f"10.0.2.{number}", service=f"far{number}"))
        node.syncer = node.new_syncer("tree")
        yield node


def test_branches_are_written_in_batches_before_the_switch(tree_node: RestartableNode) -> None:
    """Each branch is written once, and is unreachable until the built-in chains get their jumps."""
    _, sent = tree_node.full_sync()
    branches = {
        chain for chain in tree_node.kernel.texts("nat") if chain.startswith(chain_names.TREE)
    }
    *parts, switch = tree_node.kernel.inputs

    assert len(branches) == 6
    assert sum(f":{chain_names.TREE}" in part for part in parts) > 1
    assert "-I PREROUTING" not in "".join(parts)
    assert f":{chain_names.TREE}" not in switch
    assert all(sent.count(f":{branch} ") == 1 for branch in branches)
    assert outcome_probabilities(tree_node.kernel, Packet("10.96.0.100", 80)) == {
        "to 10.0.0.1:8080": Fraction(1, 2),
        "to 10.0.0.2:8080": Fraction(1, 2),
    }


def test_full_sync_after_a_restart_does_not_rewrite_correct_branches(
    tree_node: RestartableNode,
) -> None:
    tree_node.full_sync()
    before = tree_node.tables()
    tree_node.syncer = tree_node.new_syncer("tree")
    _, sent = tree_node.full_sync()

    assert f":{chain_names.TREE}" not in sent
    assert tree_node.tables() == before


def test_rejected_rule_in_a_branch_quarantines_only_its_service(tree_node: RestartableNode) -> None:
    tree_node.kernel.refuse(r"-d 10\.96\.0\.2 --dport 80 -j KUBE-SVC")
    outcome, _ = tree_node.full_sync()

    assert outcome.quarantined.keys() == {key("s2")}
    for number in (1, 3, 4, 5, 6):
        actual = outcome_probabilities(tree_node.kernel, Packet(f"10.96.0.{number}", 80))
        assert actual == {f"to 10.0.1.{number}:8080": 1}


def test_branches_left_by_a_failed_sync_are_reused_or_deleted(tree_node: RestartableNode) -> None:
    """A sync writes the branches but fails in the switch, which leaves them unreachable.

    Several Services are then deleted, so the next sync needs only some of those branches.
    """
    tree_node.kernel.refuse("-j KUBE-POSTROUTING", names="none")  # only the switch adds this jump
    with pytest.raises(RestoreError):
        tree_node.full_sync()
    left = {chain for chain in tree_node.kernel.texts("nat") if chain.startswith(chain_names.TREE)}
    tree_node.kernel.heal()
    for number in range(2, SERVICES):
        tree_node.store.delete_service(key(f"s{number}"))
    tree_node.full_sync()
    remaining = {
        chain for chain in tree_node.kernel.texts("nat") if chain.startswith(chain_names.TREE)
    }

    assert left
    assert remaining < left
    assert outcome_probabilities(tree_node.kernel, Packet("10.96.0.1", 80)) == {
        "to 10.0.1.1:8080": 1
    }
    assert tree_node.syncer.planner.accepted.undeletable == set()
