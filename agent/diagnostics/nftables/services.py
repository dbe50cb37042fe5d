"""Find the Services in onenth's or kube-proxy's nftables table.

Both proxies dispatch packets with verdict maps keyed by destination (IP, protocol and port). The
Service port's name is in the map element's comment or in the name of the chain that it jumps to.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.diagnostics.checks.service_index import (
    DispatchAction,
    DispatchEntry,
    PodDetection,
    ServiceIndex,
)
from agent.diagnostics.nftables.keys import service_key
from agent.diagnostics.nftables.rule import (
    AnonymousSet,
    BinaryOperation,
    Comparison,
    Concatenation,
    Mangle,
    MapLookup,
    MetaKey,
    Nat,
    Payload,
    Prefix,
    SetReference,
    Verdict,
)
from agent.modes.nftables.rules import chains
from agent.modes.nftables.rules.proxy_tables import KUBE_PROXY_MAPS, PROXIES, service_of_chain
from agent.state.model import DetectLocal

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.nftables.rule import ListedTable, SetElement
    from agent.state.model import Family

#: The names of kube-proxy's and onenth's verdict maps. For each proxy, the maps that lead to DNAT
#: come first, followed by the maps that reject or drop traffic to Services without endpoints.
_MAPS = (
    *KUBE_PROXY_MAPS,
    *("no-endpoint-services", "no-endpoint-nodeports"),
    *(chains.SERVICES, chains.NODE_PORTS),
    *(chains.UNAVAILABLE_SERVICES, chains.UNAVAILABLE_NODE_PORTS),
)
_NODE_PORT_SETS = ("nodeport-ips", chains.NODE_PORT_IPS)
_NODE_PORT_HINT = (
    "nodePortAddresses (--nodeport-addresses) selects the addresses. In nftables mode, it defaults"
    " to primary, which means the Node's IP or --node-ip"
)
_LOCALHOST_HINT = (
    "in nftables mode, nodePortAddresses (--nodeport-addresses) must include localhost"
)


def service_table(
    tables: Iterable[ListedTable], *, kube_proxy_runs: bool = False
) -> ListedTable | None:
    """Return the table that implements Services, or None if neither onenth nor kube-proxy has one.

    If both proxies have a table, prefer the one with rules in a nat base chain. In a tie, return
    kube-proxy's table if ``kube_proxy_runs``, and onenth's otherwise.

    onenth itself creates a table named ``kube-proxy`` with one empty chain, which Calico looks for
    to detect nftables mode. That table doesn't count.
    """
    preferred = chains.KUBE_PROXY_TABLE if kube_proxy_runs else chains.TABLE
    candidates = (
        t for t in tables if t.name in PROXIES and set(t.chains) != {chains.CALICO_MARKER}
    )
    return max(candidates, key=lambda t: (_is_attached(t), t.name == preferred), default=None)


def _is_attached(table: ListedTable) -> bool:
    """Return whether a table has a rule in a base chain of type nat."""
    return any(hook.is_nat and table.chains.get(name) for name, hook in table.hooks.items())


def _masquerade_bit(table: ListedTable) -> int | None:
    """Return the index of the packet mark bit that the rules set, or None if they set none."""
    for _, statement in table.statements():
        match statement:
            case Mangle(MetaKey("mark"), BinaryOperation("|", (MetaKey("mark"), int(mark)))):
                return mark.bit_length() - 1
    return None


def index_services(family: Family, table: ListedTable) -> ServiceIndex:
    """Index the Services in a proxy's table, and infer the proxy's settings from its rules."""
    cluster_ips = set(_addresses(table, chains.CLUSTER_IPS))
    entries = (_dispatch_entry(table, element, cluster_ips) for element in table.elements(*_MAPS))
    return ServiceIndex(
        family=family,
        proxy=PROXIES[table.name],
        table=table.full_name,
        entries=tuple(entry for entry in entries if entry is not None),
        pod_detection=_pod_detection(table),
        node_port_ips=_node_port_ips(table),
        node_port_hint=_NODE_PORT_HINT,
        localhost_hint=_LOCALHOST_HINT,
        masquerade_bit=_masquerade_bit(table),
        is_attached=_is_attached(table),
        omits_health_checks=True,
    )


def endpoint_addresses(table: ListedTable) -> set[str]:
    """Return the IPs that the table DNATs to, either directly or through a map."""
    addresses: set[str] = set()
    elements = table.elements(*chains.endpoint_maps(table.sets))
    for _, statement in table.statements():
        match statement:
            case Nat("dnat", address=str(address)):
                addresses.add(address)
            case Nat("dnat", address=MapLookup(_, AnonymousSet(anonymous))):
                elements += anonymous
    for element in elements:
        match element.data:
            case Concatenation((str(address), *_)):
                addresses.add(address)
    return addresses


def _addresses(table: ListedTable, *sets: str) -> list[str]:
    return [element.key for element in table.elements(*sets) if isinstance(element.key, str)]


def _dispatch_entry(
    table: ListedTable, element: SetElement, cluster_ips: set[str]
) -> DispatchEntry | None:
    key = service_key(element.key)
    verdict = element.data
    if key is None or not isinstance(verdict, Verdict):
        return None
    target = verdict.chain or verdict.name
    is_internal = target.startswith("service-") or key.address in cluster_ips
    is_refusal = target.startswith(("reject", "drop"))
    return DispatchEntry(
        service=service_of_chain(target) or element.comment,
        protocol=key.protocol,
        address=key.address,
        port=key.port,
        table=table.full_name,
        treatment=DispatchAction.REFUSE if is_refusal else DispatchAction.TRANSLATE,
        is_cluster_ip=bool(key.address) and is_internal,
        is_node_port=not key.address,
        is_external=bool(key.address) and not is_internal,
        algorithm=chains.algorithm_of(target),
    )


def _pod_detection(table: ListedTable) -> PodDetection:
    """Infer how the proxy recognizes pod traffic: by CIDR, bridge or interface name prefix."""
    for chain, statement in table.statements():
        # These chains also match on the source, but to filter traffic rather than to detect pods.
        if chain.startswith(("firewall-", "source-ranges-", chains.LOOPBACK_GUARD)):
            continue
        match statement:
            case Comparison(Payload(field="saddr"), _, Prefix(cidr)):
                return PodDetection(DetectLocal.CIDR, cidr)
            case Comparison(MetaKey("iifname"), _, str(name)) if name.endswith("*"):
                return PodDetection(DetectLocal.PREFIX, name.rstrip("*"))
            case Comparison(MetaKey("iifname"), _, str(name)):
                return PodDetection(DetectLocal.BRIDGE, name)
    return PodDetection()


def _node_port_ips(table: ListedTable) -> tuple[str, ...] | None:
    """Return the IPs that node ports are served on, or None if the rules don't restrict them."""
    if ips := _addresses(table, *_NODE_PORT_SETS):
        return tuple(ips)
    for _, statement in table.statements():
        match statement:
            case Comparison(right=SetReference(name)) if name in _NODE_PORT_SETS:
                return ()
    return None
