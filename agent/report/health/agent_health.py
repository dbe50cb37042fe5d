"""The agent's own health endpoints.

Health is tracked separately for IPv4 and IPv6. An IP family is healthy unless a change has been
waiting too long for a sync, or a repair has failed. An idle cluster therefore stays healthy. Sync
failures in a family with no Services are ignored, as they affect no traffic.

- ``/healthz`` tells load balancers whether to send traffic to this node, so it fails if an IP
  family is unhealthy, if the node has no Service rules, and while the Node is being deleted.
- ``/livez`` fails only if the main loop hangs, the one problem that a restart can fix.
- ``/readyz`` succeeds once the agent has loaded the initial objects from the API server and
  written their rules.

The ``/healthz`` and ``/livez`` responses include kube-proxy's fields. None of the endpoints tests
connectivity beyond this node.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
from aiohttp import web
from prometheus_client import Counter

from agent.addresses import Family
from agent.proxy.cluster.objects import REQUIRED_KINDS
from agent.proxy.cluster.source import ApiFailure
from agent.proxy.state.node import NodeInfo
from agent.proxy.sync import events
from agent.proxy.sync.events import SyncEvent
from agent.report.http.responses import JSON, Handler
from agent.report.metrics.catalog import Metrics
from agent.report.status.document import rfc3339


class HealthResponse(NamedTuple):
    """An HTTP status code (200 or 503) and a body to be encoded as JSON."""

    code: int
    body: dict[str, Any]


@dataclass
class FamilyHealth:
    """The sync progress of one IP family, from which its health is derived."""

    updated_at: float  # Unix time of the last successful sync, or of startup
    requested_at: float  # Unix time of the last sync request, or of startup
    pending_since: float | None = None  # monotonic time of the oldest unsynced change, if any
    is_synced: bool = False  # at least one sync has succeeded
    is_contested: bool = False  # another proxy writes rules on this node
    has_services: bool = True
    is_failing: bool = False  # the last sync failed
    has_drift: bool = False  # another program has changed the rules since the last successful sync
    has_quarantined: bool = False  # the kernel rejected the rules of at least one Service

    @property
    def is_ignored(self) -> bool:
        """Whether health checks skip this family: its syncs fail, but it has no Services."""
        return self.is_failing and not self.has_services


class HealthState:
    """The state behind the health endpoints, derived from the main loop's events.

    Only ``observe`` and ``step`` change it, on the main thread. Any thread may read it.

    Args:
        timeout: ``/healthz`` fails once a change has been pending for this many seconds.
        families: The IP families that the agent serves.
        find_rules: Returns whether the kernel has Service rules, or None if it can't be read.
        watches_node: Whether objects come from the API server rather than from manifest files. If
            so, a missing Node object is treated as a deleted node and fails ``/healthz``.
        unavailable: Maps each IP family that doesn't work on this node to the reason.
        api_failure: Returns the ongoing failure to get updates from the API server, or None.
        is_hung: Returns whether the main loop has stopped making progress.
        monotonic: The clock for timeouts.
        wall: The clock for the timestamps in responses.
    """

    def __init__(
        self,
        timeout: float,
        families: Iterable[Family],
        *,
        find_rules: Callable[[], bool | None] = lambda: None,
        watches_node: bool = True,
        unavailable: Mapping[Family, str] | None = None,
        api_failure: Callable[[], ApiFailure | None] = lambda: None,
        is_hung: Callable[[], bool] = lambda: False,
        monotonic: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self.watches_node = watches_node
        self.unavailable = unavailable or {}
        self.api_failure = api_failure
        self.monotonic = monotonic
        self.wall = wall
        started = wall()
        self.families = {
            family: FamilyHealth(updated_at=started, requested_at=started)
            for family in sorted(families, key=lambda key: key.value)
        }
        # The Node's primary IP family ("IPv4" or "IPv6") if the agent can't serve it, or else "".
        self.unserved = ""
        self._unlisted = set(REQUIRED_KINDS)  # the kinds whose initial list hasn't arrived
        self._is_node_eligible = True  # the Node exists and is not about to be deleted
        self._found_rules = False  # the kernel had Service rules when we last knew
        self._find_rules = find_rules
        self._find_rules_at = -math.inf
        self._timeout = timeout
        self._is_hung = is_hung

    def observe(self, event: SyncEvent) -> None:
        """Apply an event, or ignore it if it has no effect on health."""
        match event:
            case events.ListChecked(kind):
                self._unlisted.discard(kind)
            case events.NodeChanged(info):
                self._node_changed(info)
            case events.SyncRequested():
                self._sync_requested(event)
            case events.Synced():
                self._synced(event)
            case events.Audited(family, differences) if differences:
                self.families[family].has_drift = True
            case events.SyncFailed(family):
                self.families[family].is_failing = True
            case events.ConflictChanged(family, ongoing):
                self.families[family].is_contested = ongoing

    def step(self) -> None:
        """Look for Service rules in the kernel, twice per timeout, unless syncs prove they exist.

        A rebooted node has no rules, whereas a restarted agent finds the previous ones in place.
        """
        if self._is_fully_synced:
            self._found_rules = True
        elif self.monotonic() >= self._find_rules_at:
            if (found := self._find_rules()) is not None:
                self._found_rules = found
            self._find_rules_at = self.monotonic() + self._timeout / 2

    def _node_changed(self, info: NodeInfo | None) -> None:
        if info is None:
            self._is_node_eligible = not self.watches_node
            return
        self._is_node_eligible = (info.exists or not self.watches_node) and not info.deleting
        family = self.unavailable_primary_family(info)
        self.unserved = family.value if family else ""

    def unavailable_primary_family(self, info: NodeInfo) -> Family | None:
        """Return the IP family of the Node's first IP if it doesn't work, and otherwise None.

        That fails ``/healthz`` and ``/readyz``. kube-proxy would exit instead.
        """
        primary = Family.of(info.ips[0]) if info.ips else None
        return primary if primary in self.unavailable else None

    def _sync_requested(self, event: events.SyncRequested) -> None:
        health = self.families[event.family]
        health.has_services = event.has_services
        health.requested_at = self.wall()
        if health.pending_since is None:  # the timeout runs from the oldest unsynced change
            health.pending_since = self.monotonic()

    def _synced(self, event: events.Synced) -> None:
        health = self.families[event.family]
        health.has_quarantined = bool(event.syncer.quarantine.entries)
        if not self._found_rules:
            self._find_rules_at = -math.inf
            if health.has_quarantined:
                self.step()  # or the agent would be ready while other Services' health checks fail
        health.updated_at = self.wall()
        health.is_synced = True
        health.is_failing = health.has_drift = False
        health.pending_since = None

    @property
    def _is_fully_synced(self) -> bool:
        """Whether the last sync of each IP family that matters succeeded for every Service."""
        families = self._relevant_families().values()
        return bool(families) and all(
            one.is_synced and not one.is_failing and not one.has_quarantined for one in families
        )

    @property
    def has_rules(self) -> bool:
        """Whether the node has Service rules, even if they are out of date."""
        return self._is_fully_synced or self._found_rules

    @property
    def healthy(self) -> bool:
        """Whether the node has rules, no change is overdue, and the main loop isn't hung."""
        return self.has_rules and not self.overdue_families() and not self._is_hung()

    def overdue_families(self) -> set[Family]:
        """Return the families in which a change has been pending too long, or a repair failed."""
        limit = self.monotonic() - self._timeout
        return {
            family
            for family, health in self._relevant_families().items()
            if ((since := health.pending_since) is not None and since <= limit)
            or (health.has_drift and health.is_failing)
        }

    def last_queued(self, family: Family) -> float:
        """Return the Unix time of a family's last sync request, or now if it is waiting for a sync.

        Alerts subtract the time of the last sync from this. The difference has to grow even if the
        main loop is too stuck to record new requests, but not if no traffic is affected.
        """
        health = self.families[family]
        if health.is_ignored:
            return health.updated_at
        is_waiting = health.pending_since is not None or not self.has_rules or self._is_hung()
        return self.wall() if is_waiting else health.requested_at

    def _relevant_families(self) -> dict[Family, FamilyHealth]:
        return {family: health for family, health in self.families.items() if not health.is_ignored}

    def healthz(self) -> HealthResponse:
        """Return the ``/healthz`` response: whether this node should receive traffic."""
        # As in kube-proxy, losing access to the API server doesn't count. An outage or an expired
        # certificate affects every node, so the load balancer would drop them all at once.
        body: dict[str, Any] = {"nodeEligible": self._is_node_eligible}
        if not self.has_rules:
            body["hasRules"] = False
        if self.unserved:
            body["unserved"] = self.unserved
        is_eligible = self._is_node_eligible and not self.unserved
        return self._build_response(body, healthy=self.healthy, is_eligible=is_eligible)

    def livez(self) -> HealthResponse:
        """Return the ``/livez`` response, which is 503 only if the main loop is hung."""
        return self._build_response({}, healthy=not self._is_hung())

    def readyz(self) -> HealthResponse:
        """Return the ``/readyz`` response: whether the initial objects are loaded and synced.

        The agent is never ready if it can't serve the Node's primary IP family.
        """
        synced = {
            family.value: health.is_synced for family, health in self._relevant_families().items()
        }
        if self.unserved:
            synced[self.unserved] = False
        ready = not self._unlisted and all(synced.values())
        body = {"ready": ready, "listsComplete": not self._unlisted, "synced": synced}
        return HealthResponse(200 if ready else 503, body)

    def _build_response(
        self, details: dict[str, Any], *, healthy: bool, is_eligible: bool = True
    ) -> HealthResponse:
        """Build a response in kube-proxy's format, with ``details`` as extra top-level fields."""
        overdue = self.overdue_families()
        now = self.wall()
        is_ok = healthy and is_eligible
        # As in kube-proxy, a 200 response reports the current time as lastUpdated.
        updated = now if is_ok else max(health.updated_at for health in self.families.values())

        families = {}
        for family, health in self.families.items():
            status = {
                "lastUpdated": rfc3339(health.updated_at, "microseconds"),
                "healthy": family not in overdue,
            }
            if health.is_contested:
                status["conflict"] = True
            families[family.value] = status
        body = {
            "lastUpdated": rfc3339(updated, "microseconds"),
            "currentTime": rfc3339(now, "microseconds"),
            "healthy": healthy,
        }
        return HealthResponse(200 if is_ok else 503, body | details | {"status": families})


def probe_routes(state: HealthState, metrics: Metrics) -> dict[str, Handler]:
    """Map ``/healthz``, ``/livez`` and ``/readyz`` to handlers that also update the metrics."""

    def route(responses: Counter, probe: Callable[[], HealthResponse]) -> Handler:
        async def handle(_: web.BaseRequest) -> web.Response:
            code, body = probe()
            responses.labels(code).inc()
            return web.Response(status=code, body=msgspec.json.encode(body), content_type=JSON)

        return handle

    return {
        "/healthz": route(metrics.healthz, state.healthz),
        "/livez": route(metrics.livez, state.livez),
        "/readyz": route(metrics.readyz, state.readyz),
    }
