"""Derive per-endpoint connection counts from iptables packet counters.

Only a connection's first packet traverses the nat table, so its counters count connections.
"""

from __future__ import annotations

import msgspec

from agent.diagnostics.checks.connection_stats import ChainCounters, TableCounters
from agent.diagnostics.iptables.rule_index import (
    RuleIndex,
    dnat_destination,
    is_balancing_chain,
    name_hash,
    port_algorithm,
)
from agent.diagnostics.iptables.tables import Tables
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.syntax.save_parser import read_save
from agent.state.model import Algorithm, Family


def read_counters(text: str, *, is_legacy: bool = False) -> TableCounters:
    """Extract each Service port's connection counts from the output of ``iptables-save -c``.

    Args:
        text: A dump of either IP family.
        is_legacy: Whether the dump is from iptables-legacy. If so, the counts for round-robin
            Services are read from their KUBE-SEP chains where possible, because updating an
            unrelated Service can reset the counters in their KUBE-SVC and KUBE-SVL chains.

    Raises:
        ParseError: ``text`` isn't valid iptables-save output.
    """
    index = RuleIndex(Tables(Family.V4, read_save(text).tables))
    dispatch = [
        rule
        for rule in index.dispatch_rules
        if rule.service and chain_names.is_service_chain(rule.target)
    ]
    protocols = {name_hash(rule.target): rule.protocol for rule in dispatch}

    chains = {
        name: _read_chain(index, name, protocols.get(name_hash(name), ""))
        for name in index.tables.tables.get("nat", {})
        if is_balancing_chain(name)
    }
    if is_legacy:
        chains = {
            name: _with_endpoint_chain_counters(index, name, chain)
            for name, chain in chains.items()
        }

    return TableCounters(
        chains={name: chain for name, chain in chains.items() if chain.endpoints},
        services={
            (rule.protocol, rule.address, rule.port): rule.service
            for rule in dispatch
            if not rule.address.startswith("127.")
        },
    )


def _read_chain(index: RuleIndex, name: str, protocol: str) -> ChainCounters:
    """Read the counters of the rules in a KUBE-SVC or KUBE-SVL chain that jump to endpoints.

    The result's ``counters`` has two halves, each with one count per endpoint: first the
    connections that were load-balanced, then those that followed session affinity.
    """
    selected: dict[str, int] = {}
    affinity_hits: dict[str, int] = {}
    for entry in index.tables.entries("nat", name):
        matches, _, target = entry.text.rpartition("-j ")
        if target.startswith(chain_names.SEP):
            counters = affinity_hits if "-m recent " in matches else selected
            counters[target] = entry.packets
    return ChainCounters(
        service=index.service_of(name) or name,
        protocol=protocol,
        local=name.startswith(chain_names.SVL),
        endpoints=tuple(index.endpoint_of(chain) or chain for chain in selected),
        counters=(*selected.values(), *(affinity_hits.get(chain, 0) for chain in selected)),
        algorithm=port_algorithm(index.tables, name_hash(name)),
    )


def _with_endpoint_chain_counters(
    index: RuleIndex, name: str, chain: ChainCounters
) -> ChainCounters:
    """Take a round-robin chain's connection counts from its KUBE-SEP chains, where possible.

    With iptables-legacy, every write restarts all round robins. The agent therefore rewrites even
    unchanged round-robin chains to vary their first endpoint, which resets their packet counters
    (see ``agent.modes.iptables.sync.starting_points``).

    The KUBE-SEP counters survive, but don't show which rule sent a connection to the endpoint. So
    ``chain`` is returned unchanged if several rules can jump to the same KUBE-SEP chain, which
    happens when the port uses session affinity or has both a KUBE-SVC and a KUBE-SVL chain.
    """
    if chain.algorithm is not Algorithm.ROUND_ROBIN:
        return chain

    tables = index.tables
    rules = [entry.text for entry in tables.entries("nat", name)]
    sibling = (chain_names.SVC if chain.local else chain_names.SVL) + name_hash(name)
    if tables.entries("nat", sibling) or any("-m recent " in text for text in rules):
        return chain

    targets = dict.fromkeys(text.rpartition("-j ")[2] for text in rules)
    selected = [
        sum(entry.packets for entry in tables.entries("nat", target) if dnat_destination(entry))
        for target in targets
        if target.startswith(chain_names.SEP)
    ]
    affinity_hits = chain.counters[len(selected) :]
    return msgspec.structs.replace(chain, counters=(*selected, *affinity_hits), untested=())
