"""The conditions of failover, and the events from which they follow."""

from collections.abc import Iterator

from agent.conditions import Condition, Declaration, Impact, case_of
from agent.proxy.sync import events
from agent.proxy.sync.events import ConditionChecked
from agent.text import abbreviate_list, pluralize

_MAX_NAMES = 5


class FailoverCondition(Condition):
    """What can be wrong with failover, most urgent first."""

    UNAVAILABLE = Declaration(
        reason="FailoverUnavailable",
        summary="Services work, but failover is unavailable",
        impact=Impact.PROTECTION,
        label="unavailable",
        message="failover unavailable",
        resolved="failover available again",
        event=("FailoverUnavailable", "Failover is unavailable: {error}"),
        is_shared=True,
    )
    SETS_FULL = Declaration(
        reason="FailoverSetsFull",
        summary="Services work, but some connections get no failover because its sets are full",
        impact=Impact.PROTECTION,
        label="full sets",
        detail="{sets}: use 'onenth top' to check whether a client is flooding a Service",
        message="failover sets full",
        resolved="failover sets no longer full",
    )
    NODES_EJECTED = Declaration(
        reason="NodesEjected",
        summary="{count} unreachable and ejected",
        impact=Impact.PROTECTION,
        label="ejected",
        detail="{nodes}",
        digest="ejected unreachable nodes: {nodes}",
        message="avoiding the endpoints of unreachable nodes",
        level="info",  # each node has had its own warning
    )
    WORKER_FAILING = Declaration(
        reason="FailoverWorkerFailing",
        summary="Services work, but failover cannot detect dead endpoints or reset connections",
        impact=Impact.PROTECTION,
        label="failover",
        message="failover task keeps failing",
        level="info",  # the attempts have had their own warnings
    )
    FAILURES_UNCOUNTED = Declaration(
        reason="FailuresUncounted",
        summary="Some failed connections are not counted",
        impact=Impact.NOTE,
        label="not counted",
        detail="some failed connections: {error}",
        message="some failed connections are not counted",
    )
    LIMITED = Declaration(
        reason="FailoverLimited",
        summary="Failover is limited",
        impact=Impact.NOTE,
        label="limited",
        detail="{reason}",
        digest="failover is limited: {reason}",
        message="failover limited",
        is_shared=True,
    )


def conditions_after(event: events.SyncEvent) -> Iterator[ConditionChecked]:
    """Yield the current cases of each condition that an event can have changed."""
    match event:
        case events.FailoverChecked(family, error, _, reason):
            limits = {reason: {"reason": reason}} if reason else {}
            yield ConditionChecked(FailoverCondition.LIMITED, limits, family)
            effect = "Services work, but connections are not retried and no node is ejected"
            errors = case_of(error or "", effect=effect)
            yield ConditionChecked(FailoverCondition.UNAVAILABLE, errors, family)
        case events.FailoverSetsChecked(family, names, uncounted):
            sets = {" ".join(names): {"sets": list(names)}} if names else {}
            yield ConditionChecked(FailoverCondition.SETS_FULL, sets, family)
            error = f"too many addresses fail with {', '.join(uncounted)}" if uncounted else ""
            yield ConditionChecked(FailoverCondition.FAILURES_UNCOUNTED, case_of(error), family)
        case events.NodesProbed():
            nodes = event.ejected_nodes
            count = pluralize(len(nodes), "node is", "nodes are")
            case = {"count": count, "nodes": abbreviate_list(nodes, _MAX_NAMES)}
            yield ConditionChecked(FailoverCondition.NODES_EJECTED, {"": case} if nodes else {})
