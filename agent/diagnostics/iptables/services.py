"""Convert iptables rules into a ``ServiceIndex``, which doesn't depend on the proxy mode.

This lets the same diagnostic checks run on both iptables and nftables rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.service_index import (
    DispatchAction,
    DispatchEntry,
    IndexedEndpoint,
    PodDetection,
    ServiceIndex,
)
from agent.diagnostics.iptables.desired_from_rules import infer_node_config
from agent.diagnostics.iptables.rule_index import name_hash, port_algorithm
from agent.diagnostics.iptables.tables import find_match, target_name
from agent.diagnostics.iptables.target_effects import NO_OP_TARGETS
from agent.modes.iptables.rules import chain_names
from agent.modes.iptables.syntax.rule import Source
from agent.state.addresses import split_endpoint
from agent.state.model import Proxy

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.diagnostics.iptables.rule_index import IndexedRule, RuleIndex
    from agent.diagnostics.iptables.tables import Tables

_NODE_PORT_CHAINS = {chain_names.NODEPORTS, chain_names.EXTERNAL_SERVICES}
_NODE_PORT_HINT = "nodePortAddresses (--nodeport-addresses) selects the addresses"
_LOCALHOST_HINT = (
    "this requires iptables.localhostNodePorts (--iptables-localhost-nodeports) and the sysctl"
    " net.ipv4.conf.all.route_localnet=1, which an unprivileged agent can't set. Also,"
    " nodePortAddresses (--nodeport-addresses) must be empty or include the address"
)
_ACTION_BY_TARGET = {
    "ACCEPT": DispatchAction.ACCEPT,
    "DROP": DispatchAction.REFUSE,
    "REJECT": DispatchAction.REFUSE,
}


def index_services(index: RuleIndex) -> ServiceIndex:
    """Infer the Service ports and proxy settings from one IP family's rules."""
    tables = index.tables
    node = infer_node_config(tables)
    lacks_filter = tables.is_partial and "filter" not in tables.tables
    return ServiceIndex(
        family=tables.family,
        proxy=Proxy.EITHER if index.has_proxy_rules else None,
        table="nat",
        entries=tuple(
            _dispatch_entry(tables, rule)
            for rule in index.dispatch_rules
            if rule.target not in NO_OP_TARGETS
        ),
        pod_detection=PodDetection(node.detect_local, node.detect_value),
        node_port_ips=node.node_port_ips,
        node_port_hint=_NODE_PORT_HINT,
        localhost_node_ports=node.localhost_node_ports,
        localhost_hint=_LOCALHOST_HINT,
        masquerade_bit=node.masquerade_bit,
        is_attached=_is_attached(tables),
        masquerade_all=node.masquerade_all,
        omits_reject_rules=lacks_filter,
        omits_health_checks=lacks_filter,
    )


def index_endpoints(index: RuleIndex) -> Iterator[IndexedEndpoint]:
    """Yield the endpoint of each KUBE-SEP chain that has a DNAT rule and isn't pending deletion.

    ``affinity_list`` is set to the chain's name, which session affinity rules reuse as the name of
    the endpoint's ``xt_recent`` list.
    """
    for chain in index.tables.tables.get("nat", {}):
        if not chain.startswith(chain_names.SEP) or index.is_pending_deletion(chain):
            continue
        if endpoint := index.endpoint_of(chain):
            ip, port = split_endpoint(endpoint)
            yield IndexedEndpoint(ip, port, service=index.service_of(chain), affinity_list=chain)


def _is_attached(tables: Tables) -> bool:
    """Return whether the nat table's PREROUTING or OUTPUT chain jumps to KUBE-SERVICES."""
    entries = tables.entries("nat", "PREROUTING") + tables.entries("nat", "OUTPUT")
    return any(target_name(entry.rule.target) == chain_names.SERVICES for entry in entries)


def _dispatch_entry(tables: Tables, rule: IndexedRule) -> DispatchEntry:
    return DispatchEntry(
        service=rule.service,
        protocol=rule.protocol,
        address=rule.address,
        port=rule.port,
        table=rule.table,
        treatment=_ACTION_BY_TARGET.get(rule.target, DispatchAction.TRANSLATE),
        is_cluster_ip=rule.root == chain_names.SERVICES and not rule.is_external,
        is_node_port=rule.root in _NODE_PORT_CHAINS and rule.address in {"", "127.0.0.0/8"},
        is_external=rule.is_external,
        source_ranges=_source_ranges(tables, rule.target),
        algorithm=port_algorithm(tables, name_hash(rule.target)),
    )


def _source_ranges(tables: Tables, chain: str) -> tuple[str, ...]:
    """Return the source CIDRs that a KUBE-FW chain allows, or an empty tuple for other chains."""
    if not chain.startswith(chain_names.FW):
        return ()
    matches = (find_match(entry.rule, Source) for entry in tables.entries("nat", chain))
    return tuple(match.cidr for match in matches if match and not match.negated)
