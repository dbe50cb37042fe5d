"""Test how polls and audits find drift in iptables mode, and which sync repairs it."""

import pytest

from agent.errors import ReadError
from agent.proxy.sync.drift import Drift
from tests.support.decoded import endpoint, endpoint_slice, key
from tests.support.fakes.iptables_node import SEP, SVC, IptablesNode

CANARY = "KUBE-PROXY-CANARY"
STRAY = "KUBE-SVC-AAAAAAAAAAAAAAAA"
PORTALS = '-m comment --comment "kubernetes service portals"'


@pytest.fixture
def node() -> IptablesNode:
    """Return a node that has synced the Service ``shop/web``, whose only endpoint is 10.0.0.1."""
    node = IptablesNode()
    node.put("web", 1, "10.0.0.1")
    node.sync()
    return node


#: Damage to a jump or a root chain, as ``(table, commands, the drift that it causes)``.
ENTRY_DAMAGE = [
    ("nat", ["-F KUBE-MARK-MASQ"], Drift("nat", "KUBE-MARK-MASQ", "changed")),
    ("nat", ["-I KUBE-POSTROUTING -j RETURN"], Drift("nat", "KUBE-POSTROUTING", "changed")),
    ("nat", ["-F KUBE-SERVICES"], Drift("nat", "KUBE-SERVICES", "changed")),
    ("filter", ["-A KUBE-SERVICES -j DROP"], Drift("filter", "KUBE-SERVICES", "changed")),
    (
        "filter",
        ["-D KUBE-FORWARD 1", "-I KUBE-FORWARD -m conntrack --ctstate NEW -j DROP"],
        Drift("filter", "KUBE-FORWARD", "changed"),
    ),
    ("filter", [f"-X {CANARY}"], Drift("filter", CANARY, "missing")),
    ("nat", ["-F PREROUTING"], Drift("nat", "PREROUTING", "no jump")),
    ("filter", ["-D FORWARD 1"], Drift("filter", "FORWARD", "no jump")),
]
OTHER_DAMAGE = [
    ("nat", [f"-F {SEP}"], Drift("nat", SEP, "changed", key())),
    ("nat", [f"-I {SVC} -j RETURN"], Drift("nat", SVC, "changed", key())),
    (
        "nat",
        [f"-D {SEP} 2", f"-A {SEP} -p tcp -j DNAT --to-destination 10.0.0.9:8080"],
        Drift("nat", SEP, "changed", key()),
    ),
    ("nat", [f"-F {SVC}", f"-F {SEP}", f"-X {SEP}"], Drift("nat", SEP, "missing", key())),
    ("nat", [f":{STRAY} - [0:0]"], Drift("nat", STRAY, "stray")),
]


@pytest.mark.parametrize(("table", "lines", "expected"), ENTRY_DAMAGE)
def test_a_poll_finds_a_damaged_jump_or_root_chain_which_is_rewritten_alone(
    node: IptablesNode, table: str, lines: list[str], expected: Drift
) -> None:
    node.kernel.tamper(table, *lines)
    assert node.syncer.poll() == [expected]
    node.syncer.request_repair([expected])
    repair = node.sync()

    assert (repair.full, list(repair.lines)) == (False, [table])
    assert f":{SVC} " not in node.kernel.inputs[-1]
    assert node.matches_full_sync()


@pytest.mark.parametrize(("table", "lines", "expected"), OTHER_DAMAGE)
def test_an_audit_finds_any_other_damage_which_takes_a_full_sync(
    node: IptablesNode, table: str, lines: list[str], expected: Drift
) -> None:
    node.kernel.tamper(table, *lines)
    drift = node.audit()
    node.syncer.request_repair(drift)

    assert expected in drift
    assert node.sync().full
    assert node.matches_full_sync()


@pytest.mark.parametrize("how", ["flush", "wipe"])
@pytest.mark.parametrize("table", ["nat", "filter"])
def test_one_repair_restores_a_flushed_tree(table: str, how: str) -> None:
    """Only a flush of the nat table takes a full sync."""
    node = IptablesNode(40, layout="tree")
    for number in range(100, 140):
        node.put(f"empty{number}", number)
    node.sync()
    getattr(node.kernel, how)(table)
    node.syncer.request_repair(node.syncer.poll())

    assert node.sync().full is (table == "nat")
    assert node.matches_full_sync()


def test_a_poll_notices_a_restored_copy_whose_root_chains_are_right(node: IptablesNode) -> None:
    saved = node.kernel.save("nat").splitlines()[2:-2]
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    node.sync()
    node.kernel.tamper("nat", *saved)

    assert node.syncer.poll() == [Drift("nat", CANARY, "changed")]


def test_every_audit_notices_a_restored_copy_that_only_lacks_a_reject_rule() -> None:
    """The nat table hasn't changed since the copy was saved, so its stamps are current."""
    node = IptablesNode(199, layout="tree")
    for number in range(201, 241):
        node.put(f"empty{number}", number)
    node.sync()
    node.audit()  # the round is now past the branches
    saved = [line for line in node.kernel.save("filter").split("\n") if "-TREE-" in line]
    node.put("new", 200)
    node.sync()
    node.kernel.tamper("filter", *(line for line in saved if not line.startswith("-A KUBE-SERV")))

    assert [(drift.table, drift.what) for drift in node.audit()] == [("filter", "changed")]


def test_an_outdated_filter_branch_is_repaired_without_reading_or_writing_nat() -> None:
    node = IptablesNode(40, layout="tree")
    for number in range(100, 140):
        node.put(f"empty{number}", number)
    node.sync()
    branch = max(name for name in node.kernel.rules("filter") if "-TREE-" in name)
    node.kernel.tamper("filter", f"-D {branch} 1", ":KUBE-SVC-TREE-AAAAAAAAAAAAAA - [0:0]")
    node.syncer.request_repair([item for drift in node.syncer.audit_all() for item in drift])
    repair = node.sync()

    assert (repair.full, list(repair.lines)) == (False, ["filter"])
    assert node.matches_full_sync()


def test_a_jump_with_an_added_condition_does_not_count(node: IptablesNode) -> None:
    node.kernel.tamper("nat", "-F PREROUTING", f"-A PREROUTING -i cni0 {PORTALS} -j KUBE-SERVICES")

    assert node.syncer.poll() == [Drift("nat", "PREROUTING", "no jump")]


def test_foreign_rules_and_duplicated_jumps_are_not_drift(node: IptablesNode) -> None:
    foreign = ":FOREIGN - [0:0]", "-A FOREIGN -j RETURN", "-I OUTPUT -j FOREIGN"
    node.kernel.tamper("nat", *foreign, f"-A PREROUTING {PORTALS} -j KUBE-SERVICES")

    assert node.audit() == []


def test_rule_normalized_by_the_kernel_is_not_drift(node: IptablesNode) -> None:
    """Rules are read back with their matches reordered and their probabilities rounded."""
    node.store.put_slice(endpoint_slice(*(f"10.0.0.{n}" for n in range(1, 8))))
    node.sync()

    assert node.audit() == []
    assert "0.14285714272" in node.kernel.save("nat")


def test_our_own_writes_cause_no_poll(node: IptablesNode) -> None:
    node.syncer.poll()
    node.store.put_slice(endpoint_slice("10.0.0.2"))
    node.sync()
    node.kernel.reads.clear()
    node.syncer.poll()

    assert node.kernel.reads == []


# Samples --------------------------------------------------------------------------------------


def test_syncs_can_run_between_the_audits_of_two_long_chains() -> None:
    node = IptablesNode()
    ranges = [f"198.18.{n // 250}.{n % 250}/32" for n in range(1000)]
    for number in (1, 2):
        spec = {"type": "LoadBalancer", "loadBalancerSourceRanges": ranges}
        node.put(f"s{number}", number, "10.0.0.1", ingress=[f"203.0.113.{number}"], **spec)
    node.sync()
    long_chains = [name for name in node.tables()["nat"] if name.startswith("KUBE-FW-")]
    node.kernel.tamper("nat", *(f"-F {name}" for name in long_chains))

    assert [len(drift) for drift in node.syncer.audit() if drift] == [1, 1]


def with_edited_endpoints() -> IptablesNode:
    """Return a node whose 150 Services have all drifted, so that audits report their sample."""
    node = IptablesNode(150)
    node.sync()
    chains = [chain for chain in node.kernel.rules("nat") if chain.startswith("KUBE-SEP-")]
    node.kernel.tamper("nat", *(f"-I {chain} -j RETURN" for chain in chains))
    return node


def test_audit_finds_a_flush_of_a_crowded_branch(monkeypatch: pytest.MonkeyPatch) -> None:
    """The 2,200 rules make four pages of 500, and one of 200."""
    monkeypatch.setattr("agent.proxy.iptables.rules.dispatch.MAX_DEPTH", 1)
    node = IptablesNode(layout="tree")
    ports = [{"name": f"p{n}", "port": n} for n in range(1, 12)]
    for number in (1, 2):
        ips = [f"100.64.{number}.{n}" for n in range(100)]
        node.put(f"wide{number}", number, externalIPs=ips, ports=ports)
    node.put("decoy", 3, externalIPs=["200.0.0.1"])  # uses up the only level
    node.sync()
    (last,) = [name for name, rules in node.kernel.texts("filter").items() if len(rules) == 200]
    node.kernel.tamper("filter", f"-F {last}")

    assert [(drift.chain, drift.what) for drift in node.audit()] == [(last, "changed")]


def test_a_poll_finds_a_flush_of_the_branch_that_holds_all_cluster_ips() -> None:
    """One distant IP moves all the others from the root chain into a branch."""
    node = IptablesNode(100, layout="tree")
    node.put("distant", 101, "10.0.0.1", externalIPs=["203.0.113.1"])
    node.sync()
    (jump,) = (rule for rule in node.kernel.texts("nat")["KUBE-SERVICES"] if "TREE" in rule)
    branch = jump.split()[-1]
    node.kernel.tamper("nat", f"-F {branch}")

    assert node.syncer.poll() == [Drift("nat", branch, "changed")]


def test_a_service_with_only_an_external_ip_in_nat_does_not_divert_polls() -> None:
    """Its cluster IP has no local endpoints, so the rule for that is in the filter table."""
    node = IptablesNode(layout="tree")
    node.put("first", 101, externalIPs=["203.0.113.1"], internalTrafficPolicy="Local")
    node.store.put_slice(endpoint_slice(endpoint("10.0.0.1", node="other"), service="first"))
    node.sync()
    for number in range(1, 41):
        node.put(f"later{number}", number, "10.0.0.1")
    node.sync()
    (jump,) = (rule for rule in node.kernel.texts("nat")["KUBE-SERVICES"] if "TREE" in rule)
    branch = jump.split()[-1]
    node.kernel.tamper("nat", f"-F {branch}")

    assert node.syncer.poll() == [Drift("nat", branch, "changed")]


def test_successive_samples_cover_all_services() -> None:
    """Each audit samples 48% of the 300 chains, which is 72 Services."""
    node = with_edited_endpoints()
    samples = [{drift.service for drift in node.audit()} for _ in range(3)]

    assert [len(sample) for sample in samples] == [72, 72, 6]
    assert len(set().union(*samples)) == 150


def test_deleting_a_service_does_not_restart_the_sampling() -> None:
    node = with_edited_endpoints()
    first = {drift.service for drift in node.audit()}
    node.store.delete_service(max(filter(None, first)))
    node.sync()

    assert first.isdisjoint(drift.service for drift in node.audit())


@pytest.mark.parametrize("is_legacy", [False, True])
def test_syncs_can_run_while_the_use_counts_are_checked(
    monkeypatch: pytest.MonkeyPatch, *, is_legacy: bool
) -> None:
    """They cause no false drift, and don't hide a flush of a chain that the sample leaves out."""
    monkeypatch.setattr("agent.proxy.iptables.sync.audit._COUNTS_PER_CHUNK", 20)
    node = IptablesNode(150)
    node.put("web", 200, "10.0.0.1")
    node.sync()
    node.kernel.is_legacy = is_legacy
    node.kernel.tamper("nat", f"-F {SEP}")
    node.kernel.reads.clear()
    audit = node.syncer.audit()

    assert (next(audit), node.kernel.reads) == ([], [])
    for number in range(3):
        node.put("changing", 201, *(f"10.0.1.{n + 1}" for n in range(3 - number)))
        node.sync()
        assert next(audit) == []
    assert [item for drift in audit for item in drift] == [Drift("nat", SEP, "changed", key())]


def audits_that_read(node: IptablesNode, count: int) -> int:
    total = 0
    for _ in range(count):
        node.kernel.reads.clear()
        node.audit()
        total += bool(node.kernel.reads)
    return total


def test_audits_pause_after_a_clean_round_until_the_next_commit() -> None:
    """A round over 300 chains takes three audits."""
    node = IptablesNode(150)
    node.sync()
    assert audits_that_read(node, 10) == 3

    node.kernel.tamper("raw", "-A OUTPUT -j ACCEPT")
    assert audits_that_read(node, 10) == 3


def test_branch_chains_do_not_prolong_a_round() -> None:
    """Three addresses get a branch of their own, so this Service has about 700 of them."""
    node = IptablesNode(layout="tree")
    ips = [f"198.18.{n // 48}.{n // 3 % 16 * 16 + n % 3}" for n in range(2000)]
    node.put("web", 1, "10.0.0.1", externalIPs=ips)
    node.sync()

    assert audits_that_read(node, 10) == 3


def test_a_round_with_a_failed_audit_is_not_clean() -> None:
    node = IptablesNode(150)
    node.sync()
    node.kernel.fail_reads(1)
    with pytest.raises(ReadError):
        node.audit()

    assert audits_that_read(node, 10) == 2 + 3


# Failed reads ---------------------------------------------------------------------------------


def test_an_unreadable_table_hides_no_drift_in_the_other(node: IptablesNode) -> None:
    node.kernel.unreadable = {("filter", "KUBE-FORWARD")}
    node.kernel.tamper("nat", "-F PREROUTING")

    assert node.syncer.poll() == [Drift("nat", "PREROUTING", "no jump")]


def test_a_failed_poll_loses_nothing(node: IptablesNode) -> None:
    node.kernel.tamper("nat", "-F PREROUTING")
    node.kernel.fail_reads(2)
    with pytest.raises(ReadError):
        node.syncer.poll()

    assert node.syncer.poll() == [Drift("nat", "PREROUTING", "no jump")]


def test_an_unreadable_chain_fails_the_full_audit(node: IptablesNode) -> None:
    node.kernel.unreadable = {("nat", SVC)}

    with pytest.raises(ReadError, match=SVC):
        list(node.syncer.audit_all())
