"""Report failover activity in the log, conditions, metrics and status."""

from collections.abc import Callable, Iterator, Mapping

from agent import logs
from agent.conditions import case_of
from agent.proxy.state.destinations import ejected_of
from agent.proxy.state.ejection import AddressProblem, NodeState
from agent.proxy.state.model import FailoverLevel
from agent.proxy.sync import events
from agent.proxy.sync.rate_limit import RateLimit
from agent.report.conditions import FailoverCondition
from agent.report.reporters.outputs import Outputs
from agent.report.status.document import OtherNodes, UnprotectedNodes
from agent.text import abbreviate_list, pluralize

log = logs.get()

#: Rate limit and burst size for log lines about individual nodes and endpoints.
_LINES_PER_SECOND = 1.0
_LINE_BURST = 50
#: The status lists the nodes that can't be probed, with at most this many names per cause. The cap
#: is needed because anyone who can write EndpointSlices can invent any number of node names.
_MAX_NAMES = 100
_MAX_EJECTED_NAMES = 5
_SUSPENSION_REASON = "the node is back after an outage, but none of its pods responds yet"
_ADDRESS_ADVICE = {
    AddressProblem.UNREADABLE: (
        "the agent cannot read Nodes; check that it can reach the API server"
        " and has permission to list nodes"
    ),
    AddressProblem.MISSING: (
        "no address to probe; unless the Node is new, check that it exists and has an InternalIP"
        " or ExternalIP"
    ),
    AddressProblem.SHARED: (
        "every address is shared with another node; set a unique one with the kubelet's --node-ip"
    ),
}


class FailoverReporter:
    """Handles failover events. The ``Reporter`` calls it while holding a lock.

    Attributes:
        other_nodes: The latest probe results, for ``Status.other_nodes``.
    """

    def __init__(self, level: FailoverLevel, outputs: Outputs, clock: Callable[[], float]) -> None:
        self.other_nodes = OtherNodes()
        self._out = outputs
        self._log_limit = RateLimit(_LINES_PER_SECOND, _LINE_BURST, clock)
        self._suppressed = 0  # log lines dropped by the rate limit since the last one written
        for status in outputs.statuses.values():
            status.failover = str(level)
            status.failover_pending = level is not FailoverLevel.NONE

    def observe(self, event: events.SyncEvent) -> None:
        """Report an event, or ignore it if it isn't about failover."""
        match event:
            case events.NodesProbed():
                self.nodes_probed(event)
            case events.DestinationsChanged():
                self.destinations_changed(event)
            case events.FailoverChecked():
                self.checked(event)
            case events.FailoverSetsChecked():
                self._sets_checked(event)
            case events.ConnectionsReset():
                self.connections_reset(event)

    def checked(self, event: events.FailoverChecked) -> None:
        """Record whether the failover table could be written, and log it if it needed repair."""
        family, conditions = event.family, self._out.conditions
        self._out.statuses[family].failover_pending = False
        if event.drift:
            text = "failover table was modified, restoring it"
            self._out.record(log.warning, text, family=family.value, difference=event.drift)
        limits = {event.limitation: {"reason": event.limitation}} if event.limitation else {}
        conditions.set(FailoverCondition.LIMITED, limits, family)
        effect = "Services work, but connections are not retried and no node is ejected"
        errors = case_of(event.error or "", effect=effect)
        conditions.set(FailoverCondition.UNAVAILABLE, errors, family)

    def _sets_checked(self, event: events.FailoverSetsChecked) -> None:
        family, names, uncounted = event
        sets = {" ".join(names): {"sets": list(names)}} if names else {}
        self._out.conditions.set(FailoverCondition.SETS_FULL, sets, family)
        error = f"too many addresses fail with {', '.join(uncounted)}" if uncounted else ""
        self._out.conditions.set(FailoverCondition.FAILURES_UNCOUNTED, case_of(error), family)

    def nodes_probed(self, event: events.NodesProbed) -> None:
        """Report newly ejected and restored nodes, and update the node counts.

        After two minutes of ejection, failover sends traffic to a node again in case the ejection
        was a mistake. Such a node is still reported as ejected until it replies.
        """
        problems = event.address_problems
        states = {name: state for name, state in event.states.items() if name not in problems}

        before = set(self.other_nodes.ejected)
        ejected = set(event.ejected_nodes)
        for name in sorted(ejected - before):
            self._out.metrics.failover_ejections.inc()
            why = {"reason": _SUSPENSION_REASON} if states[name] is NodeState.SUSPENDED else {}
            self._log_rate_limited(log.warning, "node ejected", node=name, **why)
        for name in sorted((before - ejected) & states.keys()):
            self._log_rate_limited(log.info, "node restored", node=name)
        for name in sorted(before & problems.keys()):
            reason = "it has no usable address to probe"
            self._log_rate_limited(log.warning, "node no longer ejected", node=name, reason=reason)
        for name in sorted(before - event.states.keys() - problems.keys()):
            reason = "it no longer hosts endpoints, and may still be down"
            self._log_rate_limited(log.info, "node no longer ejected", node=name, reason=reason)

        unanswered = sorted(name for name in states if states[name] is NodeState.UNANSWERED)
        self.other_nodes = OtherNodes(
            answering=len(states) - len(ejected) - len(unanswered),
            ejected=tuple(sorted(ejected)),
            unanswered=len(unanswered),
            unanswered_names=tuple(unanswered[:_MAX_NAMES]),
            unprotected=tuple(_group_by_problem(problems)),
        )
        self._out.metrics.failover_nodes.labels("answering").set(self.other_nodes.answering)
        self._out.metrics.failover_nodes.labels("ejected").set(len(ejected))
        self._out.metrics.failover_nodes.labels("unanswered").set(len(unanswered) + len(problems))

        count = pluralize(len(ejected), "node is", "nodes are")
        case = {"count": count, "nodes": abbreviate_list(sorted(ejected), _MAX_EJECTED_NAMES)}
        self._out.conditions.set(FailoverCondition.NODES_EJECTED, {"": case} if ejected else {})

    def destinations_changed(self, event: events.DestinationsChanged) -> None:
        """Update the ejected endpoints in the status and metrics after a change to the rules."""
        status = self._out.statuses[event.family]
        changes = [c for c in event.changes if ejected_of(c.before) != ejected_of(c.after)]
        if not changes:
            return

        ejected = dict(status.ejected)  # copy, since earlier status snapshots share the dict
        for change in changes:
            ejected[str(change.service)] = tuple(sorted(ejected_of(change.after)))
        status.ejected = {service: ips for service, ips in ejected.items() if ips}
        number = len({ip for ips in status.ejected.values() for ip in ips})
        self._out.metrics.failover_ejected.labels(event.family.value).set(number)

    def connections_reset(self, event: events.ConnectionsReset) -> None:
        """Count and log the TCP connections that the agent reset because their endpoint died."""
        self._out.metrics.failover_resets.labels(event.family.value).inc(event.number)
        self._log_rate_limited(
            log.warning,
            "reset connections to dead endpoint",
            service=str(event.service),
            endpoint=event.endpoint,
            count=event.number,
        )

    def _log_rate_limited(self, write: Callable[..., None], event: str, **fields: object) -> None:
        """Log a line if the rate limit allows, noting how many were dropped just before it."""
        if not self._log_limit.take():
            self._suppressed += 1
            return
        if self._suppressed:
            fields["suppressed_lines"] = self._suppressed
            self._suppressed = 0
        self._out.record(write, event, **fields)


def _group_by_problem(problems: Mapping[str, AddressProblem]) -> Iterator[UnprotectedNodes]:
    for problem, advice in _ADDRESS_ADVICE.items():
        if names := sorted(name for name in problems if problems[name] is problem):
            yield UnprotectedNodes(len(names), tuple(names[:_MAX_NAMES]), advice)
