"""Read the ``onenth-failover`` nftables table from the kernel.

``agent.failover.sets`` describes the table's sets. Every function raises KernelError if a netlink
request fails. Those that read individual sets treat a missing table or set as empty.
"""

from __future__ import annotations

from agent.diagnostics.failover.actual_table import ActualTable
from agent.diagnostics.top.failover import read_refusals
from agent.failover import sets
from agent.failover.kernel.table import FailoverTable
from agent.kernel import nftables_netlink
from agent.state.model import FAILOVER_TABLE, Family


def read_table(family: Family) -> ActualTable | None:
    """Return a snapshot of one IP family's table, or None if it doesn't exist."""
    table = FailoverTable(family)
    if not table.exists():
        return None
    return ActualTable(
        family=family,
        sets=frozenset(nftables_netlink.set_names(family, FAILOVER_TABLE)),
        comments=nftables_netlink.rule_comments(family, FAILOVER_TABLE),
        elements=frozenset(table.elements()),
        refusals=read_refusals(family, sets.REFUSING.seconds),
        is_dormant=nftables_netlink.is_dormant(family, FAILOVER_TABLE),
    )
