"""The queue that carries events from background threads to the main loop.

The API server can accept object updates far faster than the agent can process them. With a FIFO
queue, one tenant's frequent updates could therefore build a backlog that delays everyone else. This
queue keeps only the latest event for each object, and serves namespaces round-robin.
"""

from __future__ import annotations

import queue
import threading
from collections import OrderedDict, deque
from typing import Any

from agent.cluster.objects import Key, Kind, key_of
from agent.cluster.source import Deleted, ListReplaced, ObjectRejected, Upserted


class EventQueue:
    """A multi-producer, single-consumer queue that is fair across namespaces.

    A ``ListReplaced`` event holds a full listing of one resource kind, which can be as large as the
    agent's entire state. To bound memory use, only one can be queued at a time.
    """

    def __init__(self) -> None:
        self._incoming: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._list_slot = threading.Semaphore()
        #: Events that aren't about a single API object. These take priority over ``_changes``.
        self._general: deque[Any] = deque()
        #: The latest event for each object, grouped by namespace. The namespaces are in
        #: round-robin order, starting with the next one to serve.
        self._changes: OrderedDict[str, OrderedDict[tuple[Kind, Key], Any]] = OrderedDict()

    def put(self, event: object) -> None:
        """Add an event. Safe to call from a signal handler.

        Adding a ``ListReplaced`` event blocks until the previous one has been consumed.
        """
        if isinstance(event, ListReplaced):
            self._list_slot.acquire()
        self._incoming.put(event)

    def get(self, timeout: float) -> Any:
        """Remove and return the next event.

        Within a namespace, objects are served in the order in which they were first queued.

        Raises:
            queue.Empty: No event arrived within ``timeout`` seconds.
        """
        if not self._general and not self._changes:
            self._enqueue(self._incoming.get(timeout=timeout))
        for _ in range(self._incoming.qsize()):
            self._enqueue(self._incoming.get())

        if not self._general:
            return self._next_change()
        event = self._general.popleft()
        if isinstance(event, ListReplaced):
            self._list_slot.release()
        return event

    def close(self) -> None:
        """Unblock any producers that are waiting in ``put``, so that their threads can exit."""
        self._list_slot.release(1000)

    def _enqueue(self, event: object) -> None:
        match event:
            case Upserted(kind, obj):
                self._add_change(kind, key_of(obj), event)
            case Deleted(kind, key) | ObjectRejected(kind, Key() as key):
                self._add_change(kind, key, event)
            case ListReplaced(kind):
                self._drop_changes(kind)  # the full listing supersedes earlier events
                self._general.append(event)
            case _:
                self._general.append(event)

    def _add_change(self, kind: Kind, key: Key, event: object) -> None:
        self._changes.setdefault(key.namespace, OrderedDict())[kind, key] = event

    def _drop_changes(self, listed: Kind) -> None:
        before, self._changes = self._changes, OrderedDict()
        for changes in before.values():
            for (kind, key), event in changes.items():
                if kind is not listed:
                    self._add_change(kind, key, event)

    def _next_change(self) -> Any:
        namespace, changes = self._changes.popitem(last=False)
        _, event = changes.popitem(last=False)
        if changes:
            self._changes[namespace] = changes
        return event
