"""Test that a full sync in iptables mode writes only what differs, and keeps its progress."""

import itertools

import pytest

from agent.errors import RestoreError, RestoreErrorKind
from tests.support.decoded import endpoint_slice
from tests.support.fakes.iptables_node import IptablesNode

COUNT = 40
CANARY = "KUBE-PROXY-CANARY"


@pytest.fixture(params=["flat", "tree"])
def node(request):
    """A node whose agent has just restarted, with the rules of 40 Services in place."""
    node = IptablesNode(COUNT, batch=1000, layout=request.param)
    node.sync()
    node.restart()
    node.kernel.reads.clear()
    return node


def chain_of(node, text):
    (name,) = (name for name, rules in node.tables()["nat"].items() if text in "".join(rules[-1:]))
    return name


def test_a_restart_writes_no_rule_if_all_are_right(node):
    assert sum(node.sync().lines.values()) == 0


def test_only_the_chain_that_differs_is_written(node):
    """The two rules of the endpoint's chain, and a write stamp that isn't counted."""
    node.kernel.tamper("nat", f"-I {chain_of(node, 'destination 10.0.0.7:')} -j RETURN")

    assert sum(node.sync().lines.values()) == 2
    assert node.matches_full_sync()


def test_changes_made_while_the_agent_was_down_are_written(node):
    node.store.put_slice(endpoint_slice("10.0.1.7", service="s7"))
    node.put("s8", 108)
    node.put("new", 109, "10.0.1.9")
    node.sync()

    assert node.matches_full_sync()


def test_chains_that_cannot_be_read_are_written(node):
    chain = chain_of(node, "destination 10.0.0.7:")
    node.kernel.tamper("nat", f"-F {chain}")
    node.kernel.unreadable = {("nat", chain)}
    node.sync()

    assert node.matches_full_sync()


def test_services_that_are_down_do_not_wait_for_a_read(node):
    node.kernel.flush("nat")
    node.sync()

    assert [name for _, name in node.kernel.reads if name.startswith("KUBE-SEP-")] == []


@pytest.mark.parametrize("canary", [[], [f"-F {CANARY}"]], ids=["stamped", "from kube-proxy"])
def test_a_flush_just_after_the_read_leads_to_another_full_sync(node, monkeypatch, canary):
    node.kernel.tamper("nat", *canary)
    read = node.kernel.read_chains

    def read_then_flush(table, names):
        chains = read(table, names)
        if table == "nat" and "KUBE-SERVICES" in names:
            monkeypatch.undo()
            node.kernel.flush("nat")
        return chains

    monkeypatch.setattr(node.kernel, "read_chains", read_then_flush)
    node.sync()
    node.syncer.request_repair(node.syncer.poll())
    node.sync()

    assert node.matches_full_sync()


@pytest.mark.parametrize("layout", ["flat", "tree"])
@pytest.mark.parametrize("can_read", [True, False])
def test_an_empty_node_gets_its_rules_although_every_eighth_write_fails(layout, can_read):
    node = IptablesNode(COUNT, batch=2000, layout=layout)
    writes = itertools.count(1)
    node.kernel.fail_if(lambda _text: next(writes) % 8 == 0, RestoreErrorKind.BROKEN)
    node.kernel.unreadable = set() if can_read else {("nat", "KUBE-MARK-MASQ")}
    node.sync(attempts=10)

    assert node.broken() == set()


def test_a_retry_writes_again_what_was_flushed_since_the_failure():
    node = IptablesNode(COUNT, batch=1000)
    node.kernel.fail_if(lambda text: "10.0.0.9:8080" in text, RestoreErrorKind.BROKEN)
    with pytest.raises(RestoreError):
        node.sync()
    node.kernel.heal()
    node.kernel.flush("nat")
    node.sync()

    assert node.matches_full_sync()


def test_a_retry_repairs_a_chain_that_was_emptied_since_the_failure():
    node = IptablesNode(COUNT, batch=1000)
    node.kernel.fail_if(lambda text: text.startswith("*mangle"), RestoreErrorKind.BROKEN)
    with pytest.raises(RestoreError):
        node.sync()
    node.kernel.tamper("nat", f"-F {chain_of(node, 'destination 10.0.0.7:')}")
    with pytest.raises(RestoreError):
        node.sync()

    assert node.broken() == set()


def test_a_service_whose_rules_are_right_is_not_quarantined_for_a_failed_dry_run():
    """KUBE-SERVICES has a rule of every Service, so they are all suspects if its write fails."""
    node = IptablesNode(COUNT)
    node.sync()
    node.put("new", 100, "10.0.1.1")
    node.kernel.fail_if(lambda text: "10.96.0.7 " in text, RestoreErrorKind.INPUT)
    with pytest.raises(RestoreError):
        node.sync()

    assert node.syncer.quarantine.entries == {}
