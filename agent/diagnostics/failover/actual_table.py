"""A snapshot of the ``onenth-failover`` nftables table.

The table's contents depend on the node's *failover level* setting. At ``retry``, its rules redirect
failed connection attempts to *alternates*: other endpoints of the same Service port, which are
listed in maps. At ``eject`` and ``full``, the agent also *ejects* endpoints on unreachable nodes:
it removes them from the Service rules and records them in a set.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.top.refusals import Refusals
from agent.failover import sets
from agent.failover.sets import Element
from agent.state.ejection import Ejection
from agent.state.model import FailoverLevel, Family

if TYPE_CHECKING:
    from collections.abc import Iterable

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
