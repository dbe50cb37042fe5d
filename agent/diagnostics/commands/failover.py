"""Read the ``onenth-failover`` nftables table for ``explain``.

The table's rules steer connections away from failing endpoints. The *failover level* is the setting
that controls how much of this is enabled: ``none``, ``retry``, ``eject`` or ``full``. If the table
exists, the level can be inferred from its contents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from agent.diagnostics.failover.actual_table import (
    adopt_ejections,
)
from agent.diagnostics.failover.reader import read_table
from agent.kernel.agent_socket import agent_is_running
from agent.state.destinations import Destinations
from agent.state.node import node_port_ips

if TYPE_CHECKING:
    from agent.diagnostics.commands.actual_state import FamilyRules, RuleSource
    from agent.diagnostics.commands.objects import Objects
    from agent.diagnostics.failover.actual_table import ActualTable
    from agent.state.node import KernelFacts
    from agent.state.store import DesiredState


def failover_table_of(rules: FamilyRules, options: RuleSource) -> ActualTable | None:
    """Return the table from the same source as the rules (dump or kernel), or None if absent.

    Raises KernelError if the kernel's table can't be read.
    """
    if options.file:
        return rules.saved_failover
    table = read_table(rules.family)
    return msgspec.structs.replace(table, has_agent=agent_is_running()) if table else None


def apply_ejections(table: ActualTable | None, options: RuleSource, objects: Objects) -> None:
    """Record in ``objects.store`` which endpoints the agent has deliberately left out of the rules.

    The agent *ejects* endpoints on unreachable nodes: it removes their Service rules and lists the
    endpoints in the failover table. Recording them here keeps the removed rules from being reported
    as missing.

    If the table comes from the kernel and no agent is running, record nothing. With no agent to
    restore the ejected endpoints, their missing rules are a real problem.
    """
    if table and (table.has_agent or options.file):
        adopt_ejections(table, objects.store)


def destinations_of(desired: DesiredState, facts: KernelFacts) -> Destinations:
    """Collect the Service ports and node IPs that determine what the table's sets should hold."""
    destinations = Destinations()
    destinations.node_ips = frozenset(node_port_ips(desired.node, facts))
    destinations.update(desired.store, desired.node)
    return destinations
