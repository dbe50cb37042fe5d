"""A snapshot of the ``onenth-failover`` nftables table, and its comparison with the desired state.

The table's contents depend on the node's *failover level* setting. At ``retry``, its rules redirect
failed connection attempts to *alternates*: other endpoints of the same Service port, which are
listed in maps. At ``eject`` and ``full``, the agent also *ejects* endpoints on unreachable nodes:
it removes them from the Service rules and records them in a set.

Each difference becomes a *finding*, a problem that ``onenth verify`` reports. Rules are compared by
their comments, because the rest of a rule's text varies with the nft version.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.top.refusals import Refusals
from agent.failover import alternates, rules, sets
from agent.failover.elements import element_text, node_elements, service_elements
from agent.failover.sets import Element
from agent.nft.chain import comment_of
from agent.node.findings import Finding, FindingKind
from agent.state.addresses import is_loopback
from agent.state.ejection import Ejection
from agent.state.model import FAILOVER_TABLE, FailoverLevel, Family

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from agent.state.destinations import Destinations
    from agent.state.store import Store


class ActualTable(msgspec.Struct, frozen=True, kw_only=True):
    """One IP family's failover table, as read from the kernel or from a saved ruleset dump.

    Attributes:
        sets: The names of all sets and maps.
        comments: Maps each non-empty chain to the comments of its rules, in order.
        elements: The set and map elements that the agent writes. Elements that rules add as packets
            arrive are left out.
        is_dormant: Whether the table is disabled by the nftables ``dormant`` flag.
        has_agent: Whether an agent is known to be running. If not, missing alternates aren't an
            error, because the agent deletes them on shutdown.
        refusals: The endpoints and Service addresses that refused connections in the last minute.
            Empty for a dump.
    """

    family: Family
    sets: frozenset[str]
    comments: Mapping[str, list[str]]
    elements: frozenset[Element]
    is_dormant: bool = False
    has_agent: bool = False
    refusals: Refusals = Refusals()

    @property
    def level(self) -> FailoverLevel:
        """The failover level that the table was written for, inferred from which sets exist."""
        if sets.FULL_MARKER in self.sets:
            return FailoverLevel.FULL
        ejects = sets.EJECTED in self.sets or sets.UNRESPONSIVE.name in self.sets
        return FailoverLevel.EJECT if ejects else FailoverLevel.RETRY

    def ejected(self) -> dict[str, list[str]]:
        """Return the sorted IPs of the ejected endpoints, keyed by their Service's cluster IP."""
        return by_cluster_ip(key for name, key in self.elements if name == sets.EJECTED)

    def level_at(self, protocol: str, key: tuple[str, int] | tuple[int]) -> FailoverLevel:
        """Return the failover level of a Service's ``(IP, port)`` or ``(node port,)``.

        This can be lower than the table's level, for example because of the Service's
        ``onenth.dev/failover`` annotation. ``full`` is reported as ``eject``, because addresses at
        both levels are listed in the same sets.
        """
        is_node_port = len(key) == 1
        for level in (FailoverLevel.EJECT, FailoverLevel.RETRY):
            name = sets.level_set_name(level, protocol)
            if (sets.node_port_set_name(name) if is_node_port else name, key) in self.elements:
                return level
        return FailoverLevel.NONE


def by_cluster_ip(keys: Iterable[tuple[str | int, ...]]) -> dict[str, list[str]]:
    """Group ``(cluster IP, endpoint IP)`` set keys into sorted endpoint IPs per cluster IP."""
    endpoints: dict[str, list[str]] = {}
    for cluster_ip, ip in sorted(filter(None, keys)):
        endpoints.setdefault(str(cluster_ip), []).append(str(ip))
    return endpoints


def adopt_ejections(table: ActualTable, store: Store) -> None:
    """Copy the table's ejections to ``store``, the cache of Services and their endpoints.

    The desired rules are generated from ``store``. Without this step, they would include the
    ejected endpoints, whose rules would then wrongly be reported as missing.
    """
    ejected = table.ejected()
    for record in store if ejected else ():
        ports = record.service_ports(table.family)
        ips = [ip for port in ports for ip in ejected.get(port.cluster_ip, ())]
        record.ejection = Ejection(ips=record.ejection.ips.union(ips), level=table.level)


def compare_rules(table: ActualTable) -> Iterator[Finding]:
    """Check that the table has the sets, chains and rules that its failover level calls for.

    A dormant table is reported too. Set elements are checked by ``compare_elements``.
    """
    family = table.family
    if table.is_dormant:
        yield table_finding(family, "the table is dormant, so failover is off")
    for name in sets.static_sets(table.level):
        if name not in table.sets:
            yield _finding(FindingKind.CHAIN_MISSING, family, name, "the set is missing")

    chains = rules.chains(family, table.level)
    for name, chain in chains.items():
        desired = [comment_of(rule) for rule in chain.rules]
        yield from _compare_chain(
            family, name, actual=table.comments.get(name, []), desired=desired
        )
    for name in sorted(table.comments.keys() - chains.keys()):
        yield _finding(
            FindingKind.CHAIN_UNEXPECTED, family, name, "the chain was not added by onenth"
        )


def _compare_chain(
    family: Family, name: str, *, actual: list[str], desired: list[str]
) -> Iterator[Finding]:
    if not actual:
        yield _finding(FindingKind.CHAIN_MISSING, family, name, "the chain is missing or empty")
        return

    missing = list(desired)
    for number, comment in enumerate(actual, 1):
        if comment in missing:
            missing.remove(comment)
        else:
            finding = _finding(
                FindingKind.RULE_UNEXPECTED, family, name, "the rule was not added by onenth"
            )
            yield msgspec.structs.replace(finding, number=number)
    for comment in missing:
        yield _finding(FindingKind.RULE_MISSING, family, name, f'the rule "{comment}" is missing')
    if actual != desired and sorted(actual) == sorted(desired):
        yield _finding(FindingKind.RULE_ORDER, family, name, "the rules are in the wrong order")


def compare_elements(
    table: ActualTable, destinations: Destinations, node_ips: Iterable[str] | None
) -> Iterator[Finding]:
    """Yield a finding for each missing or unexpected element of the sets that the agent fills.

    ``node_ips`` are the IPs on which node ports are served, or None to skip checking them. Loopback
    IPs are always skipped, because whether they are served depends on the agent's privileges.
    """
    service_by_element = dict.fromkeys(node_elements(node_ips or ()), "")
    current_alternates = alternates.by_destination(table.elements)
    for destination in destinations:
        elements = service_elements(
            [destination], table.level, current_alternates, index=destinations
        )

        # Alternates may be missing for good reason. The agent deletes them on shutdown. It also
        # withholds them briefly after loadBalancerSourceRanges changes, so that a retry can't let a
        # newly blocked client through (see element_syncer.HOLD_SECONDS).
        if not table.has_agent or destination.port.source_ranges:
            elements = {
                e for e in elements if e[0] not in sets.ALTERNATE_MAPS or e in table.elements
            }
        service_by_element |= dict.fromkeys(elements, destination.port.name)

    for element in sorted(service_by_element.keys() ^ table.elements):
        name = element[0]
        text = element_text(element)
        if name == sets.NODE_IPS and (node_ips is None or is_loopback(text)):
            continue
        if element in service_by_element:
            text = f"the element {text} is missing"
            finding = _finding(FindingKind.RULE_MISSING, table.family, name, text)
            yield msgspec.structs.replace(finding, service=service_by_element[element])
        else:
            text = f"the element {text} is unexpected"
            yield _finding(FindingKind.RULE_UNEXPECTED, table.family, name, text)


def table_finding(family: Family, text: str) -> Finding:
    """Return a finding about the table as a whole, for when it is missing or dormant."""
    finding = _finding(FindingKind.CHAIN_MISSING, family, "", text)
    return msgspec.structs.replace(
        finding, expected="written by the agent; check its log for errors"
    )


def _finding(kind: FindingKind, family: Family, chain: str, text: str) -> Finding:
    return Finding(kind=kind, family=family, table=FAILOVER_TABLE, chain=chain, text=text)
