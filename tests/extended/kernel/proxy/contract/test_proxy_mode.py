"""Contract tests for the interfaces that every proxy mode (iptables, nftables) implements.

``ProxyMode`` programs the kernel, ``InstalledRules`` finds and removes the rules, and
``RuleReader`` reads them back for the diagnostic commands. A *sync* writes the desired rules, and
an *audit* checks the kernel for drift from them.

The tests use the real binaries and kernel, in a network namespace. The five sample Services include
``shop/web`` (10.96.0.1, three endpoints) and ``shop/empty`` (10.96.0.4, no endpoints).
"""

import contextlib
import dataclasses
import math
import threading
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest

from agent.addresses import Family
from agent.diagnostics.programmed import Absence
from agent.diagnostics.readers.reader import RuleReader, detect_reader
from agent.diagnostics.render import render_rules
from agent.diagnostics.testbed.namespaces import Namespace
from agent.linux.netlink import NetlinkSocket
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import SubprocessRunner
from agent.migration.leftovers import list_leftovers
from agent.modes import MODES, configured_mode, installed_rules
from agent.nftables.kernel.program import list_table
from agent.proxy.cluster.objects import Key
from agent.proxy.config.click_options import default_config
from agent.proxy.config.settings import node_settings
from agent.proxy.iptables.kernel.set_keeper import SetKeeper
from agent.proxy.state.node import KernelFacts, NodeInfo, node_config
from agent.proxy.state.store import DesiredState, Store
from agent.proxy.sync.drift import Drift
from agent.proxy.sync.family_syncer import SyncResult
from tests.long.faults.oracle import differences_from_first_sync
from tests.support import decoded
from tests.support.fakes.dumps import IPS, sample_store
from tests.support.netns.first_packets import REJECTED, Outcome, Packet, Router
from tests.support.wait import DEADLINE

V4 = Family.V4
NODE_IP = "192.0.2.10"
POD_IP = "10.64.9.9"
#: The nftables table that has each mode's DNAT rules.
NAT_TABLES = {"iptables": "nat", "nftables": "onenth"}


class Node:
    """A network namespace set up to write and read IPv4 rules in the proxy mode ``name``."""

    def __init__(self, namespace: Namespace, name: str) -> None:
        self.namespace = namespace
        self.store = sample_store()
        self.config = dataclasses.replace(
            default_config().with_mode(name),
            hostname_override=self.store.node_name,
            cluster_cidr=("10.64.0.0/16",),
        )
        self.mode = configured_mode(self.config, SubprocessRunner())
        modes = installed_rules(SubprocessRunner())
        (self.installed,) = (rules for rules in modes if rules.mode == name)
        self.capabilities = self.call(self.mode.detect_capabilities)
        facts = KernelFacts(addresses=(f"{NODE_IP}/24",))
        facts = self.call(lambda: self.mode.kernel_facts(V4, facts))
        self.settings = node_config(V4, node_settings(self.config), NodeInfo(ips=(NODE_IP,)), facts)
        self.ruleset = RulesetPoller()
        self.syncer = self.call(
            lambda: self.mode.syncer(
                self.settings, SubprocessRunner(), contextlib.nullcontext, self.ruleset
            )
        )

    def call[T](self, function: Callable[[], T]) -> T:
        """Run ``function`` inside the node's network namespace."""
        return self.namespace.call(function)

    def desired(self, store: Store | None = None) -> DesiredState:
        return DesiredState(self.settings, store or self.store)

    def detect(self) -> RuleReader | Absence:
        return self.namespace.call(detect_reader, default_config(), SubprocessRunner())

    def reader(self) -> RuleReader:
        reader = self.detect()
        assert not isinstance(reader, Absence)
        return reader

    def differences(self) -> list[str]:
        """Compare the rules with those that a first sync of the current Services would write."""
        return differences_from_first_sync(self.namespace, self.config, self.settings, self.store)

    def audit_all(self) -> list[Drift]:
        parts = self.call(lambda: list(self.syncer.audit_all()))
        return [drift for part in parts for drift in part or ()]

    def repair(self, drift: list[Drift]) -> SyncResult:
        self.syncer.request_repair(drift)
        return self.call(lambda: self.syncer.sync(self.store))

    def outcomes(self, address: str, source: str = POD_IP) -> set[Outcome]:
        """Start 100 TCP connections to port 80 of ``address``, and return where they went."""
        with Router(self.namespace) as router:
            return set(router.send([Packet(source, address)] * 100))


@pytest.fixture(params=MODES)
def empty(request: pytest.FixtureRequest, namespace: Namespace) -> Iterator[Node]:
    """A node with no rules yet, parametrized over the proxy modes."""
    node = Node(namespace, request.param)
    yield node
    node.syncer.close()
    node.ruleset.close()


@pytest.fixture
def node(empty: Node) -> Node:
    """A node that has synced the rules for the sample Services."""
    empty.call(lambda: empty.syncer.sync(empty.store))
    return empty


# Before the first sync -----------------------------------------------------------------------


def test_probe_reports_the_version_of_an_installed_binary(empty: Node) -> None:
    assert empty.capabilities.missing == {}
    assert empty.capabilities.version in empty.mode.versions().values()


def test_a_node_without_rules_has_no_proxy(empty: Node) -> None:
    assert empty.call(lambda: empty.installed.proxies([V4])) == set()
    assert empty.detect() is Absence.NO_RULES


def test_the_rendered_rules_are_those_that_a_sync_writes(empty: Node) -> None:
    """Loading the output of ``render`` leaves nothing for a sync to change, but for IP sets.

    The test takes the load command from the comment on the output's first line.
    """
    text = render_rules(empty.config, empty.desired())
    program = text.splitlines()[0].removeprefix("# IPv4: for ").split()
    empty.namespace.run([*program, "/dev/stdin"], stdin=text)

    with mock.patch.object(SetKeeper, "may_have", return_value=False):
        assert empty.differences() == []


# Syncs and audits ----------------------------------------------------------------------------


def test_statistics_count_the_services_and_their_endpoints(node: Node) -> None:
    """Three Services have three endpoints, one has two, and one has none."""
    statistics = node.syncer.statistics()

    assert (len(statistics.services), statistics.endpoints) == (5, 11)


def test_a_sync_without_a_change_writes_nothing(node: Node) -> None:
    result = node.call(lambda: node.syncer.sync(node.store))

    assert (result.full, result.transactions) == (False, 0)


def test_no_periodic_rewrite_is_scheduled(node: Node) -> None:
    assert (node.syncer.needs_full, node.syncer.due_at()) == (False, math.inf)


def test_partial_sync_produces_the_desired_rules(node: Node) -> None:
    node.store.delete_service(Key("shop", "api"))

    result = node.call(lambda: node.syncer.sync(node.store))

    assert (result.full, result.services) == (False, 1)
    assert node.differences() == []


def test_an_audit_of_unchanged_rules_finds_no_drift(node: Node) -> None:
    assert not node.call(lambda: any(node.syncer.audit()))
    assert node.call(node.syncer.poll) == node.audit_all() == []


def test_a_quiet_node_is_not_audited_again(node: Node) -> None:
    def audit_reads_rules() -> bool:
        with mock.patch.object(NetlinkSocket, "dump", autospec=True, side_effect=dump) as spy:
            node.call(lambda: list(node.syncer.audit()))
        return spy.called

    dump = NetlinkSocket.dump
    first, second = audit_reads_rules(), audit_reads_rules()
    node.namespace.run(["nft", "add table ip other"])

    assert (first, second, audit_reads_rules()) == (True, False, True)


@pytest.mark.parametrize("empty", ["nftables"], indirect=True)
def test_a_stalled_listing_does_not_delay_syncs(node: Node) -> None:
    """nft starts its listing over after every commit, so on a busy node it may never finish."""
    has_synced = threading.Event()

    def stalled(*arguments: Any, **options: Any) -> str:
        assert has_synced.wait(DEADLINE)
        return list_table(*arguments, **options)

    with mock.patch("agent.nftables.kernel.program.list_table", stalled):
        audit = node.syncer.audit_all()
        assert node.call(lambda: next(audit)) is None
        node.store.delete_service(Key("shop", "api"))
        node.call(lambda: node.syncer.sync(node.store))
        has_synced.set()

        assert not node.call(lambda: any(audit))


@pytest.mark.parametrize("empty", ["nftables"], indirect=True)
@pytest.mark.parametrize(
    "flushed", [[], ["services"], ["tcp-endpoints"], ["cluster-ips"], ["node-port-ips"]], ids=str
)
def test_a_poll_finds_a_flushed_map_although_a_sync_has_since_added_to_it(
    node: Node, flushed: list[str]
) -> None:
    node.namespace.run(["nft", "add table ip other"])
    for name in flushed:
        node.namespace.run(["nft", f"flush {'set' if '-ips' in name else 'map'} ip onenth {name}"])
    node.store.put_service(decoded.service("new", "10.96.0.99"))
    node.store.put_slice(decoded.endpoint_slice("10.64.9.1", "10.64.9.2", service="new"))
    node.call(lambda: node.syncer.sync(node.store))

    assert [drift.chain for drift in node.call(node.syncer.poll)] == flushed


def test_an_audit_finds_removed_rules_and_a_full_sync_restores_them(node: Node) -> None:
    node.namespace.run(["nft", "flush ruleset"])

    assert node.repair(node.call(lambda: next(filter(None, node.syncer.audit())))).full
    assert node.differences() == []


def make_table_dormant(node: Node) -> None:
    """Set the ``dormant`` flag on the table with the DNAT rules, so that packets bypass it."""
    table = NAT_TABLES[node.mode.name]
    node.namespace.run(["nft", f"add table ip {table} {{ flags dormant; }}"])


def test_dormant_table_is_found_by_a_poll_and_reactivated(node: Node) -> None:
    make_table_dormant(node)

    assert {drift.what for drift in node.audit_all()} == {"dormant"}
    node.repair(node.call(node.syncer.poll))
    assert len(node.outcomes("10.96.0.1")) == 3


def test_a_node_has_services_only_after_they_are_synced(empty: Node) -> None:
    """The rules that all Services share don't count."""
    before = empty.call(lambda: empty.installed.has_services(V4))
    empty.call(lambda: empty.syncer.sync(empty.store))
    synced = empty.call(lambda: empty.installed.has_services(V4))
    empty.store.replace_services([])
    empty.call(lambda: empty.syncer.sync(empty.store))

    assert (before, synced, empty.call(lambda: empty.installed.has_services(V4))) == (
        False,
        True,
        False,
    )


@pytest.mark.parametrize("command", ["flush table ip {}", "add table ip {} {{ flags dormant; }}"])
def test_a_disabled_table_has_no_services(node: Node, command: str) -> None:
    node.namespace.run(["nft", command.format(NAT_TABLES[node.mode.name])])

    assert not node.call(lambda: node.installed.has_services(V4))


def test_packets_bypass_a_dormant_table(node: Node) -> None:
    make_table_dormant(node)

    assert node.outcomes("10.96.0.1") == {Outcome("10.96.0.1:80")}


# Inspection ----------------------------------------------------------------------------------


def test_the_mode_and_its_reader_find_the_same_services(node: Node) -> None:
    found = node.namespace.call(node.reader().destinations, V4)
    destinations = {(each.protocol, each.address, each.port) for each in found}
    installed = node.call(lambda: node.installed.installed_services(V4))

    assert len(destinations) == 9
    assert installed.destinations == destinations
    assert node.call(lambda: installed.endpoint_ips(destinations)) == set(IPS)


def test_connections_are_spread_evenly_across_three_endpoints(node: Node) -> None:
    found = node.namespace.call(node.reader().destinations, V4)

    (web,) = (each for each in found if each.address == "10.96.0.1")
    assert web.endpoints == {f"{ip}:8080": "1/3" for ip in IPS}
    assert node.outcomes("10.96.0.1") == {Outcome(f"{ip}:8080") for ip in IPS}


def test_clients_outside_the_cluster_cidr_are_masqueraded(node: Node) -> None:
    assert {each.masqueraded for each in node.outcomes("10.96.0.1", "203.0.113.7")} == {True}


def test_connections_to_a_service_without_endpoints_are_rejected(node: Node) -> None:
    assert node.outcomes("10.96.0.4") == {REJECTED}


def test_packet_counters_start_at_zero(node: Node) -> None:
    readers = node.mode.packet_counters([V4])

    assert {name: node.call(read) for name, read in readers.items()} == dict.fromkeys(readers, 0)


# Removal -------------------------------------------------------------------------------------


def test_a_dry_run_of_cleanup_reports_what_cleanup_removes(node: Node) -> None:
    planned = node.call(lambda: node.installed.cleanup(backend=None, dry_run=True))
    removed = node.call(lambda: node.installed.cleanup(backend=None, dry_run=False))

    assert any(result.items for result in removed)
    assert planned == removed
    assert node.detect() is Absence.NO_RULES


@pytest.mark.parametrize("successor", MODES)
def test_rules_are_removed_as_leftovers_only_by_other_modes(node: Node, successor: str) -> None:
    """An agent starting in the mode ``successor`` removes other modes' rules, but not its own."""
    leftovers = list_leftovers(node.config.with_mode(successor), V4, SubprocessRunner())

    node.call(leftovers.remove)

    assert (node.detect() is not Absence.NO_RULES) == (successor == node.mode.name)
