"""Helpers for testing ``ApiSource``, the agent's list/watch client, against the fake API server."""

import random
import threading
import time
from collections.abc import Callable
from typing import Any

from agent.proxy.cluster.api_source import WatchSettings
from agent.proxy.cluster.objects import REQUIRED_KINDS, Key, Kind, Object, key_of
from agent.proxy.cluster.source import (
    ApiError,
    Deleted,
    Event,
    ListReplaced,
    ObjectRejected,
    Upserted,
    WatchEndReason,
    WatchObserver,
)
from tests.support.wait import DEADLINE

#: Much shorter timeouts and backoff than in production, to keep the tests fast.
FAST = WatchSettings(
    connect_timeout=2.0,
    min_watch_seconds=0.0,
    backoff_first=0.01,
    backoff_cap=0.1,
)
PLURALS = {Kind.SERVICE: "services", Kind.SLICE: "endpointslices", Kind.NODE: "nodes"}


class MaxDelayRandom(random.Random):
    """A random generator that makes jitter predictable by always picking the longest delay."""

    def uniform(self, a: float, b: float) -> float:
        return max(a, b)


class Sink:
    """Records the events from an ``ApiSource``, and applies them to ``current_objects``."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.current_objects: dict[Kind, dict[Key, Object]] = {}
        self._changed = threading.Condition()

    def put(self, event: Event) -> None:
        with self._changed:
            self.events.append(event)
            match event:
                case ListReplaced(kind, objects):
                    self.current_objects[kind] = {key_of(obj): obj for obj in objects}
                case Upserted(kind, obj):
                    self.current_objects[kind][key_of(obj)] = obj
                case Deleted(kind, key):
                    self.current_objects[kind].pop(key, None)
                case ObjectRejected(kind, key) if key is not None:
                    self.current_objects[kind].pop(key, None)
            self._changed.notify_all()

    def wait(self, ready: Callable[[], Any], seconds: float = DEADLINE) -> None:
        """Wait until ``ready()`` is true. On timeout, fail and show the last 20 events."""
        end = time.monotonic() + seconds
        with self._changed:
            while not ready():
                if time.monotonic() > end:
                    raise AssertionError(f"timed out after {seconds} s; got {self.events[-20:]}")
                self._changed.wait(0.02)

    def wait_listed(self) -> None:
        """Wait for the initial lists of Services, EndpointSlices and Nodes."""
        self.wait(lambda: self.current_objects.keys() >= {*REQUIRED_KINDS})

    def names(self, kind: Kind = Kind.SERVICE) -> set[str]:
        """Return the names of the existing objects of a kind, according to the events."""
        with self._changed:
            return {key.name for key in self.current_objects.get(kind, {})}

    def of(self, kind: Kind) -> list[Event]:
        """Return the events for one resource kind in order."""
        with self._changed:
            return [event for event in self.events if event.kind is kind]

    def lists(self, kind: Kind = Kind.SERVICE) -> int:
        """Return how many full lists of a resource kind have been received."""
        return sum(isinstance(event, ListReplaced) for event in self.of(kind))


class RecordingObserver(WatchObserver):
    """Records an ``ApiSource``'s requests, watches and failures for tests to inspect."""

    def __init__(self) -> None:
        self.contacts: dict[Kind, float] = {}
        self.failed_lists: list[Kind] = []
        self.errors: list[str] = []  # only from listing or watching Services
        self.started: list[Kind] = []
        self.ended: list[tuple[Kind, WatchEndReason]] = []
        self.requests: list[tuple[str, str, str]] = []

    def requested(self, method: str, *, host: str, code: str, seconds: float) -> None:
        assert seconds >= 0
        self.requests.append((method, host, code))

    def list_failed(self, kind: Kind) -> None:
        self.failed_lists.append(kind)

    def watch_started(self, kind: Kind) -> None:
        self.started.append(kind)

    def watch_ended(self, kind: Kind, end: WatchEndReason) -> None:
        self.ended.append((kind, end))

    def contact(self, kind: Kind) -> None:
        self.contacts[kind] = time.monotonic()

    def retrying(self, kind: Kind, error: ApiError) -> None:
        if kind is Kind.SERVICE:
            self.errors.append(str(error))

    def seconds_since_contact(self) -> list[float]:
        """Return the seconds since the API server was last heard from, one value per kind."""
        return [time.monotonic() - contact for contact in self.contacts.values()]

    def ends(self, kind: Kind = Kind.SERVICE) -> list[WatchEndReason]:
        """Return the reasons why the watches of a kind ended, in order."""
        return [reason for of, reason in self.ended if of is kind]
