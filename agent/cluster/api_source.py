"""List and watch Services, EndpointSlices and this node's Node, like client-go's reflector.

Changes are delivered as events (see ``agent.cluster.source``) to a consumer that caches the
objects. If the API server or the network fails in any way, that cache keeps its last known state
and eventually converges with the server. "Version" below means ``resourceVersion``.

- A list is delivered only once it is complete. It replaces all objects of its kind, because that is
  the only way to notice deletions that happened while no watch was open.
- The first watch starts from the list's version, never an item's. Later watches resume from the
  last event or bookmark received.
- A watch that receives nothing within the read timeout is reopened, in case the server has hung
  (TCP keepalive only detects a dead host). The timeout isn't treated as a failure, because a
  healthy server can also stay silent while nothing changes.
- A watch is resumed if it ended normally, if only the connection failed, or if it was throttled
  (429). Any other failure, such as an expired version (410), causes a relist, because resuming from
  the same version could hit the same error forever. A watch that closes immediately without
  delivering anything counts as a failure, not a normal end.
- Restoring etcd from a backup can move the server's version back behind the last one we saw. The
  server would still accept our watch, but send nothing. So before resuming an interrupted watch, we
  check that the server's version hasn't gone backward.
- The version check misses a restore if new writes have already made the server's version catch up.
  To cover that case, every connection failure also leads to a relist. After a long outage, we
  relist at once. After a short outage, we resume the watch and relist at a random time minutes
  later, so that the nodes don't all relist together when a load balancer resets their connections.

ServiceCIDRs can be watched too. If listing them is forbidden or unsupported, an empty list is
delivered.

When listing all objects of a kind, we omit ``resourceVersion`` to get a consistent read. With
``resourceVersion=0``, the data could be older than the rules already in the kernel. We also omit
``limit``, so that Kubernetes 1.31 and later can serve the list from the watch cache instead of etcd
(KEP-2340).
"""

from __future__ import annotations

import math
import random
import threading
import time
from http import HTTPStatus
from typing import TYPE_CHECKING

import msgspec

from agent import logs
from agent.backoff import backoff_delay
from agent.cluster.api_errors import (
    StatusError,
    UnreachableError,
    VersionAheadError,
)
from agent.cluster.objects import SERVICE_SELECTOR, SLICE_SELECTOR, Kind
from agent.cluster.source import (
    MIN_WATCH_SECONDS,
    ApiError,
    Event,
    ListReplaced,
    SourceError,
    SourceFailed,
    WatchEndReason,
    WatchObserver,
)
from agent.cluster.watch_decoder import read_line, read_list, read_version, split_lines

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from urllib3 import BaseHTTPResponse

    from agent.cluster.client import Client

log = logs.get(component=__name__)

_CHUNK_BYTES = 256 * 1024
_PLURALS = {Kind.SERVICE: "services", Kind.SLICE: "endpointslices", Kind.NODE: "nodes"}
#: The retry delay grows by this factor after each failure. Using 1.5 instead of client-go's 2 cuts
#: the median time to reconnect after a 10 s outage from 8 s to 4 s, and costs one extra request.
_BACKOFF_FACTOR = 1.5
#: After this many consecutive failures (about 25 s of backoff), relist instead of resuming the
#: watch.
_LONG_OUTAGE_FAILURES = 6


class WatchSettings(msgspec.Struct, frozen=True):
    """Timeouts and delays, in seconds."""

    connect_timeout: float = 10.0
    #: Maximum time without any data. Longer than the server's one-minute bookmark interval.
    read_timeout: float = 90.0
    #: A watch that ends sooner than this without delivering anything is treated as a failure.
    min_watch_seconds: float = MIN_WATCH_SECONDS
    #: Each watch gets a random timeout in this range, so that nodes don't all reconnect together.
    watch_min: float = 300.0
    watch_max: float = 600.0
    #: Lower and upper bounds of the exponential backoff after a failure.
    backoff_first: float = 0.8
    backoff_cap: float = 30.0
    #: A watch that stays open this long is considered healthy, and resets the backoff.
    healthy_after: float = 30.0
    #: How long to wait before requesting an optional kind (ServiceCIDR) again after a 403 or 404.
    unavailable_delay: float = 600.0


class ApiSource:
    """Streams objects from the API server, using one thread per kind.

    Label selectors exclude the EndpointSlices of headless Services, and objects labeled for another
    service proxy. If an object gains such a label, the watch reports it as deleted.

    Failed requests are retried indefinitely. A ``SourceFailed`` event is sent if the initial list
    of a required kind is denied (401 or 403) and ``is_denial_fatal`` is set, or if a thread
    crashes.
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
        is_denial_fatal: bool = True,
    ) -> None:
        self.client = client
        self.is_denial_fatal = is_denial_fatal
        self.settings = settings or WatchSettings()
        self.observer = client.observer = observer or WatchObserver()
        self.rng = rng or random.Random()  # noqa: S311  jitter
        self.stopping = threading.Event()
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


class _Reflector:
    """Lists and watches one kind until the source stops."""

    def __init__(self, source: ApiSource, kind: Kind, **selector: str) -> None:
        self.kind = kind
        self._source = source
        self._settings = source.settings
        self._observer = source.observer
        self._timeouts = (source.settings.connect_timeout, source.settings.read_timeout)
        self._selector = selector
        self._log = log.bind(kind=kind.value)

        #: The resourceVersion to watch from, or empty if a list is needed first.
        self._version = ""
        #: Whether a 401 or 403 is fatal, which it never is after the first successful list.
        self._is_denial_fatal = source.is_denial_fatal
        #: Whether to check, before the next watch, that the server's version hasn't gone backward.
        self._needs_version_check = False
        #: Monotonic time of the relist scheduled after a connection failure, or infinity if none.
        self._relist_at = math.inf
        #: Whether the server seems to be down: the last watch attempt hit a connection error or
        #: timeout early, before delivering anything or staying open for ``min_watch_seconds``.
        self._is_in_outage = False
        #: Monotonic time at which the server accepted the current watch, or infinity until it does.
        self._opened_at = math.inf
        #: Whether the current watch has delivered anything, even just a bookmark.
        self._has_delivered = False
        #: Number of recent failures, which determines the backoff. A healthy watch resets it.
        self._failures = 0

    def run(self) -> None:
        """Run the thread's main loop, and report any fatal error as a ``SourceFailed`` event."""
        try:
            while not self._source.stopping.is_set():
                failure = None
                self._opened_at = math.inf
                self._has_delivered = False
                if time.monotonic() >= self._relist_at:
                    self._version = ""
                try:
                    if not self._version:
                        self._list()
                    elif self._needs_version_check:
                        self._check_version()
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
        """Fetch all objects of this kind, and deliver them as a single event."""
        started = time.monotonic()
        with self._source.client.list(self.kind, self._timeouts, **self._selector) as response:
            listed = read_list(self.kind, _chunks(response))
        self._observer.contact(self.kind)
        seconds = time.monotonic() - started

        self._source.put(ListReplaced(self.kind, tuple(listed.objects), tuple(listed.rejected)))
        self._version = listed.version
        self._relist_at = math.inf
        self._is_denial_fatal = False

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

    def _watch(self) -> None:
        """Open a watch and deliver its events until it ends or a scheduled relist is due."""
        seconds = min(self._random_watch_seconds(), self._relist_at - time.monotonic())
        with self._source.client.watch(
            self.kind,
            self._timeouts,
            resource_version=self._version,
            timeout_seconds=max(math.ceil(seconds), 1),
            **self._selector,
        ) as response:
            self._opened_at = time.monotonic()
            self._observer.contact(self.kind)
            self._observer.watch_started(self.kind)
            self._log.debug("watch started", resource_version=self._version)

            for raw in split_lines(_chunks(response)):
                if self._source.stopping.is_set():
                    return
                line = read_line(self.kind, raw)
                self._has_delivered = True
                self._observer.contact(self.kind)
                if line.event is not None:
                    self._source.put(line.event)
                    change = type(line.event).__name__.removeprefix("Object").lower()
                    self._observer.event_received(self.kind, change)
                elif line.unknown:
                    self._log.warning("skipped watch event of unknown type", type=line.unknown[:64])
                # Advance the version last, so that the event isn't skipped if the consumer raises.
                self._version = line.version or self._version

    def _random_watch_seconds(self) -> float:
        return self._source.rng.uniform(self._settings.watch_min, self._settings.watch_max)

    def _recover(self, failure: ApiError | None) -> None:
        """Decide whether to resume the watch or relist, and back off if necessary.

        ``failure`` is None if the server closed the watch without an error. Raises SourceError if
        the initial list was denied.
        """
        status = failure.status if isinstance(failure, StatusError) else 0
        if failure is not None and not self._version:
            if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN} and self._is_denial_fatal:
                raise self._access_denied_error(failure, status)
            self._observer.list_failed(self.kind)
            self._back_off("list failed", failure)
            return

        end = failure.watch_end if failure else WatchEndReason.CLOSED
        self._observer.watch_ended(self.kind, end)
        event = f"watch {end.value}"
        seconds = time.monotonic() - self._opened_at
        has_worked = self._has_delivered or seconds >= self._settings.min_watch_seconds
        is_healthy = seconds >= self._settings.healthy_after
        was_in_outage = self._is_in_outage
        self._is_in_outage = failure is not None and failure.is_resumable and not has_worked

        # Reset the backoff after a long-lived watch, or on a 410 (version expired) right after an
        # outage. A restarted server typically rejects old versions, so that 410 is a sign that the
        # server is back and we can relist promptly.
        if is_healthy or (was_in_outage and end is WatchEndReason.EXPIRED):
            self._failures = 0

        # The server may have been restored from a backup while we were disconnected.
        self._needs_version_check = failure is not None or not is_healthy
        connection_failed = self._is_in_outage or isinstance(failure, UnreachableError)
        if connection_failed and self._relist_at == math.inf:
            self._relist_at = time.monotonic() + self._random_watch_seconds()

        watch_failed = not has_worked or (failure is not None and not failure.is_resumable)
        if watch_failed:
            if not self._can_skip_relist(failure):
                self._version = ""
            closed_early = ApiError(f"the API server closed the {self.kind.value} watch early")
            self._back_off(event, failure or closed_early)
        elif self._needs_version_check:
            self._log.info(event, error=str(failure or ""), relist=False)
            first = self._settings.backoff_first
            self._source.stopping.wait(self._source.rng.uniform(first, 2 * first))

    def _can_skip_relist(self, failure: ApiError | None) -> bool:
        """Return whether to retry a failed watch from the same version instead of relisting."""
        if isinstance(failure, StatusError):
            return failure.status == HTTPStatus.TOO_MANY_REQUESTS  # a relist would add more load
        return self._is_in_outage and self._failures < _LONG_OUTAGE_FAILURES

    def _access_denied_error(self, failure: ApiError, status: int) -> SourceError:
        server = f"the API server at {self._source.client.url}"
        if status == HTTPStatus.UNAUTHORIZED:
            return SourceError(
                f"{server} rejected the agent's credentials: {failure}. The token or"
                " certificate of the kubeconfig or service account is invalid or has expired;"
                " replace it"
            )
        plural = _PLURALS[self.kind]
        return SourceError(
            f"{server} does not let the agent list {plural}:"
            f" {failure}. Grant its user or service account list and watch on"
            f" {plural}, or give the agent other credentials"
        )

    def _back_off(self, event: str, failure: ApiError) -> None:
        """Log the message ``event``, then sleep for the backoff delay plus any Retry-After.

        The delay is random, between 1 and 2 times a base that grows with each failure. If the range
        started at 0, a few very short delays could run up the failure count, causing a long wait
        after a short outage.
        """
        first = self._settings.backoff_first
        cap = self._settings.backoff_cap
        min_delay = backoff_delay(
            self._failures, initial=first, maximum=cap / 2, factor=_BACKOFF_FACTOR
        )
        self._failures += 1
        delay = self._source.rng.uniform(min_delay, 2 * min_delay) + failure.retry_after
        self._observer.retrying(self.kind, failure)
        report = self._log.error if failure.is_denied else self._log.warning
        report(event, error=str(failure), retry_in=round(delay, 3), relist=not self._version)
        self._source.stopping.wait(delay)


class _OptionalReflector(_Reflector):
    """Lists and watches a kind that the agent can work without."""

    def __init__(self, source: ApiSource, kind: Kind) -> None:
        super().__init__(source, kind)
        self._observer = WatchObserver()  # a no-op: failures here must not affect health or alerts
        self._is_denial_fatal = False
        self._has_warned = False

    def _recover(self, failure: ApiError | None) -> None:
        """On a 403 or 404, continue without this kind and try again much later."""
        status = failure.status if isinstance(failure, StatusError) else 0
        if status not in {HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}:
            super()._recover(failure)
            return

        if not self._has_warned:
            self._has_warned = True
            self._log.warning(
                "optional kind unavailable, continuing without it",
                error=str(failure),
                remedy="use Kubernetes 1.33 or newer, and grant list and watch on this resource",
            )
        # If the list request failed, deliver an empty list. If only the watch failed, let the
        # consumer keep the objects that it already has.
        if not self._version:
            self._source.put(ListReplaced(self.kind, ()))
        self._version = ""
        self._source.stopping.wait(self._settings.unavailable_delay)


def _chunks(response: BaseHTTPResponse) -> Iterator[bytes]:
    """Yield the decompressed body of a response as it arrives."""
    while chunk := response.read1(_CHUNK_BYTES, decode_content=True):
        yield chunk
