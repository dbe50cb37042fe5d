"""List and watch Services, EndpointSlices and this node's Node, like client-go's reflector.

Changes are delivered as events (see ``agent.proxy.cluster.source``) to a consumer that caches the
objects. If the API server or the network fails in any way, that cache keeps its last known state
and eventually converges with the server. "Version" below means ``resourceVersion``.

- A list is delivered only once it is complete. It replaces all objects of its kind, because that is
  the only way to notice deletions that happened while no watch was open.
- The first watch starts from the list's version, never an item's. Later watches resume from the
  last event or bookmark received.
- Bookmarks, one a minute, are a watch's heartbeat. Silence may mean a dead server behind a load
  balancer, which keeps answering TCP keepalives, so we reconnect. It isn't a failure, though: a
  server needn't send bookmarks, and kube-apiserver sends none until its cache has moved past the
  watch's version. In a quiet cluster, the version check before the next watch makes it do so.
- If watches keep getting lost in silence, ``watch_length`` shortens them. If even a short one is
  silent to the end, that is a failure.
- ``_Reflector._recover`` decides what follows any other end: resuming the watch, or a relist.
- Restoring etcd from a backup can move the server's version back behind the last one we saw. The
  server would still accept our watch, but send nothing. So before resuming after a failure or an
  interruption, we check that the server's version hasn't gone backward.
- The version check misses a restore if new writes have already made the server's version catch up.
  A restore takes the server down, so a failure to reconnect also leads to a relist: at once after a
  long outage, and at a random time minutes later after a short one. A load balancer can hide the
  outage, so we also relist once or twice a day.
- An overloaded server may reject lists and still admit watches. As long as we have a version to
  watch from, a throttled version check or relist is put off.

ServiceCIDRs can be watched too. If the first list of them is forbidden or unsupported, an empty
list is delivered, so that the consumer doesn't wait for it.

When listing all objects of a kind, we omit ``resourceVersion`` to get a consistent read. With
``resourceVersion=0``, the data could be older than the rules already in the kernel. We also omit
``limit``, so that Kubernetes 1.31 and later can serve the list from the watch cache instead of etcd
(KEP-2340). That also takes etcd 3.5.13 or later.
"""

import math
import random
import threading
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import TYPE_CHECKING

import msgspec

from agent import logs, monotonic
from agent.backoff import backoff_delay
from agent.proxy.cluster.api_errors import (
    ReadTimeoutError,
    StatusError,
    UnreachableError,
    VersionAheadError,
    WatchClosedError,
    WatchInterruptedError,
)
from agent.proxy.cluster.objects import SERVICE_SELECTOR, SLICE_SELECTOR, Kind
from agent.proxy.cluster.source import (
    MIN_WATCH_SECONDS,
    ApiError,
    Event,
    ListReplaced,
    WatchEndReason,
    WatchObserver,
)
from agent.proxy.cluster.watch_decoder import read_line, read_list, read_version, split_lines
from agent.proxy.cluster.watch_length import Silence, WatchLength

if TYPE_CHECKING:
    from urllib3 import BaseHTTPResponse

    from agent.proxy.cluster.client import Client

log = logs.get(component=__name__)

_CHUNK_BYTES = 256 * 1024
#: Nodes lose their watches together, so they spread their reconnections over a few seconds. These
#: are the upper bounds, as multiples of the read timeout and of the first backoff delay.
_SILENCE_SPREAD = 1.06
_PAUSE_SPREAD = 5
#: Without a reason to relist sooner, a list follows the last one at a random time in this range.
_RELIST_SECONDS = (12 * 3600.0, 23 * 3600.0)
#: A watch must outlast ``MIN_WATCH_SECONDS``, or its silence would count as a failure.
_MIN_READ_TIMEOUT = 2.0
#: A list gets this multiple of the read timeout, as a busy server can take a minute to respond.
_LIST_TIMEOUT_FACTOR = 2.25
#: A watch ended normally if it lasted this share of the requested time, allowing for clock drift.
_NORMAL_END_SHARE = 0.9
#: The retry delay grows by this factor after each failure. Using 1.5 instead of client-go's 2 cuts
#: the median time to reconnect after a 10 s outage from 8 s to 4 s, and costs one extra request.
_BACKOFF_FACTOR = 1.5
#: After this many failures in a row (about 25 s of backoff), relist instead of resuming the watch.
_LONG_OUTAGE_FAILURES = 6
#: The statuses with which an overloaded server, or a proxy in front of it, turns down a list.
_OVERLOADED = frozenset(
    {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT}
)
#: What to do about a response with this status, if it persists.
_REMEDIES: dict[int, str] = {
    HTTPStatus.UNAUTHORIZED: "replace the kubeconfig's or service account's token or certificate",
    HTTPStatus.FORBIDDEN: "grant the agent list and watch on this resource",
    HTTPStatus.NOT_FOUND: "check the API server's URL, and for ServiceCIDRs, use Kubernetes 1.33+",
}


class WatchSettings(msgspec.Struct, frozen=True):
    """Timeouts and delays, in seconds."""

    connect_timeout: float = 10.0
    #: Maximum time without any data on a watch. Bookmarks are up to 62 s apart.
    read_timeout: float = 65.0
    #: The server is asked to end each watch after a random time in this range.
    watch_min: float = 1800.0
    watch_max: float = 2700.0
    #: A watch that ends sooner than this without delivering anything is treated as a failure.
    min_watch_seconds: float = MIN_WATCH_SECONDS
    #: After a short outage or a throttled relist, a relist follows at a random time in this range.
    relist_min: float = 300.0
    relist_max: float = 600.0
    #: Lower and upper bounds of the exponential backoff after a failure.
    backoff_first: float = 0.8
    backoff_cap: float = 30.0
    #: The upper bound for an optional kind (ServiceCIDR) while its requests get a 403 or 404.
    unavailable_cap: float = 600.0
    #: The backoff starts over if there has been no failure for this long since the last retry.
    backoff_reset: float = 30.0


class ApiSource:
    """Streams objects from the API server, using one thread per kind.

    Label selectors exclude the EndpointSlices of headless Services, and objects labeled for another
    service proxy. If an object gains such a label, the watch reports it as deleted.

    Failed requests are retried indefinitely, even if access is denied: a starting API server
    responds with 403 until it has loaded its RBAC rules.
    """

    def __init__(
        self,
        client: Client,
        *,
        node_name: str,
        settings: WatchSettings | None = None,
        observer: WatchObserver | None = None,
        rng: random.Random | None = None,
        service_cidrs: bool = False,
    ) -> None:
        self.client = client
        self.settings = settings or WatchSettings()
        self.observer = client.observer = observer or WatchObserver()
        self.rng = rng or random.Random()  # noqa: S311  jitter
        self.stopping = monotonic.Event()
        self._downstream: Callable[[Event], None]
        optional = [_OptionalReflector(self, Kind.SERVICE_CIDR)] if service_cidrs else []
        self._reflectors = (
            *optional,
            _Reflector(self, Kind.SERVICE, label_selector=SERVICE_SELECTOR),
            _Reflector(self, Kind.SLICE, label_selector=SLICE_SELECTOR),
            _Reflector(self, Kind.NODE, field_selector=f"metadata.name={node_name}"),
        )

    def start(self, put: Callable[[Event], None]) -> None:
        """Start the watch threads and return. They may call ``put`` concurrently."""
        self._downstream = put
        for reflector in self._reflectors:
            name = f"watch-{reflector.kind.value}"
            threading.Thread(target=reflector.run, name=name, daemon=True).start()

    def stop(self) -> None:
        """Stop delivering events, without waiting for the threads.

        A thread that is blocked on the server exits once it gets a response or times out.
        """
        self.stopping.set()

    def put(self, event: Event) -> None:
        """Pass an event to the consumer, or drop it if the source has been stopped."""
        if not self.stopping.is_set():
            self._downstream(event)


class _Backoff:
    """Counts recent failures, and turns that count into the delay before the next attempt."""

    def __init__(self, settings: WatchSettings, rng: random.Random) -> None:
        self._settings = settings
        self._rng = rng
        self._failures = 0
        self._retry_at = -math.inf  # the monotonic time at which the last delay ends

    @property
    def failures(self) -> int:
        """The number of failures since the last period of ``backoff_reset`` seconds without one."""
        is_recent = time.monotonic() - self._retry_at < self._settings.backoff_reset
        return self._failures if is_recent else 0

    def reset(self) -> None:
        """Forget all failures."""
        self._failures = 0

    def record_failure(self, *, cap: float, retry_after: float = 0.0) -> float:
        """Count a failure, and return the seconds to wait: up to ``cap``, plus ``retry_after``.

        The delay is random, between 1 and 2 times a base that grows with each failure. If the range
        started at 0, a few very short delays could run up the failure count, causing a long wait
        after a short outage.
        """
        failures = self.failures
        base = backoff_delay(
            failures, initial=self._settings.backoff_first, maximum=cap / 2, factor=_BACKOFF_FACTOR
        )
        delay = self._rng.uniform(base, 2 * base) + retry_after
        self._failures = failures + 1
        self._retry_at = time.monotonic() + delay
        return delay


class _Reflector:
    """Lists and watches one kind until the source stops."""

    def __init__(self, source: ApiSource, kind: Kind, **selector: str) -> None:
        self.kind = kind
        self._source = source
        self._settings = source.settings
        self._observer = source.observer
        read_timeout = max(source.settings.read_timeout, _MIN_READ_TIMEOUT)
        self._timeouts = (source.settings.connect_timeout, read_timeout)
        self._selector = selector
        self._log = log.bind(kind=kind.value)
        self._backoff = _Backoff(source.settings, source.rng)
        self._length = WatchLength(source.rng)

        #: The resourceVersion to watch from, or empty if a list is needed first.
        self._version = ""
        #: Whether the next watch resumes one that didn't end normally.
        self._is_resuming = False
        #: Whether the server may have been restored since we last got a version from a list.
        self._is_version_suspect = False
        #: The monotonic time of the next relist.
        self._relist_at = math.inf
        #: Whether the latest request was for a full list.
        self._is_listing = False
        #: The monotonic time until which the server has asked us not to list.
        self._throttled_until = -math.inf

    @property
    def _is_list_due(self) -> bool:
        return not self._version or time.monotonic() >= self._relist_at

    def run(self) -> None:
        """Run the thread's main loop."""
        while not self._source.stopping.is_set():
            try:
                self._list_and_watch()
            except ApiError as error:
                if not self._source.stopping.is_set():
                    self._recover(error)
                self._is_resuming = self._is_version_suspect = True

    def _list_and_watch(self) -> None:
        """Run one watch, after a list if one is due. Raise ApiError unless it ends normally."""
        if not self._version:
            self._list()
        elif time.monotonic() >= self._throttled_until:
            self._take_precautions()
        self._is_listing = False
        try:
            end = self._watch()
        finally:
            self._observer.idle_timeout_measured(self.kind, self._length.idle_timeout)
        self._is_resuming = False
        self._observer.watch_ended(self.kind, end)

    def _take_precautions(self) -> None:
        """Relist or check the version if that is due, unless the server is too busy for it."""
        self._is_listing = self._is_list_due
        # After a watch that ended normally, the next will work even if a full list can't finish.
        can_list_wait = self._is_listing and not self._is_resuming
        try:
            if self._is_listing:
                self._list()
            elif self._is_version_suspect:
                self._check_version()
        except ApiError as error:
            is_throttled = isinstance(error, StatusError) and error.status in _OVERLOADED
            if not (is_throttled or can_list_wait):
                raise
            self._throttled_until = time.monotonic() + error.retry_after
            if self._is_listing:
                self._relist_at = math.inf
                self._schedule_relist()
            self._observer.list_failed(self.kind)
            self._log.warning("list failed, watching without it", error=str(error))

    def _recover(self, error: ApiError) -> None:
        """Decide whether to resume the watch or to relist, and wait before doing so."""
        event = self._count_error(error)
        if isinstance(error, WatchInterruptedError):
            # Not a failure: load balancers routinely close working connections.
            self._pause(event, error)
            return

        if error.watch_end in {WatchEndReason.BROKEN, WatchEndReason.ERROR}:
            self._length.failed()
        match error:
            case StatusError(status=HTTPStatus.TOO_MANY_REQUESTS):
                pass  # resume, because a relist would add to the server's load
            case ApiError(is_resumable=True) if self._backoff.failures < _LONG_OUTAGE_FAILURES:
                # Only the connection failed, so resume. It takes two in a row to suggest an outage.
                if self._is_resuming:
                    self._schedule_relist()
            case ApiError(watch_end=WatchEndReason.EXPIRED) if self._is_resuming:
                # A restarted server rejects old versions. It is back, so relist promptly.
                self._backoff.reset()
                self._version = ""
            case ApiError(is_resumable=True) | StatusError(watch_end=WatchEndReason.ERROR):
                self._relist_at = -math.inf  # keep the version, in case the list is throttled
            case _:
                self._version = ""  # resuming could hit the same error forever
        self._back_off(event, error)

    def _list(self) -> None:
        """Fetch all objects of this kind, and deliver them as a single event."""
        self._is_listing = True
        self._is_resuming = False
        started = time.monotonic()
        connect_timeout, read_timeout = self._timeouts
        timeouts = (connect_timeout, _LIST_TIMEOUT_FACTOR * read_timeout)
        with self._source.client.list(self.kind, timeouts, **self._selector) as response:
            listed = read_list(self.kind, _chunks(response))
        self._observer.contact(self.kind)
        seconds = time.monotonic() - started

        self._source.put(ListReplaced(self.kind, tuple(listed.objects), tuple(listed.rejected)))
        self._version = listed.version
        self._relist_at = time.monotonic() + self._source.rng.uniform(*_RELIST_SECONDS)
        self._is_version_suspect = False

        self._observer.listed(self.kind, len(listed.objects), seconds)
        self._log.info(
            "list complete",
            items=len(listed.objects),
            rejected=len(listed.rejected),
            seconds=round(seconds, 3),
        )

    def _check_version(self) -> None:
        """Raise VersionAheadError if the server's resourceVersion is older than ours."""
        client = self._source.client
        with client.list(self.kind, self._timeouts, limit=1, **self._selector) as response:
            current = read_version(_chunks(response))
        # Versions of one resource are comparable integers (KEP-5504).
        if f"{current}{self._version}".isdecimal() and int(current) < int(self._version):
            raise VersionAheadError(self._version, current)
        self._is_version_suspect = False

    def _watch(self) -> WatchEndReason:
        """Open a watch, and deliver its events until it ends as expected.

        That is at the requested time, or when a load balancer's known idle timeout closes it.

        Raises:
            WatchInterruptedError: The watch was working, but was closed, was lost or went silent.
            ApiError: It ended in any other way.
        """
        requested_at = time.monotonic()
        seconds = self._next_watch_seconds(requested_at)
        connect_timeout, read_timeout = self._timeouts
        silence = Silence()
        try:
            with self._source.client.watch(
                self.kind,
                (connect_timeout, read_timeout * self._source.rng.uniform(1, _SILENCE_SPREAD)),
                resource_version=self._version,
                timeout_seconds=seconds,
                **self._selector,
            ) as response:
                silence.start(time.monotonic())
                if not self._length.is_failing:  # or else it would pass for a recovery
                    self._observer.contact(self.kind)
                    self._observer.watch_started(self.kind)
                for line in split_lines(_chunks(response)):
                    if self._source.stopping.is_set():
                        return WatchEndReason.CLOSED
                    silence.interrupt(time.monotonic())
                    self._deliver(line)
        except (UnreachableError, ReadTimeoutError) as error:
            return self._handle_lost_watch(error, silence)

        if time.monotonic() - requested_at < _NORMAL_END_SHARE * seconds:
            message = f"the API server closed the {self.kind.value} watch early"
            return self._handle_lost_watch(WatchClosedError(message), silence)
        self._length.ended()
        # A watch from a version that the server has yet to reach gets not even a last bookmark.
        self._is_version_suspect |= not silence.has_data
        return WatchEndReason.CLOSED

    def _next_watch_seconds(self, now: float) -> int:
        """Return the ``timeoutSeconds`` of the next watch."""
        usual = self._source.rng.uniform(self._settings.watch_min, self._settings.watch_max)
        until_relist = max(self._relist_at, self._throttled_until) - now
        seconds = min(math.ceil(min(usual, until_relist)), self._length.next_limit(now))
        return max(int(seconds), 1)

    def _handle_lost_watch(self, error: ApiError, silence: Silence) -> WatchEndReason:
        """Raise as ``_watch`` does, unless an idle timeout explains why the watch was lost."""
        now = time.monotonic()
        # A watch counts as working once it has delivered something, or has stayed open for a while.
        if not silence.has_data and silence.seconds(now) < self._settings.min_watch_seconds:
            raise error

        if isinstance(error, ReadTimeoutError):
            self._length.timed_out(self._timeouts[1])
            is_expected = False
        else:
            is_expected = self._length.cut(silence, now)

        if self._length.is_failing and not silence.has_data:
            raise ReadTimeoutError(
                f"{self._source.client.url} accepts watches, but sends nothing; check the API"
                " server and any proxy in front of it"
            ) from error
        if not is_expected:
            raise WatchInterruptedError(error) from error
        return error.watch_end

    def _deliver(self, raw: bytes) -> None:
        """Decode one line of a watch, and pass its event to the consumer."""
        line = read_line(self.kind, raw)
        self._observer.contact(self.kind)
        if line.event is not None:
            self._source.put(line.event)
            change = type(line.event).__name__.removeprefix("Object").lower()
            self._observer.event_received(self.kind, change)
        elif line.unknown:
            self._log.warning("skipped watch event of unknown type", type=line.unknown[:64])
        # Advance the version last, so that the event isn't skipped if the consumer raises.
        self._version = line.version or self._version

    def _count_error(self, error: ApiError) -> str:
        """Tell the observer which request ended in an error, and return the log event for that."""
        if self._is_listing:
            self._observer.list_failed(self.kind)
            return "list failed"
        self._observer.watch_ended(self.kind, error.watch_end)
        return f"watch {error.watch_end.value}"

    def _schedule_relist(self) -> None:
        if self._relist_at > time.monotonic() + self._settings.relist_max:
            delay = self._source.rng.uniform(self._settings.relist_min, self._settings.relist_max)
            self._relist_at = time.monotonic() + delay

    def _pause(self, event: str, error: ApiError) -> None:
        """Log an interruption, and sleep briefly so that the nodes don't reconnect together."""
        self._log.info(event, error=str(error), relist=False)
        if error.watch_end is not WatchEndReason.TIMEOUT:  # the timeout was random already
            first = self._settings.backoff_first
            self._source.stopping.wait(self._source.rng.uniform(first, _PAUSE_SPREAD * first))

    def _back_off(self, event: str, error: ApiError) -> None:
        """Report a failure, and sleep for the backoff delay plus any Retry-After."""
        delay = self._backoff.record_failure(
            cap=self._settings.backoff_cap, retry_after=error.retry_after
        )
        self._observer.retrying(self.kind, error)
        report = self._log.error if error.is_denied else self._log.warning
        report(event, **_describe(error), retry_in=round(delay, 3), relist=self._is_list_due)
        self._source.stopping.wait(delay)


class _OptionalReflector(_Reflector):
    """Lists and watches a kind that the agent can work without."""

    def __init__(self, source: ApiSource, kind: Kind) -> None:
        super().__init__(source, kind)
        self._observer = WatchObserver()  # a no-op: failures here must not affect health or alerts
        self._has_listed = False
        self._has_warned = False

    def _list(self) -> None:
        super()._list()
        self._has_listed = True

    def _back_off(self, event: str, error: ApiError) -> None:
        """A 403 or 404 may be permanent, so warn only once, and let the delay grow to minutes."""
        status = error.status if isinstance(error, StatusError) else 0
        if status not in {HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}:
            super()._back_off(event, error)
            return

        if not self._has_warned:
            self._has_warned = True
            self._log.warning(
                "optional kind unavailable, continuing without it", **_describe(error)
            )
        if not self._has_listed:
            self._has_listed = True
            self._source.put(ListReplaced(self.kind, ()))
        self._source.stopping.wait(self._backoff.record_failure(cap=self._settings.unavailable_cap))


def _describe(error: ApiError) -> dict[str, str]:
    """Return the log fields for an error: its message and, if we know one, a remedy."""
    if isinstance(error, StatusError) and error.status in _REMEDIES:
        return {"error": str(error), "remedy": f"if this persists, {_REMEDIES[error.status]}"}
    return {"error": str(error)}


def _chunks(response: BaseHTTPResponse) -> Iterator[bytes]:
    """Yield the decompressed body of a response as it arrives."""
    while chunk := response.read1(_CHUNK_BYTES, decode_content=True):
        yield chunk
