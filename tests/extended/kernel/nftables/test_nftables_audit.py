"""Test polls and full audits on a real table, whose form differs from how rules are written."""

import contextlib
import re
import time
from collections.abc import Iterator
from concurrent.futures import Future
from unittest import mock

import pytest
from msgspec.structs import replace

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import ReadError
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import SubprocessRunner
from agent.nftables.installed_rules import NftablesRules
from agent.nftables.kernel.program import Nft
from agent.nftables.rules.table_content import DesiredTable
from agent.nftables.sync.audit import find_drift
from agent.nftables.sync.syncer import NftablesSyncer
from agent.proxy.cluster.objects import Key
from agent.proxy.state.model import Algorithm
from agent.proxy.sync.drift import Drift
from tests.support.clock import Clock
from tests.support.nftables.nftables_cases import compile_case
from tests.support.nftables.table_updates import TableUpdates
from tests.support.objects import endpoint_slice, service
from tests.support.parity_cases import golden_file, load_cases

#: The kube-proxy parity tests have many recorded cluster states. Use only every Nth one here.
CASE_STRIDE = 20


@pytest.fixture
def ruleset() -> Iterator[RulesetPoller]:
    """Return a ruleset that opens its socket in the namespace where it is first used."""
    with contextlib.closing(RulesetPoller()) as ruleset:
        yield ruleset


def drift_after(namespace: Namespace, rules: DesiredTable, commands: str) -> list[Drift]:
    """Replace the ruleset by running ``commands``, and compare the result with ``rules``."""
    namespace.run(["nft", "-f", "-"], stdin=f"flush ruleset\n{commands}")
    return find_drift(rules, namespace.run(["nft", "list ruleset"]).stdout, "onenth")


def web(algorithm: Algorithm, affinity: str = "None") -> DesiredTable:
    obj = service("web", "10.96.0.1", sessionAffinity=affinity)
    obj["metadata"]["annotations"] = {"onenth.dev/algorithm": algorithm.value}
    updates = TableUpdates()
    updates.put(obj, endpoint_slice("web", "10.64.1.1", "10.64.1.2", "10.64.1.3"))
    return updates.rules


def test_recorded_cluster_states_have_no_drift(namespace: Namespace) -> None:
    different = {}
    for case in load_cases(golden_file())[::CASE_STRIDE]:
        rules = compile_case(case)
        if drift := drift_after(namespace, rules, rules.full_sync_commands()):
            different[case["name"]] = drift

    assert different == {}


def test_every_element_is_found_as_written(namespace: Namespace, ruleset: RulesetPoller) -> None:

    def not_found(rules: DesiredTable) -> list[tuple[str, str]]:
        kernel = Nft(rules.node.family, SubprocessRunner(), ruleset)
        kernel.apply(f"flush ruleset\n{rules.full_sync_commands()}")
        sets = rules.content().elements.items()
        return [(name, key) for name, keys in sets for key in kernel.differing_keys(name, keys)]

    tables = map(compile_case, load_cases(golden_file())[::CASE_STRIDE])

    assert [element for rules in tables for element in namespace.call(not_found, rules)] == []


@pytest.mark.parametrize("affinity", ["None", "ClientIP"])
@pytest.mark.parametrize("algorithm", Algorithm)
def test_no_algorithm_causes_drift(
    namespace: Namespace, algorithm: Algorithm, affinity: str
) -> None:
    rules = web(algorithm, affinity)

    assert drift_after(namespace, rules, rules.full_sync_commands()) == []


def synced(updates: TableUpdates, ruleset: RulesetPoller, clock=time.monotonic) -> NftablesSyncer:
    """Write the table in the current network namespace."""
    kernel = Nft(Family.V4, SubprocessRunner(), ruleset)
    syncer = NftablesSyncer(DesiredTable(updates.rules.node), kernel, clock)
    syncer.sync(updates.store)
    return syncer


def test_a_sync_that_adds_elements_does_not_hide_a_flush(
    namespace: Namespace, ruleset: RulesetPoller
) -> None:
    updates = TableUpdates()
    updates.put(service("web", "10.96.0.1"), endpoint_slice("web", "10.64.1.1"))
    syncer = namespace.call(synced, updates, ruleset)

    namespace.run(["nft", "flush map ip onenth tcp-endpoints"])
    updates.put(service("new", "10.96.0.2"), endpoint_slice("new", "10.64.1.2", "10.64.1.3"))
    namespace.call(syncer.sync, updates.store)

    assert [drift.chain for drift in namespace.call(syncer.poll)] == ["tcp-endpoints"]


def test_repairing_one_chain_does_not_adopt_a_copy_that_was_restored_meanwhile(
    namespace: Namespace, ruleset: RulesetPoller
) -> None:
    updates = TableUpdates()
    syncer = namespace.call(synced, updates, ruleset)
    saved = namespace.run(["nft", "list table ip onenth"]).stdout
    namespace.run(["nft", "insert rule ip onenth filter-forward accept"])
    syncer.request_repair(namespace.call(syncer.poll))

    namespace.run(["nft", "-f", "-"], stdin=f"flush table ip onenth\n{saved}")
    namespace.call(syncer.sync, updates.store)

    assert "translate" in {drift.chain for drift in namespace.call(syncer.poll)}


def audit(syncer: NftablesSyncer) -> list[Drift]:
    return [drift for found in syncer.audit() for drift in found or ()]


def with_web(namespace: Namespace, ruleset: RulesetPoller, clock=time.monotonic) -> NftablesSyncer:
    updates = TableUpdates()
    updates.put(service("web", "10.96.0.1"), endpoint_slice("web", "10.64.1.1"))
    return namespace.call(synced, updates, ruleset, clock)


@pytest.mark.parametrize(
    ("name", "key", "replacement"),
    [
        ("services", "10.96.0.1 . tcp . 80", 'comment "default/web" : drop'),
        ("services", "10.96.0.1 . tcp . 80", 'comment "other" : goto tcp-cluster-1'),
        ("tcp-endpoints", "10.96.0.1 . 80 . 0", ": 10.64.1.9 . 8080"),
        ("tcp-endpoints", "10.96.0.1 . 80 . 0", ": 10.64.1.1 . 8081"),
    ],
)
def test_an_audit_finds_an_edited_element_without_a_listing(
    namespace, ruleset, name, key, replacement
):
    syncer = with_web(namespace, ruleset)
    element = f"element ip onenth {name} {{ {key}"
    namespace.run(["nft", f"delete {element} }}; add {element} {replacement} }}"])

    with mock.patch.object(Nft, "start_listing", side_effect=AssertionError):
        drift = namespace.call(audit, syncer)

    assert drift == [Drift("ip onenth", name, "changed", Key("default", "web"))]


def test_a_listing_leaves_out_the_clients_of_session_affinity(namespace, ruleset):
    kernel = Nft(Family.V4, SubprocessRunner(), ruleset)
    rules = web(Algorithm.RANDOM, "ClientIP")
    clients = f"add element ip onenth {max(rules.content().sets)}"
    namespace.call(kernel.apply, f"{rules.full_sync_commands()}{clients} {{ 198.51.100.7 }}\n")

    listing = namespace.call(kernel.start_listing).result()

    assert "198.51.100.7" not in listing
    assert find_drift(rules, listing, "onenth") == []


def test_a_slow_listing_puts_off_the_next_one_which_follows_even_on_a_quiet_node(
    namespace, ruleset
):
    clock = Clock()
    syncer = with_web(namespace, ruleset, clock)

    def time_out():
        clock.now += 20
        listing = Future[str]()
        listing.set_exception(ReadError("timed out"))
        return listing

    def finds_the_edit_after(seconds):
        clock.now += seconds
        return bool(namespace.call(audit, syncer))

    namespace.run(["nft", "add table ip other"])
    with mock.patch.object(Nft, "start_listing", side_effect=time_out):
        namespace.call(audit, syncer)
    chain = "ip onenth tcp-cluster-1"
    handle = re.findall(r"handle (\d+)", namespace.run(["nft", "-a", f"list chain {chain}"]).stdout)
    namespace.run(["nft", f"replace rule {chain} handle {handle[-1]} drop"])

    assert [finds_the_edit_after(seconds) for seconds in (30, 340, 20)] == [False, False, True]


def test_an_audit_takes_no_listing_unless_another_program_has_committed(namespace, ruleset):
    syncer = with_web(namespace, ruleset)

    with mock.patch.object(Nft, "start_listing", side_effect=AssertionError):
        assert namespace.call(audit, syncer) == []


def test_an_audit_counts_if_the_listing_cannot_finish(namespace, ruleset):
    syncer = with_web(namespace, ruleset)
    namespace.run(["nft", "add element ip onenth services { 10.96.0.9 . tcp . 80 : drop }"])

    with mock.patch("agent.nftables.kernel.program.list_table", side_effect=ReadError("timed out")):
        assert [drift.chain for drift in namespace.call(audit, syncer)] == ["services"]


def test_a_listing_from_before_a_change_of_the_node_is_no_drift(namespace, ruleset):
    updates = TableUpdates()
    updates.put(service("web", "10.96.0.1"), endpoint_slice("web", "10.64.1.1"))
    syncer = namespace.call(synced, updates, ruleset)
    listing, outdated = Future[str](), namespace.run(["nft", "list table ip onenth"]).stdout
    chunks = syncer.audit_all()
    with mock.patch.object(Nft, "start_listing", return_value=listing):
        namespace.call(next, chunks)

    syncer.set_node(updates.store, replace(syncer.node, node_port_ips=("192.0.2.7",)))
    namespace.call(syncer.sync, updates.store)
    listing.set_result(outdated)

    assert not any(namespace.call(list, chunks))


def test_a_repair_finds_the_old_addresses_without_nft(namespace, ruleset):
    """Beside a busy neighbor, nft might never finish."""
    with_web(namespace, ruleset)
    rules = NftablesRules(mock.Mock(**{"run.side_effect": AssertionError}))

    installed = namespace.call(rules.installed_services, Family.V4)

    assert installed.destinations == {("tcp", "10.96.0.1", 80)}


def test_a_changed_hash_seed_is_attributed_to_its_service(namespace: Namespace) -> None:
    rules = web(Algorithm.SOURCE_HASH, "ClientIP")
    commands = re.sub(r"seed \d+", "seed 2", rules.full_sync_commands(), count=1)

    (drift,) = drift_after(namespace, rules, commands)

    assert drift.service == Key("default", "web")


def test_a_changed_priority_is_drift(namespace: Namespace) -> None:
    rules = TableUpdates().rules
    commands = rules.full_sync_commands().replace("forward priority 0", "forward priority 5", 1)

    assert [drift.what for drift in drift_after(namespace, rules, commands)] == ["changed"]
