"""Tests for ``IptablesSyncer`` against a fake kernel: what it writes and how it handles failures.

A *partial sync* writes only the Services that changed. A *full sync* reads the kernel's rules and
compares every Service against them. If the kernel rejects a Service's rules during a full sync, the
Service is *quarantined*: left without rules so that the others can be written. The *audit* checks
whether the kernel still has the rules that were last written.

Where a test makes the kernel reject a rule, ``names`` selects the line number that the error
reports: the rule's line (``own``), the table's COMMIT line (``commit``) or ``none``.
"""

from __future__ import annotations

import math
import re
import time
from typing import TYPE_CHECKING, Any

import pytest

from agent.errors import ReadError, RestoreError, RestoreErrorKind
from agent.modes.iptables.rules.base_chains import JUMPS
from agent.modes.iptables.rules.chain_names import PROBE_CHAIN
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync.syncer import IptablesSyncer
from agent.state.model import Family, NodeConfig
from agent.state.store import Store
from tests.support.decoded import NODE, endpoint_slice, key, service
from tests.support.fakes.kernel import FakeKernel
from tests.support.fakes.kernel_wrapper import KernelWrapper
from tests.support.fakes.walk import Packet, outcome_probabilities

if TYPE_CHECKING:
    from fractions import Fraction

    from agent.sync.family_syncer import SyncResult


#: The chains of the Service port shop/web:http and of its endpoints 10.0.0.1 and 10.0.0.2.
SVC, SEP = "KUBE-SVC-67NZLRHBNDSAWJRO", "KUBE-SEP-CABXVTEVWWXCT3SI"
SEP2 = "KUBE-SEP-MPXWHJSGYP7ZOTSA"
COMMENT = "-m comment --comment"
DISPATCH_RULE = (
    f'{COMMENT} "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j {SVC}'
)
REJECT_RULE = (
    f'{COMMENT} "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT'
)
NODE_PORTS_RULE = (
    f'{COMMENT} "kubernetes service nodeports; NOTE: this must be the last rule in this chain"'
    " -m addrtype --dst-type LOCAL ! -d 127.0.0.0/8 -j KUBE-NODEPORTS"
)


class IptablesNode:
    """A syncer with an empty object store, a fake kernel, and a clock set through ``now``."""

    def __init__(
        self, *, batch: float = math.inf, backend: str = "nft", node: NodeConfig | None = None
    ) -> None:
        self.now = 0.0
        self.store = Store(NODE)
        self.kernel = FakeKernel(backend=backend)
        rules = RuleSet(node or NodeConfig(Family.V4, NODE))
        self.syncer = IptablesSyncer(rules, self.kernel, lambda: self.now, batch_characters=batch)

    def put(self, name: str = "web", number: int = 1, *ips: str, **spec: Any) -> None:
        """Store a Service at ``10.96.0.{number}``, and replace its endpoints if given ``ips``."""
        self.store.put_service(service(name, f"10.96.0.{number}", **spec))
        if ips:
            self.store.put_slice(endpoint_slice(*ips, service=name))

    def put_services(self, count: int) -> None:
        """Store ``count`` Services. ``sN`` has cluster IP 10.96.0.N and endpoint 10.0.0.N."""
        for number in range(1, count + 1):
            self.put(f"s{number}", number, f"10.0.0.{number}")

    def sync(self, *, full: bool = False) -> SyncResult:
        return self.syncer.sync(self.store, full=full)

    def matches_full_sync(self) -> bool:
        """Return whether syncing the same state into an empty kernel produces the same rules."""
        other = IptablesNode(node=self.syncer.rules.node)
        other.store = self.store
        other.syncer.rules.quarantined = set(self.syncer.rules.quarantined)
        other.sync()
        tables = ("nat", "filter", "mangle")
        return all(self.kernel.texts(t) == other.kernel.texts(t) for t in tables)

    def last_input(self) -> list[str]:
        """Return the input lines of the most recent iptables-restore run."""
        return self.kernel.inputs[-1].splitlines()


@pytest.fixture
def node() -> IptablesNode:
    """Return a node that has synced the Service ``shop/web``, whose only endpoint is 10.0.0.1."""
    node = IptablesNode()
    node.put("web", 1, "10.0.0.1")
    node.sync()
    return node


# Writes ---------------------------------------------------------------------------------------


def test_a_first_sync_writes_everything() -> None:
    """One iptables-restore run creates all chains, plus the jumps from the built-in chains."""
    node = IptablesNode()
    node.put("web", 1, "10.0.0.1")
    outcome = node.sync()
    nat, filters = node.kernel.texts("nat"), node.kernel.texts("filter")

    assert (outcome.full, outcome.services, outcome.transactions) == (True, 1, 1)
    assert {SVC, SEP, "KUBE-SERVICES", "KUBE-MARK-MASQ", "KUBE-PROXY-CANARY"} <= nat.keys()
    assert {"KUBE-FORWARD", "KUBE-PROXY-FIREWALL", "KUBE-PROXY-CANARY"} <= filters.keys()
    assert "KUBE-PROXY-CANARY" in node.kernel.texts("mangle")
    jumps = [r for chain in ("INPUT", "FORWARD", "OUTPUT") for r in filters[chain]]
    jumps += [r for chain in ("PREROUTING", "OUTPUT", "POSTROUTING") for r in nat[chain]]
    assert len(jumps) == len(JUMPS) == 12


def test_sync_without_changes_runs_no_restore(node: IptablesNode) -> None:
    outcome = node.sync()

    assert (outcome.full, outcome.services, outcome.transactions) == (False, 0, 0)
    assert len(node.kernel.inputs) == 1


def test_changed_endpoint_rewrites_only_its_service(node: IptablesNode) -> None:
    """The sync adds the new endpoint's chain, points KUBE-SVC at it, and deletes the old one."""
    node.put_services(3)
    node.sync()
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    outcome = node.sync()

    assert node.last_input() == [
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


def test_reject_rule_is_added_before_the_last_endpoint_is_removed(node: IptablesNode) -> None:
    """Tables are committed one at a time, so filter must be written before nat.

    Otherwise, a packet that arrives in between would be neither DNATed nor rejected.
    """
    node.store.put_slice(endpoint_slice())
    node.sync()

    assert node.last_input() == [
        "*filter",
        ":KUBE-SERVICES - [0:0]",
        f"-A KUBE-SERVICES {REJECT_RULE}",
        "COMMIT",
        "*nat",
        f":{SVC} - [0:0]",
        ":KUBE-SERVICES - [0:0]",
        f":{SEP} - [0:0]",
        f"-A KUBE-SERVICES {NODE_PORTS_RULE}",
        f"-X {SEP}",
        f"-X {SVC}",
        "COMMIT",
    ]
    assert node.matches_full_sync()


def test_first_endpoint_is_added_before_the_reject_rule_is_removed() -> None:
    node = IptablesNode()
    node.put()
    node.sync()
    node.store.put_slice(endpoint_slice("10.0.0.1"))
    node.sync()
    text = node.last_input()

    assert [line for line in text if line.startswith("*")] == ["*nat", "*filter"]
    assert f"-A KUBE-SERVICES {DISPATCH_RULE}" in text
    assert text[text.index("*filter") :] == ["*filter", ":KUBE-SERVICES - [0:0]", "COMMIT"]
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


@pytest.mark.parametrize("backend", ["nft", "legacy"])
@pytest.mark.parametrize("full", [False, True])
@pytest.mark.parametrize("then", STAGES)
@pytest.mark.parametrize("first", STAGES)
def test_packets_get_the_old_or_the_new_behavior_after_every_commit(
    first: str, then: str, backend: str, *, full: bool
) -> None:
    """A sync commits one table at a time, so packets can arrive while it is only partly applied.

    This covers every transition between two ``STAGES`` of a Service.
    """
    node = IptablesNode(backend=backend)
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
                assert now in (was, will), (seen[0], instant, seen[-1])


def test_localnet_guard_is_written_only_with_localhost_node_ports() -> None:
    """The guard is the KUBE-FIREWALL rule that keeps other hosts from reaching 127.0.0.0/8."""
    node = IptablesNode(node=NodeConfig(Family.V4, NODE, localhost_node_ports=True))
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
    node = IptablesNode(node=NodeConfig(Family.V4, NODE, localhost_node_ports=True))
    node.sync()
    guarded = node.kernel.texts("filter")
    node.syncer.set_node(node.store, NodeConfig(Family.V4, NODE))
    node.sync()

    assert node.kernel.texts("filter") == guarded
    node.kernel.tamper("filter", "-F KUBE-FIREWALL")
    assert node.syncer.audit() == []


def test_missing_jump_is_restored_at_its_position(node: IptablesNode) -> None:
    """If one of onenth's jumps in FORWARD is missing, all are replaced atomically and in order.

    Other programs' rules keep their relative order, even one that also jumps to KUBE-FORWARD. The
    other built-in chains are not rewritten.
    """
    jump = '-m comment --comment "kubernetes forwarding rules" -j KUBE-FORWARD'
    foreign = ["-p udp -j ACCEPT", "-p tcp -j KUBE-FORWARD"]
    before = node.kernel.texts("filter")
    node.kernel.tamper("filter", f"-D FORWARD {jump}", f"-I FORWARD 2 {foreign[0]}")
    node.kernel.tamper("filter", f"-A FORWARD {foreign[1]}")
    node.kernel.inputs.clear()
    node.sync(full=True)
    after = node.kernel.texts("filter")

    (text,) = node.kernel.inputs
    assert jump in after["FORWARD"]
    assert after["FORWARD"] == [*before["FORWARD"], *foreign]
    assert after["INPUT"] == before["INPUT"]
    assert text.count("*filter") == 1
    assert "INPUT" not in text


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
    node.kernel.stop_after(1)
    with pytest.raises(RestoreError):
        node.sync()
    assert len(node.kernel.texts("filter")["KUBE-SERVICES"]) == 1
    assert SVC in node.kernel.texts("nat")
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
    node = IptablesNode(batch=batch)
    node.put_services(3)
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
    node.kernel.fail_reads(2)  # the dump, and then the listing of the chains
    with pytest.raises(ReadError):
        node.sync()
    assert node.kernel.inputs == []
    node.sync()
    assert node.matches_full_sync()


# Rules that the kernel rejects ----------------------------------------------------------------

#: Patterns that each match a rule of the Service ``s2``: in its endpoint's chain, in the nat
#: table's KUBE-SERVICES, and in the filter table's KUBE-SERVICES.
REJECTED = {
    "its own chain": r"-s 10\.0\.0\.2 -j KUBE-MARK-MASQ",
    "its dispatch rule": r"-d 10\.96\.0\.2 --dport 80 -j KUBE-SVC",
    "its REJECT rule": r"-d 10\.96\.0\.2 --dport 80 -j REJECT",
}


@pytest.mark.parametrize("names", ["own", "commit", "none"])
@pytest.mark.parametrize("where", REJECTED)
@pytest.mark.parametrize("batch", [math.inf, 1, 1000, 25_000])
def test_rejected_service_does_not_affect_other_services(
    where: str, names: str, batch: float
) -> None:
    """The rejected Service is quarantined, and all other Services are programmed.

    This holds for a rule in any chain, whether or not iptables-restore reports its line.
    """
    node = IptablesNode(batch=batch)
    node.put_services(5)
    if where == "its REJECT rule":
        node.store.put_slice(endpoint_slice(service="s2"))
    node.kernel.refuse(REJECTED[where], names=names)
    outcome = node.sync()

    assert outcome.quarantined.keys() == {key("s2")}
    entry = outcome.quarantined[key("s2")]
    assert "injected" in entry.reason
    assert re.search(REJECTED[where], entry.rule)
    assert entry.table == ("filter" if where == "its REJECT rule" else "nat")
    assert node.syncer.quarantine.entries.keys() == {key("s2")}
    assert PROBE_CHAIN not in node.kernel.texts("nat")
    assert PROBE_CHAIN not in node.kernel.texts("filter")
    assert node.matches_full_sync()


@pytest.mark.parametrize("names", ["own", "commit"])
def test_a_failed_partial_sync_reports_the_rejected_rule(node: IptablesNode, names: str) -> None:
    """The error always names the table.

    If iptables reports the rejected rule's line, the error also names the rule and its Service.
    """
    node.kernel.refuse(r"-d 10\.96\.0\.2 .* -j KUBE-SVC", names=names)
    node.put("other", 2, "10.0.0.2")
    with pytest.raises(RestoreError) as caught:
        node.sync()
    error = caught.value

    assert error.table == "nat"
    assert error.service == (key("other") if names == "own" else None)
    assert error.rule.startswith("-A KUBE-SERVICES ") == (names == "own")


def test_rejected_shared_rule_is_reported_without_a_service() -> None:
    """The error only points at COMMIT, so the syncer has to find the rejected rule by bisection.

    The rule is in KUBE-MARK-MASQ, which all Services share, so no Service is to blame.
    """
    node = IptablesNode()
    node.put_services(3)
    node.kernel.refuse("-j MARK --or-mark", names="commit")
    with pytest.raises(RestoreError) as caught:
        node.sync()

    assert (caught.value.table, caught.value.service) == ("nat", None)
    assert caught.value.rule == "-A KUBE-MARK-MASQ -j MARK --or-mark 0x004000"
    assert node.syncer.quarantine.entries == {}


def test_several_rejected_services_are_all_quarantined() -> None:
    """One sync finds every rejected Service, though iptables-restore stops at the first error."""
    for names in ("own", "commit"):
        node = IptablesNode(batch=1000)
        node.put_services(9)
        node.kernel.refuse(r"-s 10\.0\.0\.[258] -j", names=names)
        outcome = node.sync()

        assert outcome.quarantined.keys() == {key("s2"), key("s5"), key("s8")}
        assert node.matches_full_sync()


def test_new_rejected_service_is_quarantined_by_the_next_full_sync() -> None:
    node = IptablesNode()
    node.put_services(3)
    node.sync()
    node.kernel.refuse(r"-d 10\.96\.0\.4 ")
    node.put("s4", 4, "10.0.0.4")
    with pytest.raises(RestoreError):
        node.sync()
    outcome = node.sync()

    assert outcome.quarantined.keys() == {key("s4")}
    assert node.matches_full_sync()


def test_quarantined_service_is_retried_after_its_delay() -> None:
    """The delay is 30 seconds, and doubles after another rejection."""
    node = IptablesNode()
    node.put_services(2)
    node.kernel.refuse(r"-d 10\.96\.0\.2 ")
    node.sync()
    node.now = 29
    assert node.sync().transactions == 0
    node.now = 30
    with pytest.raises(RestoreError):
        node.sync()
    outcome = node.sync()
    assert outcome.quarantined[key("s2")].rejections == 2
    assert outcome.quarantined[key("s2")].until == 90

    node.now = 90
    node.kernel.heal()
    outcome = node.sync()
    assert outcome.quarantined == {}
    assert node.syncer.quarantine.entries == {}
    assert len(node.kernel.texts("nat")["KUBE-SERVICES"]) == 3
    assert node.matches_full_sync()


def test_quarantined_service_is_retried_when_it_changes() -> None:
    node = IptablesNode()
    node.put_services(2)
    node.kernel.refuse(r"-d 10\.96\.0\.2 ")
    node.sync()
    node.put("s2", 7)
    node.sync()

    assert node.syncer.quarantine.entries == {}
    assert node.matches_full_sync()


def test_deleted_service_leaves_the_quarantine() -> None:
    node = IptablesNode()
    node.put_services(2)
    node.kernel.refuse(r"-d 10\.96\.0\.2 ")
    node.sync()
    node.store.delete_service(key("s2"))
    node.sync()
    node.now = 1000

    assert node.syncer.quarantine.next_due() == float("inf")
    assert node.sync().transactions == 0
    assert node.matches_full_sync()


def test_rejected_shared_rule_fails_the_sync_without_a_quarantine() -> None:
    node = IptablesNode()
    node.put_services(3)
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


def test_a_chain_that_another_program_jumps_to_stays(node: IptablesNode) -> None:
    """The kernel can't delete a removed endpoint's chain while another program jumps to it.

    The first sync that tries to delete the chain fails. Later syncs succeed and leave it in place.
    Once the jump is gone, a full sync deletes the chain.
    """
    endpoint_rules = node.kernel.texts("nat")[SEP]
    node.kernel.tamper("nat", f"-A OUTPUT -j {SEP}")
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    with pytest.raises(RestoreError):
        node.sync()
    outcome = node.sync()
    assert outcome.deletion_error is not None
    assert node.kernel.texts("nat")[SEP] == endpoint_rules

    node.store.put_slice(endpoint_slice("10.0.0.3"))
    outcome = node.sync()
    assert not outcome.full
    assert SEP2 not in node.kernel.texts("nat")
    node.kernel.tamper("nat", f"-D OUTPUT -j {SEP}")
    outcome = node.sync(full=True)
    assert (outcome.deletion_error, outcome.deleted) == (None, 1)
    assert SEP not in node.kernel.texts("nat")
    assert node.matches_full_sync()


def test_undeletable_chain_is_reused_when_its_endpoint_returns(node: IptablesNode) -> None:
    node.kernel.tamper("nat", f"-A OUTPUT -j {SEP}")
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    with pytest.raises(RestoreError):
        node.sync()
    node.sync()
    node.store.put_slice(endpoint_slice("10.0.0.1"))
    outcome = node.sync()

    assert not outcome.full
    assert len(node.kernel.texts("nat")[SEP]) == 2
    node.kernel.tamper("nat", f"-D OUTPUT -j {SEP}")
    assert node.matches_full_sync()


@pytest.mark.parametrize(
    "text",
    [
        "-m conntrack [unsupported revision] -j ACCEPT",
        '-d 10.96.0.1/32 -p tcp -m tcp --dport 80 -m string --string "-m" -j REJECT',
        "what a later tool prints",
    ],
)
@pytest.mark.parametrize("chain", ["OUTPUT", "FORWARD", "KUBE-SERVICES", "KUBE-FORWARD"])
def test_unparsable_rule_does_not_stop_syncs_or_audits(text: str, chain: str) -> None:
    """Other programs and other versions of iptables can write such rules."""

    class ExtraRuleKernel(KernelWrapper):
        """A kernel that reports one extra rule in the filter table."""

        def save(self, table: str) -> str:
            ending = f"-A {chain} {text}\nCOMMIT" if table == "filter" else "COMMIT"
            return super().save(table).replace("COMMIT", ending)

        def chain(self, table: str, name: str) -> list[str] | None:
            lines = super().chain(table, name)
            has_extra_rule = lines is not None and (table, name) == ("filter", chain)
            return [*(lines or ()), f"-A {chain} {text}"] if has_extra_rule else lines

    node = IptablesNode(backend="legacy")
    node.put("web", 1, "10.0.0.1")
    node.sync()
    node.syncer = IptablesSyncer(node.syncer.rules, ExtraRuleKernel(node.kernel), time.monotonic)
    node.store.put_slice(endpoint_slice())
    node.sync(full=True)
    node.store.put_slice(endpoint_slice("10.0.0.1"))
    node.sync(full=True)
    drift = node.syncer.audit()

    assert node.matches_full_sync()
    assert [(difference.chain, difference.what) for difference in drift] == (
        [(chain, "changed")] if chain.startswith("KUBE-") else []
    )


def test_foreign_comment_with_a_newline_is_not_written_back() -> None:
    """Writing back a rule with a newline in its comment would make iptables-restore fail.

    When a Service gains its first endpoint, its REJECT rule must stay until its DNAT rules exist.
    A sync keeps the REJECT rule by copying it from the iptables-save output, but must skip a rule
    that contains a newline.
    """
    refusal = '-d 10.96.0.1/32 -p tcp -m comment --comment "{}" -m tcp --dport 80 -j REJECT'

    class ExtraRuleKernel(KernelWrapper):
        """A kernel that reports one extra rule in the filter table."""

        def save(self, table: str) -> str:
            ending = (
                f"-A KUBE-SERVICES {refusal.format(output)}\nCOMMIT"
                if table == "filter"
                else "COMMIT"
            )
            return super().save(table).replace("COMMIT", ending)

    for output, kept in (("a b", True), ("a\nb", False)):
        node = IptablesNode()
        node.put("web", 1, "10.0.0.1")
        node.sync()
        node.syncer.kernel = ExtraRuleKernel(node.kernel)
        node.sync(full=True)
        assert (refusal.format(output) in "".join(node.kernel.inputs)) is kept
        assert SVC in node.kernel.texts("nat")


@pytest.mark.parametrize(
    ("end", "error"), [("COMMIT", "cannot parse table nat"), ("#", "printed no table nat")]
)
def test_truncated_save_output_is_not_trusted(node: IptablesNode, end: str, error: str) -> None:

    class TruncatingKernel(KernelWrapper):
        """A kernel whose iptables-save output is cut off at the first occurrence of ``end``."""

        def save(self, table: str) -> str:
            return super().save(table).partition(end)[0]

    node.put("web", 1)
    node.syncer.kernel = TruncatingKernel(node.kernel)
    outcome = node.sync(full=True)
    node.syncer.kernel = node.kernel

    assert error in str(outcome.dump_error)
    assert node.matches_full_sync()
