"""Requests to the API server, with the current credentials.

Credentials change: certificates and tokens expire, plugins return new ones, a kubeconfig is
replaced. So after a 401, and after a TLS failure, everything is read again, and new connections
use it.

A response is bytes that arrive: the models of the official client would take 20 MB and reject
objects that the API allows.
"""

from __future__ import annotations

import contextlib
import functools
import http.client
import os
import threading
import time
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlencode, urlsplit

import msgspec
from urllib3 import Timeout, exceptions
from urllib3.util import make_headers, parse_url

from agent import __version__, logs
from agent.cluster.credentials import (
    SERVICE_ACCOUNT,
    Credentials,
    read_kubeconfig,
    read_service_account,
)
from agent.cluster.http_proxy import choose_proxy
from agent.cluster.source import ApiError, SourceError, WatchEnd, WatchObserver
from agent.cluster.tls import describe_failure

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

log = logs.get(component=__name__)

_SUCCESS = (HTTPStatus.OK, HTTPStatus.CREATED, HTTPStatus.ACCEPTED)
#: Bytes of an error's body that are read.
_ERROR_BYTES = 64 * 1024
#: The longest time in seconds that a server may ask to wait.
_MAX_RETRY_AFTER = 300.0


class UnreachableError(ApiError):
    """The server cannot be reached, or the connection broke."""

    watch_end = WatchEnd.BROKEN


class UntrustedServerError(UnreachableError):
    """The server's certificate was rejected."""

    is_denied = True


class ReadTimeoutError(ApiError):
    """The server did not send anything in time."""

    watch_end = WatchEnd.SILENT


class StatusError(ApiError):
    """The server answered with an error."""

    def __init__(
        self, status: int, message: str, *, retry_after: float = 0.0, in_stream: bool = False
    ) -> None:
        super().__init__(f"{status} {http.client.responses.get(status, '')}: {message}")
        self.status = status  # HTTP status, or the code of an ERROR event in a watch (in_stream)
        self.retry_after = retry_after
        self.in_stream = in_stream
        self.is_denied = status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}
        #: The server does not have the requested version any more, or not yet.
        self.is_expired = status == HTTPStatus.GONE or "Too large resource version" in message
        self.watch_end = WatchEnd.EXPIRED if status == HTTPStatus.GONE else WatchEnd.ERROR


def make_client(
    kubeconfig: str = "",
    *,
    api_server: str = "",
    tls_server_name: str = "",
    service_account: Path = SERVICE_ACCOUNT,
) -> Client:
    """Return a client that does not connect yet.

    Without a kubeconfig it uses the credentials of the pod. ``api_server`` and ``tls_server_name``
    replace the URL that belongs to the credentials, and the name in the server's certificate.

    Raises:
        SourceError: something is missing, unreadable or invalid.
    """
    if api_server:
        api_server = _checked_url(api_server)
        if urlsplit(api_server).scheme == "http":
            log.warning("credentials go to the API server unencrypted", api_server=api_server)
    if kubeconfig:
        load = functools.partial(read_kubeconfig, Path(kubeconfig))
    else:
        load = functools.partial(read_service_account, service_account, api_server)
    return Client(load, api_server, tls_server_name)


class Client:
    """Sends requests from any thread; ``load`` reads the credentials."""

    def __init__(
        self, load: Callable[[], Credentials], api_server: str, tls_server_name: str
    ) -> None:
        #: Is notified of every request.
        self.observer: WatchObserver = WatchObserver()
        self._load = load
        self._api_server = api_server
        self._tls_server_name = tls_server_name
        self._lock = threading.Lock()
        self._connections = self._connect()

    @property
    def url(self) -> str:
        """URL of the API server."""
        return self._connections[0]

    @contextlib.contextmanager
    def request(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        *,
        body: dict[str, Any] | None = None,
        timeouts: tuple[float, float],
    ) -> Iterator[Any]:
        """Send a request and hand out urllib3's response, whose body is still arriving.

        ``timeouts`` are the seconds for a new connection, and without a byte of the response.

        Raises:
            ApiError: there is no response, the connection broke while the body was read, or the
                status is not 200 to 202 (``StatusError``).
        """
        target = f"{path}?{urlencode(query)}" if query else path
        content = None if body is None else msgspec.json.encode(body)
        try:
            response = self._send(method, target, content, timeouts)
            try:
                if response.status not in _SUCCESS:
                    raise _status_error(response)
                yield response
            finally:
                response.close()  # after the whole body, the connection is free for the next one
        except (exceptions.ReadTimeoutError, TimeoutError) as error:
            raise ReadTimeoutError(str(error)) from error
        except (exceptions.HTTPError, http.client.HTTPException, OSError) as error:
            if problem := describe_failure(error):
                raise UntrustedServerError(problem) from error
            raise UnreachableError(str(error) or repr(error)) from error

    def _send(self, *request: Any) -> Any:
        """Send a request; if the credentials are not accepted, once more with the present ones."""
        connections = self._connections
        response = None
        with contextlib.suppress(exceptions.SSLError):  # perhaps the authority was replaced
            response = self._send_once(*request)
        if response is None or response.status == HTTPStatus.UNAUTHORIZED:
            if response is not None:
                response.close()
            self._renew(connections)
            response = self._send_once(*request)
        return response

    def _send_once(
        self, method: str, target: str, body: bytes | None, timeouts: tuple[float, float]
    ) -> Any:
        url, configuration, pool = self._connections
        headers = {"Accept": "application/json", "User-Agent": f"onenth/{__version__}"}
        if body is not None:
            headers["Content-Type"] = "application/json"
        if token := configuration.get_api_key_with_prefix("BearerToken"):
            headers["Authorization"] = token
        started, code = time.monotonic(), "<error>"
        try:
            response = pool.urlopen(
                method,
                url + target,
                body=body,
                headers=headers,
                timeout=Timeout(connect=timeouts[0], read=timeouts[1]),
                preload_content=False,
                redirect=False,
            )
            code = str(response.status)
        finally:
            seconds, host = time.monotonic() - started, urlsplit(url).netloc
            self.observer.measure("rest_client_requests_total", 1, code, method, host)
            self.observer.measure("rest_client_request_duration_seconds", seconds, method, host)
        return response

    def _renew(self, used: tuple[str, Any, Any]) -> None:
        """Read the credentials again, unless another thread has done so meanwhile."""
        with self._lock:
            if self._connections is used:
                try:
                    self._connections = self._connect()
                except SourceError as error:
                    log.warning("cannot read credentials, using the old ones", error=str(error))

    def _connect(self) -> tuple[str, Any, Any]:
        """Read the credentials, and return the URL, the configuration and open connections."""
        credentials = self._load()
        from kubernetes.client.rest import RESTClientObject  # noqa: PLC0415  needs _load's stub

        configuration = credentials.configuration
        configuration.host = self._api_server or _checked_url(configuration.host)
        configuration.tls_server_name = self._tls_server_name or configuration.tls_server_name
        configuration.proxy = configuration.proxy or choose_proxy(configuration.host, os.environ)
        try:
            proxy = parse_url(configuration.proxy)
            if configuration.proxy and proxy.scheme not in {"http", "https"}:
                raise ValueError(f"{proxy.scheme} is not supported")  # noqa: TRY301  same advice
            if proxy.auth:
                login = unquote(proxy.auth, "latin-1")  # urllib3 encodes it to the same bytes
                configuration.proxy_headers = make_headers(proxy_basic_auth=login)
            configuration.proxy_ssl_context = credentials.tls
            configuration.ssl_ca_cert = configuration.cert_file = configuration.key_file = None
            configuration.retries = False  # only watches retry, because they can be stopped
            configuration.keep_alive = True
            pool = RESTClientObject(configuration).pool_manager
        except ValueError as error:  # urllib3's errors are of this type, too
            raise SourceError(
                f"invalid proxy URL: {error}. Set HTTPS_PROXY, or proxy-url in the kubeconfig, to"
                " an HTTP proxy such as http://192.0.2.1:3128, or add the API server to NO_PROXY"
            ) from error
        pool.connection_pool_kw["ssl_context"] = credentials.tls
        # The URL is kept, because the official client resets the configuration's with each token.
        return str(configuration.host), configuration, pool


def _status_error(response: Any) -> StatusError:
    """Return the error that the body of a response describes."""
    body = response.read(_ERROR_BYTES)
    try:
        status = msgspec.json.decode(body, type=dict[str, Any])
        message = str(status.get("message") or status.get("reason"))
    except (msgspec.DecodeError, ValueError, RecursionError):
        message = repr(body[:200])
    retry_after = response.headers.get("Retry-After", "")
    seconds = min(float(retry_after), _MAX_RETRY_AFTER) if retry_after.isdecimal() else 0.0
    return StatusError(response.status, message, retry_after=seconds)


def _checked_url(url: str) -> str:
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise SourceError(f"API server {url!r} is not a URL such as https://192.0.2.1:6443")
    return url.rstrip("/")
