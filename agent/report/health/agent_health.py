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
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgspec
from aiohttp import web
from prometheus_client import Counter

from agent.addresses import Family
from agent.proxy.cluster.source import ApiFailure
from agent.proxy.state.node import NodeInfo
from agent.proxy.sync import events
from agent.proxy.sync.events import SyncEvent
from agent.proxy.sync.progress import FamilyProgress, Progress
from agent.report.http.responses import JSON, Handler
from agent.report.metrics.catalog import Metrics
from agent.report.status.document import rfc3339


class HealthResponse(NamedTuple):
    """An HTTP status code (200 or 503) and a body to be encoded as JSON."""

    code: int
    body: dict[str, Any]


class HealthState:
    """The state behind the health endpoints, derived from how syncs are going.

    Only ``observe`` and ``step`` change it, on the main thread. Any thread may read it.

    Args:
        timeout: ``/healthz`` fails once a change has been pending for this many seconds.
        progress: How syncs are going. It is only read.
        find_rules: Returns whether the kernel has Service rules, or None if it can't be read.
        watches_node: Whether objects come from the API server rather than from manifest files. If
            so, a missing Node object is treated as a deleted node and fails ``/healthz``.
        unavailable: Maps each IP family that doesn't work on this node to the reason.
        api_failure: Returns the ongoing failure to get updates from the API server, or None.
        is_hung: Returns whether the main loop has stopped making progress.
    """

    def __init__(
        self,
        timeout: float,
        progress: Progress,
        *,
        find_rules: Callable[[], bool | None] = lambda: None,
        watches_node: bool = True,
        unavailable: Mapping[Family, str] | None = None,
        api_failure: Callable[[], ApiFailure | None] = lambda: None,
        is_hung: Callable[[], bool] = lambda: False,
    ) -> None:
        self.progress = progress
        self.watches_node = watches_node
        self.unavailable = unavailable or {}
        self.api_failure = api_failure
        self.monotonic = progress.monotonic
        self.wall = progress.wall
        # The Node's primary IP family ("IPv4" or "IPv6") if the agent can't serve it, or else "".
        self.unserved = ""
        self._contested: set[Family] = set()  # where another proxy writes rules too
        self._is_node_eligible = True  # the Node exists and is not about to be deleted
        self._found_rules = False  # the kernel had Service rules when we last knew
        self._find_rules = find_rules
        self._find_rules_at = -math.inf
        self._timeout = timeout
        self._is_hung = is_hung

    def observe(self, event: SyncEvent) -> None:
        """Apply an event, or ignore it if it has no effect on health."""
        match event:
            case events.NodeChanged(info):
                self._node_changed(info)
            case events.Synced(syncer=syncer) if not self._found_rules:
                self._find_rules_at = -math.inf
                # Don't let the agent turn ready while other Services' health checks still fail.
                if syncer.quarantine.entries:
                    self._look_for_rules()
            case events.ConflictChanged(family, ongoing=True):
                self._contested.add(family)
            case events.ConflictChanged(family):
                self._contested.discard(family)

    def step(self) -> None:
        """Look for Service rules in the kernel, twice per timeout, unless syncs prove they exist.

        A rebooted node has no rules, whereas a restarted agent finds the previous ones in place.
        """
        if self._is_fully_synced:
            self._found_rules = True
        elif self.monotonic() >= self._find_rules_at:
            self._look_for_rules()

    def _look_for_rules(self) -> None:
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

    @property
    def _is_fully_synced(self) -> bool:
        """Whether the last sync of each IP family that matters succeeded for every Service."""
        families = self._relevant_families().values()
        return bool(families) and all(
            one.is_synced and not one.failures and not one.has_quarantined for one in families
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
            for family, progress in self._relevant_families().items()
            if ((since := progress.pending_since) is not None and since <= limit)
            or (progress.has_drift and progress.failures)
        }

    def last_queued(self, family: Family) -> float:
        """Return the Unix time of a family's last sync request, or now if it is waiting for a sync.

        Alerts subtract the time of the last sync from this. The difference has to grow even if the
        main loop is too stuck to record new requests, but not if no traffic is affected.
        """
        progress = self._relevant_families().get(family)
        if progress is None:
            return self.progress.families[family].synced_at
        is_waiting = progress.pending_since is not None or not self.has_rules or self._is_hung()
        return self.wall() if is_waiting else progress.requested_at

    def _relevant_families(self) -> dict[Family, FamilyProgress]:
        """Return all IP families but those that fail to sync and have no Services."""
        return {
            family: progress
            for family, progress in self.progress.families.items()
            if progress.has_services or not progress.failures
        }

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
            family.value: progress.is_synced
            for family, progress in self._relevant_families().items()
        }
        if self.unserved:
            synced[self.unserved] = False
        is_listed = not self.progress.unlisted
        ready = is_listed and all(synced.values())
        body = {"ready": ready, "listsComplete": is_listed, "synced": synced}
        return HealthResponse(200 if ready else 503, body)

    def _build_response(
        self, details: dict[str, Any], *, healthy: bool, is_eligible: bool = True
    ) -> HealthResponse:
        """Build a response in kube-proxy's format, with ``details`` as extra top-level fields."""
        overdue = self.overdue_families()
        now = self.wall()
        is_ok = healthy and is_eligible
        # As in kube-proxy, a 200 response reports the current time as lastUpdated.
        updated = now if is_ok else max(one.synced_at for one in self.progress.families.values())

        families = {}
        for family, progress in self.progress.families.items():
            status = {
                "lastUpdated": rfc3339(progress.synced_at, "microseconds"),
                "healthy": family not in overdue,
            }
            if family in self._contested:
                status["conflict"] = True
            families[family.value] = status
        body = {
            "lastUpdated": rfc3339(updated, "microseconds"),
            "currentTime": rfc3339(now, "microseconds"),
            "healthy": healthy,
        }
        return HealthResponse(200 if is_ok else 503, body | details | {"status": families})


def health_routes(state: HealthState, metrics: Metrics) -> dict[str, Handler]:
    """Map ``/healthz``, ``/livez`` and ``/readyz`` to handlers that also update the metrics."""

    def route(responses: Counter, check: Callable[[], HealthResponse]) -> Handler:
        async def handle(_: web.BaseRequest) -> web.Response:
            code, body = check()
            responses.labels(code).inc()
            return web.Response(status=code, body=msgspec.json.encode(body), content_type=JSON)

        return handle

    return {
        "/healthz": route(metrics.healthz, state.healthz),
        "/livez": route(metrics.livez, state.livez),
        "/readyz": route(metrics.readyz, state.readyz),
    }
