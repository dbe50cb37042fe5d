"""Report problems that need an operator's attention as Kubernetes Events.

An Event about a Service goes to that Service's namespace. Many agents can find the same problem.
They all give its Event the same name, so the API server stores the first one and rejects the others
until it expires, by default after an hour.

A rejected Event costs the server as much as a stored one, so each agent waits for a random turn,
and its turns are further apart the larger the cluster is. If many agents find a problem, one of
them has its turn within seconds. If only one does, the Event is late but not lost.

Fields: https://kubernetes.io/docs/reference/kubernetes-api/cluster-resources/event-v1/
"""

import datetime as dt
import hashlib
import math
import secrets
import threading
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from agent import logs
from agent.proxy.cluster.api_errors import StatusError
from agent.proxy.cluster.objects import Key
from agent.proxy.cluster.source import ApiError

if TYPE_CHECKING:
    from agent.proxy.cluster.client import Client

log = logs.get(component=__name__)

#: The namespace in which kubectl expects Events about Nodes.
_NODE_NAMESPACE = "default"
_MAX_NOTE_BYTES = 1024  # enforced by the API server
#: Duplicates are dropped for this long, and Events that couldn't be sent are retried this often.
_WINDOW_SECONDS = 600.0
#: After a burst, each of an agent's queues sends one Event per interval.
_INTERVAL_SECONDS = 10.0
_BURST = 16
#: How often all agents together have a turn for one kind of Event.
_CLUSTER_TURNS_PER_SECOND = 25
#: The most that Kubernetes supports. Anyone who can write EndpointSlices can invent more.
_MAX_NODES = 5000
_COUNT_NODES_SECONDS = 10.0
#: Added to the range of the first turn, because the cluster can have more nodes than we know of.
_MIN_SPREAD_SECONDS = 5.0
#: One incident can cause hundreds of outages. Their Events, and those about the node, are dropped
#: after this long plus a few turns, so that they aren't in the way of the next incident's.
_STALE_SECONDS = 30.0
_STALE_TURNS = 3
_STEP_SECONDS = 1.0  # more than the usual time between calls of ``step``
_RANDOM = secrets.SystemRandom()
_TIMEOUT_SECONDS = 10.0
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
    is_outage: bool = False  # whether it is about the Service's connections

    @property
    def is_lasting(self) -> bool:
        """Whether the Event is about a Service's state, rather than an incident that passes."""
        return bool(self.service) and not self.is_outage

    @property
    def namespace(self) -> str:
        """The namespace to create the Event in."""
        return self.service.namespace if self.service else _NODE_NAMESPACE

    @property
    def topic(self) -> str:
        """What the Event has in common with the earlier ones that it supersedes."""
        return f"{self.service} {self.reason}" if self.is_lasting else self.identity

    @property
    def identity(self) -> str:
        """A digest that is the same for Events that report the same thing."""
        subject = f"{self.service} {self.uid} {self.problem}" if self.service else self.note
        text = f"{self.reason} {subject}"
        return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]


class PendingEvent(NamedTuple):
    """An Event that waits for its turn."""

    event: NodeEvent
    queued_at: float  # monotonic
    observed: dt.datetime


@dataclass
class _Queue:
    """The unsent Events of one kind, by topic. The next turn is at ``start + share * spread``."""

    pending: dict[str, PendingEvent] = field(default_factory=dict)
    start: float = 0.0
    share: float = 0.0
    limited_until: float = -math.inf

    def keep(self, is_wanted: Callable[[PendingEvent], bool]) -> None:
        self.pending = {topic: each for topic, each in self.pending.items() if is_wanted(each)}


class EventRecorder:
    """Sends rate-limited Events from one node. Does nothing if ``client`` is None."""

    def __init__(
        self, client: Client | None, node_name: str, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._client = client
        self._node_name = node_name
        self._clock = clock
        #: Events about the node, about outages and about Services' state never wait for each other.
        self._queues: dict[tuple[bool, bool], _Queue] = defaultdict(_Queue)
        self._turn_seconds = 0.0
        self._count_nodes_at = 0.0
        #: The time and namespace of each Event sent in the current window, by its identity.
        self._sent: dict[str, tuple[float, str]] = {}
        self._failed: dict[str, PendingEvent] = {}
        self._retry_at = 0.0
        #: The namespaces that got a 403. Retries wait until one of them accepts a new Event.
        self._denied_in: set[str] = set()
        self._has_logged_denial = False
        self._lock = threading.Lock()

    def record(self, event: NodeEvent) -> None:
        """Queue an Event for ``step``, unless it is a recent duplicate. Any thread may call."""
        if not self._client:
            return
        with self._lock:
            now = self._clock()
            sent = self._sent.get(event.identity)
            if not sent or now - sent[0] >= _WINDOW_SECONDS:
                self._failed.pop(event.topic, None)
                self._queue_for(event).pending[event.topic] = PendingEvent(
                    event, now, dt.datetime.now(dt.UTC)
                )

    def step(self, is_current: Callable[[NodeEvent], bool], count_nodes: Callable[[], int]) -> None:
        """Send the Events whose turn has come in the background, and drop the outdated ones."""
        if not self._client:
            return
        with self._lock:
            now = self._clock()
            if now >= self._retry_at:
                self._retry(is_current, now)
            for queue in self._queues.values():
                if queue.pending and now >= self._count_nodes_at:
                    self._count_nodes_at = now + _COUNT_NODES_SECONDS
                    self._turn_seconds = min(count_nodes(), _MAX_NODES) / _CLUSTER_TURNS_PER_SECOND
                while pending := self._take(queue, is_current, now):
                    self._sent[pending.event.identity] = now, pending.event.namespace
                    args = self._client, pending
                    threading.Thread(
                        target=self._send, args=args, name="event", daemon=True
                    ).start()

    def _queue_for(self, event: NodeEvent) -> _Queue:
        """Return the queue to add an Event to. An empty one draws its next turn."""
        queue = self._queues[event.is_lasting, event.is_outage]
        if not queue.pending:
            queue.start, queue.share = max(queue.start, self._clock()), _RANDOM.random()
        return queue

    def _retry(self, is_current: Callable[[NodeEvent], bool], now: float) -> None:
        self._retry_at = now + _WINDOW_SECONDS
        self._failed = {key: each for key, each in self._failed.items() if is_current(each.event)}
        while self._failed and not self._denied_in:
            topic, failed = self._failed.popitem()
            self._queue_for(failed.event).pending.setdefault(topic, failed._replace(queued_at=now))

    def _take(
        self, queue: _Queue, is_current: Callable[[NodeEvent], bool], now: float
    ) -> PendingEvent | None:
        """Remove and return a queue's next Event, or return None if it has to wait."""
        spread = self._turn_seconds + _MIN_SPREAD_SECONDS
        if not queue.pending or now < max(queue.start + queue.share * spread, queue.limited_until):
            return None

        queue.keep(lambda each: not each.event.is_lasting or is_current(each.event))
        if not queue.pending:
            return None
        # A small cluster has several turns per step, which must not be lost.
        queue.start, queue.share = max(queue.start, now - _STEP_SECONDS) + self._turn_seconds, 0.0
        burst_start = now - (_BURST - 1) * _INTERVAL_SECONDS
        queue.limited_until = max(queue.limited_until, burst_start) + _INTERVAL_SECONDS

        # Namespaces take turns, so that one tenant can't hold up the others. Then the newest goes
        # first, give or take the spread, so that the agents don't all pick the same one.
        self._sent = {key: at for key, at in self._sent.items() if now - at[0] < _WINDOW_SECONDS}
        sent = Counter(namespace for _, namespace in self._sent.values())
        chosen = max(
            queue.pending.values(),
            key=lambda each: (
                -sent[each.event.namespace],
                each.queued_at + _RANDOM.random() * spread,
            ),
        )
        del queue.pending[chosen.event.topic]

        # Do this last, or a long sync could make an Event stale before it had a turn.
        oldest = now - _STALE_SECONDS - _STALE_TURNS * self._turn_seconds
        queue.keep(lambda each: each.event.is_lasting or each.queued_at >= oldest)
        return chosen

    def _send(self, client: Client, pending: PendingEvent) -> None:
        event = pending.event
        body = make_event(event, self._node_name, pending.observed)
        try:
            client.create_event(body, timeouts=(_TIMEOUT_SECONDS, _TIMEOUT_SECONDS))
        except ApiError as error:
            status = error.status if isinstance(error, StatusError) else 0
            is_terminating = isinstance(error, StatusError) and error.is_namespace_terminating
            if status != HTTPStatus.CONFLICT and not is_terminating:
                self._note_failure(pending, status, error)
                return
        with self._lock:
            if event.namespace in self._denied_in:
                self._denied_in.clear()

    def _note_failure(self, pending: PendingEvent, status: int, error: ApiError) -> None:
        event, is_denied = pending.event, status == HTTPStatus.FORBIDDEN
        with self._lock:
            # A denial may never be lifted, and incidents would pile up in the meantime.
            if status not in _PERMANENT_FAILURES and (event.is_lasting or not self._denied_in):
                self._failed[event.topic] = pending
            is_first_denial = is_denied and not self._has_logged_denial
            if is_denied:
                self._denied_in.add(event.namespace)
                self._has_logged_denial = True
        if not is_denied:
            log.warning("cannot send Event", reason=event.reason, error=str(error))
        elif is_first_denial:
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
        name = f"onenth.{event.identity}"
        regarding = {
            "kind": "Service",
            "namespace": service.namespace,
            "name": service.name,
            "uid": event.uid,
        }
    else:
        name = f"{node_name[:200].rstrip('-.')}.{uuid.uuid4().hex[:16]}"
        # Like the kubelet, put the node's name in ``uid``. ``kubectl describe node`` looks for
        # Events whose ``uid`` is the node's name.
        regarding = {"kind": "Node", "name": node_name, "uid": node_name}

    return {
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": event.namespace},
        "eventTime": now.isoformat(timespec="microseconds").replace("+00:00", "Z"),
        "reportingController": "onenth.dev/agent",
        "reportingInstance": f"onenth-{node_name}"[:128],
        "action": event.action,
        "reason": event.reason,
        "type": "Warning",
        "regarding": {"apiVersion": "v1", **regarding},
        "note": event.note.encode()[:_MAX_NOTE_BYTES].decode(errors="ignore"),
    }
