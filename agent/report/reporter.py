"""Turn the agent's internal events into logs, metrics, status and Kubernetes Events.

The *status* is the summary of the agent's state that is served on ``/statusz``.

The events are defined in ``agent.proxy.sync.events``. Each sync is logged as one line with its
triggers and result. Most persistent problems are logged only when they first appear.
"""

from __future__ import annotations

import copy
import functools
import threading
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec

from agent import logs
from agent.errors import RestoreError
from agent.proxy.cluster.event_recorder import NodeEvent
from agent.proxy.cluster.objects import REQUIRED_KINDS, Key, Kind
from agent.proxy.cluster.source import ObjectRejected
from agent.proxy.state.model import FailoverLevel
from agent.proxy.state.store import Store
from agent.proxy.sync import events
from agent.report.agent_status import (
    MAX_ERROR_CHARS,
    UNRECOGNIZED_PODS_ADVICE,
    FamilyStatus,
    InvalidObjects,
    LoggedEvent,
    Status,
    family_remedy,
    rfc3339,
    summarize,
)
from agent.report.failover_reporter import FailoverReporter
from agent.report.local_services import LocalServices
from agent.report.service_events import ServiceEvents
from agent.text import abbreviate_list

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.addresses import Family
    from agent.proxy.state.model import NodeConfig
    from agent.proxy.state.store import Oversized
    from agent.proxy.sync.family_syncer import RuleStatistics, SyncResult
    from agent.report.health import HealthState
    from agent.report.http.http_server import Listener
    from agent.report.metrics import Metrics

log = logs.get()

#: Maximum number of rule differences listed in an audit's log line.
_MAX_DIFFERENCES = 10
#: Number of recent log entries kept for the status.
_MAX_EVENTS = 30
#: Failed syncs are retried every second or so. After the first few, only every Nth one is logged.
_FIRST_FAILURES_LOGGED = 5
_FAILURES_PER_LOG_LINE = 30


@dataclass
class _FamilyState:
    """The reporting state of one IP family."""

    status: FamilyStatus
    local_services: LocalServices
    reasons: Counter[str] = field(default_factory=Counter)  # why the next sync is needed
    has_failed_check: bool = False  # since the last audit that succeeded
    size_limit_logged: bool = False  # the "transaction too large" warning has been logged


@dataclass(eq=False, kw_only=True)
class Reporter:
    """Reports the agent's events. ``observe`` and ``status`` may be called from any thread.

    Attributes:
        health: Read for the status. It observes events itself, before or after the reporter.
        create_event: Posts a Kubernetes Event, for problems that need an operator's attention.
        facts: Details to display in the status, such as versions and settings.
        mode: The proxy mode, ``iptables`` or ``nftables``.
        node: This node's name.
        store: Where to look up the Services that events refer to. It is only read.
    """

    metrics: Metrics
    health: HealthState
    create_event: Callable[[NodeEvent], None]
    facts: dict[str, str]
    mode: str
    node: str
    failover: FailoverLevel = FailoverLevel.NONE
    store: Store = field(default_factory=lambda: Store(""))

    def __post_init__(self) -> None:
        self._families = {
            family: _FamilyState(FamilyStatus(family.value), LocalServices(self.store, family))
            for family in self.health.families
        }
        self._service_events = ServiceEvents(self.store, self.create_event)
        self._invalid = InvalidObjects(
            lambda kind, number: self.metrics.invalid_objects.labels(kind.value).set(number)
        )
        self._lock = threading.Lock()
        self._started = self.health.wall()
        self._statistics: dict[Family, RuleStatistics] = {}
        self._listed: set[Kind] = set()
        self._oversized: Oversized = {}
        self._missing_node = ""
        self._events: deque[LoggedEvent] = deque(maxlen=_MAX_EVENTS)
        self._counts: Counter[str] = Counter()
        self._failover = FailoverReporter(
            self.failover,
            {family: state.status for family, state in self._families.items()},
            metrics=self.metrics,
            record=self._record,
            create_event=self.create_event,
            clock=self.health.monotonic,
        )

        for family in self._families:
            # Left at 0, this timestamp would suggest that the last sync was in 1970.
            self.metrics.last_sync.labels(family.value).set(self._started)
            last_queued = functools.partial(self.health.last_queued, family)
            self.metrics.last_sync_request.labels(family.value).set_function(last_queued)

    def observe(self, event: events.SyncEvent) -> None:
        """Dispatch an event to the handler for its type. Raises TypeError if there is none."""
        with self._lock:
            self._report(event)

    @functools.singledispatchmethod
    def _report(self, event: events.SyncEvent) -> None:
        raise TypeError(event)

    @_report.register
    def _not_reported(
        self,
        event: events.HealthPortsChanged | events.DestinationsChanging | events.SyncRequested,
    ) -> None:
        """Ignore events that other parts of the agent act on, but that need no reporting."""

    def _record(self, write: Callable[..., None], event: str, **fields: Any) -> None:
        """Log a message with ``write``, such as ``log.info``, and keep it for the status."""
        write(event, **fields)
        self._counts[event] += 1
        details = {name: value for name, value in fields.items() if value not in ("", None, [])}
        self._events.appendleft(LoggedEvent(rfc3339(self.health.wall()), event, details))

    # Objects -----------------------------------------------------------------------------

    @_report.register
    def _objects_changed(self, event: events.ObjectsChanged) -> None:
        self.metrics.changes[event.kind].inc(event.number)
        for family in event.families & self._families.keys():
            self._families[family].reasons[f"{event.kind.value} changed"] += event.number
        self._measure_pending()

    def _pending_count(self, kind: Kind) -> int:
        """Count an object kind's unsynced changes per IP family, and return the highest count."""
        return max(state.reasons[f"{kind.value} changed"] for state in self._families.values())

    def _measure_pending(self) -> None:
        for kind, gauge in self.metrics.pending.items():
            gauge.set(self._pending_count(kind))

    @_report.register
    def _object_rejected(self, event: ObjectRejected) -> None:
        self._invalid.update(
            event.kind, event.key, reasons=[event.reason], event="invalid object ignored"
        )

    @_report.register
    def _object_checked(self, event: events.ObjectChecked) -> None:
        texts = [problem.text for problem in event.problems]
        name = "invalid part of object ignored"
        self._invalid.update(event.kind, event.key, reasons=texts, event=name)
        if event.kind is Kind.SERVICE:
            self._service_events.set_problems(event.key, event.problems)
            self._service_events.check_recreated([event.key])

    @_report.register
    def _oversized_changed(self, event: events.OversizedChanged) -> None:
        remedy = "split the Service"
        for key in sorted(event.services.keys() - self._oversized.keys()):
            text = "Service too large, only partially served"
            _, reason = event.services[key]
            self._record(log.error, text, service=str(key), reason=reason, remedy=remedy)
        self._service_events.set_oversized(
            {key: f"{reason}; {remedy}" for key, (_, reason) in event.services.items()}
        )
        self._oversized = event.services
        for family, state in self._families.items():
            oversized = self._oversized_in(family)
            state.status.set_oversized(oversized)
            self.metrics.oversized_services.labels(family.value).set(len(oversized))

    def _oversized_in(self, family: Family) -> dict[Key, str]:
        """Return this IP family's Services that are too large to serve fully, with the reasons."""
        return {key: why for key, (families, why) in self._oversized.items() if family in families}

    @_report.register
    def _list_checked(self, event: events.ListChecked) -> None:
        self._invalid.keep(event.kind, event.invalid)
        if event.kind is Kind.SERVICE:
            self._service_events.keep_problems(event.invalid)
            self._service_events.check_recreated(self._oversized)
        if event.kind in self._listed or event.kind not in REQUIRED_KINDS:
            return
        self._listed.add(event.kind)
        for family in self._families.values():
            family.reasons["initial list"] += 1
        self._record(log.info, "initial list complete", kind=event.kind.value)

    # The node ----------------------------------------------------------------------------

    @_report.register
    def _node_changed(self, event: events.NodeChanged) -> None:
        info = event.info
        exists = info is not None and info.exists
        self._missing_node = self.node if self.health.watches_node and not exists else ""
        if info is not None:
            self._record(log.info, "node", node=self.node, **msgspec.to_builtins(info))
            if family := self.health.unavailable_primary_family(info):
                text = "Node's primary IP family is unavailable"
                reason = self.health.unavailable[family]
                self._record(log.error, text, family=family.value, reason=reason)
            return
        self._record(
            log.error if self.health.watches_node else log.warning,
            "Node not found",
            node=self.node,
            unknown="zone, addresses, pod CIDR, and which endpoints are local",
            effect="in nftables mode, node ports need --node-ip or --nodeport-addresses",
            remedy="set hostnameOverride (--node-name) to the Node's name, or create the Node",
        )

    @_report.register
    def _node_config_changed(self, event: events.NodeConfigChanged) -> None:
        view = event.view
        family = self._families[view.family]
        family.reasons["node settings changed"] += 1
        family.status.set_node(view)
        self._record(log.info, "node settings", **msgspec.to_builtins(view))

    # Syncs -------------------------------------------------------------------------------

    @_report.register
    def _synced(self, event: events.Synced) -> None:
        family = event.family
        outcome = event.outcome
        now = self.health.wall()
        self.metrics.measure_duration(family, event.seconds, full=outcome.full)
        self._record(
            log.info,
            "synced",
            family=family.value,
            full=outcome.full,
            why=self._sync_reasons(family),
            services=outcome.services,
            transactions=outcome.transactions,
            lines=sum(outcome.lines.values()),
            deleted_chains=outcome.deleted,
            seconds=round(event.seconds, 4),
            latency=round(max(now - min(event.triggers), 0.0), 3) if event.triggers else None,
        )

        quarantined = event.syncer.quarantine.entries
        state = self._families[family]
        state.reasons.clear()
        state.status.last_sync = rfc3339(now)
        state.status.failures = 0
        state.status.sync_error = ""
        statistics = self._statistics[family] = event.syncer.statistics()
        state.status.set_rules(statistics)
        state.status.set_quarantined(quarantined, now - self.health.monotonic())

        self.metrics.quarantined_services.labels(family.value).set(len(quarantined))
        self._measure_pending()
        self.metrics.measure_sync(event, statistics, now)
        self.metrics.measure_totals(self._statistics.values())

        self._report_rejections(family, outcome)
        self._report_size_limit(family, event.syncer.writer.error)
        self._report_local_services(family, event.syncer.node)

    def _report_local_services(self, family: Family, node: NodeConfig) -> None:
        """Report the Services that pods can't always reach, because they aren't recognized."""
        state = self._families[family]
        affected: set[Key] = set()
        if node.detect_local is None:
            state.local_services.update()
            affected = state.local_services.keys

        was_affected = bool(state.status.unreachable_from_pods)
        state.status.set_unreachable_from_pods(affected)
        self.metrics.unreachable_from_pods.labels(family.value).set(len(affected))
        if affected and not was_affected:
            self._record(
                log.warning,
                "pods are not recognized, which affects Local Services",
                family=family.value,
                services=abbreviate_list(state.status.unreachable_from_pods, total=len(affected)),
                effect=UNRECOGNIZED_PODS_ADVICE,
            )

    def _report_size_limit(self, family: Family, error: RestoreError | None) -> None:
        """Warn, once per IP family, that the kernel rejected a transaction as too large."""
        state = self._families[family]
        if error is not None and not state.size_limit_logged:
            state.size_limit_logged = True
            text = "transaction too large, writing smaller ones"
            self._record(log.warning, text, family=family.value, error=str(error))

    def _report_rejections(self, family: Family, outcome: SyncResult) -> None:
        """Report the Services and deletions that the kernel rejected in a successful sync."""
        for key, entry in outcome.quarantined.items():
            if entry.rejections > 1:
                continue  # already reported when it was first rejected
            text = "Service quarantined, the kernel rejected its rules"
            self._record(
                log.error, text, service=str(key), family=family.value, reason=entry.reason
            )
            note = (
                f"the kernel of node {self.node}, and possibly others, rejected its {family.value}"
                " rules; 'onenth status' on that node shows why"
            )
            self._service_events.failed_on_node(key, "ServiceQuarantined", note)
        if error := outcome.deletion_error:
            text = "cannot delete unused chains, retrying"
            self._record(log.warning, text, family=family.value, error=str(error))

    @_report.register
    def _sync_failed(self, event: events.SyncFailed) -> None:
        error = event.error
        family = event.family
        self.metrics.measure_duration(family, event.seconds, full=event.full)
        self.metrics.measure_failure(event)
        state = self._families[family]
        why = self._sync_reasons(family)
        state.reasons["last sync failed"] += 1
        state.status.sync_error = str(error)[:MAX_ERROR_CHARS]
        state.status.failures = failures = state.status.failures + 1
        has_services = self.health.families[family].has_services
        if has_services and family in self.health.overdue_families():
            # Leave out the error, which can quote the rules of any namespace's Service.
            note = (
                f"{family.value} rules have been out of date for too long;"
                " 'onenth status' on this node shows why"
            )
            self.create_event(NodeEvent("RulesOutOfDate", "Sync", note))
        if failures > _FIRST_FAILURES_LOGGED and failures % _FAILURES_PER_LOG_LINE:
            return

        details = {"error_kind": "unreadable"}
        if isinstance(error, RestoreError):
            details = {"error_kind": error.kind.value, "table": error.table, "rule": error.rule}
            details["service"] = error.service
        if not has_services:
            details["effect"] = f"none while no Service has an {family.value} address"
            details["remedy"] = family_remedy(family.value)

        self._record(
            log.error if has_services else log.warning,
            "sync failed",
            family=family.value,
            full=event.full,
            why=why,
            error=state.status.sync_error,
            seconds=round(event.seconds, 4),
            retry_seconds=round(event.retry_seconds, 2),
            **{name: value for name, value in details.items() if value},
        )

    def _sync_reasons(self, family: Family) -> list[str]:
        """List what triggered a sync, most frequent first, such as ``Service changed (3)``."""
        status = self._families[family].status
        default = "retry of an incomplete sync"
        if status.quarantined:
            default = "retry of quarantined Services"
        elif status.check_error:
            default = "rules could not be checked"
        reasons = self._families[family].reasons.most_common() or [(default, 1)]
        return [f"{reason} ({count})" if count > 1 else reason for reason, count in reasons]

    # Health check node ports -------------------------------------------------------------

    def is_current(self, event: NodeEvent) -> bool:
        """Return whether a Service still needs an Event. Call this only from the main loop."""
        return self._service_events.is_current(event)

    def port_failed(self, port: Listener, reason: str) -> None:
        """Report a health check node port that cannot be bound. Called by the serving thread."""
        self.metrics.health_check_port_failures.inc()
        with self._lock:
            self._record(
                log.error,
                "cannot bind health check node port, retrying",
                service=str(port.service),
                port=port.port,
                address=port.address,
                error=reason,
            )
            if port.service is not None:
                note = (
                    f"cannot bind health check node port {port.port} on node {self.node},"
                    f" and possibly others: {reason}"
                )
                self._service_events.failed_on_node(
                    port.service, "FailedToStartServiceHealthcheck", note
                )

    # Failover ----------------------------------------------------------------------------

    @_report.register
    def _nodes_probed(self, event: events.NodesProbed) -> None:
        self._failover.nodes_probed(event)

    @_report.register
    def _ejection_changed(self, event: events.EjectionChanged) -> None:
        self._families[event.family].reasons["ejected nodes changed"] += 1

    @_report.register
    def _destinations_changed(self, event: events.DestinationsChanged) -> None:
        self._failover.destinations_changed(event)

    @_report.register
    def _failover_checked(self, event: events.FailoverChecked) -> None:
        self._failover.checked(event)

    @_report.register
    def _failover_sets_checked(self, event: events.FailoverSetsChecked) -> None:
        self._failover.sets_checked(event)

    @_report.register
    def _connections_reset(self, event: events.ConnectionsReset) -> None:
        self._failover.connections_reset(event)

    # Audits ------------------------------------------------------------------------------

    @_report.register
    def _audited(self, event: events.Audited) -> None:
        family = event.family.value
        count = len(event.differences)
        state = self._families[event.family]
        state.status.last_audit = rfc3339(self.health.wall())
        # One success doesn't clear the error, which may be about other chains or about failover.
        if not state.has_failed_check:
            state.status.check_error = ""
        state.has_failed_check = False
        result = "different" if count else "same"
        self.metrics.audit_rounds.labels(family, result).inc()
        self.metrics.audit_differences.labels(family).inc(count)
        if not count:
            return

        state.reasons["rules were modified externally"] += 1
        first = []
        for drift in event.differences[:_MAX_DIFFERENCES]:
            place = f"{drift.table} {drift.chain}" if drift.chain else drift.table
            service = f" ({drift.service})" if drift.service else ""
            first.append(f"{place}: {drift.what}{service}")
        self._record(
            log.warning,
            "rules were modified externally, restoring them",
            family=family,
            differences=count,
            first=first,
            seconds=round(event.seconds, 4),
        )
        note = f"Another program changed this node's {family} rules; restoring them"
        self.create_event(NodeEvent("RulesModifiedExternally", "Audit", note))

    @_report.register
    def _audit_failed(self, event: events.AuditFailed) -> None:
        family = event.family.value
        error = str(event.error)[:MAX_ERROR_CHARS]
        self.metrics.audit_rounds.labels(family, "failed").inc()
        state = self._families[event.family]
        if not state.has_failed_check:
            self._record(log.warning, "cannot read rules", family=family, error=error)
        state.has_failed_check = True
        state.status.check_error = error

    @_report.register
    def _conflict_changed(self, event: events.ConflictChanged) -> None:
        family = event.family.value
        self.metrics.rules_contested.labels(family).set(event.ongoing)
        if not event.ongoing:
            self._record(log.info, "conflict with another program resolved", family=family)
            return

        text = "another program keeps changing the rules, restoring them each time"
        remedy = "stop kube-proxy, a second agent, or whatever keeps reloading the firewall"
        if event.returned:
            text = "another kube-proxy is running"
            remedy = "stop it, then restart this agent to remove the rules it left behind"
        names = ", ".join(sorted(event.returned))
        fields = {"family": family, "found": names, "remedy": remedy}
        self._record(log.error, text, **fields)
        details = ", ".join(f"{name}: {value}" for name, value in fields.items() if value)
        self.create_event(NodeEvent("ProxyConflict", "Sync", f"{text} ({details})"))

    @_report.register
    def _leftovers_removed(self, event: events.LeftoversRemoved) -> None:
        self._families[event.family].status.takeover_error = ""
        if leftovers := sorted(event.leftovers):
            text = "removed leftovers from another proxy mode"
            self._record(log.info, text, family=event.family.value, leftovers=leftovers)

    @_report.register
    def _takeover_failed(self, event: events.TakeoverFailed) -> None:
        status = self._families[event.family].status
        error = str(event.error)[:MAX_ERROR_CHARS]
        if error != status.takeover_error:
            status.takeover_error = error
            text = "cannot remove kube-proxy leftovers, retrying"
            self._record(log.error, text, family=event.family.value, error=error)

    @_report.register
    def _kernel_checked(self, event: events.KernelChecked) -> None:
        status = self._families[event.family].status
        before = status.kernel_problems
        status.kernel_problems = tuple(
            f"{text} (should be: {fix})" for text, fix in event.problems.items()
        )
        self.metrics.kernel_problems.labels(event.family.value).set(len(event.problems))
        text = "kernel setting or missing route affects connections"
        for problem in status.kernel_problems:
            if problem not in before:
                self._record(log.warning, text, family=event.family.value, problem=problem)

    @_report.register
    def _cilium_found(self, _: events.CiliumFound) -> None:
        effect = "handles cluster IPs for pods; these connections get no failover"
        if "Cilium" not in self.facts:
            self.facts = self.facts | {"Cilium": effect}
            log.info("Cilium bypasses Service rules", effect=effect)

    # Status ------------------------------------------------------------------------------

    def status(self, about: str = "") -> Status:
        """Return a snapshot of the current status, as served on ``/statusz``.

        ``about`` is as in ``InvalidObjects.status``.
        """
        with self._lock:
            now = self.health.monotonic()
            overdue = self.health.overdue_families()
            families = []
            for family, health in self.health.families.items():
                status = self._families[family].status
                since = health.pending_since
                status.pending_seconds = None if since is None else round(now - since, 1)
                status.overdue = family in overdue
                status.ignored = health.is_ignored
                status.contested = health.is_contested
                families.append(copy.copy(status))

            summary = summarize(
                families,
                self.health.api_failure(),
                self.health.unserved,
                missing_node=self._missing_node,
                ejected_nodes=len(self._failover.other_nodes.ejected),
            )
            return Status(
                state=summary.state,
                summary=summary.text,
                mode=self.mode,
                facts=self.facts,
                at=rfc3339(self.health.wall()),
                started=rfc3339(self._started),
                pending={
                    kind.value: self._pending_count(kind) for kind in (Kind.SERVICE, Kind.SLICE)
                },
                families=tuple(families),
                invalid_objects=self._invalid.status(about),
                events=tuple(self._events),
                event_counts=dict(sorted(self._counts.items())),
                other_nodes=self._failover.other_nodes,
            )
