"""The ways in which a request to the API server can fail."""

from __future__ import annotations

import http.client
from http import HTTPStatus

from agent.cluster.source import ApiError, WatchEnd


class UnreachableError(ApiError):
    """The server cannot be reached, or the connection broke."""

    watch_end = WatchEnd.BROKEN


class UntrustedServerError(UnreachableError):
    """The server's certificate was rejected."""

    is_denied = True


class ReadTimeoutError(ApiError):
    """The server did not send anything in time."""

    watch_end = WatchEnd.SILENT


class MalformedResponseError(ApiError):
    """The server sent something else than an API server sends."""

    watch_end = WatchEnd.GARBLED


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
