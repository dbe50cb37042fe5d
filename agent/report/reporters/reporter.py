"""Pass the agent's internal events to the reporter for each subject, and assemble the status.

The reporters turn the events of ``agent.proxy.sync.events`` into logs, metrics, conditions and
Kubernetes Events. The agent's status is served on ``/statusz``.
"""

import functools
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice

import msgspec

from agent.addresses import Family
from agent.linux.worker import Worker, lasting_cases
from agent.proxy.cluster.event_recorder import NodeEvent
from agent.proxy.cluster.objects import Kind
from agent.proxy.state.model import FailoverLevel
from agent.proxy.state.store import Store
from agent.proxy.sync import events
from agent.report.condition_tracker import ConditionTracker
from agent.report.conditions import CONDITIONS, ProxyCondition
from agent.report.health.agent_health import HealthState
from agent.report.http.http_server import Listener
from agent.report.journal import Journal
from agent.report.metrics.catalog import Metrics
from agent.report.reporters.failover_reporter import FailoverReporter
from agent.report.reporters.failure_reporter import FailureReporter
from agent.report.reporters.node_reporter import NodeReporter
from agent.report.reporters.object_reporter import ObjectReporter
from agent.report.reporters.outputs import Outputs
from agent.report.reporters.sync_reporter import SyncReporter
from agent.report.service_events import ServiceEvents
from agent.report.status.document import (
    MAX_LISTED,
    ActiveCondition,
    FamilyStatus,
    QuarantinedService,
    Status,
    rfc3339,
)
from agent.report.status.summary import summarize


@dataclass(eq=False, kw_only=True)
class Reporter:
    """Reports the agent's events. ``observe`` and ``status`` may be called from any thread.

    Attributes:
        health: Read for the status, as is its record of how syncs are going.
        create_event: Posts a Kubernetes Event, for problems that need an operator's attention.
        facts: Details to display in the status, such as versions and settings.
        mode: The proxy mode, ``iptables`` or ``nftables``.
        node: This node's name.
        store: Where to look up the Services that events refer to. It is only read.
        names_services: Whether metrics may name the Services that fail.
        idle_timeout: Returns the seconds after which a load balancer closes idle watches, or None.
    """

    metrics: Metrics
    health: HealthState
    create_event: Callable[[NodeEvent], None]
    facts: dict[str, str]
    mode: str
    node: str
    failover: FailoverLevel = FailoverLevel.NONE
    store: Store = field(default_factory=lambda: Store(""))
    names_services: bool = False
    idle_timeout: Callable[[], float | None] = lambda: None

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._started = self.health.wall()
        self._journal = Journal(self.health.wall)
        self._progress = self.health.progress.families
        self._statuses = {family: FamilyStatus(family.value) for family in self._progress}
        self._conditions = ConditionTracker(self._journal.record, self.create_event)
        self._service_events = ServiceEvents(self.store, self.create_event)
        outputs = Outputs(
            statuses=self._statuses,
            conditions=self._conditions,
            metrics=self.metrics,
            record=self._journal.record,
            create_event=self.create_event,
            service_events=self._service_events,
        )
        self._objects = ObjectReporter(outputs)
        self._node = NodeReporter(self.node, self.health, outputs)
        self._syncs = SyncReporter(self.node, self.store, self.health, outputs)
        self._failures = FailureReporter(
            self.node, self.health, outputs, names_services=self.names_services
        )
        self._failover = FailoverReporter(self.failover, outputs, self.health.monotonic)

        self.metrics.conditions.read_from(self._measure_conditions)
        self.metrics.read_cases = self._conditions.cases
        self.metrics.service_failures.read_from(self._measure_failures)
        for family in self._statuses:
            # Left at 0, this timestamp would suggest that the last sync was in 1970.
            self.metrics.last_sync.labels(family.value).set(self._started)
            last_queued = functools.partial(self.health.last_queued, family)
            self.metrics.last_sync_request.labels(family.value).set_function(last_queued)

    def observe(self, event: events.SyncEvent) -> None:
        """Report an event."""
        with self._lock:
            if isinstance(event, events.ConditionChecked):
                self._conditions.set(*event)
                return
            for reporter in (
                self._objects,
                self._node,
                self._syncs,
                self._failover,
                self._failures,
            ):
                reporter.observe(event)

    def step(self, cleaners: Iterable[Worker], unbound: Mapping[Listener, str]) -> None:
        """Look for the conditions that no event announces, so that they are logged in time.

        ``unbound`` has the error for each health check node port that can't be bound.
        """
        ports = {
            f"{service} {address}:{port}": {
                "service": str(service),
                "port": port,
                "address": address,
                "error": error,
            }
            for (service, address, port), error in unbound.items()
        }
        seconds = self.idle_timeout()
        shortened = {"": {"seconds": round(seconds)}} if seconds else {}
        with self._lock:
            self._conditions.set(ProxyCondition.WATCHES_SHORTENED, shortened)
            self._conditions.set(ProxyCondition.CONNTRACK_CLEANUP_FAILING, lasting_cases(cleaners))
            self._conditions.set(ProxyCondition.HEALTH_CHECK_PORT_UNBOUND, ports)
            self._check_health()

    def is_current(self, event: NodeEvent) -> bool:
        """Return whether a Service still needs an Event. Call this only from the main loop."""
        return self._service_events.is_current(event)

    def port_failed(self, port: Listener, reason: str) -> None:
        """Tell a Service that its health check node port can't be bound. Any thread may call."""
        self.metrics.health_check_port_failures.inc()
        with self._lock:
            if port.service is not None:
                note = (
                    f"cannot bind health check node port {port.port} on node {self.node},"
                    f" and possibly others: {reason}"
                )
                self._service_events.failed_on_node(
                    port.service, "FailedToStartServiceHealthcheck", note
                )

    def status(self, about: str = "") -> Status:
        """Return a snapshot of the current status, as served on ``/statusz``.

        ``about`` is as in ``ObjectReporter.invalid_objects``.
        """
        with self._lock:
            families = tuple(map(self._family_status, self._statuses))
            conditions = self._active_conditions()
            summary = summarize(families, conditions)
            kinds = Kind.SERVICE, Kind.SLICE
            return Status(
                state=summary.state,
                summary=summary.text,
                mode=self.mode,
                facts=self.facts | self._node.facts,
                at=rfc3339(self.health.wall()),
                started=rfc3339(self._started),
                pending={kind.value: self._syncs.pending_count(kind) for kind in kinds},
                families=families,
                invalid_objects=self._objects.invalid_objects(about),
                unserved=self._objects.unserved(),
                events=tuple(self._journal.events),
                event_counts=dict(sorted(self._journal.counts.items())),
                other_nodes=self._failover.other_nodes,
                conditions=conditions,
                failing_services=self._failures.failing_services(),
                past_failures=self._failures.past_failures(),
                failures_not_counted=self._failures.not_counted(),
                invalid_flows=self._failures.invalid_flows(),
            )

    def _family_status(self, family: Family) -> FamilyStatus:
        since = self._progress[family].pending_since
        quarantined = self._conditions.cases(ProxyCondition.SERVICES_QUARANTINED, family)
        takeover = self._conditions.cases(ProxyCondition.TAKEOVER_FAILING, family)
        return msgspec.structs.replace(
            self._statuses[family],
            failures=self._progress[family].failures,
            pending_seconds=None if since is None else round(self.health.monotonic() - since, 1),
            takeover_error="".join(str(case["error"]) for case in takeover.values()),
            quarantined=tuple(
                QuarantinedService(str(case["service"]), str(case["reason"]), str(case["retry_at"]))
                for case in islice(quarantined.values(), MAX_LISTED)
            ),
        )

    def _check_health(self) -> None:
        watches = {}
        if failure := self.health.api_failure():
            watches[""] = {"seconds": round(failure.seconds), "error": failure.error}
        self._conditions.set(ProxyCondition.WATCH_FAILING, watches)

        overdue = self.health.overdue_families()
        for family in self._statuses:
            cases = {"": {"effect": "the health checks fail"}} if family in overdue else {}
            self._conditions.set(ProxyCondition.CHANGES_OVERDUE, cases, family)

    def _active_conditions(self) -> tuple[ActiveCondition, ...]:
        self._check_health()  # the main loop may be too stuck to call ``step``
        return tuple(self._conditions.active())

    def _measure_failures(self) -> dict[tuple[str, ...], float]:
        with self._lock:
            return self._failures.measure()

    def _measure_conditions(self) -> dict[tuple[str, ...], float]:
        with self._lock:
            active = {condition.reason for condition in self._active_conditions()}
        possible = list(ProxyCondition) if self.failover is FailoverLevel.NONE else CONDITIONS
        declarations = (condition.value for condition in possible)
        return {
            (each.reason, str(each.impact.degrades).lower()): each.reason in active
            for each in declarations
        }
