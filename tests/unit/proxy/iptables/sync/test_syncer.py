"""Tests for ``IptablesSyncer`` against a fake kernel: what it writes, and how it recovers."""

import itertools
import math
from fractions import Fraction
from typing import Any
from unittest import mock

import pytest

from agent.addresses import Family
from agent.errors import CpuTimeoutError, ReadError, RestoreError, RestoreErrorKind
from agent.proxy.iptables.rules.base_chains import JUMPS
from agent.proxy.iptables.rules.ruleset import Layout
from agent.proxy.state.model import NodeConfig
from tests.support.decoded import NODE, endpoint_slice, key, service
from tests.support.fakes.iptables_node import SEP, SVC, IptablesNode
from tests.support.fakes.walk import UNTRANSLATED, Packet, outcome_probabilities

#: The chain of shop/web's endpoint 10.0.0.2.
SEP2 = "KUBE-SEP-MPXWHJSGYP7ZOTSA"
COMMENT = "-m comment --comment"


@pytest.fixture
def node() -> IptablesNode:
    """Return a node that has synced the Service ``shop/web``, whose only endpoint is 10.0.0.1."""
    node = IptablesNode()
    node.put("web", 1, "10.0.0.1")
    node.sync()
    return node


# Writes ---------------------------------------------------------------------------------------


def test_a_first_sync_writes_everything() -> None:
    """One transaction per table creates all chains, plus the jumps from the built-in chains."""
    node = IptablesNode()
    node.put("web", 1, "10.0.0.1")
    outcome = node.sync()
    nat, filters = node.kernel.texts("nat"), node.kernel.texts("filter")

    assert (outcome.full, outcome.services, outcome.transactions) == (True, 1, 3)
    assert {SVC, SEP, "KUBE-SERVICES", "KUBE-MARK-MASQ", "KUBE-PROXY-CANARY"} <= nat.keys()
    assert {"KUBE-FORWARD", "KUBE-PROXY-FIREWALL", "KUBE-PROXY-CANARY"} <= filters.keys()
    assert "KUBE-PROXY-CANARY" in node.kernel.texts("mangle")
    jumps = [r for chain in ("INPUT", "FORWARD", "OUTPUT") for r in filters[chain]]
    jumps += [r for chain in ("PREROUTING", "OUTPUT", "POSTROUTING") for r in nat[chain]]
    assert len(jumps) == len(JUMPS) == 12


def test_sync_without_changes_runs_no_restore(node: IptablesNode) -> None:
    outcome = node.sync()

    assert (outcome.full, outcome.services, outcome.transactions) == (False, 0, 0)


def test_changed_endpoint_rewrites_only_its_service(node: IptablesNode) -> None:
    """The sync adds the new endpoint's chain, points KUBE-SVC at it, and deletes the old one."""
    node.put("other", 2, "10.0.0.3")
    node.sync()
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    outcome = node.sync()

    assert [line for line in node.kernel.inputs[-1].splitlines() if "CANARY" not in line] == [
        "*nat",
        f":{SVC} - [0:0]",
        f":{SEP2} - [0:0]",
        f":{SEP} - [0:0]",
        f"-A {SEP2} {COMMENT} shop/web:http -s 10.0.0.2 -j KUBE-MARK-MASQ",
        f"-A {SEP2} {COMMENT} shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.0.0.2:8080",
        f'-A {SVC} {COMMENT} "shop/web:http -> 10.0.0.2:8080" -j {SEP2}',
        f"-X {SEP}",
        "COMMIT",
    ]
    assert (outcome.full, outcome.services, outcome.deleted) == (False, 1, 1)
    assert outcome.lines == {"nat": 4}
    assert node.matches_full_sync()


LOAD_BALANCER: dict[str, Any] = {"type": "LoadBalancer", "ingress": ["203.0.113.1"]}
RESTRICTED = LOAD_BALANCER | {"loadBalancerSourceRanges": ["198.51.100.0/24"]}
LOCAL = LOAD_BALANCER | {"externalTrafficPolicy": "Local"}
#: States that a Service can be in, as ``(spec, endpoint IPs)``. A spec of None means no Service.
STAGES: dict[str, tuple[dict[str, Any] | None, tuple[str, ...]]] = {
    "absent": (None, ()),
    "empty": (LOAD_BALANCER, ()),
    "open": (LOAD_BALANCER, ("10.0.0.1",)),
    "elsewhere": (LOAD_BALANCER, ("10.0.0.2",)),
    "restricted": (RESTRICTED, ("10.0.0.1",)),
    "restricted, empty": (RESTRICTED, ()),
    "local, none here": (LOCAL, ("10.0.0.1",)),
    "local, empty": (LOCAL, ()),
}
PACKETS = [
    Packet(ip, 80, source=source)
    for ip in ("10.96.0.1", "203.0.113.1")
    for source in ("198.51.100.9", "192.0.2.99")
]


@pytest.mark.parametrize("full", [False, True])
@pytest.mark.parametrize("then", STAGES)
@pytest.mark.parametrize("first", STAGES)
def test_packets_get_the_old_or_the_new_behavior_after_every_commit(
    first: str, then: str, *, full: bool
) -> None:
    """A sync commits one table at a time, so packets can arrive while it is only partly applied.

    This covers every transition between two ``STAGES`` of a Service. A packet that the sync leaves
    without an endpoint may briefly be dropped or pass untranslated, as may one that had no rules.
    """
    node = IptablesNode()
    seen: list[list[dict[str, Fraction]]] = []

    def record_outcomes(_table: str = "") -> None:
        seen.append([outcome_probabilities(node.kernel, packet) for packet in PACKETS])

    node.kernel.on_commit = record_outcomes
    for stage in (first, then):
        spec, ips = STAGES[stage]
        if spec is None:
            node.store.delete_service(key())
        else:
            node.store.put_service(service(**spec))
        node.store.put_slice(endpoint_slice(*ips))
        seen.clear()
        record_outcomes()
        node.sync(full=full)

        for instant in seen:
            for was, now, will in zip(seen[0], instant, seen[-1], strict=True):
                is_served = any(outcome.startswith("to ") for outcome in will)
                is_unserved = now in ({UNTRANSLATED: 1}, {"dropped": 1})
                is_changing = not is_served or was == {UNTRANSLATED: 1}
                assert now in (was, will) or (is_unserved and is_changing), (was, now, will)


def test_localnet_guard_is_written_only_with_localhost_node_ports() -> None:
    """The guard is the KUBE-FIREWALL rule that keeps other hosts from reaching 127.0.0.0/8."""
    node = IptablesNode(config=NodeConfig(Family.V4, NODE, localhost_node_ports=True))
    node.sync()
    filters = node.kernel.texts("filter")

    assert len(filters["KUBE-FIREWALL"]) == 1
    assert filters["INPUT"].count("-j KUBE-FIREWALL") == 1
    assert filters["OUTPUT"].count("-j KUBE-FIREWALL") == 1
    other = IptablesNode()
    other.sync()
    assert "KUBE-FIREWALL" not in other.kernel.texts("filter")


def test_localnet_guard_stays_when_localhost_node_ports_are_disabled() -> None:
    """Disabling localhost node ports doesn't turn the ``route_localnet`` sysctl back off.

    The KUBE-FIREWALL rule that keeps other hosts from reaching 127.0.0.0/8 must therefore stay. The
    syncer no longer manages that chain, though, so the audit ignores it.
    """
    node = IptablesNode(config=NodeConfig(Family.V4, NODE, localhost_node_ports=True))
    node.sync()
    guarded = node.kernel.texts("filter")
    node.syncer.set_node(node.store, NodeConfig(Family.V4, NODE))
    node.sync()

    for chain in ("KUBE-FIREWALL", "INPUT", "OUTPUT"):
        assert node.kernel.texts("filter")[chain] == guarded[chain]
    node.kernel.tamper("filter", "-F KUBE-FIREWALL")
    assert node.audit() == []


def test_a_flushed_filter_table_is_restored_before_the_nat_table(node: IptablesNode) -> None:
    """The localnet guard and KUBE-FORWARD must not wait for thousands of Services."""
    node.kernel.flush("nat")
    node.kernel.flush("filter")

    assert list(node.sync(full=True).lines) == ["filter", "nat", "mangle"]


def test_new_node_config_causes_a_full_sync(node: IptablesNode) -> None:
    config = NodeConfig(Family.V4, NODE, masquerade_all=True, masquerade_bit=15)
    node.syncer.set_node(node.store, config)
    outcome = node.sync()

    assert outcome.full
    assert outcome.services == 1
    assert node.sync().services == 0
    assert node.kernel.texts("nat")["KUBE-MARK-MASQ"] == ["-j MARK --set-xmark 0x8000/0x8000"]
    assert node.kernel.texts("nat")[SVC][0].endswith("-j KUBE-MARK-MASQ")
    assert node.matches_full_sync()


# Failures -------------------------------------------------------------------------------------


def test_one_failed_dry_run_quarantines_no_service_on_legacy(node: IptablesNode) -> None:
    """The write and then the Service's first dry run collide with another writer."""
    node.kernel.is_legacy = True
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    attempts = itertools.count()
    node.kernel.fail_if(
        lambda text: "10.0.0.2:" in text and next(attempts) < 2, RestoreErrorKind.INPUT
    )

    with pytest.raises(RestoreError):
        node.sync()

    assert node.sync().quarantined == {}


def test_a_read_that_times_out_after_a_write_blames_no_service(node: IptablesNode) -> None:
    """A rejected write is followed by a read, to see whether another program has flushed nat."""
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    node.kernel.fail_next(1, RestoreErrorKind.INPUT)
    timeout = mock.patch.object(node.kernel, "read_chains", side_effect=CpuTimeoutError("killed"))

    with timeout, pytest.raises(CpuTimeoutError):
        node.sync()

    assert node.sync().quarantined == {}


@pytest.mark.parametrize(
    "refusal",
    [
        RestoreErrorKind.BUSY,
        RestoreErrorKind.LOCKED,
        RestoreErrorKind.BROKEN,
        RestoreErrorKind.INPUT,
    ],
)
def test_sync_after_a_failure_is_full_and_includes_the_change(
    node: IptablesNode, refusal: RestoreErrorKind
) -> None:
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    before = node.kernel.texts("nat")
    node.kernel.fail_next(1, refusal)
    with pytest.raises(RestoreError):
        node.sync()
    assert node.kernel.texts("nat") == before
    outcome = node.sync()

    assert (outcome.full, outcome.services) == (True, 1)
    assert outcome.quarantined == {}
    assert node.matches_full_sync()


def test_sync_recovers_from_a_failure_between_two_tables(node: IptablesNode) -> None:
    node.store.put_slice(endpoint_slice())
    node.kernel.fail_if(lambda text: text.startswith("*filter"), RestoreErrorKind.BROKEN)
    with pytest.raises(RestoreError):
        node.sync()
    assert SVC not in node.kernel.texts("nat")
    node.kernel.heal()
    node.sync()
    assert node.matches_full_sync()


def test_endpoint_changes_during_failed_syncs_are_not_lost(node: IptablesNode) -> None:
    """The only endpoint is removed, and then another is added. Each time, the sync fails."""
    for ips in ((), ("10.0.0.2",)):
        node.store.put_slice(endpoint_slice(*ips))
        node.kernel.fail_next(1)
        with pytest.raises(RestoreError):
            node.sync()
    node.sync()

    assert node.matches_full_sync()
    assert SEP2 in node.kernel.texts("nat")
    assert SEP not in node.kernel.texts("nat")


@pytest.mark.parametrize("batch", [math.inf, 1])
def test_externally_deleted_chains_cause_a_full_sync_and_no_quarantine(
    batch: float,
) -> None:
    node = IptablesNode(3, batch=batch)
    node.sync()
    node.kernel.wipe("nat")
    node.put("s4", 4, "10.0.0.4")
    with pytest.raises(RestoreError):
        node.sync()
    outcome = node.sync()

    assert outcome.full
    assert outcome.quarantined == {}
    assert node.syncer.quarantine.entries == {}
    assert node.matches_full_sync()


def test_failed_read_fails_the_sync_before_any_write() -> None:
    node = IptablesNode()
    node.put("web", 1, "10.0.0.1")
    node.kernel.fail_reads(1)
    with pytest.raises(ReadError):
        node.sync()
    assert node.kernel.inputs == []
    node.sync()
    assert node.matches_full_sync()


# Rules that the kernel rejects ----------------------------------------------------------------

#: Patterns that each match a rule of the Service ``s2``: in its endpoint's chain, in the nat
#: table's KUBE-SERVICES, and in the filter table's KUBE-SERVICES.
REJECTED = {
    "its own chain": r"-s 10\.0\.0\.2 -j",
    "its dispatch rule": r"-d 10\.96\.0\.2 --dport 80 -j (KUBE-SVC|RETURN)",
    "its REJECT rule": r"-d 10\.96\.0\.2 --dport 80 -j REJECT",
}


@pytest.mark.parametrize("where", REJECTED)
@pytest.mark.parametrize("layout", ["flat", "tree"])
@pytest.mark.parametrize("batch", [math.inf, 1, 1000])
def test_rejected_service_does_not_affect_other_services(
    where: str, layout: Layout, batch: float
) -> None:
    node = IptablesNode(40, batch=batch, layout=layout)
    if where == "its REJECT rule":
        node.store.put_slice(endpoint_slice(service="s2"))
    node.kernel.refuse(REJECTED[where])
    outcome = node.sync()

    assert outcome.quarantined.keys() == {key("s2")}
    assert "injected" in outcome.quarantined[key("s2")].reason
    assert node.matches_full_sync()


def test_others_sync_if_even_the_rules_that_close_a_service_are_rejected() -> None:
    node = IptablesNode(9)
    node.put("s2", 2, "10.0.0.2", **RESTRICTED)
    node.kernel.refuse("shop/s2:")

    assert "source ranges aren't enforced" in node.sync().quarantined[key("s2")].reason
    assert node.broken() == {2}


def test_the_source_range_rules_of_version_0_2_are_replaced() -> None:
    node = IptablesNode()
    node.put("web", 1, **RESTRICTED)
    node.sync()
    match = "-m tcp -p tcp -d 203.0.113.1 --dport 80"
    node.kernel.tamper("nat", f"-I KUBE-SERVICES {match} -j ACCEPT")
    node.kernel.tamper("filter", f"-I KUBE-PROXY-FIREWALL -s 198.51.100.0/24 {match} -j RETURN")
    node.restart()
    node.sync()

    assert node.matches_full_sync()


def test_one_sync_quarantines_several_rejected_services() -> None:
    node = IptablesNode(9, batch=1000)
    node.kernel.refuse(r"-s 10\.0\.0\.[258] -j")

    assert node.sync().quarantined.keys() == {key("s2"), key("s5"), key("s8")}
    assert node.matches_full_sync()


def test_a_new_rejected_service_causes_no_full_sync() -> None:
    node = IptablesNode(3)
    node.sync()
    node.kernel.refuse(r"-d 10\.96\.0\.4 ")
    node.put("s4", 4, "10.0.0.4")
    outcome = node.sync()

    assert (outcome.full, set(outcome.quarantined)) == (False, {key("s4")})
    assert node.matches_full_sync()


def test_no_service_is_quarantined_if_the_kernel_rejects_an_ordinary_one() -> None:
    """A broken image must not remove the rules that the previous agent has left."""
    node = IptablesNode(3)
    node.sync()
    node.restart()
    node.kernel.refuse("-m tcp")
    with pytest.raises(RestoreError):
        node.sync()

    assert node.broken() == set()


def test_quarantined_service_is_retried_after_its_delay() -> None:
    """The delay is 30 seconds, and doubles after another rejection."""
    node = IptablesNode(2)
    node.kernel.refuse(r"-d 10\.96\.0\.2 ")
    node.sync()
    node.clock.now = 29
    assert node.sync().transactions == 0
    node.clock.now = 30
    outcome = node.sync()
    assert outcome.quarantined[key("s2")].rejections == 2
    assert outcome.quarantined[key("s2")].until == 90

    node.clock.now = 90
    node.kernel.heal()
    outcome = node.sync()
    assert outcome.quarantined == {}
    assert node.syncer.quarantine.entries == {}
    assert len(node.kernel.texts("nat")["KUBE-SERVICES"]) == 3
    assert node.matches_full_sync()


def test_quarantined_service_is_retried_when_it_changes() -> None:
    node = IptablesNode(2)
    node.kernel.refuse(r"-d 10\.96\.0\.2 ")
    node.sync()
    node.put("s2", 7)
    node.sync()

    assert node.syncer.quarantine.entries == {}
    assert node.matches_full_sync()


def test_deleted_service_leaves_the_quarantine() -> None:
    node = IptablesNode(2)
    node.kernel.refuse(r"-d 10\.96\.0\.2 ")
    node.sync()
    node.store.delete_service(key("s2"))
    node.sync()
    node.clock.now = 1000

    assert node.syncer.quarantine.next_due() == float("inf")
    assert node.sync().transactions == 0
    assert node.matches_full_sync()


def test_rejected_shared_rule_fails_the_sync_without_a_quarantine() -> None:
    node = IptablesNode(3)
    node.kernel.refuse("KUBE-POSTROUTING -j MARK")
    with pytest.raises(RestoreError):
        node.sync()
    assert node.syncer.quarantine.entries == {}
    node.kernel.heal()
    node.sync()
    assert node.matches_full_sync()


# Rules from earlier proxies and other programs ------------------------------------------------


def test_chains_of_a_previous_proxy_are_taken_over() -> None:
    """Chains left by kube-proxy or an earlier run are replaced or deleted. Unrelated ones stay."""
    node = IptablesNode()
    node.put("web", 1, "10.0.0.1")
    node.kernel.tamper(
        "nat",
        ":KUBE-SERVICES - [0:0]",
        f":{SVC} - [0:0]",
        ":KUBE-SEP-OLDOLDOLDOLDOLDO - [0:0]",
        ":FOREIGN - [0:0]",
        "-A OUTPUT -j FOREIGN",
        '-A OUTPUT -m comment --comment "kubernetes service portals" -j KUBE-SERVICES',
        f"-A KUBE-SERVICES -d 10.96.0.1 -j {SVC}",
        f"-A {SVC} -j KUBE-SEP-OLDOLDOLDOLDOLDO",
        "-A KUBE-SEP-OLDOLDOLDOLDOLDO -j RETURN",
    )
    outcome = node.sync()
    nat = node.kernel.texts("nat")

    assert outcome.deleted == 1
    assert "KUBE-SEP-OLDOLDOLDOLDOLDO" not in nat
    assert nat["OUTPUT"] == [
        "-j FOREIGN",
        '-m comment --comment "kubernetes service portals" -j KUBE-SERVICES',
    ]
    assert nat["FOREIGN"] == []


def test_a_chain_that_another_program_jumps_to_is_deleted_later(node: IptablesNode) -> None:
    """The first sync that tries fails. After that, the chain is no obstacle, and isn't drift."""
    node.kernel.tamper("nat", f"-A OUTPUT -j {SEP}")
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    assert node.sync(attempts=2).deletion_error is not None
    assert node.audit() == []

    node.clock.now = node.syncer.due_at()
    node.sync()
    node.kernel.tamper("nat", f"-D OUTPUT -j {SEP}")
    node.clock.now = node.syncer.due_at()

    assert (node.clock.now, node.sync().full, node.syncer.due_at()) == (90, False, math.inf)
    assert node.matches_full_sync()


def test_undeletable_chain_is_reused_when_its_endpoint_returns(node: IptablesNode) -> None:
    node.kernel.tamper("nat", f"-A OUTPUT -j {SEP}")
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    with pytest.raises(RestoreError):
        node.sync()
    node.sync()
    node.store.put_slice(endpoint_slice("10.0.0.1"))
    node.clock.now = node.syncer.due_at()
    outcome = node.sync()

    assert not outcome.full
    assert len(node.kernel.texts("nat")[SEP]) == 2
    node.kernel.tamper("nat", f"-D OUTPUT -j {SEP}")
    assert node.matches_full_sync()
