"""The desired iptables rules for one IP family, updated incrementally.

Each Service's compiled chains are cached until the Service, its endpoints or the node change.
All Services share the dispatch chains, and static ones such as KUBE-MARK-MASQ.
"""

import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Literal

from msgspec.structs import replace

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.proxy.iptables.rules.base_chains import CANARY_TABLES, node_port_jumps, static_chains
from agent.proxy.iptables.rules.chain_names import CANARY
from agent.proxy.iptables.rules.dispatch import ChainId, Dispatch, OwnedRules, Owner
from agent.proxy.iptables.rules.service_chains import (
    CompiledServicePort,
    DispatchChain,
    NamedRules,
    compile_port,
    no_sets,
)
from agent.proxy.state.desired_rules import DesiredRules, PortsWithEndpoints
from agent.proxy.state.model import Endpoint, NodeConfig, ServicePort
from agent.proxy.state.store import ServiceRecord
from agent.proxy.state.topology import select

#: If the cluster has more endpoints than this (ready or not), per-endpoint rules get no comments.
LARGE_CLUSTER_ENDPOINTS = 1000
#: The ``dispatch: auto`` setting switches to a tree above ``TREE_ABOVE`` Service ports, and back to
#: a flat list at ``FLAT_BELOW`` or fewer. The difference prevents flapping.
TREE_ABOVE = 200
FLAT_BELOW = 150

ServiceChains = dict[Owner, CompiledServicePort]
#: Maps chains to the Service that they belong to, or to None for shared and unknown chains.
ChainOwners = dict[ChainId, Key | None]
Layout = Literal["auto", "flat", "tree"]


class RuleSet(DesiredRules[ServiceChains]):
    """Compiles Services into rules and caches the result. Not thread-safe.

    Attributes:
        round_robins: The rules of each nat chain that uses round robin, by chain name.
        pending: The Services whose rules have changed since the caller last cleared this set.
        has_set: Says whether the rules may use the IP set with a given name.
        comments: Whether per-endpoint rules currently include comments.
        own_count: The total number of per-Service chains, including endpoint chains.
    """

    def __init__(self, node: NodeConfig, layout: Layout = "flat") -> None:
        super().__init__(node)
        self.dispatch = Dispatch(node.family.host_bits, tree=layout == "tree")
        self.round_robins: dict[str, tuple[str, ...]] = {}
        self.pending: set[Key] = set()
        self.has_set: Callable[[str], bool] = no_sets
        self.comments = True
        self.own_count = 0
        self._service_rule_count = 0
        self._layout = layout
        self._static = _static_rules(node)
        self._changed: ChainOwners = {}

    @property
    def layout(self) -> str:
        """``tree`` or ``flat``, whichever is in use."""
        return "tree" if self.dispatch.is_tree else "flat"

    def update(self, records: Iterable[ServiceRecord], everything: Iterable[ServiceRecord]) -> None:
        """Recompile the given Services.

        Args:
            records: The Services that have changed.
            everything: All Services. They are recompiled only if the endpoint count crosses
                ``LARGE_CLUSTER_ENDPOINTS``, which turns rule comments on or off.
        """
        changed = {record.key: record.ports_with_endpoints(self.node.family) for record in records}
        for key, ports in changed.items():
            self._count_endpoints(key, ports)

        comments = self.total_endpoints <= LARGE_CLUSTER_ENDPOINTS
        if comments == self.comments:
            for key, ports in changed.items():
                self.compile(key, ports)
        else:
            self.comments = comments
            self.recompile(everything, self.node)

        self._choose_layout()

    def _choose_layout(self) -> None:
        is_tree = self.dispatch.is_tree
        wants_tree = self.dispatch.size > (FLAT_BELOW if is_tree else TREE_ABOVE)
        if self._layout == "auto" and wants_tree != is_tree:
            self.dispatch.use_tree(tree=wants_tree)

    def fall_back_to_flat(self) -> bool:
        """Switch to the flat layout for good if ``auto`` chose a tree. Return whether it had."""
        if self._layout != "auto" or not self.dispatch.is_tree:
            return False
        self._layout = "flat"
        self.dispatch.use_tree(tree=False)
        return True

    def recompile(self, everything: Iterable[ServiceRecord], node: NodeConfig) -> None:
        """Recompile all Services for this node configuration."""
        self.node = node
        self._static = _static_rules(node)
        for record in everything:
            self.compile(record.key, record.ports_with_endpoints(node.family))

    def compile(self, key: Key, ports: PortsWithEndpoints) -> None:
        """Replace a Service's rules, without counting its endpoints again."""
        compiled: ServiceChains = {}
        for port, selection in self._select(key, ports):
            compiled[key, port.port_name, port.protocol] = compile_port(
                port, selection, self.node, comments=self.comments, has_set=self.has_set
            )
        self.put(key, compiled)

    def put(self, key: Key, compiled: ServiceChains) -> None:
        """Replace a Service's rules. ``{}`` removes them."""
        before = self.services.pop(key, {})
        if compiled:
            self.services[key] = compiled
        if before == compiled:
            return

        self.pending.add(key)
        old, new = dict(iter_chains(before)), dict(iter_chains(compiled))
        self._changed |= {
            ("nat", name): key for name in old | new if old.get(name) != new.get(name)
        }

        # Subtract the old rules from the running totals, and add the new ones.
        for sign, ports in ((-1, before), (1, compiled)):
            for port in ports.values():
                self.own_count += sign * len(port.chains)
                self._service_rule_count += sign * sum(map(len, dict(port.chains).values()))
                self.no_local_internal += sign * port.no_local_internal
                self.no_local_external += sign * port.no_local_external

        for port in before.values():
            for chain, _ in port.round_robins:
                self.round_robins.pop(chain, None)
        for port in compiled.values():
            self.round_robins.update(port.round_robins)
        for owner in before.keys() | compiled.keys():
            self.dispatch.put(owner, compiled[owner].dispatch_rules if owner in compiled else ())

    def take_changed(self) -> ChainOwners:
        """Return the chains that Services have added, changed or removed since the last call."""
        changed = self._changed | dict.fromkeys(self.dispatch.take_changed())
        self._changed = {}
        return changed

    def chains(self, services: Iterable[Key]) -> ChainOwners:
        """Return all shared chains, and the chains of ``services``."""
        shared: ChainOwners = dict.fromkeys([*self._static, *self.dispatch.chains()])
        return shared | self.own_chains(services)

    def own_chains(self, services: Iterable[Key]) -> ChainOwners:
        """Return the chains that belong to ``services``."""
        chains: ChainOwners = {}
        for key in services:
            chains |= {("nat", name): key for name, _ in iter_chains(self.services.get(key, {}))}
        return chains

    def client_sets(self, service: Key) -> dict[Owner, list[str]]:
        """Return the IP sets that a Service's rules use, for each port that has any."""
        return {
            owner: names
            for owner, port in self.services.get(service, {}).items()
            if (names := [name for _, name in port.client_sets if name])
        }

    def owner_of(self, table: str, line: str) -> Key | None:
        """Return the Service whose rule a line of iptables-restore input appends, if any."""
        if not line.startswith("-A "):
            return None
        name, _, text = line.removeprefix("-A ").partition(" ")
        if not self.is_shared((table, name)):
            return self.chains(self.services).get((table, name))
        owners = {rule: owner[0] for owner, rule in self.shared((table, name)) if owner}
        return owners.get(text)

    # Shared chains -----------------------------------------------------------------------

    def static_ids(self) -> Iterable[ChainId]:
        """Return ``(table, chain)`` for each chain whose rules don't depend on any Service."""
        return self._static.keys()

    def is_shared(self, chain: ChainId) -> bool:
        """Return whether this is one of the static or dispatch chains."""
        return chain in self._static or chain in self.dispatch.chains()

    def shared(self, chain: ChainId) -> OwnedRules:
        """Return a shared chain's rules, each as ``(owning Service port or None, rule text)``."""
        if chain in self._static:
            return [(None, text) for text in self._static[chain]]
        rules = self.dispatch.rules(chain)
        if chain == DispatchChain.NAT_SERVICES.value:
            rules += [(None, text) for text in node_port_jumps(self.node)]
        return rules

    # Numbers -----------------------------------------------------------------------------

    def counts(self) -> dict[str, int]:
        """Map ``filter`` and ``nat`` to their rule counts, excluding jumps from built-in chains."""
        counts = {"filter": self.dispatch.count("filter"), "nat": self.dispatch.count("nat")}
        for (table, _), rules in self._static.items():
            if rules:
                counts[table] += len(rules)
        counts["nat"] += self._service_rule_count + len(node_port_jumps(self.node))
        return counts


def iter_chains(compiled: Mapping[Owner, CompiledServicePort]) -> Iterator[NamedRules]:
    """Iterate over ``(chain name, rules)`` for the nat chains of all of a Service's ports."""
    return itertools.chain.from_iterable(port.chains for port in compiled.values())


def _static_rules(node: NodeConfig) -> dict[ChainId, list[str]]:
    return static_chains(node) | {(table, CANARY): [] for table in CANARY_TABLES}


def sample_ports(node: NodeConfig) -> list[CompiledServicePort]:
    """Compile an ordinary NodePort Service, which any working node must accept."""
    # If the counter has been deleted, only the Services that have a node port are rejected.
    node = replace(node, count_localhost=False)
    ip = "192.0.2.1" if node.family is Family.V4 else "2001:db8::1"
    endpoints = [Endpoint(ip, 1, local=True), Endpoint(ip, 2)]
    ports = [
        ServicePort(Key("probe", "probe"), "", protocol, ip, 1, 1, external_local=True)
        for protocol in ("tcp", "udp")
    ]
    return [
        compile_port(port, select(port, endpoints, node.name, ""), node, comments=True)
        for port in ports
    ]


def dry_run_rules(ports: Iterable[CompiledServicePort]) -> dict[str, list[str]]:
    """Return the rules of some Service ports by table, in a form that fits into a single chain.

    Each jump to one of our chains is replaced with ``RETURN``.
    """
    tables: dict[str, list[str]] = {}
    for port in ports:
        rules = [("nat", text) for _, texts in port.chains for text in texts]
        rules += [(rule.place.table, rule.text) for rule in port.dispatch_rules]
        for table, text in rules:
            tables.setdefault(table, []).append(re.sub(r"-j KUBE-\S+$", "-j RETURN", text))
    return tables
