"""Report the connections that fail at each Service, and the flows that send invalid packets."""

from collections.abc import Sequence

from agent import logs
from agent.addresses import Family
from agent.proxy.state.failures import (
    MISDIRECTED_REASONS,
    OUTAGE_REASONS,
    Failure,
    InvalidFlow,
    Reason,
    latest_flows,
)
from agent.proxy.state.model import FailoverLevel
from agent.proxy.sync import events
from agent.report.conditions import FailoverCondition
from agent.report.health.agent_health import HealthState
from agent.report.reporters.outages import Outages, Series
from agent.report.reporters.outputs import Outputs
from agent.report.status.document import (
    POLICY_HINT,
    QUIET_SECONDS,
    FailingService,
    rfc3339,
    worst_first,
)

log = logs.get()


class FailureReporter:
    """Keeps the record of outages, which never affects the agent's health.

    ``names_services`` says whether the metric may name Services, and ``health`` has the clocks.
    """

    def __init__(
        self, node: str, health: HealthState, outputs: Outputs, *, names_services: bool
    ) -> None:
        self._node = node
        self._health = health
        self._out = outputs
        self._names_services = names_services
        self._outages = Outages(health.monotonic)
        self._invalid: dict[Family, Sequence[InvalidFlow]] = {}

    def observe(self, event: events.SyncEvent) -> None:
        """Record new failures, and announce each outage once it has lasted a while."""
        if not isinstance(event, events.FailuresCounted):
            return
        self._invalid[event.family] = event.invalid_flows
        ejected = self._out.conditions.cases(FailoverCondition.NODES_EJECTED, None)
        lasting = self._outages.add(event.counts, during_ejection=bool(ejected))
        for failure, series in lasting.items():
            if failure.service.name and failure.reason in OUTAGE_REASONS:
                self._announce(failure, self._describe(failure, series))

    def measure(self) -> dict[tuple[str, ...], float]:
        """Return the series of ``onenth_service_failures_total``.

        That leaves out misdirected clients, which could choose the values of its labels.
        """
        if not self._names_services:
            totals = self._outages.totals
            return {
                ("", "", "", each): totals[each]
                for each in totals
                if each not in MISDIRECTED_REASONS
            }
        return {
            (key.service.namespace, key.service.name, key.port, key.reason): series.total
            for key, series in self._outages.recent().items()
            if key.reason not in MISDIRECTED_REASONS
        }

    def failing_services(self) -> tuple[FailingService, ...]:
        """Return the ongoing outages, the worst first."""
        rows = (self._describe(*item) for item in self._outages.ongoing().items())
        return tuple(worst_first(rows))

    def past_failures(self) -> tuple[FailingService, ...]:
        """Return the outages that have ended within the last hour, the worst first."""
        return tuple(worst_first(self._describe(*item) for item in self._outages.ended()))

    def not_counted(self) -> str:
        """Return why failures aren't counted, or an empty string if they are."""
        statuses, cases = self._out.statuses, self._out.conditions.cases
        if any(status.failover == str(FailoverLevel.NONE) for status in statuses.values()):
            return "failover is set to none"
        failing = (family for family in statuses if cases(FailoverCondition.UNAVAILABLE, family))
        families = " and ".join(family.value for family in failing)
        return f"{families} failover is unavailable" if families else ""

    def invalid_flows(self) -> tuple[InvalidFlow, ...]:
        """Return the flows that sent the latest invalid packets, within the last minute."""
        start = rfc3339(self._health.wall() - QUIET_SECONDS)
        return latest_flows(
            flow for each in self._invalid.values() for flow in each if flow.last > start
        )

    def _announce(self, failure: Failure, outage: FailingService) -> None:
        self._out.record(
            log.warning,
            "Service is failing",
            service=outage.service,
            port=outage.port,
            reason=outage.reason,
            connections=outage.connections,
            since=outage.since,
        )
        reason = f"{outage.reason}; {outage.hint}" if outage.hint else outage.reason
        note = (
            f"connections to {outage.port} through node {self._node}, and possibly others, started"
            f" failing at {outage.since} ({reason});"
            f" 'kubectl onenth explain svc/{failure.service.name} -n {failure.service.namespace}'"
            " looks for the cause"
        )
        problem = f"{outage.port} {outage.reason}"
        self._out.service_events.outage(failure.service, note, problem, outage.since)

    def _describe(self, failure: Failure, series: Series) -> FailingService:
        now = self._health.monotonic()
        service = f"{failure.service.namespace or '*'}/{failure.service.name or '*'}"
        if failure.reason is Reason.UNALLOCATED_IP:
            service = failure.service.name or "*"
        idle = now - series.last
        # Without a second client or a dead node, a silent endpoint and a denied client look alike.
        is_only_evidence = len(series.clients) == 1 and not series.overlaps_ejection
        may_be_denied = failure.reason is Reason.UNANSWERED and is_only_evidence
        return FailingService(
            service=service,
            target=failure.target or service,
            port=failure.port or "*",
            reason=failure.reason.value,
            connections=series.count,
            since=rfc3339(self._health.wall() - (now - series.since)),
            age=round(now - series.since),
            idle=round(idle),
            until=rfc3339(self._health.wall() - idle) if idle > QUIET_SECONDS else "",
            clients=series.clients,
            endpoints=series.endpoints,
            hint=POLICY_HINT if may_be_denied else "",
        )
