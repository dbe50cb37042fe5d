"""The API server as a source: lists and then watches Services, EndpointSlices and this Node.

Whatever the API server or the network does, the consumer's objects become equal to the server's,
and until then they stay as they were:

- Only a complete list becomes an event. It replaces everything, because objects that were deleted
  while no watch was open are only missing in the next list.
- The first watch continues from the version of the list, never of an item; each later one from
  the last line that arrived, an event or a bookmark.
- If the server no longer has that version (410), everything is listed again.
- A dead connection looks like a quiet one, so a watch without even a bookmark within the read
  timeout is closed.
- Versions are never compared, so an API server that was restored from a backup is followed.

Lists are read without ``resourceVersion``: the most recent data, in pages. A list at version 0
would be cheaper for an old API server, but may be older than what is already programmed.
"""

from __future__ import annotations

import math
import random
import threading
import time
from typing import TYPE_CHECKING, Any

import msgspec

from agent import logs
from agent.cluster.client import Client, StatusError
from agent.cluster.objects import SERVICE_SELECTOR, SLICE_SELECTOR, Key, Kind, Object, key_of
from agent.cluster.source import (
    ApiError,
    Event,
    ListReplaced,
    ObjectRejected,
    SourceError,
    SourceFailed,
    WatchEnd,
    WatchObserver,
)
from agent.cluster.watch_decoder import MalformedResponseError, read_line, read_page

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

log = logs.get(component=__name__)

_CHUNK_BYTES = 256 * 1024
#: Most bytes of a watch event, and of a list. By default, etcd stores no object above 1.5 MiB.
_MAX_LINE, _MAX_LIST = 16 << 20, 256 << 20
#: Growth of delays. With client-go's factor of 2, the end of an outage of 10 s is noticed after 8 s
#: instead of 4 s (median), for one request less.
_BACKOFF_FACTOR = 1.5


class WatchSettings(msgspec.Struct, frozen=True):
    """Sizes and times; all times in seconds."""

    page_limit: int = 500  # objects per page of a list
    connect_timeout: float = 10.0  # for a new connection
    read_timeout: float = 90.0  # without a byte; longer than the minute between two bookmarks
    watch_min: float = 300.0  # shortest duration of a watch
    watch_max: float = 600.0  # durations are random, so that nodes do not reconnect together
    backoff_first: float = 0.8  # shortest delay after a failure. It grows with each failure
    backoff_cap: float = 30.0  # longest delay
    healthy_after: float = 30.0  # duration of a watch after which the next delay is a first one


class ApiSource:
    """Sends the objects of the API server from one thread per kind.

    The label selectors leave out headless EndpointSlices and objects for another proxy. If an
    object gets such a label, the watch reports it as deleted.
    """

    def __init__(
        self,
        client: Client,
        *,
        node_name: str,
        settings: WatchSettings | None = None,
        observer: WatchObserver | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self.client = client
        self.settings = settings or WatchSettings()
        self.observer = client.observer = observer or WatchObserver()
        self.rng = rng or random.Random()  # noqa: S311  jitter
        self.stopping = threading.Event()
        self._downstream: Callable[[Event], None]
        slices = "/apis/discovery.k8s.io/v1/endpointslices"
        this_node = {"fieldSelector": f"metadata.name={node_name}"}
        self._reflectors = (
            _Reflector(self, Kind.SERVICE, "/api/v1/services", {"labelSelector": SERVICE_SELECTOR}),
            _Reflector(self, Kind.SLICE, slices, {"labelSelector": SLICE_SELECTOR}),
            _Reflector(self, Kind.NODE, "/api/v1/nodes", this_node),
        )

    def start(self, put: Callable[[Event], None]) -> None:
        """Begin to list and watch; the threads hand events to ``put``."""
        self._downstream = put
        for reflector in self._reflectors:
            name = f"watch-{reflector.kind.value}"
            threading.Thread(target=reflector.run, name=name, daemon=True).start()

    def stop(self) -> None:
        """Send no further event. A thread that waits for the server exits when it answers."""
        self.stopping.set()

    def put(self, event: Event) -> None:
        """Hand on an event, unless the source was stopped."""
        if not self.stopping.is_set():
            self._downstream(event)


class _Reflector:
    """Lists and watches one kind until the source stops."""

    def __init__(self, source: ApiSource, kind: Kind, path: str, selector: dict[str, str]) -> None:
        self.kind = kind
        self._source = source
        self._settings = source.settings
        self._observer = source.observer
        self._path = path
        self._selector = selector
        self._log = log.bind(kind=kind.value)
        #: Version to watch from; empty if everything has to be listed.
        self._version = ""
        self._has_listed = False
        #: Whether to list in pages. They can expire while they are read.
        self._in_pages = True
        #: When the present watch was accepted.
        self._opened_at = math.inf
        #: Failures, and expired versions among them, since the last healthy watch.
        self._failures = self._expired = 0

    def run(self) -> None:
        """List and watch until the source stops or the server refuses the first list."""
        try:
            while not self._source.stopping.is_set():
                failure = None
                try:
                    if not self._version:
                        self._list()
                    self._watch()
                except ApiError as error:
                    failure = error
                if not self._source.stopping.is_set():
                    self._recover(failure)
        except SourceError as error:
            self._source.put(SourceFailed(error, refused=True))
        except BaseException as error:  # a thread must not die unnoticed
            log.exception("watch thread died")
            self._source.put(SourceFailed(error))

    def _list(self) -> None:
        """Read all pages, and hand them on as one event."""
        started = time.monotonic()
        query = self._selector | (
            {"limit": str(self._settings.page_limit)} if self._in_pages else {}
        )
        objects: dict[Key, Object] = {}
        rejected: list[ObjectRejected] = []
        version = ""
        while True:
            with self._get(query) as response:
                page = read_page(self.kind, _read_list(response))
            self._observer.contact(self.kind)
            objects.update((key_of(obj), obj) for obj in page.objects)
            rejected += page.rejected
            version = version or page.version
            if not page.token:
                break
            query["continue"] = page.token
        seconds = time.monotonic() - started
        self._source.put(ListReplaced(self.kind, tuple(objects.values()), tuple(rejected)))
        self._version, self._has_listed, self._in_pages = version, True, True
        self._measure("lists_total", 1, "complete")
        self._measure("list_duration_seconds", seconds)
        self._measure("listed_objects", len(objects))
        self._log.info(
            "list complete", items=len(objects), rejected=len(rejected), seconds=round(seconds, 3)
        )

    def _watch(self) -> None:
        """Read one watch to its end."""
        seconds = self._source.rng.uniform(self._settings.watch_min, self._settings.watch_max)
        query = self._selector | {
            "watch": "true",
            "allowWatchBookmarks": "true",
            "resourceVersion": self._version,
            "timeoutSeconds": str(round(seconds)),
        }
        self._opened_at = math.inf
        with self._get(query) as response:
            self._opened_at = time.monotonic()
            self._observer.contact(self.kind)
            self._measure("watches_total", 1)
            self._log.debug("watch started", resource_version=self._version)
            for raw in _lines(response):
                if self._source.stopping.is_set():
                    return
                line = read_line(self.kind, raw)
                self._observer.contact(self.kind)
                if line.event is not None:
                    self._source.put(line.event)
                    change = type(line.event).__name__.removeprefix("Object").lower()
                    self._measure("events_total", 1, change)
                elif line.unknown:
                    self._log.warning("unknown type of watch event skipped", type=line.unknown[:64])
                # Only now: if the consumer fails, the version is not past the event.
                self._version = line.version or self._version

    def _recover(self, failure: ApiError | None) -> None:
        """Decide whether the next step is a list or a watch, and wait before it."""
        status = failure.status if isinstance(failure, StatusError) else 0
        if failure is not None and not self._version:
            if status in {401, 403} and not self._has_listed:
                raise self._refusal(failure)
            self._in_pages = status != 410
            self._measure("lists_total", 1, "failed")
            self._pause("list failed", failure)
            return
        end = failure.watch_end if failure else WatchEnd.CLOSED
        self._measure("watch_ends_total", 1, end.value)
        if time.monotonic() - self._opened_at >= self._settings.healthy_after:
            self._failures = self._expired = 0
            if failure is None:
                return
        if isinstance(failure, StatusError):
            # Overload, outages and refusals pass, and the version stays good.
            is_temporary = status in {401, 403, 429} or status >= 500
            if failure.is_expired or failure.in_stream or not is_temporary:
                self._version = ""
            if failure.is_expired:
                # The server responds, so the delay is short. It grows with each expired version.
                self._failures = self._expired
                self._expired += 1
        elif end is WatchEnd.GARBLED:
            self._version = ""
        self._pause(f"watch {end.value}", failure)

    def _refusal(self, failure: ApiError) -> SourceError:
        plural = self._path.rpartition("/")[2]
        return SourceError(
            f"the API server at {self._source.client.url} does not let the agent list {plural}:"
            f" {failure}. Give its user or service account the verbs list and watch on"
            f" {plural}, or give the agent other credentials"
        )

    def _pause(self, event: str, failure: ApiError | None) -> None:
        """Log and wait: as long as the server asks, and longer after each failure.

        Each delay has a lower bound that grows too. So a short outage has few failures, and the
        delay at its end is short.
        """
        first, cap = self._settings.backoff_first, self._settings.backoff_cap
        shortest = min(first * _BACKOFF_FACTOR ** min(self._failures, 32), cap / 2)
        self._failures += 1
        delay = self._source.rng.uniform(shortest, 2 * shortest)
        report, reason = self._log.warning, "the server closed it early"
        if failure is not None:
            delay += failure.retry_after
            self._observer.retrying(self.kind, failure)
            report, reason = self._log.error if failure.is_denied else report, str(failure)
        report(event, error=reason, retry_in=round(delay, 3), lists_again=not self._version)
        self._source.stopping.wait(delay)

    def _measure(self, metric: str, value: float, *labels: str) -> None:
        self._observer.measure(f"onenth_source_{metric}", value, self.kind.value, *labels)

    def _get(self, query: dict[str, str]) -> AbstractContextManager[Any]:
        timeouts = (self._settings.connect_timeout, self._settings.read_timeout)
        return self._source.client.request("GET", self._path, query, timeouts=timeouts)


def _read_list(response: Any) -> bytes:
    """Return the body of a list. Raises MalformedResponseError if it is too large."""
    chunks: list[bytes] = []
    while chunk := response.read(_CHUNK_BYTES):
        chunks.append(chunk)
        if len(chunks) * _CHUNK_BYTES > _MAX_LIST:
            raise MalformedResponseError(f"a list has more than {_MAX_LIST >> 20} MiB")
    return b"".join(chunks)


def _lines(response: Any) -> Iterator[bytes]:
    """Split a watch into lines.

    Raises:
        MalformedResponseError: it ends inside a line, or a line is too long.
    """
    rest = b""
    while chunk := response.read1(_CHUNK_BYTES):
        *lines, rest = (rest + chunk).split(b"\n") if b"\n" in chunk else [rest + chunk]
        yield from (line for line in lines if line.strip())
        if len(rest) > _MAX_LINE:
            raise MalformedResponseError(f"a watch event has more than {_MAX_LINE >> 20} MiB")
    if rest.strip():
        raise MalformedResponseError(f"the stream ended inside a line: {rest[:120]!r}")
