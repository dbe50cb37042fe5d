"""Compute the rules that the fault tests expect: those that a newly started agent would write.

The oracle renders rules from the API server's objects, loads them into an empty network namespace
and lists them there. Both the expected and the actual rules are thus output of iptables-save or
nft, so the comparison doesn't depend on the agent's parser.

Rules are passed around as ``Tables``, which is ``{table: {chain: [rule, ...]}}``. An nftables set
or map appears as a chain with one rule per element.
"""

import contextlib
import dataclasses
import re
from collections.abc import Sequence
from typing import Any

import msgspec

from agent import logs
from agent.addresses import Family
from agent.diagnostics.render import render_rules
from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.failover.table import elements
from agent.failover.table import rules as failover_rules
from agent.failover.table.reader import FailoverTable, read_template
from agent.failover.table.sets import STATIC_SETS
from agent.linux.nftables_netlink import HOOKS
from agent.linux.ruleset import RulesetPoller
from agent.linux.subprocess_runner import SubprocessRunner
from agent.linux.sysctl import ROUTE_LOCALNET, read_int, tcp_timeouts
from agent.modes import configured_mode
from agent.proxy.cluster.objects import EndpointSlice, Kind, Node, Service
from agent.proxy.config.click_options import default_config
from agent.proxy.config.settings import Config, algorithm_policy
from agent.proxy.iptables.rules.ruleset import Layout
from agent.proxy.kernel_facts import FactsReader
from agent.proxy.state.destinations import Destinations
from agent.proxy.state.model import FAILOVER_TABLE, Algorithm, FailoverLevel, NodeConfig
from agent.proxy.state.node import (
    KernelFacts,
    NodeInfo,
    NodeSettings,
    node_config,
    node_info,
    open_node_port_ips,
)
from agent.proxy.state.store import DesiredState, Store
from tests.support.fakes.apiserver import FakeAPIServer
from tests.support.fakes.store import BY_KIND
from tests.support.netns.running import (
    NFTABLES,
    NamespaceRunner,
    Tables,
    iptables,
    nftables_objects,
    tables,
    without_history,
)
from tests.support.objects import convert
from tests.support.parity_cases import with_client_sets

#: Marks the chains and rules of other programs, which the agent must not change.
FOREIGN = "FOREIGN"
LEFT_OVER = "should not be there"
#: The iptables option that determines which endpoint a round-robin chain starts with.
_ROUND_ROBIN_OFFSET = re.compile(r" --packet \d+")
#: The rule in the nat table's KUBE-PROXY-CANARY chain, which changes with each write.
_WRITE_STAMP = re.compile(r'-m comment --comment "onenth write \w+"')
_KINDS = {"Service": Kind.SERVICE, "EndpointSlice": Kind.SLICE, "Node": Kind.NODE}


@dataclasses.dataclass(frozen=True)
class Settings:
    """The settings of the agent under test that determine its rules.

    ``backend`` is an iptables backend (``legacy`` or ``nft``), or ``nftables`` for nftables mode.
    ``layout`` says whether iptables finds a packet's Service in a flat list or a tree of chains.
    """

    backend: str
    layout: Layout
    families: tuple[Family, ...]
    node: NodeSettings
    failover: FailoverLevel
    algorithm: Algorithm

    def config(self) -> Config:
        """Return the default config with this proxy mode, backend, layout and algorithm."""
        config = dataclasses.replace(
            default_config(), dispatch=self.layout, algorithm=self.algorithm.value
        )
        if self.backend == NFTABLES:
            return config.with_mode(NFTABLES)
        return config.with_backend(self.backend)


def _read_facts() -> KernelFacts:
    return FactsReader(localnet=bool(read_int(ROUTE_LOCALNET))).read()


def clean(namespace: Namespace) -> None:
    """Remove all iptables-legacy and nftables (including iptables-nft) rules and chains."""
    for family in ("IPv4", "IPv6"):
        saved = iptables(namespace, "legacy", "save", family=family)
        for table in [line[1:] for line in saved.splitlines() if line.startswith("*")]:
            for verb in ("-F", "-X"):
                iptables(namespace, "legacy", "-t", table, verb, family=family)
    namespace.run(["nft", "flush", "ruleset"])


class Oracle:
    """Computes the expected rules in a separate namespace.

    Args:
        scratch: A namespace whose rules the oracle may overwrite.
        node: The agent's namespace, which is only read.
    """

    def __init__(self, scratch: Namespace, node: Namespace) -> None:
        self._scratch = scratch
        self._node = node

    def expected(
        self, settings: Settings, api: FakeAPIServer, *, counters: bool
    ) -> dict[Family, Tables]:
        """Return the Service rules expected in each IP family, normalized by ``own_rules``.

        ``counters`` says whether the rules may use nfacct counters.
        """
        store, info = _read_cluster(settings, api)
        clean(self._scratch)
        by_family = {}
        mode = configured_mode(settings.config(), NamespaceRunner(self._scratch))
        with logs.silenced():
            self._scratch.call(mode.detect_capabilities)  # creates the rules' nfacct counters
        for family in settings.families:
            facts = self._node.call(_read_facts)
            if counters:
                facts = self._scratch.call(mode.kernel_facts, family, facts)
            node = node_config(family, settings.node, info, facts)
            rules = render_rules(settings.config(), DesiredState(node, store))
            self._restore(settings.backend, family, rules)
            rendered = own_rules(tables(self._scratch, settings.backend, family.value))
            by_family[family] = with_client_sets(rendered)  # which rendering leaves out
        return by_family

    def expected_failover(self, settings: Settings, api: FakeAPIServer) -> dict[Family, Tables]:
        """Return each IP family's expected ``onenth-failover`` table when all nodes are healthy.

        For each Service, the table lists a few endpoints to which failed connection attempts can be
        redirected. More than one selection of endpoints is correct, so the oracle reads the agent's
        selection from the node and reuses it where it is valid.
        """
        if settings.failover is FailoverLevel.NONE:
            return {family: {} for family in settings.families}
        store, info = _read_cluster(settings, api)
        facts = self._node.call(_read_facts)
        timeouts = self._node.call(tcp_timeouts)
        by_family = {}
        for family in settings.families:
            node = msgspec.structs.replace(
                node_config(family, settings.node, info, facts),
                failover=settings.failover,
                lets_node_out=settings.backend != NFTABLES,
            )
            destinations = Destinations()
            destinations.node_ips = open_node_port_ips(node, facts)
            destinations.update(store, node)
            present = self._node.call(FailoverTable(family).elements)
            expected = elements.all_elements(destinations, present)
            table = failover_rules.replace_table(read_template(), node, timeouts)
            self._restore(NFTABLES, family, table + elements.add_commands(family, expected))
            by_family[family] = failover_table(self._scratch, family)
        return by_family

    def _restore(self, backend: str, family: Family, text: str) -> None:
        if backend == NFTABLES:
            self._scratch.run(["nft", "-f", "-"], stdin=text)
            return
        name = "iptables-restore" if family is Family.V4 else "ip6tables-restore"
        program = [f"xtables-{backend}-multi", name, "--noflush", "-w"]
        self._scratch.run(program, stdin=text)


def differences_from_first_sync(
    namespace: Namespace, config: Config, node: NodeConfig, store: Store
) -> list[str]:
    """Compare a namespace's rules with those that syncing ``store`` writes to an empty one."""
    mode = configured_mode(config, SubprocessRunner())

    def sync() -> None:
        mode.detect_capabilities()
        with contextlib.closing(RulesetPoller()) as ruleset:
            syncer = mode.syncer(node, SubprocessRunner(), contextlib.nullcontext, ruleset)
            with contextlib.closing(syncer):
                syncer.sync(store)

    with contextlib.closing(Namespace.create(owned_name("oracle"))) as scratch:
        scratch.call(sync)
        expected, actual = (
            own_rules(tables(each, mode.backend(), node.family.value))
            for each in (scratch, namespace)
        )
    return differences(expected, actual)


def own_rules(actual: Tables) -> Tables:
    """Return the agent's chains and the jumps to them, normalized for comparison.

    This strips state that depends on earlier traffic or syncs, such as counters, session affinity
    entries, the write stamps, and the endpoint at which round robin starts.
    """
    if "onenth" in actual:
        return {"onenth": _sort_round_robin(without_history(actual)["onenth"])}
    own_tables: Tables = {}
    for table, chains in actual.items():
        kept = {
            chain: [
                _ROUND_ROBIN_OFFSET.sub("", r)
                for r in rules
                if chain.startswith("KUBE-") or "-j KUBE-" in r
            ]
            for chain, rules in chains.items()
            if FOREIGN not in chain
        }
        kept = {c: rules for c, rules in kept.items() if rules or c.startswith("KUBE-")}
        if kept:
            own_tables[table] = kept
    if canary := own_tables.get("nat", {}).get("KUBE-PROXY-CANARY"):
        canary[:] = [rule for rule in canary if not _WRITE_STAMP.fullmatch(rule)]
    return own_tables


def _sort_round_robin(objects: dict[str, list[str]]) -> dict[str, list[str]]:
    """Sort the endpoints of each round-robin chain in place, since any of them may come first."""
    for rules in objects.values():
        first = next((n for n, rule in enumerate(rules) if rule.startswith("numgen inc ")), None)
        if first is not None:
            turns = [rule.partition("counter ") for rule in rules[first:]]
            rules[first:] = [*(turn[0] for turn in turns), *sorted(turn[2] for turn in turns)]
    return objects


def failover_table(namespace: Namespace, family: Family) -> Tables:
    """Return the ``onenth-failover`` table, or an empty dict if it doesn't exist.

    Some sets are filled by the kernel as packets pass. Their contents are unpredictable, so they
    are returned as empty.
    """
    objects = nftables_objects(namespace, FAILOVER_TABLE, family.value)
    script = failover_rules.replace_table(read_template(), NodeConfig(family, ""), {})
    written = {*STATIC_SETS, *failover_rules.rule_comments(script)}
    kept = {name: items if name in written else [] for name, items in objects.items()}
    return {FAILOVER_TABLE: kept} if kept else {}


def differences(expected: Tables, actual: Tables) -> list[str]:
    """Return one line for each chain that differs from the expected tables."""
    lines = []
    for table in sorted(expected.keys() | actual.keys()):
        left, right = expected.get(table, {}), actual.get(table, {})
        for chain in sorted(left.keys() | right.keys()):
            if chain not in right:
                lines.append(f"{table} {chain}: missing")
            elif chain not in left:
                lines.append(f"{table} {chain}: {LEFT_OVER}")
            elif not _are_equivalent(chain, left[chain], right[chain]):
                missing = [rule for rule in left[chain] if rule not in right[chain]]
                extra = [rule for rule in right[chain] if rule not in left[chain]]
                lines.append(f"{table} {chain}: missing {missing}, unexpected {extra}")
    return lines


def _are_equivalent(chain: str, expected: Sequence[str], actual: Sequence[str]) -> bool:
    """Return whether two versions of a chain are equivalent.

    Rule order is ignored in the chains that look up a packet's Service, such as KUBE-SERVICES. Even
    there, a jump to KUBE-NODEPORTS must come last. The jumps in a built-in chain may be duplicated
    or in any order.
    """
    if list(expected) == list(actual):
        return True
    if chain in HOOKS:
        return set(expected) == set(actual)
    if not chain.startswith(("KUBE-SERVICES", "KUBE-NODEPORTS", "KUBE-EXTERNAL", "KUBE-PROXY-F")):
        return False
    tails = [[rule for rule in rules if "KUBE-NODEPORTS" in rule] for rules in (expected, actual)]
    return sorted(expected) == sorted(actual) and (not tails[1] or actual[-1] == tails[1][-1])


def _read_cluster(settings: Settings, api: FakeAPIServer) -> tuple[Store, NodeInfo]:
    """Return a new Store of the API server's Services and slices, and the agent's node info."""
    store = Store(settings.node.name, algorithms=algorithm_policy(settings.config()))
    objects = _objects(api)
    store.replace_services([obj for obj in objects if isinstance(obj, Service)])
    store.replace_slices([obj for obj in objects if isinstance(obj, EndpointSlice)])
    nodes = [obj for obj in objects if isinstance(obj, Node)]
    own_nodes = [obj for obj in nodes if obj.metadata.name == settings.node.name]
    info = node_info(own_nodes[0]) if own_nodes else NodeInfo()
    return store, info


def _objects(api: FakeAPIServer) -> list[Any]:
    objects = []
    for name, kind in _KINDS.items():
        resource = BY_KIND[name]
        keys = api.store.keys()
        for kind_name, namespace, obj in keys:
            stored = api.store.get(resource, namespace, obj) if kind_name == name else None
            if stored is not None:
                objects.append(convert(kind, stored.content))
    return objects
