"""The queue on which other threads hand events to the main loop.

A change can cost the agent far more than it costs the API server. So one tenant's changes must not
stand in front of another's: only the latest event of an object is kept, and namespaces take turns.
"""

from __future__ import annotations

import queue
import threading
from collections import OrderedDict, deque
from typing import Any

from agent.cluster.objects import Key, Kind, key_of
from agent.cluster.source import Deleted, ListReplaced, ObjectRejected, Upserted


class EventQueue:
    """A queue that any thread adds to, and one thread takes from.

    It contains at most one list of objects, which can be as large as everything that the agent
    stores. A thread that has read another one waits until the loop has taken the first.
    """

    def __init__(self) -> None:
        self._incoming: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._list_slot = threading.Semaphore()
        #: Events that are not about one object. They come first.
        self._general: deque[Any] = deque()
        #: The other events by namespace and object. The first namespace has the next turn.
        self._changes: OrderedDict[str, OrderedDict[tuple[Kind, Key], Any]] = OrderedDict()

    def put(self, event: object) -> None:
        """Add an event. Signal handlers may call this, too."""
        if isinstance(event, ListReplaced):
            self._list_slot.acquire()
        self._incoming.put(event)

    def get(self, timeout: float) -> Any:
        """Remove and return the next event. Those of one namespace keep their order.

        Raises:
            queue.Empty: there is none within this many seconds.
        """
        if not self._general and not self._changes:
            self._sort_in(self._incoming.get(timeout=timeout))
        for _ in range(self._incoming.qsize()):
            self._sort_in(self._incoming.get())
        if not self._general:
            return self._next_change()
        event = self._general.popleft()
        if isinstance(event, ListReplaced):
            self._list_slot.release()
        return event

    def close(self) -> None:
        """Accept all lists, so that the threads can stop."""
        self._list_slot.release(1000)

    def _sort_in(self, event: object) -> None:
        match event:
            case Upserted(kind, obj):
                self._add_change(kind, key_of(obj), event)
            case Deleted(kind, key) | ObjectRejected(kind, Key() as key):
                self._add_change(kind, key, event)
            case ListReplaced(kind):
                self._drop_changes(kind)  # the list is newer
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
