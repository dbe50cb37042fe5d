"""Tests for how ``ApiSource``, the agent's list-and-watch loop, watches and recovers from errors.

The ``source`` fixture starts one against a fake API server, and returns it with a sink that
collects its events. ``sink.lists()`` counts the Service lists delivered, so 1 means that there was
no relist.

Keyword arguments to ``source`` override timing settings such as ``backoff_first``. The fixture pins
random jitter to its maximum, so the first retry delay is twice ``backoff_first``. Each later delay
is 1.5 times the previous one, up to ``backoff_cap``.

The ``observer`` fixture records the requests made, and the reason that each watch ended.
"""

import itertools
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

from agent.proxy.cluster.api_source import ApiSource
from agent.proxy.cluster.objects import LABEL_HEADLESS, LABEL_PROXY_NAME, Key, Kind
from agent.proxy.cluster.source import Deleted, ObjectRejected, Upserted, WatchEndReason
from tests.extended.proxy.cluster.api_client import PLURALS, RecordingObserver, Sink
from tests.support.fakes.apiserver import FakeAPIServer, Fault
from tests.support.fakes.handler import Handler
from tests.support.objects import endpoint_slice, named_node, port, service
from tests.support.wait import DEADLINE

Start = Callable[..., tuple[ApiSource, Sink]]


def _wait_for_watch(server: FakeAPIServer, sink: Sink, plural: str = "services") -> None:
    """Wait until the server has an open watch on the resource ``plural``."""
    sink.wait(lambda: server.watching(plural))


def _retry_delays(logs: list[Any]) -> list[float]:
    """Return the backoff, in seconds, logged after each failure to list or watch Services."""
    entries = [entry for entry in logs if entry.get("kind") == "Service"]
    return [entry["retry_in"] for entry in entries if "retry_in" in entry]


def test_added_changed_and_deleted_objects_arrive_as_events(
    server: FakeAPIServer, source: Start
) -> None:
    _, sink = source()
    server.put(service("s", "10.96.0.1", ports=[port(80)]))
    server.put(service("s", "10.96.0.1", ports=[port(81)]))
    server.delete("Service", "s")
    sink.wait(lambda: len(sink.of(Kind.SERVICE)) == 4)

    added, changed, deleted = sink.of(Kind.SERVICE)[1:]
    assert isinstance(added, Upserted)
    assert isinstance(changed, Upserted)
    assert [added.object.spec.ports[0].port, changed.object.spec.ports[0].port] == [80, 81]  # type: ignore[union-attr,index]
    assert deleted == Deleted(Kind.SERVICE, Key("default", "s"))


@pytest.mark.parametrize(
    ("label", "kinds"),
    [(LABEL_PROXY_NAME, (Kind.SERVICE, Kind.SLICE)), (LABEL_HEADLESS, (Kind.SLICE,))],
)
def test_object_is_treated_as_deleted_while_it_has_an_excluded_label(
    server: FakeAPIServer, source: Start, label: str, kinds: tuple[Kind, ...]
) -> None:
    """Adding a label that the selector excludes looks like a delete, and removing it like an add.

    The service-proxy-name label excludes both Services and EndpointSlices, whereas the headless
    label excludes only EndpointSlices.
    """
    plain, labeled = (
        endpoint_slice("s", "10.0.0.1", name="s"),
        endpoint_slice("s", "10.0.0.1", name="s"),
    )
    labeled["metadata"]["labels"][label] = "x"
    server.put(service("s", "10.96.0.1"), plain)
    _, sink = source()
    server.put(service("s", "10.96.0.1", labels={label: "x"}), labeled)
    sink.wait(lambda: not any(sink.names(kind) for kind in kinds))
    server.put(plain, service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names(Kind.SERVICE) == sink.names(Kind.SLICE) == {"s"})
    for kind in kinds:
        assert [type(e) for e in sink.of(kind)[1:]] == [Deleted, Upserted]


def test_changes_to_other_nodes_are_not_watched(server: FakeAPIServer, source: Start) -> None:
    """The agent watches only its own Node, which is named "here"."""
    _, sink = source()
    server.put(named_node("elsewhere", "192.0.2.77"), named_node("here", "192.0.2.78"))
    sink.wait(lambda: len(sink.of(Kind.NODE)) == 2)

    assert sink.names(Kind.NODE) == {"here"}


def test_a_watch_asks_for_bookmarks_and_a_random_timeout(
    server: FakeAPIServer, source: Start
) -> None:
    """``timeoutSeconds`` is chosen at random between 30 and 45 minutes."""
    _, sink = source()
    _wait_for_watch(server, sink)

    query = server.seen("watch", "services")[0].query
    assert query["allowWatchBookmarks"] == "true"
    # In tests, the random generator always returns the maximum.
    assert query["timeoutSeconds"] == "2700"


def test_a_broken_watch_resumes_from_the_last_event(
    server: FakeAPIServer, source: Start, observer: RecordingObserver, logs: list[Any]
) -> None:
    """Changes made after the connection drops arrive on the next watch, without a relist."""
    _, sink = source()
    _wait_for_watch(server, sink)
    server.put(service("a", "10.96.0.1"))
    sink.wait(lambda: sink.names() == {"a"})
    version = server.store.version
    server.bookmark_seconds = 60
    server.cut()
    server.put(service("b", "10.96.0.1"))
    server.delete("Service", "a")

    sink.wait(lambda: sink.names() == {"b"})
    assert sink.lists() == 1
    assert int(server.seen("watch", "services")[-1].query["resourceVersion"]) >= version
    assert WatchEndReason.BROKEN in observer.ends()
    assert any(entry.get("error", "").endswith("in the middle of a response") for entry in logs)


def test_stalled_watch_is_reopened_after_the_read_timeout(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """If no event or bookmark arrives, the agent reconnects, and reports it if that fails."""
    _, sink = source(read_timeout=2.0)
    _wait_for_watch(server, sink)
    server.put(service("before", "10.96.0.1"))
    sink.wait(lambda: sink.names() == {"before"})
    server.stall()
    server.put(service("meanwhile", "10.96.0.1"))
    sink.wait(lambda: WatchEndReason.TIMEOUT in observer.ends() and observer.errors)
    assert sink.names() == {"before"}
    server.resume()

    sink.wait(lambda: sink.names() == {"before", "meanwhile"})
    assert sink.lists() == 1


def test_bookmarks_keep_a_watch_open_beyond_the_read_timeout(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    _, sink = source(read_timeout=2.0)
    sink.wait(lambda: len(observer.started) == 3)
    server.put(named_node("elsewhere", "192.0.2.77"))  # bookmarks need a newer resourceVersion
    started = time.monotonic()
    sink.wait(lambda: min(observer.contacts.values()) > started + 3)

    assert observer.ended == []


def test_server_without_bookmarks_causes_no_relist_warning_or_failure(
    server: FakeAPIServer, source: Start, observer: RecordingObserver, logs: list[Any]
) -> None:
    """The alert reads the failures, and the time of the last contact, which each watch renews."""
    server.bookmark_seconds = 3600
    _, sink = source(read_timeout=2.0, min_watch_seconds=1.0, relist_min=0.0, relist_max=0.0)
    listed_at = time.monotonic()
    sink.wait(lambda: observer.started.count(Kind.SERVICE) == 4)

    assert observer.ends() == [*[WatchEndReason.TIMEOUT] * 2, WatchEndReason.CLOSED]
    assert (sink.lists(), observer.errors) == (1, [])
    assert observer.contacts[Kind.SERVICE] > listed_at + 2
    assert {entry["log_level"] for entry in logs} == {"info"}


def test_changes_arrive_through_a_proxy_that_buffers_watches(
    server: FakeAPIServer, source: Start
) -> None:
    """Such a proxy passes on the events only when the server ends the watch."""
    send = Handler._chunk
    buffers = defaultdict[Handler, list[bytes]](list)

    def hold_back(handler: Handler, data: bytes) -> None:
        buffers[handler].append(data)
        if not data:
            for chunk in buffers.pop(handler):
                send(handler, chunk)

    with mock.patch.object(Handler, "_chunk", hold_back):
        _, sink = source(read_timeout=2.0)
        server.put(service("s", "10.96.0.1"))
        sink.wait(lambda: sink.names() == {"s"})

    assert sink.lists() == 1


def test_watches_that_are_accepted_but_never_served_are_one_lasting_failure(
    source: Start, observer: RecordingObserver
) -> None:
    """A watch that is reported as started would end the failure, in the status and the metrics."""
    with mock.patch.object(Handler, "_chunk"):
        _, sink = source(read_timeout=2.0)
        sink.wait(lambda: len(observer.errors) == 2)
        assert observer.started.count(Kind.SERVICE) == 3

    assert "accepts watches, but sends nothing" in observer.errors[0]


def test_bookmarks_count_as_contact_with_the_server(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    _, sink = source()
    sink.wait(lambda: len(observer.started) == 3)
    started = time.monotonic()
    # The server sends bookmarks only once its resourceVersion is newer than the watch's.
    server.put(named_node("elsewhere", "192.0.2.77"))
    sink.wait(lambda: min(observer.contacts.values()) > started)

    assert observer.ended == []


def test_requests_are_reported_to_the_observer(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """Each report has the method, host and status code, or ``<error>`` if there was no response."""
    server.fail(Fault(status=500), verb="list", plural="services")
    _, sink = source()
    _wait_for_watch(server, sink)
    host = server.url.removeprefix("http://")
    server.stop()
    sink.wait(lambda: ("GET", host, "<error>") in observer.requests)

    assert set(observer.requests) == {("GET", host, code) for code in ("200", "500", "<error>")}
    assert observer.requests.count(("GET", host, "500")) == 1
    assert observer.requests.count(("GET", host, "200")) >= 6  # three lists and three watches


def test_time_since_last_contact_grows_while_the_server_is_stalled(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """An open connection that delivers no data doesn't count as contact with the server."""
    _, sink = source()
    _wait_for_watch(server, sink)
    server.stall()

    sink.wait(lambda: min(observer.seconds_since_contact()) > 0.3)


@pytest.mark.parametrize("as_status", [False, True], ids=["event in a 200", "HTTP 410"])
def test_expired_resource_version_causes_a_relist(
    server: FakeAPIServer, source: Start, observer: RecordingObserver, *, as_status: bool
) -> None:
    """410 Gone can be an ERROR event or an HTTP status. The relist also drops deleted objects."""
    server.gone_as_status = as_status
    server.put(service("a", "10.96.0.1"), service("b", "10.96.0.1"))
    _, sink = source()
    sink.wait(lambda: Kind.SERVICE in observer.started)
    with server.store.condition:  # hold the lock so that the watch misses these changes
        server.delete("Service", "b")
        server.put(service("c", "10.96.0.1"))
        server.compact()
        server.cut()

    sink.wait(lambda: sink.lists() == 2)
    assert sink.names() == {"a", "c"}
    assert WatchEndReason.EXPIRED in observer.ends()
    # Check that the Service watch works again after the relist.
    server.put(service("d", "10.96.0.1"))
    sink.wait(lambda: sink.names() == {"a", "c", "d"})


def test_repeated_410s_do_not_cause_a_tight_loop(server: FakeAPIServer, source: Start) -> None:
    """If every watch fails with 410, the backoff keeps growing even though the lists succeed."""
    server.fail(Fault(status=410), verb="watch", plural="services", times=None)
    _, sink = source(backoff_cap=30.0)
    sink.wait(lambda: sink.lists() >= 6)

    at = [request.at for request in server.seen("list", "services")]
    gaps = [late - early for early, late in itertools.pairwise(at)]
    for gap, expected in zip(gaps, [0.02, 0.03, 0.045, 0.0675, 0.1], strict=False):
        assert gap >= expected


def test_backoff_grows_up_to_the_cap_while_the_server_is_down(
    server: FakeAPIServer, source: Start, logs: list[Any]
) -> None:
    """In production, the delays grow from at most 1.6 s to 30 s. The test runs 100 times faster."""
    _, sink = source(backoff_first=0.008, backoff_cap=0.3)
    _wait_for_watch(server, sink)
    server.stop()
    sink.wait(lambda: len(_retry_delays(logs)) >= 10)
    expected = [0.016, 0.024, 0.036, 0.054, 0.081, 0.121, 0.182, 0.273, 0.3, 0.3]
    assert _retry_delays(logs)[:10] == pytest.approx(expected, abs=0.001)


def test_backoff_is_reset_by_a_410_after_an_outage(
    server: FakeAPIServer, source: Start, logs: list[Any]
) -> None:
    """A 410 shows that the server is back, so the delay before the relist is the initial backoff.

    The initial backoff is twice ``backoff_first``, or 0.16 s here.
    """
    _, sink = source(backoff_first=0.08, backoff_cap=3.0)
    _wait_for_watch(server, sink)
    server.stop()
    sink.wait(lambda: len(_retry_delays(logs)) >= 2)
    server.put(service("s", "10.96.0.1"))
    server.compact()
    server.revive()
    sink.wait(lambda: sink.names() == {"s"})

    assert _retry_delays(logs)[:2] == [0.16, 0.24]
    assert _retry_delays(logs)[-1] == 0.16
    assert sink.lists() == 2


def test_any_error_event_causes_a_relist(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """Covers an ERROR event with code 500, and one that doesn't even contain a Status object."""
    server.put(service("s", "10.96.0.1"))
    _, sink = source()
    for n, status in enumerate((b'{"kind":"Status","code":500,"message":"etcd"}', b'"what"'), 1):
        sink.wait(lambda n=n: observer.started.count(Kind.SERVICE) == n)  # type: ignore[misc]
        server.inject_bytes("services", b'{"type":"ERROR","object":' + status + b"}\n")
        sink.wait(lambda n=n: sink.lists() == n + 1)  # type: ignore[misc]

    assert observer.ends() == [WatchEndReason.ERROR] * 2
    assert sink.names() == {"s"}


@pytest.mark.parametrize(
    ("raw", "end"),
    [
        (b'{"type":"ADDED","object":{"metadata":{"na', WatchEndReason.BROKEN),
        (b"<html>proxy says no</html>\n", WatchEndReason.MALFORMED),
        (b'{"kind":"Status"}\n', WatchEndReason.MALFORMED),
        (b"\xff\xfe\n", WatchEndReason.MALFORMED),
    ],
    ids=["half a line", "html", "no type", "binary"],
)
def test_a_malformed_line_causes_a_reconnection(
    server: FakeAPIServer,
    source: Start,
    observer: RecordingObserver,
    raw: bytes,
    end: WatchEndReason,
) -> None:
    """The watch resumes if the connection drops mid-line. A line of garbage forces a relist."""
    _, sink = source()
    _wait_for_watch(server, sink)
    server.inject_bytes("services", raw, then_cut=True)
    sink.wait(observer.ends)
    server.put(service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names() == {"s"})
    assert observer.ends() == [end]
    assert sink.lists() == (1 if end is WatchEndReason.BROKEN else 2)


def test_response_that_ends_mid_line_is_malformed(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """The HTTP response is complete but its last event isn't, so this is not a normal close."""
    server.fail(Fault(body=b'{"type":"ADDED","obj'), verb="watch", plural="services")
    _, sink = source()
    sink.wait(observer.ends)

    assert observer.ends() == [WatchEndReason.MALFORMED]


def test_backoff_is_reset_by_time_even_if_no_watch_lasts_long(
    server: FakeAPIServer, source: Start, observer: RecordingObserver, logs: list[Any]
) -> None:
    """Five watches fail. Then a load balancer keeps closing idle connections, which is no failure.

    After a second of that, the next delay must be the initial 0.1 s instead of 0.76 s.
    """
    server.fail(Fault(status=500), verb="watch", plural="services", times=5)
    _, sink = source(backoff_first=0.05, backoff_cap=30.0, backoff_reset=1.0)
    for watches in range(1, 12):  # each interruption is followed by a pause of 0.25 s
        sink.wait(lambda n=watches: observer.started.count(Kind.SERVICE) == n)  # type: ignore[misc]
        if watches == 11:
            server.fail(Fault(status=500), verb="watch", plural="services")
        server.cut()
    sink.wait(lambda: len(_retry_delays(logs)) >= 6)

    assert _retry_delays(logs)[4:6] == [0.506, 0.1]


def test_unknown_event_type_is_logged_and_skipped(
    server: FakeAPIServer, source: Start, logs: list[Any]
) -> None:
    """The watch stays open and delivers the next event."""
    _, sink = source()
    _wait_for_watch(server, sink)
    server.inject_bytes("services", b'{"type":"PONDERED","object":{}}\n')
    server.put(service("s", "10.96.0.1"))
    sink.wait(lambda: sink.names() == {"s"} and "PONDERED" in str(logs))

    assert [entry["log_level"] for entry in logs if entry.get("type") == "PONDERED"] == ["warning"]
    assert len(server.seen("watch", "services")) == 1


def test_invalid_object_in_a_watch_does_not_affect_the_others(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """A Service with a numeric ``clusterIP`` is reported as rejected, and the watch continues."""
    _, sink = source()
    bad = service("bad", "10.96.0.1")
    bad["spec"]["clusterIP"] = 7
    server.put(bad, service("good", "10.96.0.1"))
    sink.wait(lambda: sink.names() == {"good"})
    server.delete("Service", "bad")
    sink.wait(lambda: len(sink.of(Kind.SERVICE)) == 4)

    rejected = sink.of(Kind.SERVICE)[1]
    assert isinstance(rejected, ObjectRejected)
    assert rejected.key == Key("default", "bad")
    assert "clusterIP" in rejected.reason
    # The deletion must be delivered even though the object can't be decoded.
    assert sink.of(Kind.SERVICE)[3] == Deleted(Kind.SERVICE, Key("default", "bad"))
    assert observer.ends() == []


def test_redundant_events_are_harmless(server: FakeAPIServer, source: Start) -> None:
    """The server sends ADDED for a known Service, and DELETED for one that never existed."""
    server.put(service("s", "10.96.0.1"))
    _, sink = source()
    _wait_for_watch(server, sink)
    body = b'"object":{"metadata":{"name":"%b","namespace":"default","resourceVersion":"1"}}}\n'
    server.inject_bytes("services", b'{"type":"ADDED",' + body % b"s")
    server.inject_bytes("services", b'{"type":"DELETED",' + body % b"never")
    sink.wait(lambda: len(sink.of(Kind.SERVICE)) == 3)

    assert sink.names() == {"s"}


def test_watch_that_ends_normally_is_renewed_without_reconnecting(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """When ``timeoutSeconds`` elapses, the next watch starts without a backoff."""
    _, sink = source(watch_min=1.0, watch_max=1.0, backoff_first=2 * DEADLINE)
    sink.wait(lambda: len(observer.ends()) >= 2)

    watches = server.seen("watch")
    assert observer.ends()[:2] == [WatchEndReason.CLOSED] * 2
    assert len({request.connection for request in watches}) <= 3 < len(watches)


def test_working_watch_that_is_closed_early_is_resumed_without_a_failure(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """An API server closes its watches when it shuts down, and so do some HTTP proxies."""
    bookmark = b'{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"%d"}}}\n'
    server.fail(Fault(body=bookmark % server.store.version), verb="watch", plural="services")
    _, sink = source(min_watch_seconds=DEADLINE)
    _wait_for_watch(server, sink)

    assert (observer.ends(), observer.errors, sink.lists()) == ([WatchEndReason.CLOSED], [], 1)


@pytest.mark.parametrize(("status", "lists"), [(429, 1), (500, 2), (503, 2), (403, 2)])
def test_rejected_watch_causes_a_relist_unless_it_was_throttled(
    server: FakeAPIServer, source: Start, status: int, lists: int
) -> None:
    """The agent relists after an HTTP error, since resuming could hit the same error forever.

    429 is the exception, because a relist would add load to a server that is already overloaded.
    """
    server.fail(Fault(status=status), verb="watch", plural="services")
    _, sink = source()
    _wait_for_watch(server, sink)
    server.put(service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names() == {"s"})
    assert sink.lists() == lists


@pytest.mark.parametrize("server", ["http", "https"], indirect=True)
def test_watch_resumes_without_relisting_after_a_connection_reset(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """With TLS, a TCP RST shows as EOF or as a reset, depending on the build of Python."""
    _, sink = source(relist_min=0.0, relist_max=0.0)
    sink.wait(lambda: Kind.SERVICE in observer.started)
    server.cut(reset=True)
    server.put(service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names() == {"s"} and observer.started.count(Kind.SERVICE) == 2)
    assert sink.lists() == 1


@pytest.mark.parametrize("fault", [Fault(cut=True), Fault(hang=True)], ids=["closed", "silent"])
def test_unanswered_watch_requests_cause_no_immediate_relist(
    server: FakeAPIServer, source: Start, observer: RecordingObserver, fault: Fault
) -> None:
    """A watch request that gets no response is simply retried.

    The API server may be fine: a restarting load balancer, for example, briefly drops connections.
    """
    server.fail(fault, verb="watch", plural="services", times=2)
    _, sink = source(read_timeout=0.5)
    server.put(service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names() == {"s"})
    assert sink.lists() == 1
    assert len(observer.errors) >= 2


def test_one_dropped_watch_request_causes_no_relist(server: FakeAPIServer, source: Start) -> None:
    """A load balancer may reset a connection just as it is reused for the next watch."""
    server.fail(Fault(cut=True), verb="watch", plural="services")
    _, sink = source(relist_min=0.0, relist_max=0.0)
    _wait_for_watch(server, sink)

    assert sink.lists() == 1


def _interrupt_with_short_outage(server: FakeAPIServer) -> None:
    """Drop the watches, and then the first attempt to watch Services again."""
    server.fail(Fault(cut=True), verb="watch", plural="services")
    server.cut()


def test_short_outage_causes_one_delayed_relist(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """The agent relists in case etcd was restored from a backup while the server was down.

    A resumed watch wouldn't report the objects that the restore rolled back. The relist is delayed
    by a random time between ``relist_min`` and ``relist_max``, so that the nodes don't all relist
    together. In this test, the delay is always 1 s.
    """
    _, sink = source(relist_min=0.5, relist_max=1.0)
    sink.wait(lambda: Kind.SERVICE in observer.started)
    _interrupt_with_short_outage(server)
    sink.wait(lambda: observer.started.count(Kind.SERVICE) == 3)

    # The resumed watch ends in time for the relist, and the one after it is long again.
    timeouts = [request.query["timeoutSeconds"] for request in server.seen("watch", "services")]
    assert timeouts[-2:] == ["1", "2700"]
    assert sink.lists() == 2


def test_watch_that_closes_immediately_causes_a_relist(
    server: FakeAPIServer, source: Start
) -> None:
    """kube-apiserver closes a watch when it reaches an event that it can't encode.

    A resumed watch would hit the same event again, so only a relist gets past it.
    """
    server.fail(Fault(body=b""), verb="watch", plural="services", times=None)
    _, sink = source(min_watch_seconds=5.0)
    server.put(service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names() == {"s"})


def test_oversized_line_ends_the_watch(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """The server sends a 17 MiB line, which exceeds the agent's 16 MiB limit.

    The line is all spaces and would otherwise be ignored, so only its size can cause the error.
    """
    server.fail(Fault(body=b" " * (17 << 20)), verb="watch", plural="services")
    _, sink = source()
    sink.wait(observer.ends)

    assert observer.ends() == [WatchEndReason.MALFORMED]


def test_list_that_exceeds_the_buffer_limit_is_retried(
    server: FakeAPIServer, source: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first response is a valid empty list, padded with spaces to exceed the buffer limit.

    The agent must discard it, and deliver only the second response, which contains the Service.
    """
    monkeypatch.setattr("agent.proxy.cluster.watch_decoder._MAX_BUFFER_BYTES", 1 << 20)
    empty = b'{"kind":"ServiceList","metadata":{"resourceVersion":"999999"},"items":[]}'
    server.put(service("s", "10.96.0.1"))
    server.fail(Fault(body=empty + b" " * (2 << 20)), verb="list", plural="services")
    _, sink = source()
    sink.wait(lambda: sink.names() == {"s"})

    assert sink.lists() == 1


def _throttle_lists(server: FakeAPIServer, status: int = 429, retry_after: str = "") -> None:
    server.fail(Fault(status=status, retry_after=retry_after), verb="list", times=None)


@pytest.mark.parametrize("status", [429, 503, 504])
@pytest.mark.parametrize("relist_delay", [0.0, 600.0], ids=["relist", "version check"])
def test_a_throttled_list_does_not_keep_a_watch_from_resuming(
    server: FakeAPIServer, source: Start, status: int, relist_delay: float
) -> None:
    _, sink = source(relist_min=relist_delay, relist_max=relist_delay)
    _wait_for_watch(server, sink)
    _throttle_lists(server, status)
    _interrupt_with_short_outage(server)
    server.put(service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names() == {"s"})
    assert sink.lists() == 1


@pytest.mark.parametrize("fault", [Fault(cut=True), Fault(status=500)], ids=["lost", "error"])
def test_a_throttled_list_does_not_keep_a_watch_from_resuming_after_a_long_outage(
    server: FakeAPIServer, source: Start, fault: Fault
) -> None:
    _, sink = source()
    _wait_for_watch(server, sink)
    _throttle_lists(server)
    server.fail(fault, verb="watch", plural="services", times=10)
    server.cut()
    server.put(service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names() == {"s"})


def test_a_throttled_relist_is_made_up_for(server: FakeAPIServer, source: Start) -> None:
    _, sink = source(relist_min=0.0, relist_max=0.0)
    _wait_for_watch(server, sink)
    # The first is the version check.
    server.fail(Fault(status=429), verb="list", plural="services", times=2)
    _interrupt_with_short_outage(server)

    sink.wait(lambda: sink.lists() == 2)


def test_a_throttled_relist_does_not_cut_the_next_watch_short(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """An overloaded server may not admit another watch, so this one must last for minutes."""
    _, sink = source()
    sink.wait(lambda: Kind.SERVICE in observer.started)
    _throttle_lists(server)
    server.fail(Fault(status=500), verb="watch", plural="services")
    server.cut()
    sink.wait(lambda: observer.started.count(Kind.SERVICE) == 2)

    assert 300 <= int(server.seen("watch", "services")[-1].query["timeoutSeconds"]) <= 600


def test_no_list_is_sent_before_the_retry_after_delay(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    _, sink = source(watch_min=1.0, watch_max=1.0)
    _wait_for_watch(server, sink)
    _throttle_lists(server, retry_after="300")
    server.cut()

    sink.wait(lambda: observer.started.count(Kind.SERVICE) >= 3)
    assert len(server.seen("list", "services")) == 2


def test_everything_is_listed_again_even_if_no_request_fails(
    server: FakeAPIServer, source: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A load balancer can hide a restore of etcd, whose lost changes no watch reports."""
    monkeypatch.setattr("agent.proxy.cluster.api_source._RELIST_SECONDS", (1.0, 1.0))
    _, sink = source()

    sink.wait(lambda: all(sink.lists(kind) >= 3 for kind in PLURALS))
    assert server.seen("watch", "services")[0].query["timeoutSeconds"] == "1"


@pytest.mark.parametrize("fault", [Fault(cut=True), Fault(status=500)], ids=["lost", "error"])
def test_changes_arrive_while_the_periodic_list_fails(
    server: FakeAPIServer, source: Start, monkeypatch: pytest.MonkeyPatch, fault: Fault
) -> None:
    """A load balancer cuts a list that an overloaded server is slow to start."""
    monkeypatch.setattr("agent.proxy.cluster.api_source._RELIST_SECONDS", (2.0, 2.0))
    _, sink = source()
    _wait_for_watch(server, sink)
    server.fail(fault, verb="list", plural="services", times=None)
    lists = len(server.seen("list", "services"))
    sink.wait(lambda: len(server.seen("list", "services")) > lists)
    server.put(service("s", "10.96.0.1"))

    sink.wait(lambda: sink.names() == {"s"})


def test_a_watch_that_ends_without_any_data_is_followed_by_a_version_check(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """That is all that a short watch shows of a server that was restored to an older version."""
    server.bookmark_seconds = 3600
    _, sink = source(watch_min=1.0, watch_max=1.0)
    sink.wait(lambda: observer.started.count(Kind.SERVICE) >= 2)

    assert server.seen("list", "services")[1].query["limit"] == "1"


def test_a_watch_that_ends_after_delivering_data_is_followed_by_no_list_request(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    _, sink = source(watch_min=2.0, watch_max=2.0)
    _wait_for_watch(server, sink)
    server.put(service("s", "10.96.0.1"))
    sink.wait(lambda: sink.names() == {"s"})
    lists, watches = len(server.seen("list", "services")), observer.started.count(Kind.SERVICE)
    sink.wait(lambda: observer.started.count(Kind.SERVICE) > watches)

    assert len(server.seen("list", "services")) == lists


@pytest.fixture(name="cut_idle_watches")
def _cut_idle_watches(
    server: FakeAPIServer, observer: RecordingObserver, monkeypatch: pytest.MonkeyPatch
) -> Callable[[Sink, int], None]:
    """A function that closes all watches a second after each of the next few Service watches."""
    server.bookmark_seconds = 3600
    monkeypatch.setattr("agent.proxy.cluster.watch_length._MIN_IDLE_TIMEOUT_SECONDS", 0.9)
    cuts = itertools.count(1)

    def cut(sink: Sink, times: int) -> None:
        for number in itertools.islice(cuts, times):
            sink.wait(lambda n=number: observer.started.count(Kind.SERVICE) == n)
            time.sleep(1)
            server.cut()

    return cut


def test_an_idle_timeout_leaves_the_watches_of_a_busy_kind_long(
    server: FakeAPIServer, source: Start, observer: RecordingObserver, cut_idle_watches: Any
) -> None:
    _, sink = source()
    is_done = threading.Event()

    def change_endpoints() -> None:
        ips = itertools.cycle(["10.0.0.1", "10.0.0.2"])
        while not is_done.wait(0.1):
            server.put(endpoint_slice("s", next(ips)))

    with ThreadPoolExecutor() as pool:
        pool.submit(change_endpoints)
        try:
            cut_idle_watches(sink, 2)
        finally:
            is_done.set()
    sink.wait(lambda: min(map(observer.started.count, PLURALS)) >= 3)

    third = [server.seen("watch", plural)[2] for plural in ("services", "endpointslices")]
    assert [watch.query["timeoutSeconds"] for watch in third] == ["1", "2700"]


def test_a_long_watch_that_meets_a_known_idle_timeout_is_renewed_at_once(
    server: FakeAPIServer,
    source: Start,
    observer: RecordingObserver,
    cut_idle_watches: Any,
    *,
    monkeypatch: pytest.MonkeyPatch,
    logs: list[Any],
) -> None:
    """A pause would be logged, and followed by a version check."""
    monkeypatch.setattr("agent.proxy.cluster.watch_length._RETRY_LONG_SECONDS", (0.5, 0.5))
    _, sink = source()
    cut_idle_watches(sink, 2)
    lines = len(logs)
    sink.wait(lambda: observer.started.count(Kind.SERVICE) == 4)
    lists = len(server.seen("list", "services"))
    time.sleep(1)
    server.cut()
    sink.wait(lambda: observer.started.count(Kind.SERVICE) == 5)

    lengths = [watch.query["timeoutSeconds"] for watch in server.seen("watch", "services")]
    assert lengths[2:5] == ["1", "2700", "1"]
    assert len(server.seen("list", "services")) == lists
    assert [line for line in logs[lines:] if line["kind"] == "Service"] == []
