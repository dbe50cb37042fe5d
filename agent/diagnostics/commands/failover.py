"""Read and check the ``onenth-failover`` nftables table for ``verify`` and ``explain``.

The table's rules steer connections away from failing endpoints. The *failover level* is the setting
that controls how much of this is enabled: ``none``, ``retry``, ``eject`` or ``full``. If the table
exists, the level can be inferred from its contents.

A missing table isn't necessarily a problem: the level may be ``none``, kube-proxy may be serving
the node, or the kernel may not support failover. Only the running onenth agent knows whether the
table should exist, so we query its status endpoint.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent.diagnostics.failover.actual_table import (
    adopt_ejections,
    compare_elements,
    compare_rules,
    table_finding,
)
from agent.diagnostics.failover.reader import read_table
from agent.failover.elements import element_text
from agent.failover.sets import NODE_IPS
from agent.kernel.agent_socket import agent_is_running
from agent.kernel.local_http import LocalHttpError, fetch, local_url
from agent.serve.agent_status import FamilyStatus
from agent.state.addresses import is_loopback
from agent.state.destinations import Destinations
from agent.state.model import FAILOVER_TABLE, FailoverLevel
from agent.state.node import node_port_ips

if TYPE_CHECKING:
    from agent.config.settings import Config
    from agent.diagnostics.commands.actual_state import FamilyRules, RuleSource
    from agent.diagnostics.commands.objects import Objects
    from agent.diagnostics.failover.actual_table import ActualTable
    from agent.node.findings import Finding
    from agent.state.model import Family
    from agent.state.node import KernelFacts
    from agent.state.store import DesiredState

_TIMEOUT_SECONDS = 3.0


class _AgentStatus(msgspec.Struct):
    families: list[FamilyStatus]


class FailoverCheck(NamedTuple):
    """The result of verifying one IP family's failover table.

    Attributes:
        findings: Problems that make ``verify`` fail.
        warnings: Possible problems, which don't make it fail.
        not_checked: What could not be checked, or an empty string.
    """

    findings: tuple[Finding, ...] = ()
    warnings: tuple[str, ...] = ()
    not_checked: str = ""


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


def check_table(
    table: ActualTable,
    destinations: Destinations | None,
    given_level: FailoverLevel | None,
    *,
    knows_node_ips: bool,
) -> FailoverCheck:
    """Check the table's rules and sets against the failover level that it appears to implement.

    Args:
        table: The table to check.
        destinations: The desired Service ports, or None to skip checking set elements.
        given_level: The level that the user specified, if any. If the table has a different level,
            the result includes a warning.
        knows_node_ips: Whether we know which IPs serve node ports. If not, as for a dump, the
            table's node IPs aren't checked.
    """
    findings = list(compare_rules(table))
    warnings = []
    if destinations is not None:
        node_ips = destinations.node_ips if knows_node_ips else None
        if node_ips and (pending := _pending_node_ips(table, node_ips)):
            warnings.append(
                f"the node's addresses differ from the failover table's ({', '.join(pending)});"
                " the agent updates the table at its next audit"
            )
            node_ips = None
        findings += compare_elements(table, destinations, node_ips)

    if given_level not in {None, table.level}:
        warnings.append(
            f"failover differs: the {table.family.value} rules have {table.level}. If the proxy"
            " runs with that value, pass the same settings to this command"
        )
    return FailoverCheck(tuple(findings), tuple(warnings))


def _pending_node_ips(table: ActualTable, node_ips: frozenset[str]) -> list[str]:
    """Return the added or removed node IPs that a running agent may not have noticed yet.

    The agent rereads the node's addresses once per ``syncPeriod``, so the table can briefly lag
    behind, as when the CNI plugin adds a gateway IP for the node's first pod. Returns an empty list
    if that can't explain a difference: no agent is running, or none of the IPs is in the table.
    """
    in_table = {element_text((name, key)) for name, key in table.elements if name == NODE_IPS}
    if not table.has_agent or in_table.isdisjoint(node_ips):
        return []
    return sorted(ip for ip in in_table ^ node_ips if not is_loopback(ip))


def check_missing_table(
    family: Family, config: Config, given_level: FailoverLevel | None
) -> FailoverCheck:
    """Decide whether the absence of the table is a problem.

    Ask the running agent which failover level to expect. If that isn't possible, use
    ``given_level``, the level that the user specified (if any). If the agent reports that failover
    is unavailable, the missing table is only a warning and doesn't make ``verify`` fail.
    """
    is_running = agent_is_running()
    status = _fetch_agent_status(config.metrics_bind_address) if is_running else None
    level = str(given_level or FailoverLevel.NONE)
    if status is not None:
        matching = (entry for entry in status.families if entry.family == family.value)
        agent = next(matching, FamilyStatus(family.value, failover=str(FailoverLevel.NONE)))
        if error := agent.failover_error:
            return FailoverCheck(warnings=(f"{family.value} failover is unavailable: {error}",))
        level = agent.failover
    elif is_running and given_level is None:
        return FailoverCheck(
            not_checked=f"whether the table {FAILOVER_TABLE} should exist, which depends on the"
            " agent's setting; set --failover, or --metrics-bind-address to query the agent"
        )

    if level == str(FailoverLevel.NONE):
        return FailoverCheck()
    return FailoverCheck((table_finding(family, f"the table is missing, but failover is {level}"),))


def _fetch_agent_status(address: str) -> _AgentStatus | None:
    """Fetch ``/statusz`` from the agent's metrics address, or return None if that fails."""
    if not address:
        return None
    try:
        _, body = fetch(local_url(address), "/statusz", _TIMEOUT_SECONDS)
        return msgspec.json.decode(body, type=_AgentStatus)
    except (LocalHttpError, ValueError):
        return None
