"""Tests for the queue that carries events from background threads to the agent's main loop.

A "list" is a ``ListReplaced`` event, which holds all objects of one kind. Lists are large, so only
one can be queued at a time. A "change" is an event about a single object.
"""

import contextlib
import queue
import sys
import threading

import pytest

from agent.daemon.event_queue import EventQueue, QueuedEvent
from agent.proxy.cluster.objects import Key, Kind
from agent.proxy.cluster.source import Deleted, ListReplaced, ObjectRejected

DELETED = Deleted(Kind.SERVICE, Key("default", "web"))
LISTS = [ListReplaced(Kind.SERVICE, ()), ListReplaced(Kind.SLICE, ())]


def put(events: EventQueue, *items: QueuedEvent) -> threading.Event:
    """Queue the items from a new thread, and return an Event that is set once it has finished."""
    done = threading.Event()

    def run() -> None:
        for item in items:
            events.put(item)
        done.set()

    threading.Thread(target=run, daemon=True).start()
    return done


def test_a_second_list_blocks_until_the_first_is_consumed() -> None:
    events = EventQueue()
    done = put(events, *LISTS, DELETED)
    assert not done.wait(0.2)
    assert events.get(5.0) is LISTS[0]
    assert done.wait(5.0)
    assert [events.get(5.0), events.get(5.0)] == [LISTS[1], DELETED]
    with pytest.raises(queue.Empty):
        events.get(0.0)


def test_a_queued_list_does_not_block_changes() -> None:
    events = EventQueue()
    assert put(events, LISTS[0], *[DELETED] * 1000).wait(5.0)


def test_closing_the_queue_unblocks_all_producers() -> None:
    """Threads that are waiting to add a list must be able to exit when the agent shuts down."""
    events = EventQueue()
    threads = [put(events, *LISTS * 3) for _ in range(3)]
    events.close()
    assert all(done.wait(5.0) for done in threads)


def test_a_superseded_change_is_released_without_waiting_for_the_consumer() -> None:
    events = EventQueue()
    older = Deleted(DELETED.kind, DELETED.key)
    references = sys.getrefcount(older)
    events.put(older)
    events.put(DELETED)

    assert sys.getrefcount(older) == references


def test_a_change_wakes_a_waiting_consumer() -> None:
    events = EventQueue()
    threading.Timer(0.01, events.put, [DELETED]).start()

    assert events.get(5.0) is DELETED


def fill_and_drain(*items: QueuedEvent) -> list[QueuedEvent]:
    """Add the items to a new queue, then drain it and return the events in delivery order."""
    events = EventQueue()
    for item in items:
        events.put(item)
    taken = []
    with contextlib.suppress(queue.Empty):
        while True:
            taken.append(events.get(0.0))
    return taken


def test_only_the_latest_event_for_an_object_is_kept() -> None:
    """A Service's event replaces its previous event, but not that of a same-named EndpointSlice."""
    rejected = ObjectRejected(Kind.SERVICE, DELETED.key, "invalid")
    slice_deleted = Deleted(Kind.SLICE, DELETED.key)

    assert fill_and_drain(rejected, slice_deleted, DELETED) == [DELETED, slice_deleted]


def test_namespaces_take_turns() -> None:
    """A backlog of changes in one namespace must not hold up a change in another."""
    first, second, third = (Deleted(Kind.SERVICE, Key("tenant", name)) for name in "abc")

    assert fill_and_drain(first, second, third, DELETED) == [first, DELETED, second, third]


def test_a_list_replaces_the_earlier_changes_of_its_kind() -> None:
    """Queuing a list of Services discards the Service changes that are already queued.

    Lists are delivered before changes, so those stale changes would otherwise be applied on top of
    the newer list.
    """
    slice_deleted = Deleted(Kind.SLICE, DELETED.key)
    later = Deleted(Kind.SERVICE, Key("default", "later"))

    assert fill_and_drain(DELETED, slice_deleted, LISTS[0], later) == [
        LISTS[0],
        slice_deleted,
        later,
    ]
