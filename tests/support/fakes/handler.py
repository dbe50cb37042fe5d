"""HTTP request handling for the fake Kubernetes API server in ``tests.support.fakes.apiserver``."""

import collections
import gzip
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import msgspec

from tests.support.fakes.store import (
    RESOURCES,
    Change,
    GoneError,
    Resource,
    Store,
    Stored,
    parse_selector,
)
from tests.support.threads import API_CONNECTION_THREAD

_ENCODE = msgspec.json.Encoder().encode
#: Duration in seconds of a watch without ``timeoutSeconds``.
_WATCH_SECONDS = 3600.0
#: kube-apiserver compresses responses that are larger than this many bytes.
_GZIP_THRESHOLD_BYTES = 128 * 1024


class Request(msgspec.Struct, frozen=True):
    """A received API request, recorded for tests to inspect.

    Attributes:
        verb: The Kubernetes verb, such as ``list`` or ``watch``.
        plural: The resource name, such as ``services``.
        headers: The HTTP headers, with lowercase names.
        at: The monotonic time of arrival.
        connection: The client's IP and port.
    """

    verb: str
    plural: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    at: float
    connection: tuple[str, int]


class Fault(msgspec.Struct, frozen=True):
    """Describes how the server should misbehave when it handles a request.

    Attributes:
        status: Respond with this HTTP status code and a Status object.
        retry_after: The Retry-After header to send with the Status object, if any.
        location: The Location header to send with the Status object, if any.
        body: Respond with this raw body. The status code is 200 unless ``status`` is set.
        hang: Keep the connection open without responding.
        cut: Close the connection without responding.
        delay: Wait this many seconds, then respond normally.
    """

    status: int = 0
    retry_after: str = ""
    location: str = ""
    body: bytes | None = None
    hang: bool = False
    cut: bool = False
    delay: float = 0.0


class PendingFault(msgspec.Struct):
    """A fault to inject into requests that match ``verb``, ``plural`` and ``when``.

    ``left`` is how many more requests it applies to, or None for no limit.
    """

    fault: Fault
    verb: str
    plural: str
    left: int | None
    when: Callable[[Request], bool]


class Watch:
    """The server-side state of an open watch.

    Attributes:
        first_version: The resourceVersion that the client asked to start from, or 0.
        version: The resourceVersion that the watch has caught up to.
        injected: Raw chunks waiting to be sent. A None entry aborts the connection.
    """

    def __init__(self, resource: Resource, version: int) -> None:
        self.resource = resource
        self.first_version = self.version = version
        self.injected: list[bytes | None] = []


class State:
    """The state that the server and its handlers share, guarded by ``store.condition``."""

    def __init__(self, window: int, token: str | None, bookmark_seconds: float) -> None:
        self.store = Store(window)
        self.token = token
        #: The common name required in client certificates, or None to not require a certificate.
        self.user: str | None = None
        self.bookmark_seconds = bookmark_seconds
        #: Whether a watch from an expired resourceVersion gets HTTP 410 instead of an ERROR event.
        self.gone_as_status = False
        self.requests: collections.deque[Request] = collections.deque(maxlen=100_000)
        self.events: list[dict[str, Any]] = []
        self.crashes: list[BaseException] = []
        self.watches: set[Watch] = set()
        self.connections: set[socket.socket] = set()
        self.stopping = False
        self.silent = False
        #: The delay before each response or watch chunk, in seconds.
        self.lag = 0.0
        self.pending_faults: list[PendingFault] = []

    def fault_for(self, request: Request) -> Fault | None:
        """Return the first pending fault that matches ``request``, or None.

        If the fault is limited to a number of requests, this request counts toward the limit.
        """
        with self.store.condition:
            for pending in self.pending_faults:
                if pending.left == 0 or pending.verb not in {"", request.verb}:
                    continue
                if pending.plural not in {"", request.plural} or not pending.when(request):
                    continue
                if pending.left is not None:
                    pending.left -= 1
                return pending.fault
        return None


class HTTPServer(ThreadingHTTPServer):
    request_queue_size = 128
    fake: State

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a connection on a new thread, named so that ``running_threads`` can ignore it."""
        threading.Thread(
            target=self.process_request_thread,
            args=(request, client_address),
            name=API_CONNECTION_THREAD,
            daemon=True,
        ).start()

    def handle_error(self, request: Any, client_address: Any) -> None:  # noqa: ARG002 (base class)
        error = sys.exception()
        if error is not None and not isinstance(error, OSError | ValueError):
            self.fake.crashes.append(error)


class AbortConnectionError(OSError):
    """Raised to abort the current connection."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: HTTPServer

    def setup(self) -> None:
        super().setup()
        self.fake = self.server.fake
        self.fake.connections.add(self.connection)

    def finish(self) -> None:
        self.fake.connections.discard(self.connection)
        super().finish()

    def log_message(self, *_: Any) -> None:
        """Log nothing. ``FakeAPIServer.requests`` records the requests."""

    def do_GET(self) -> None:
        self._serve(self._get)

    def do_POST(self) -> None:
        self._serve(self._write)

    def do_PUT(self) -> None:
        self._serve(self._write)

    def do_DELETE(self) -> None:
        self._serve(self._delete)

    def _serve(self, handle: Callable[[Resource, str, str], None]) -> None:
        url = urlsplit(self.path)
        self.query = dict(parse_qsl(url.query, keep_blank_values=True))
        length = int(self.headers.get("Content-Length") or 0)
        self.body = self.rfile.read(length) if length else b""
        route = _route(url.path)
        if route is None:
            if url.path in {"/healthz", "/livez", "/readyz", "/version"}:
                self._json(HTTPStatus.OK, {"major": "1", "minor": "34", "gitVersion": "v1.34.0"})
            else:
                self._status(HTTPStatus.NOT_FOUND, "the server could not find the resource")
            return
        resource, namespace, name = route
        request = Request(
            self._verb(name), resource.plural, url.path, self.query,
            {k.lower(): v for k, v in self.headers.items()}, time.monotonic(), self.client_address,
        )  # fmt: skip
        self.fake.requests.append(request)
        if self._inject_fault(request):
            return
        if not self._authenticated():
            self._status(HTTPStatus.UNAUTHORIZED, "Unauthorized")
            return
        handle(resource, namespace, name)

    def _authenticated(self) -> bool:
        authorization = self.headers.get("Authorization", "").lower()
        if self.fake.token is not None and authorization != f"bearer {self.fake.token}".lower():
            return False
        if self.fake.user is None:
            return True
        certificate = self.connection.getpeercert() or {}
        return (("commonName", self.fake.user),) in certificate.get("subject", ())

    def _verb(self, name: str) -> str:
        if self.command != "GET":
            return {"POST": "create", "PUT": "update", "DELETE": "delete"}[self.command]
        if self.query.get("watch") in {"1", "true", "True"}:
            return "watch"
        return "get" if name else "list"

    def _inject_fault(self, request: Request) -> bool:
        """Inject a matching fault, if any. Return whether a response has already been sent."""
        fault = self.fake.fault_for(request)
        if fault is None:
            return False
        if fault.cut:
            raise AbortConnectionError
        if fault.hang:
            self._wait(lambda: False)
        if fault.body is not None:
            self._respond(HTTPStatus(fault.status or HTTPStatus.OK), fault.body)
            return True
        if fault.status:
            code = HTTPStatus(fault.status)
            headers = {"Retry-After": fault.retry_after, "Location": fault.location}
            self._respond(code, _status_body(code, "a fault on purpose"), headers)
            return True
        self._wait(lambda: False, fault.delay)
        return False

    def _get(self, resource: Resource, namespace: str, name: str) -> None:
        if name:
            stored = self.fake.store.get(resource, namespace, name)
            if stored is None:
                self._status(HTTPStatus.NOT_FOUND, f'{resource.plural} "{name}" not found')
            else:
                self._respond(HTTPStatus.OK, stored.whole(resource))
            return
        fields = self.query.get("fieldSelector", "")
        if namespace:
            fields += f",metadata.namespace={namespace}"
        try:
            selects = parse_selector(self.query.get("labelSelector", ""), fields)
            version = int(self.query.get("resourceVersion") or 0)
        except ValueError as error:
            self._status(HTTPStatus.BAD_REQUEST, str(error))
            return
        try:
            if self._verb(name) == "watch":
                self._watch(resource, selects, version)
            else:
                self._list(resource, selects)
        except GoneError as error:
            self._status(HTTPStatus.GONE, str(error))

    def _list(self, resource: Resource, selects: Callable[[Stored], bool]) -> None:
        page = self.fake.store.page(
            resource, selects, int(self.query.get("limit") or 0), self.query.get("continue", "")
        )
        metadata: dict[str, Any] = {"resourceVersion": str(page.version)}
        if page.token:
            metadata |= {"continue": page.token, "remainingItemCount": page.remaining}
        head = {
            "kind": f"{resource.kind}List", "apiVersion": resource.api_version,
            "metadata": metadata,
        }  # fmt: skip
        items = b",".join(stored.body() for stored in page.items)
        body = _ENCODE(head)[:-1] + b',"items":[' + items + b"]}"
        if len(body) > _GZIP_THRESHOLD_BYTES and "gzip" in self.headers.get("Accept-Encoding", ""):
            self._respond(HTTPStatus.OK, gzip.compress(body, 1), {"Content-Encoding": "gzip"})
        else:
            self._respond(HTTPStatus.OK, body)

    def _watch(self, resource: Resource, selects: Callable[[Stored], bool], version: int) -> None:
        fake = self.fake
        if self.query.get("sendInitialEvents") == "true":
            message = "sendInitialEvents is forbidden for watch unless WatchList is enabled"
            self._status(HTTPStatus.UNPROCESSABLE_ENTITY, message)
            return
        if fake.gone_as_status and version:
            fake.store.check(resource, version)
        watch = Watch(resource, version)
        with fake.store.condition:
            fake.watches.add(watch)
        try:
            self._wait(lambda: not fake.silent)
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", "application/json")
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            if version:
                fake.store.check(resource, version)
            self._stream_events(watch, selects)
        except GoneError as error:
            self._chunk(_event(b"ERROR", _status_body(HTTPStatus.GONE, str(error))))
        finally:
            with fake.store.condition:
                fake.watches.discard(watch)
        self._chunk(b"")

    def _stream_events(self, watch: Watch, selects: Callable[[Stored], bool]) -> None:
        """Send events until the watch times out."""
        now = time.monotonic()
        end = now + float(self.query.get("timeoutSeconds") or _WATCH_SECONDS)
        wanted = self.query.get("allowWatchBookmarks") == "true"
        every = self.fake.bookmark_seconds if wanted else _WATCH_SECONDS
        bookmark = now + every
        if not watch.version:
            page = self.fake.store.page(watch.resource, selects, 0, "")
            watch.version = page.version
            for stored in page.items:
                self._chunk(_event(b"ADDED", stored.whole(watch.resource)))
        while (now := time.monotonic()) < end:
            if now >= bookmark:
                bookmark = now + every
                # Like kube-apiserver, send no bookmarks until the resourceVersion has advanced.
                if watch.version > watch.first_version:
                    self._chunk(_bookmark(watch))
            changes, injected = self._wait_for_changes(watch, min(end, bookmark))
            lines = b"".join(_watch_events(watch.resource, changes, selects))
            if lines:
                self._chunk(lines)
            # Send injected bytes after the real events. The bytes may contain a newer
            # resourceVersion. If they came first and the watch then closed, the client would resume
            # from that version and miss the real events.
            for raw in injected:
                if raw is None:
                    raise AbortConnectionError
                self._chunk(raw)

    def _wait_for_changes(
        self, watch: Watch, until: float
    ) -> tuple[list[Change], list[bytes | None]]:
        """Wait for changes or injected bytes. Return empty lists on timeout."""
        store = self.fake.store
        with store.condition:
            while True:
                if self.fake.stopping or self.connection not in self.fake.connections:
                    raise AbortConnectionError
                changes = store.since(watch.resource, watch.version)
                watch.version = max(watch.version, store.version)
                injected, watch.injected = watch.injected, []
                left = until - time.monotonic()
                if changes or injected or left <= 0:
                    return changes, injected
                store.condition.wait(left)

    def _write(self, resource: Resource, namespace: str, name: str) -> None:
        obj = msgspec.json.decode(self.body)
        obj["kind"] = resource.kind
        if namespace:
            obj["metadata"]["namespace"] = namespace
        if resource.kind == "Event":
            self.fake.events.append(obj)
        exists = self.fake.store.get(resource, namespace, obj["metadata"]["name"]) is not None
        if not name and exists:
            self._status(HTTPStatus.CONFLICT, f"{resource.plural} already exists")
            return
        stored = self.fake.store.put(obj)
        code = HTTPStatus.OK if exists else HTTPStatus.CREATED
        self._respond(code, stored.whole(resource))

    def _delete(self, resource: Resource, namespace: str, name: str) -> None:
        stored = self.fake.store.delete(resource.kind, name, namespace)
        if stored is None:
            self._status(HTTPStatus.NOT_FOUND, f'{resource.plural} "{name}" not found')
        else:
            self._respond(HTTPStatus.OK, stored.whole(resource))

    def _status(self, code: HTTPStatus, message: str) -> None:
        self._respond(code, _status_body(code, message))

    def _json(self, code: HTTPStatus, value: Any) -> None:
        self._respond(code, _ENCODE(value))

    def _respond(
        self, code: HTTPStatus, body: bytes, headers: dict[str, str] | None = None
    ) -> None:
        self._wait_before_sending()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        for name, value in (headers or {}).items():
            if value:
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def _chunk(self, data: bytes) -> None:
        """Send one HTTP chunk. An empty chunk ends the response."""
        self._wait_before_sending()
        self.wfile.write(b"%x\r\n%b\r\n" % (len(data), data))

    def _wait_before_sending(self) -> None:
        """Block while the server is stalled, then add the configured latency."""
        self._wait(lambda: not self.fake.silent)
        if self.fake.lag:
            self._wait(lambda: False, self.fake.lag)

    def _wait(self, ready: Callable[[], bool], seconds: float = _WATCH_SECONDS) -> None:
        """Wait up to ``seconds`` for ``ready`` to return True.

        Raises AbortConnectionError if the server stops or drops this connection in the meantime.
        """
        end = time.monotonic() + seconds
        with self.fake.store.condition:
            while not ready() and time.monotonic() < end:
                if self.fake.stopping or self.connection not in self.fake.connections:
                    raise AbortConnectionError
                self.fake.store.condition.wait(min(0.1, max(0.0, end - time.monotonic())))


def _route(path: str) -> tuple[Resource, str, str] | None:
    """Parse a URL path into ``(resource, namespace, name)``, or return None if it is unknown.

    The namespace and name are empty if the path doesn't include them.
    """
    for resource in RESOURCES:
        if not path.startswith(resource.prefix + "/"):
            continue
        parts = path[len(resource.prefix) + 1 :].strip("/").split("/")
        namespace = ""
        if resource.namespaced and parts[0] == "namespaces" and len(parts) > 2:
            namespace = parts[1]
            parts = parts[2:]
        if parts[0] == resource.plural and len(parts) <= 2:
            return resource, namespace, parts[1] if len(parts) == 2 else ""
    return None


def _watch_events(
    resource: Resource, changes: list[Change], selects: Callable[[Stored], bool]
) -> Iterator[bytes]:
    """Turn changes into the events that a watch with this selector sees."""
    for change in changes:
        before, now = change.before, change.now
        was = before is not None and selects(before)
        if now is not None and selects(now):
            yield _event(b"MODIFIED" if was else b"ADDED", now.whole(resource))
        elif was and before is not None:
            yield _event(b"DELETED", before.whole(resource, change.version))


def _event(kind: bytes, obj: bytes) -> bytes:
    return b'{"type":"' + kind + b'","object":' + obj + b"}\n"


def _bookmark(watch: Watch) -> bytes:
    meta = {"resourceVersion": str(watch.version), "creationTimestamp": None}
    kind, version = watch.resource.kind, watch.resource.api_version
    return _event(b"BOOKMARK", _ENCODE({"kind": kind, "apiVersion": version, "metadata": meta}))


def _status_body(code: HTTPStatus, message: str) -> bytes:
    reason = {
        HTTPStatus.GONE: "Expired",
        HTTPStatus.TOO_MANY_REQUESTS: "TooManyRequests",
        HTTPStatus.UNPROCESSABLE_ENTITY: "Invalid",
    }
    return _ENCODE({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": message, "reason": reason.get(code, code.phrase.replace(" ", "")),
        "code": code.value,
    })  # fmt: skip
