"""Determine the failover level that applies to one destination, for ``onenth explain``.

A *destination* is a Service IP and port, or a node port. The levels are ``none``, ``retry`` (retry
failed TCP connection attempts), ``eject`` (also stop using endpoints on unreachable nodes) and
``full`` (do so even for Services with session affinity). A destination's level can be lower than
the node's, for example because of its protocol or an annotation on the Service.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from agent.cluster.objects import ANNOTATION_FAILOVER
from agent.state.addresses import bracketed
from agent.state.model import FAILOVER_LEVELS, FAILOVER_TABLE, FailoverLevel

if TYPE_CHECKING:
    from collections.abc import Iterable

    from agent.diagnostics.checks.explain_target import ServiceDestination
    from agent.diagnostics.checks.service_index import DispatchEntry, ServiceIndex
    from agent.diagnostics.failover.actual_table import ActualTable


class EffectiveLevel(msgspec.Struct, frozen=True):
    """A destination's failover status, in a form ready for display.

    Attributes:
        level: The name of the level that applies to the destination.
        node_level: The name of the level that the node's failover table was written for.
        reason: Why ``level`` is below ``node_level``, or why the node has no failover at all. Empty
            if neither is the case.
        ejected: The IPs of the Service's ejected endpoints.
        notes: Warnings for the user, for example that the destination refuses all connections or
            that one of the Service's annotations has no effect.
    """

    level: str
    node_level: str
    reason: str = ""
    ejected: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def effective_level(
    table: ActualTable | None,
    destination: ServiceDestination,
    services: ServiceIndex,
    *,
    endpoints: int,
    allowed: FailoverLevel | None,
    has_affinity: bool = False,
) -> EffectiveLevel:
    """Look up a destination's level in the failover table, and explain any downgrade.

    Args:
        table: The node's ``onenth-failover`` nftables table, or None if it doesn't exist.
        destination: The destination to look up.
        services: The Services found in the node's rules.
        endpoints: The number of endpoints that the rules can select for the destination.
        allowed: The highest level that the Service's annotation allows, or None if the Service
            object isn't available.
        has_affinity: Whether the Service has session affinity.
    """
    none = str(FailoverLevel.NONE)
    if table is None:
        causes = "its level is none, or failover is unavailable; see 'onenth status'"
        return EffectiveLevel(none, none, f"this node has no {FAILOVER_TABLE} table: {causes}")

    entries = [entry for entry in services.entries if entry.service == destination.service]
    by_cluster_ip = table.ejected()
    ejected = sorted({ip for entry in entries for ip in by_cluster_ip.get(entry.address, ())})
    if table.is_dormant:
        return EffectiveLevel(none, none, f"the {FAILOVER_TABLE} table is dormant", tuple(ejected))

    level = _look_up_level(table, destination, entries, allowed)
    usable = endpoints + len(ejected)
    reason = ""
    if has_affinity and _affinity_prevents_ejection(table.level, allowed) and usable > 1:
        reason = "only level full ejects endpoints of a Service with session affinity"
    elif level < table.level:
        protocol = destination.protocol
        reason = _why_lower(level, table.level, protocol, endpoints=usable, allowed=allowed)

    notes = _refusal_notes(table, destination, endpoints)
    return EffectiveLevel(str(level), str(table.level), reason, tuple(ejected), notes)


def _look_up_level(
    table: ActualTable,
    destination: ServiceDestination,
    entries: Iterable[DispatchEntry],
    allowed: FailoverLevel | None,
) -> FailoverLevel:
    """Return a destination's level, given the ``entries`` of its Service port."""
    service_ips = {entry.address for entry in entries if not entry.is_node_port}
    if destination.address in service_ips:
        level = table.level_at(destination.protocol, (destination.address, destination.port))
    else:
        level = table.level_at(destination.protocol, (destination.port,))

    # The table lists "full" as "eject". The destination is really at "full" if the node is, unless
    # the Service's annotation caps it at "eject".
    if level is FailoverLevel.EJECT and allowed is not FailoverLevel.EJECT:
        return table.level
    return level


def _refusal_notes(
    table: ActualTable, destination: ServiceDestination, endpoints: int
) -> tuple[str, ...]:
    """Return a note for each of a destination's IPs at which all endpoints refused a connection."""
    if destination.protocol != "tcp":
        return ()
    refusing_endpoints = Counter((ip, port) for ip, port, _ in table.refusals.endpoints)
    matches_any_ip = not destination.address  # a node port
    return tuple(
        f"{bracketed(ip)}:{port} refuses all connections from this node: check that the endpoints"
        f" listen on the target port at their {table.family.value} address"
        for ip, port in sorted(table.refusals.destinations)
        if port == destination.port and (matches_any_ip or ip == destination.address)
        if refusing_endpoints[ip, port] >= endpoints
    )


def with_notes(
    port: EffectiveLevel,
    *,
    has_affinity: bool,
    annotation: str,
    ignored: Iterable[str],
) -> EffectiveLevel:
    """Return a copy of ``port`` with notes on Service settings that are ignored or limit failover.

    Args:
        port: The result of ``effective_level``.
        has_affinity: Whether the Service has session affinity.
        annotation: The value of the Service's failover annotation, or empty if unset or unknown.
        ignored: An error message for each of the Service's invalid annotations.
    """
    notes = [*port.notes, *(f"ignored: {text}" for text in ignored)]
    if FAILOVER_LEVELS.get(annotation, FailoverLevel.NONE) > FAILOVER_LEVELS[port.node_level]:
        notes.append(
            f"the annotation {ANNOTATION_FAILOVER}: {annotation} has no effect, because it cannot"
            f" exceed the node's level ({port.node_level})"
        )

    level = FAILOVER_LEVELS[port.level]
    if has_affinity and level is not FailoverLevel.NONE:
        remedy = "only level full moves them off a dead one"
        if level is FailoverLevel.FULL:
            remedy = "they move once it is ejected"
        notes.append(f"with session affinity, clients stick to an unresponsive endpoint; {remedy}")
    return msgspec.structs.replace(port, notes=tuple(notes))


def _affinity_prevents_ejection(node_level: FailoverLevel, allowed: FailoverLevel | None) -> bool:
    """Return whether session affinity would lower the level from ``eject`` to ``retry``.

    Ejecting an endpoint breaks the affinity of its clients, so Services with session affinity only
    get ejection at level ``full``. The agent applies the same rule in ``ServicePort.failover_on``.
    """
    return min(node_level, node_level if allowed is None else allowed) is FailoverLevel.EJECT


def _why_lower(
    level: FailoverLevel,
    node_level: FailoverLevel,
    protocol: str,
    *,
    endpoints: int,
    allowed: FailoverLevel | None,
) -> str:
    if protocol not in {"tcp", "udp"}:
        return f"{protocol.upper()} has no failover"
    if protocol == "udp" and node_level is FailoverLevel.RETRY:
        return "only TCP connections are retried, and UDP requires level eject"
    if allowed is not None and allowed < node_level and (allowed is level or protocol == "udp"):
        return f"the Service has the annotation {ANNOTATION_FAILOVER}: {allowed}"
    if level is FailoverLevel.NONE and endpoints < 2:
        return "it has fewer than two usable endpoints"
    if allowed is None:
        return (
            f"the annotation {ANNOTATION_FAILOVER} probably lowers it; add --manifests or"
            " --kubeconfig to check the Service"
        )
    return f"it is missing from the {FAILOVER_TABLE} table; see 'onenth verify'"
