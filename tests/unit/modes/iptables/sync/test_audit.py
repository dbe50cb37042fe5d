"""Test the *audit*, the periodic check for *drift* between the applied and actual iptables rules.

Each audit checks the top-level chains that all Services share, plus a *sample* of the per-Service
chains. The next audit continues where the previous one stopped. *Foreign* rules are those of other
programs, and the *canary* is the empty KUBE-PROXY-CANARY chain, whose absence reveals a wiped
table.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from unittest import mock

import pytest

from agent.errors import ReadError, RestoreError, RestoreErrorKind
from agent.modes.iptables.rules.ruleset import RuleSet
from agent.modes.iptables.sync import audit
from agent.modes.iptables.sync.audit import sample_size
from agent.modes.iptables.sync.syncer import IptablesSyncer
from agent.state.model import Family, NodeConfig
from agent.state.store import Store
from agent.sync.family_syncer import Drift, SyncResult
from tests.support.decoded import NODE, endpoint_slice, key, service
from tests.support.fakes.kernel import FakeKernel

if TYPE_CHECKING:
    from collections.abc import Collection

#: The chains of the default Service, shop/web, and of its endpoint.
SVC, SEP = "KUBE-SVC-67NZLRHBNDSAWJRO", "KUBE-SEP-CABXVTEVWWXCT3SI"


@pytest.mark.parametrize(
    ("chains", "expected"),
    [
        (0, 0),
        (1, 1),
        (50, 50),  # up to 100 chains are all sampled
        (100, 100),
        (101, 100),
        (200, 100),  # 49% would be 98, which is below the minimum
        (250, 120),  # 50 - 2 = 48%
        (1000, 420),  # 50 - 8 = 42%
        (5500, 330),  # 50 - 44 = 6%
        (5624, 337),  # 50 - 44 = 6% of 5624 is 337.44
        (5625, 281),  # 50 - 45 = 5%
        (55000, 2750),  # never less than 5%
    ],
)
def test_sample_size_depends_on_the_number_of_chains(chains: int, expected: int) -> None:
    """The sample starts at 50% of the chains, and loses one percentage point per 125 chains.

    It never drops below 5%, or below 100 chains if there are that many.
    """
    assert sample_size(chains) == expected


class AuditedNode:
    """A syncer that has already written its rules to a fake kernel.

    Each Service has one endpoint, and therefore two chains. The default is one Service,
    ``shop/web``.
    """

    def __init__(self, backend: str, services: int = 1) -> None:
        self.now = 0.0
        self.kernel = FakeKernel(backend=backend)
        self.store = Store(NODE)
        for number in range(services):
            name = "web" if services == 1 else f"s{number:04}"
            ip = f"10.96.{number // 250}.{number % 250 + 1}"
            self.store.put_service(service(name, ip))
            self.store.put_slice(endpoint_slice("10.0.0.1", service=name))
        rules = RuleSet(NodeConfig(Family.V4, NODE))
        self.syncer = IptablesSyncer(rules, self.kernel, lambda: self.now)
        self.syncer.sync(self.store)

    def tamper(self, table: str, *lines: str) -> None:
        """Change a table as another program would, with a notification for each changed chain."""
        before = self.kernel.texts(table)
        self.kernel.tamper(table, *lines)
        after = self.kernel.texts(table)
        changed = {name for name in before | after if before.get(name) != after.get(name)}
        self.kernel.changes.chains |= {(table, name) for name in changed}

    def repair(self) -> SyncResult:
        self.syncer.request_repair(self.syncer.audit(is_periodic=False))
        return self.syncer.sync(self.store)

    def drift_after_full_sync(self) -> list[Drift]:
        self.syncer.sync(self.store, full=True)
        return self.syncer.audit()


@pytest.fixture(params=["nft", "legacy"])
def node(request: pytest.FixtureRequest) -> AuditedNode:
    return AuditedNode(request.param)


def test_audit_reports_no_drift_for_unchanged_or_foreign_rules(node: AuditedNode) -> None:
    assert node.syncer.audit() == []
    assert node.syncer.audit() == []
    node.kernel.tamper("nat", ":FOREIGN - [0:0]", "-A FOREIGN -j RETURN", "-A OUTPUT -j FOREIGN")
    assert node.syncer.audit() == []
    assert node.syncer.audit() == []


EACH_KIND_OF_DRIFT = pytest.mark.parametrize(
    ("table", "lines", "expected"),
    [
        # Rules were deleted or added.
        ("nat", [f"-F {SEP}"], Drift("nat", SEP, "changed", key())),
        ("nat", [f"-D {SEP} 1"], Drift("nat", SEP, "changed", key())),
        ("nat", [f"-A {SVC} -j RETURN"], Drift("nat", SVC, "changed", key())),
        ("nat", [f"-I {SVC} -j RETURN"], Drift("nat", SVC, "changed", key())),
        ("nat", ["-F KUBE-MARK-MASQ"], Drift("nat", "KUBE-MARK-MASQ", "changed")),
        ("nat", ["-D KUBE-POSTROUTING 1"], Drift("nat", "KUBE-POSTROUTING", "changed")),
        ("nat", ["-F KUBE-SERVICES"], Drift("nat", "KUBE-SERVICES", "changed")),
        ("filter", ["-F KUBE-FORWARD"], Drift("filter", "KUBE-FORWARD", "changed")),
        ("filter", ["-A KUBE-SERVICES -j DROP"], Drift("filter", "KUBE-SERVICES", "changed")),
        # A rule was replaced or moved, so the number of rules is unchanged.
        (
            "nat",
            [f"-D {SEP} 2", f"-A {SEP} -p tcp -j DNAT --to-destination 10.0.0.9:8080"],
            Drift("nat", SEP, "changed", key()),
        ),
        (
            "nat",
            ["-D KUBE-POSTROUTING 1", "-A KUBE-POSTROUTING -j RETURN"],
            Drift("nat", "KUBE-POSTROUTING", "changed"),
        ),
        (
            "filter",
            ["-D KUBE-FORWARD 1", "-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP"],
            Drift("filter", "KUBE-FORWARD", "changed"),
        ),
        # A jump from a built-in chain was deleted.
        ("nat", ["-F PREROUTING"], Drift("nat", "PREROUTING", "no jump")),
        ("filter", ["-D FORWARD 1"], Drift("filter", "FORWARD", "no jump")),
        # A jump was duplicated.
        (
            "nat",
            ['-A PREROUTING -m comment --comment "kubernetes service portals" -j KUBE-SERVICES'],
            Drift("nat", "PREROUTING", "jump twice"),
        ),
        # The jumps were reordered.
        (
            "filter",
            [
                "-D FORWARD 2",
                '-A FORWARD -m comment --comment "kubernetes forwarding rules" -j KUBE-FORWARD',
            ],
            Drift("filter", "FORWARD", "jump order"),
        ),
        # A canary was deleted.
        ("mangle", ["-X KUBE-PROXY-CANARY"], Drift("mangle", "KUBE-PROXY-CANARY", "missing")),
        ("nat", ["-X KUBE-PROXY-CANARY"], Drift("nat", "KUBE-PROXY-CANARY", "missing")),
        ("filter", ["-X KUBE-PROXY-CANARY"], Drift("filter", "KUBE-PROXY-CANARY", "missing")),
        # A chain was renamed, which also updates the rules that jump to it.
        ("nat", [f"-E {SEP} OTHER"], Drift("nat", SEP, "missing", key())),
        ("nat", ["-E KUBE-MARK-MASQ OTHER"], Drift("nat", "KUBE-MARK-MASQ", "missing")),
        # A chain is named like a Service chain, but belongs to no Service.
        (
            "nat",
            [":KUBE-SVC-AAAAAAAAAAAAAAAA - [0:0]"],
            Drift("nat", "KUBE-SVC-AAAAAAAAAAAAAAAA", "stray"),
        ),
    ],
)


@EACH_KIND_OF_DRIFT
def test_drift_is_detected_and_repaired_by_a_full_sync(
    node: AuditedNode, table: str, lines: list[str], expected: Drift
) -> None:
    node.syncer.audit()
    node.kernel.tamper(table, *lines)

    assert expected in node.syncer.audit()
    assert node.drift_after_full_sync() == []


@pytest.mark.parametrize("table", ["nat", "filter"])
def test_flushed_table_is_detected_and_repaired(node: AuditedNode, table: str) -> None:
    """``iptables -F`` keeps all chains, even the canary, so only the missing rules reveal it."""
    node.kernel.flush(table)
    drift = node.syncer.audit()

    assert "no jump" in {difference.what for difference in drift}
    assert {difference.table for difference in drift} == {table}
    assert node.drift_after_full_sync() == []


def test_wiped_table_is_detected_and_repaired(node: AuditedNode) -> None:
    """``iptables -F`` followed by ``-X`` removes the chains too, including the canary."""
    before = node.kernel.texts("nat")
    node.kernel.wipe("nat")
    drift = node.syncer.audit()

    assert Drift("nat", "KUBE-PROXY-CANARY", "missing") in drift
    assert Drift("nat", SVC, "missing", key()) in drift
    assert node.drift_after_full_sync() == []
    assert node.kernel.texts("nat") == before


def test_rule_normalized_by_the_kernel_is_not_drift(node: AuditedNode) -> None:
    """Rules are read back with their matches reordered and their probabilities rounded."""
    node.store.put_slice(endpoint_slice(*(f"10.0.0.{n}" for n in range(1, 8))))
    node.syncer.sync(node.store)
    node.kernel.tamper("mangle", "-A OUTPUT -j ACCEPT")

    assert node.syncer.audit() == []
    assert "0.14285714272" in node.kernel.save("nat")


def drifted_services(node: AuditedNode) -> set[str]:
    """Run one audit, and return the ``namespace/name`` of each Service with drift."""
    return {str(drift.service) for drift in node.syncer.audit() if drift.service is not None}


def flush_endpoint_chains(node: AuditedNode) -> None:
    """Make every Service drift, so that an audit reports exactly the Services that it sampled."""
    chains = [chain for chain in node.kernel.rules("nat") if chain.startswith("KUBE-SEP-")]
    node.kernel.tamper("nat", *(f"-F {chain}" for chain in chains))


def test_successive_samples_cover_all_services() -> None:
    """With 150 Services (300 chains), each audit samples 48%, so three audits cover them all."""
    node = AuditedNode("legacy", services=150)
    flush_endpoint_chains(node)
    first, second, third = drifted_services(node), drifted_services(node), drifted_services(node)

    assert (len(first), len(second)) == (72, 72)
    assert first.isdisjoint(second)
    assert len(first | second | third) == 150


def test_unreadable_chain_does_not_hide_drift_in_its_neighbors(node: AuditedNode) -> None:
    node.kernel.unreadable = {("nat", SVC), ("filter", "KUBE-FORWARD")}
    node.kernel.tamper("nat", f"-F {SEP}")

    assert node.syncer.audit() == [Drift("nat", SEP, "changed", key())]


def test_unreadable_chain_fails_a_check_that_finds_no_drift(node: AuditedNode) -> None:
    node.kernel.unreadable = {("nat", SVC)}

    with pytest.raises(ReadError, match=SVC):
        node.syncer.audit()


def test_unreadable_chain_fails_the_full_audit(node: AuditedNode) -> None:
    node.kernel.unreadable = {("filter", "KUBE-FORWARD")}

    with pytest.raises(ReadError, match="KUBE-FORWARD"):
        list(node.syncer.audit_all())


def test_unreadable_chain_of_another_program_does_not_fail_a_check(node: AuditedNode) -> None:
    node.kernel.tamper("nat", ":FOREIGN - [0:0]")
    node.kernel.unreadable = {("nat", "FOREIGN")}

    assert node.syncer.audit() == []


def test_touched_chain_that_could_not_be_read_is_checked_again_after_a_second() -> None:
    node = notified_node(services=1)
    node.kernel.unreadable = {("nat", SEP)}
    node.tamper("nat", f"-F {SEP}")
    with pytest.raises(ReadError):
        node.syncer.audit(is_periodic=False)
    node.kernel.heal()
    too_early = node.syncer.audit(is_periodic=False)
    node.now = 1

    assert too_early == []
    assert node.syncer.audit(is_periodic=False) == [Drift("nat", SEP, "changed", key())]


def test_deleting_a_service_does_not_restart_the_sampling() -> None:
    """If the last Service in a sample is deleted, the next audit still resumes after it."""
    node = AuditedNode("legacy", services=150)
    flush_endpoint_chains(node)
    first = drifted_services(node)
    last = max(first)
    node.store.delete_service(key(last.partition("/")[2]))
    node.syncer.sync(node.store)
    second = drifted_services(node)

    assert first.isdisjoint(second)


def test_chains_that_could_not_be_deleted_are_not_reported(node: AuditedNode) -> None:
    """A foreign jump to a deleted Service's chain prevents the chain from being deleted.

    The syncer already knows about the chain, so it isn't drift. Full syncs retry the deletion with
    exponential backoff, and succeed once the jump is gone.
    """
    node.kernel.tamper("nat", f"-A OUTPUT -j {SVC}")
    node.store.delete_service(key())
    with pytest.raises(RestoreError) as caught:
        node.syncer.sync(node.store)
    assert caught.value.kind is RestoreErrorKind.INPUT
    outcome = node.syncer.sync(node.store)

    assert outcome.deletion_error is not None
    assert SVC in node.kernel.rules("nat")
    assert node.syncer.audit() == []
    assert node.syncer.due_at() == 30.0
    node.syncer.sync(node.store, full=True)
    assert node.syncer.due_at() == 60.0
    node.kernel.tamper("nat", f"-D OUTPUT -j {SVC}")
    node.syncer.sync(node.store, full=True)
    assert SVC not in node.kernel.rules("nat")
    assert node.syncer.due_at() == float("inf")


def test_audit_checks_shared_chains_without_services(node: AuditedNode) -> None:
    node.store.replace_services([])
    node.syncer.sync(node.store)
    assert node.syncer.audit() == []
    node.kernel.flush("filter")
    assert node.syncer.audit() != []


def test_legacy_audit_finds_a_stray_without_listing_the_chains(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Listing them would start python-iptables, which takes far longer than the audit."""
    node = AuditedNode("legacy")
    stray = "KUBE-SVC-AAAAAAAAAAAAAAAA"
    node.kernel.tamper("nat", f":{stray} - [0:0]")
    monkeypatch.setattr(node.kernel, "chains", None)

    assert node.syncer.audit() == [Drift("nat", stray, "stray")]


def notified_node(services: int) -> AuditedNode:
    """Return a node whose kernel announces changes, as with iptables-nft."""
    node = AuditedNode("nft", services=services)
    node.kernel.has_notifications = True
    return node


def test_nothing_is_read_while_no_chain_of_ours_is_touched() -> None:
    node = notified_node(services=1)
    node.kernel.changes.chains.add(("filter", "KUBE-ROUTER-INPUT"))
    node.kernel.fail_reads(1)

    assert node.syncer.audit() == []


def test_touched_chain_of_no_service_is_a_stray() -> None:
    node = notified_node(services=1)
    stray = "KUBE-SVC-AAAAAAAAAAAAAAAA"
    node.kernel.tamper("nat", f":{stray} - [0:0]")
    node.kernel.changes.chains.add(("nat", stray))

    assert node.syncer.audit(is_periodic=False) == [Drift("nat", stray, "stray")]


def test_stray_is_found_right_after_a_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """On nft, reading the chains that we know of doesn't reveal any others."""
    node = notified_node(services=60)  # too many for a round to end with its first audit
    dumps = {table: node.kernel.save(table) for table in ("filter", "nat")}
    monkeypatch.setattr(node.kernel, "save_chains", lambda table, _chains: dumps[table])
    stray = "KUBE-SEP-AAAAAAAAAAAAAAAA"
    node.kernel.tamper("nat", f":{stray} - [0:0]")
    node.kernel.changes.is_incomplete = True

    assert node.syncer.audit(is_periodic=False) == [Drift("nat", stray, "stray")]


@EACH_KIND_OF_DRIFT
def test_partial_repair_leaves_nothing_for_a_full_sync_to_do(
    table: str, lines: list[str], expected: Drift
) -> None:
    node = notified_node(services=1)
    node.tamper(table, *lines)
    repair = node.repair()

    assert (repair.full, list(repair.lines)) == (False, [expected.table])
    assert node.syncer.sync(node.store, full=True).transactions == 0


def test_flushed_jump_is_repaired_with_one_line_and_no_dump(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = notified_node(services=1)
    monkeypatch.setattr(node.kernel, "save", None)
    node.tamper("nat", "-F PREROUTING")

    assert node.repair().lines == {"nat": 1}


def test_repair_rewrites_the_whole_service() -> None:
    node = notified_node(services=1)
    intact = node.kernel.texts("nat")
    node.tamper("nat", f"-F {SVC}")
    node.kernel.tamper("nat", f"-F {SEP}")  # its notification is still on the way
    node.repair()

    assert node.kernel.texts("nat") == intact


def test_repair_covers_chains_that_were_touched_along_with_a_root() -> None:
    node = notified_node(services=1)
    intact = node.kernel.texts("nat")
    node.tamper("nat", "-F PREROUTING", f"-F {SEP}")

    assert (node.repair().full, node.kernel.texts("nat")) == (False, intact)


def test_repair_deletes_a_damaged_service_that_is_gone_by_then() -> None:
    node = notified_node(services=1)
    node.tamper("nat", f"-F {SVC}", f"-F {SEP}", f"-X {SEP}")
    node.store.delete_service(key())

    assert (node.repair().full, node.kernel.chains("nat") & {SVC, SEP}) == (False, set())


@pytest.mark.parametrize(
    ("announced", "unannounced", "is_lost"),
    [
        (["KUBE-SERVICES"], [f"-F {SVC}", f"-X {SVC}"], False),
        (["KUBE-SERVICES", "KUBE-POSTROUTING", "KUBE-MARK-MASQ"], [f"-F {SVC}"], False),
        (["PREROUTING"], [f"-F {SVC}"], True),
    ],
    ids=["write fails", "table flushed", "notifications lost"],
)
def test_repair_falls_back_to_a_full_sync(
    *, announced: list[str], unannounced: list[str], is_lost: bool
) -> None:
    node = notified_node(services=1)
    intact = node.kernel.texts("nat")
    node.tamper("nat", *(f"-F {chain}" for chain in announced))
    node.kernel.tamper("nat", *unannounced)
    node.kernel.changes.is_incomplete = is_lost
    node.repair()

    assert node.kernel.texts("nat") == intact


def test_flushed_nat_table_is_rewritten_at_once_without_a_dump(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A large flush overflows the socket, so most of its notifications are lost."""
    node = notified_node(services=1)
    intact = node.kernel.texts("nat")
    dumped = slow_down_dumps(node, monkeypatch)
    node.kernel.flush("nat")
    node.kernel.changes.is_incomplete = True

    assert (node.repair().transactions, dumped, node.kernel.texts("nat")) == (1, ["filter"], intact)


def test_flush_during_a_dump_is_repaired_by_the_same_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    node = notified_node(services=1)
    intact = node.kernel.texts("nat")
    save = node.kernel.save

    def save_and_flush(table: str) -> str:
        dump = save(table)
        if table == "nat":
            node.kernel.flush(table)
        return dump

    monkeypatch.setattr(node.kernel, "save", save_and_flush)
    node.syncer.sync(node.store, full=True)

    assert node.kernel.texts("nat") == intact


def audits_by_second(node: AuditedNode, seconds: range, *, losses: int = 0) -> dict[int, list[str]]:
    """Audit at each of ``seconds``, and return the endpoint chains that were read at each time."""
    read: dict[int, list[str]] = {}

    def save_chains(table: str, chains: Collection[str]) -> str:
        if endpoints := [chain for chain in chains if chain.startswith("KUBE-SEP-")]:
            read.setdefault(second, []).extend(endpoints)
            node.now += 0.25
        return dumps[table]

    dumps = {table: node.kernel.save(table) for table in ("filter", "nat")}
    with (
        mock.patch.object(node.kernel, "save_chains", save_chains),
        mock.patch.object(audit, "_LARGE_NODE_CHAINS", 0),
    ):
        for number, second in enumerate(seconds):
            node.now = second
            node.kernel.changes.is_incomplete = number < losses
            assert node.syncer.audit(is_periodic=False) == []
    return read


def test_routine_round_on_nft_takes_about_an_hour() -> None:
    """Each sample has 100 of the 180 chains, so one is due every 2,000 s."""
    read = audits_by_second(notified_node(services=90), range(0, 5000, 100))

    assert {second: len(chains) for second, chains in read.items()} == {2000: 50, 4000: 40}


@pytest.mark.parametrize(("losses", "audits"), [(1, 2), (2, 4), (3, 6)])
def test_a_whole_round_follows_the_last_loss_at_once(losses: int, audits: int) -> None:
    """A round over 60 Services takes two audits. A loss during a round calls for one more."""
    read = audits_by_second(notified_node(services=60), range(10), losses=losses)

    assert list(read) == list(range(audits))


def test_urgent_audits_back_off_if_losses_keep_coming(monkeypatch: pytest.MonkeyPatch) -> None:
    """At 2.5% of a core, an audit that takes 0.25 s can run every 10 s."""
    monkeypatch.setattr(audit, "_URGENT_AUDITS_PER_HOUR", 3)
    read = audits_by_second(notified_node(services=2), range(30), losses=30)

    assert list(read) == [0, 1, 2, 12, 22]


def test_constant_losses_list_the_chains_sparingly(monkeypatch: pytest.MonkeyPatch) -> None:
    """At 2.5% of a core, a listing that takes a second can run every 40 seconds."""
    node = notified_node(services=1)
    monkeypatch.setattr(audit.Audit, "_check_sample", lambda _: [])
    listed_at = []

    def slow_chains(_table: str) -> set[str]:
        listed_at.append(node.now)
        node.now += 1
        return set()

    monkeypatch.setattr(node.kernel, "chains", slow_chains)
    for now in range(0, 100, 2):
        node.now = now
        node.kernel.changes.is_incomplete = node.kernel.changes.is_loss_unexplained = True
        node.syncer.audit(is_periodic=False)

    assert listed_at == [0, 40, 80]


def slow_down_dumps(node: AuditedNode, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make each dump of nat take a second, and return a list that collects the dumped tables."""
    dumped = []
    save = node.kernel.save

    def slow_save(table: str) -> str:
        dumped.append(table)
        node.now += table == "nat"
        return save(table)

    monkeypatch.setattr(node.kernel, "save", slow_save)
    return dumped


@pytest.mark.parametrize(("services", "dumps"), [(600, 3), (2, 10)])
def test_audits_of_a_large_legacy_node_are_spaced_out(
    monkeypatch: pytest.MonkeyPatch, services: int, dumps: int
) -> None:
    """At 2.5% of a core, an audit that takes a second can run every 40 seconds."""
    node = AuditedNode("legacy", services=services)
    dumped = slow_down_dumps(node, monkeypatch)
    for now in range(0, 100, 10):
        node.now = now
        node.syncer.audit()

    assert dumped.count("nat") == dumps


def resize_nat_for_a_minute(node: AuditedNode) -> None:
    for now in range(0, 60, 2):
        node.now = now
        node.kernel.changes.tables.add("nat")
        node.syncer.audit(is_periodic=False)


def test_constant_resizing_is_checked_sparingly(monkeypatch: pytest.MonkeyPatch) -> None:
    node = AuditedNode("legacy")
    dumped = slow_down_dumps(node, monkeypatch)
    resize_nat_for_a_minute(node)

    assert dumped.count("nat") == 2


def test_each_table_has_its_own_cpu_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    node = AuditedNode("legacy")
    slow_down_dumps(node, monkeypatch)
    resize_nat_for_a_minute(node)
    node.kernel.tamper("filter", "-A KUBE-SERVICES -j DROP")
    node.kernel.changes.tables.add("filter")

    assert node.syncer.audit(is_periodic=False) == [Drift("filter", "KUBE-SERVICES", "changed")]


@pytest.mark.parametrize("is_lost", [False, True])
def test_flush_does_not_wait_for_the_cpu_budget(
    monkeypatch: pytest.MonkeyPatch, *, is_lost: bool
) -> None:
    monkeypatch.setattr(audit, "_URGENT_AUDITS_PER_HOUR", 0)
    node = notified_node(services=1)
    dumped = slow_down_dumps(node, monkeypatch)
    resize_nat_for_a_minute(node)
    dumped.clear()
    (node.kernel if is_lost else node).tamper("nat", "-F PREROUTING")
    node.kernel.changes.is_incomplete = is_lost

    assert (node.syncer.audit(is_periodic=False), dumped) == (
        [Drift("nat", "PREROUTING", "no jump")],
        [],
    )


def test_empty_chain_deleted_during_a_repair_does_not_cost_the_tree() -> None:
    """A firewall script runs ``iptables -F``, and ``iptables -X`` after we have read the table."""
    node = AuditedNode("legacy")
    syncer = IptablesSyncer(RuleSet(NodeConfig(Family.V4, NODE), "tree"), node.kernel, lambda: 0.0)
    node.kernel.flush("filter")
    save = node.kernel.save

    def save_and_wipe(table: str) -> str:
        dump = save(table)
        node.kernel.wipe("filter")
        return dump

    with (
        mock.patch.object(node.kernel, "save", save_and_wipe),
        pytest.raises(ReadError, match="another program deleted filter chain"),
    ):
        syncer.sync(node.store)
    syncer.sync(node.store)

    assert syncer.statistics().layout == "tree"
