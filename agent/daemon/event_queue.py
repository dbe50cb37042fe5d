"""The queue that carries events from background threads to the main loop.

The API server can accept object updates far faster than the agent can process them. With a FIFO
queue, one tenant's frequent updates could therefore build a backlog that delays everyone else. This
queue keeps only the latest event for each object, and serves namespaces round-robin.
"""

import contextlib
import queue
import threading
import time
from collections import OrderedDict
from collections.abc import Iterator

from agent import monotonic
from agent.proxy.cluster.objects import Key, Kind, key_of
from agent.proxy.cluster.source import Deleted, Event, ListReplaced, ObjectRejected, Upserted
from agent.proxy.sync.events import WorkerEvent

#: Time limit for handling one batch of events, so that a steady stream can't starve syncs.
_MAX_BATCH_SECONDS = 1.0

#: What the main loop receives. None only wakes it, for example to handle a signal.
QueuedEvent = Event | WorkerEvent | None
_Change = Upserted | Deleted | ObjectRejected


class EventQueue:
    """A multi-producer, single-consumer queue that is fair across namespaces.

    Producers replace superseded events themselves, so the queue stays bounded while the consumer is
    busy with a long sync. A ``ListReplaced`` event holds a full listing of one resource kind, which
    can be as large as the agent's entire state, so only one can be queued at a time.
    """

    def __init__(self) -> None:
        self._list_slot = threading.Semaphore()
        #: Events that aren't about a single API object. These take priority over ``_changes``.
        self._general: queue.SimpleQueue[QueuedEvent] = queue.SimpleQueue()
        #: The latest event for each object, grouped by namespace. The namespaces are in
        #: round-robin order, starting with the next one to serve.
        self._changes: OrderedDict[str, OrderedDict[tuple[Kind, Key], _Change]] = OrderedDict()
        self._changes_lock = threading.Lock()
        self._added = monotonic.Event()

    def put(self, event: QueuedEvent) -> None:
        """Add an event. A signal handler may add any event that isn't about API objects.

        Adding a ``ListReplaced`` event blocks until the previous one has been consumed.
        """
        match event:
            case Upserted(kind, obj):
                self._put_change(kind, key_of(obj), event)
            case Deleted(kind, key) | ObjectRejected(kind, Key() as key):
                self._put_change(kind, key, event)
            case ListReplaced(kind):
                self._list_slot.acquire()
                with self._changes_lock:
                    self._drop_changes(kind)  # the full listing supersedes earlier events
                    self._general.put(event)
            case _:
                self._general.put(event)
        self._added.set()

    def get(self, timeout: float) -> QueuedEvent:
        """Remove and return the next event.

        Within a namespace, objects are served in the order in which they were first queued.

        Raises:
            queue.Empty: No event arrived within ``timeout`` seconds.
        """
        deadline = time.monotonic() + timeout
        while not self._changes and self._general.empty():
            if not self._added.wait(deadline - time.monotonic()):
                raise queue.Empty
            self._added.clear()

        with self._changes_lock:
            if self._general.empty():
                return self._next_change()
        event = self._general.get_nowait()
        if isinstance(event, ListReplaced):
            self._list_slot.release()
        return event

    def batch(self, timeout: float = 0.0) -> Iterator[Event | WorkerEvent]:
        """Wait up to ``timeout`` seconds, then yield events until none is left or time is up."""
        with contextlib.suppress(queue.Empty):
            event = self.get(timeout)
            deadline = time.monotonic() + _MAX_BATCH_SECONDS
            while True:
                if event is not None:
                    yield event
                if time.monotonic() > deadline:
                    return
                event = self.get(0.0)

    def close(self) -> None:
        """Unblock any producers that are waiting in ``put``, so that their threads can exit."""
        self._list_slot.release(1000)

    def _put_change(self, kind: Kind, key: Key, event: _Change) -> None:
        with self._changes_lock:
            self._add_change(kind, key, event)

    def _add_change(self, kind: Kind, key: Key, event: _Change) -> None:
        self._changes.setdefault(key.namespace, OrderedDict())[kind, key] = event

    def _drop_changes(self, listed: Kind) -> None:
        before, self._changes = self._changes, OrderedDict()
        for changes in before.values():
            for (kind, key), event in changes.items():
                if kind is not listed:
                    self._add_change(kind, key, event)

    def _next_change(self) -> _Change:
        namespace, changes = self._changes.popitem(last=False)
        _, event = changes.popitem(last=False)
        if changes:
            self._changes[namespace] = changes
        return event
