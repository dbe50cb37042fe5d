"""Report problems that need an operator's attention as Kubernetes Events.

Every agent finds the same problems in a Service's spec. They all give such an Event the same name,
so the API server stores the first one and rejects the others until it expires, by default after an
hour.

Fields: https://kubernetes.io/docs/reference/kubernetes-api/cluster-resources/event-v1/
"""

from __future__ import annotations

import datetime as dt
import hashlib
import threading
import time
import uuid
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import msgspec

from agent import logs
from agent.cluster.api_errors import StatusError
from agent.cluster.objects import Key
from agent.cluster.source import ApiError

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.cluster.client import Client

log = logs.get(component=__name__)

#: The namespace in which kubectl expects Events about Nodes, and the only one that we may write to.
_NAMESPACE = "default"
_MAX_NOTE_BYTES = 1024  # enforced by the API server
#: Within this sliding window, duplicates are dropped and at most ``_MAX_EVENTS`` Events are sent.
_WINDOW_SECONDS = 600.0
_MAX_EVENTS = 64
#: Events about Services have stricter limits, in total and per namespace, so that one tenant's
#: broken Services can't use up all of ``_MAX_EVENTS``.
_MAX_SERVICE_EVENTS = 48
_MAX_EVENTS_PER_NAMESPACE = 16
_TIMEOUT_SECONDS = 10.0


class NodeEvent(msgspec.Struct, frozen=True):
    """The content of a Warning Event."""

    reason: str  # one CamelCase word, per the API conventions
    action: str  # what the agent was doing, in CamelCase
    note: str  # the human-readable message
    service: Key | None = None  # the affected Service, if any
    is_cluster_wide: bool = False  # the problem is in the Service's spec, rather than on this node

    def is_duplicate_of(self, other: NodeEvent) -> bool:
        """Compare two Events. Notes about a Service don't count, as its owner can vary them."""
        if self.service is None:
            return self == other
        return (self.reason, self.service) == (other.reason, other.service)


class EventRecorder:
    """Sends rate-limited Events from one node. Does nothing if ``client`` is None."""

    def __init__(
        self, client: Client | None, node_name: str, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._client = client
        self._node_name = node_name
        self._clock = clock
        self._sent: dict[NodeEvent, float] = {}

    def record(self, event: NodeEvent) -> None:
        """Send an Event in the background, unless it is a recent duplicate or exceeds a rate limit.

        A failed request is logged and not retried.
        """
        now = self._clock()
        self._sent = {old: at for old, at in self._sent.items() if now - at < _WINDOW_SECONDS}
        is_duplicate = any(map(event.is_duplicate_of, self._sent))
        if self._client and not is_duplicate and self._is_within_limits(event):
            self._sent[event] = now
            arguments = (self._client, event)
            threading.Thread(target=self._send, args=arguments, name="event", daemon=True).start()

    def _is_within_limits(self, event: NodeEvent) -> bool:
        if len(self._sent) >= _MAX_EVENTS:
            return False
        if event.service is None:
            return True
        namespaces = [sent.service.namespace for sent in self._sent if sent.service]
        if len(namespaces) >= _MAX_SERVICE_EVENTS:
            return False
        return namespaces.count(event.service.namespace) < _MAX_EVENTS_PER_NAMESPACE

    def _send(self, client: Client, event: NodeEvent) -> None:
        body = make_event(event, self._node_name, dt.datetime.now(dt.UTC))
        try:
            client.create_event(body, timeouts=(_TIMEOUT_SECONDS, _TIMEOUT_SECONDS))
        except ApiError as error:  # don't retry: logs and metrics report the same problem
            already_exists = isinstance(error, StatusError) and error.status == HTTPStatus.CONFLICT
            if not already_exists:
                log.warning("cannot send Event", reason=event.reason, error=str(error))


def make_event(event: NodeEvent, node_name: str, now: dt.datetime) -> dict[str, Any]:
    """Build an ``events.k8s.io/v1`` Event, truncating long fields to fit the API's limits."""
    body: dict[str, Any] = {
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": {"name": _event_name(event, node_name), "namespace": _NAMESPACE},
        "eventTime": now.isoformat(timespec="microseconds").replace("+00:00", "Z"),
        "reportingController": "onenth.dev/agent",
        "reportingInstance": f"onenth-{node_name}"[:128],
        "action": event.action,
        "reason": event.reason,
        "type": "Warning",
        # Like the kubelet, put the node's name in ``uid``. ``kubectl describe node`` looks for
        # Events whose ``uid`` is the node's name.
        "regarding": {"apiVersion": "v1", "kind": "Node", "name": node_name, "uid": node_name},
        "note": event.note.encode()[:_MAX_NOTE_BYTES].decode(errors="ignore"),
    }
    if event.service is not None:
        service = {"namespace": event.service.namespace, "name": event.service.name}
        role = "regarding" if event.is_cluster_wide else "related"
        body[role] = {"apiVersion": "v1", "kind": "Service", **service}
    return body


def _event_name(event: NodeEvent, node_name: str) -> str:
    """Return a name that is the same for the same problem of a Service, and otherwise unique."""
    prefix = "onenth" if event.is_cluster_wide else node_name[:200].rstrip("-.")
    if event.service is None:
        return f"{prefix}.{uuid.uuid4().hex[:16]}"
    digest = hashlib.sha256(f"{event.reason} {event.service}".encode()).hexdigest()
    return f"{prefix}.{digest[:32]}"
