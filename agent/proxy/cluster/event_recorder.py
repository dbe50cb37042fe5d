"""Report problems that need an operator's attention as Kubernetes Events.

An Event about a Service goes to that Service's namespace. Many agents can find the same problem.
They all give its Event the same name, so the API server stores the first one and rejects the others
until it expires, by default after an hour.

Fields: https://kubernetes.io/docs/reference/kubernetes-api/cluster-resources/event-v1/
"""

import datetime as dt
import hashlib
import threading
import time
import uuid
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import msgspec

from agent import logs
from agent.proxy.cluster.api_errors import StatusError
from agent.proxy.cluster.objects import Key
from agent.proxy.cluster.source import ApiError

if TYPE_CHECKING:
    from collections.abc import Callable

    from agent.proxy.cluster.client import Client

log = logs.get(component=__name__)

#: The namespace in which kubectl expects Events about Nodes.
_NODE_NAMESPACE = "default"
_MAX_NOTE_BYTES = 1024  # enforced by the API server
#: Within this sliding window, duplicates are dropped and at most ``_MAX_EVENTS`` Events are sent.
_WINDOW_SECONDS = 600.0
_MAX_EVENTS = 64
#: Events about Services have stricter limits, in total and per namespace, so that one tenant's
#: broken Services can't use up all of ``_MAX_EVENTS``.
_MAX_SERVICE_EVENTS = 48
_MAX_EVENTS_PER_NAMESPACE = 16
_TIMEOUT_SECONDS = 10.0
#: How often undelivered Events are offered again. One that failed also waits out its window.
_RETRY_SECONDS = 30.0
_PERMANENT_FAILURES = frozenset(
    {HTTPStatus.BAD_REQUEST, HTTPStatus.NOT_FOUND, HTTPStatus.UNPROCESSABLE_ENTITY}
)


class NodeEvent(msgspec.Struct, frozen=True):
    """The content of a Warning Event."""

    reason: str  # one CamelCase word, per the API conventions
    action: str  # what the agent was doing, in CamelCase
    note: str  # the human-readable message
    service: Key | None = None  # the affected Service, if any
    uid: str = ""  # that Service's UID, by which ``kubectl describe`` selects Events
    #: Tells the Service's problems with this ``reason`` apart. Unlike ``note``, it must be the same
    #: on every node.
    problem: str = ""

    @property
    def topic(self) -> tuple[Key | None, str]:
        """What an Event about a Service has in common with the earlier ones that it supersedes."""
        return self.service, self.reason

    @property
    def identity(self) -> str:
        """A digest that is the same for Events that report the same thing."""
        subject = f"{self.service} {self.uid} {self.problem}" if self.service else self.note
        text = f"{self.reason} {subject}"
        return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]


class EventRecorder:
    """Sends rate-limited Events from one node. Does nothing if ``client`` is None."""

    def __init__(
        self, client: Client | None, node_name: str, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._client = client
        self._node_name = node_name
        self._clock = clock
        #: The time and Service of each Event in the current window, by its identity.
        self._sent: dict[str, tuple[float, Key | None]] = {}
        #: The latest Event per Service and reason that the API server doesn't have, next one first.
        self._undelivered: dict[tuple[Key | None, str], NodeEvent] = {}
        self._retry_at = 0.0
        #: The namespaces that got a 403. Retries wait until one of them accepts a new Event.
        self._denied_in: set[str] = set()
        self._has_logged_denial = False
        self._lock = threading.Lock()

    def record(self, event: NodeEvent) -> None:
        """Send an Event in the background, unless it is a recent duplicate or exceeds a rate limit.

        An Event about a Service is kept for ``retry`` until it is delivered.
        """
        if not self._client:
            return
        with self._lock:
            self._slide_window(now := self._clock())
            if event.service:
                self._undelivered[event.topic] = event
            self._offer(self._client, event, now)

    def retry(self, is_current: Callable[[NodeEvent], bool]) -> None:
        """Offer the undelivered Events again if that is due, and drop those that are outdated."""
        now = self._clock()
        if not self._client or now < self._retry_at:
            return
        self._retry_at = now + _RETRY_SECONDS
        with self._lock:
            self._slide_window(now)
            for event in list(self._undelivered.values()):
                if not is_current(event):
                    del self._undelivered[event.topic]
                elif not self._denied_in:
                    self._offer(self._client, event, now)

    def _slide_window(self, now: float) -> None:
        self._sent = {
            identity: (at, service)
            for identity, (at, service) in self._sent.items()
            if now - at < _WINDOW_SECONDS
        }

    def _offer(self, client: Client, event: NodeEvent, now: float) -> None:
        if not self._is_within_limits(event) or event.identity in self._sent:
            return
        self._sent[event.identity] = now, event.service
        if event.service:  # go to the back, so that Events that keep failing can't starve the rest
            self._undelivered[event.topic] = self._undelivered.pop(event.topic)
        threading.Thread(target=self._send, args=(client, event), name="event", daemon=True).start()

    def _is_within_limits(self, event: NodeEvent) -> bool:
        if len(self._sent) >= _MAX_EVENTS:
            return False
        if event.service is None:
            return True
        namespaces = [service.namespace for _, service in self._sent.values() if service]
        if len(namespaces) >= _MAX_SERVICE_EVENTS:
            return False
        return namespaces.count(event.service.namespace) < _MAX_EVENTS_PER_NAMESPACE

    def _send(self, client: Client, event: NodeEvent) -> None:
        body = make_event(event, self._node_name, dt.datetime.now(dt.UTC))
        namespace = body["metadata"]["namespace"]
        try:
            client.create_event(body, timeouts=(_TIMEOUT_SECONDS, _TIMEOUT_SECONDS))
        except ApiError as error:
            status = error.status if isinstance(error, StatusError) else 0
            is_terminating = isinstance(error, StatusError) and error.is_namespace_terminating
            is_needless = status == HTTPStatus.CONFLICT or is_terminating
            if not is_needless:
                self._note_failure(event, namespace, status, error)
                if status not in _PERMANENT_FAILURES:
                    return
        with self._lock:
            if namespace in self._denied_in:
                self._denied_in.clear()
            if self._undelivered.get(event.topic) == event:
                del self._undelivered[event.topic]

    def _note_failure(self, event: NodeEvent, namespace: str, status: int, error: ApiError) -> None:
        if status != HTTPStatus.FORBIDDEN:
            log.warning("cannot send Event", reason=event.reason, error=str(error))
            return
        with self._lock:
            self._denied_in.add(namespace)
            is_first, self._has_logged_denial = not self._has_logged_denial, True
        if is_first:
            log.warning(
                "cannot send Event",
                reason=event.reason,
                error=str(error),
                remedy="grant the agent create on events.events.k8s.io in all namespaces;"
                " further denials are not logged",
            )


def make_event(event: NodeEvent, node_name: str, now: dt.datetime) -> dict[str, Any]:
    """Build an ``events.k8s.io/v1`` Event, truncating long fields to fit the API's limits."""
    if service := event.service:
        metadata = {"name": f"onenth.{event.identity}", "namespace": service.namespace}
        regarding = {
            "kind": "Service",
            "namespace": service.namespace,
            "name": service.name,
            "uid": event.uid,
        }
    else:
        name = f"{node_name[:200].rstrip('-.')}.{uuid.uuid4().hex[:16]}"
        metadata = {"name": name, "namespace": _NODE_NAMESPACE}
        # Like the kubelet, put the node's name in ``uid``. ``kubectl describe node`` looks for
        # Events whose ``uid`` is the node's name.
        regarding = {"kind": "Node", "name": node_name, "uid": node_name}

    return {
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": metadata,
        "eventTime": now.isoformat(timespec="microseconds").replace("+00:00", "Z"),
        "reportingController": "onenth.dev/agent",
        "reportingInstance": f"onenth-{node_name}"[:128],
        "action": event.action,
        "reason": event.reason,
        "type": "Warning",
        "regarding": {"apiVersion": "v1", **regarding},
        "note": event.note.encode()[:_MAX_NOTE_BYTES].decode(errors="ignore"),
    }
