"""The ways in which a request to the API server can fail.

Each error overrides the ``ApiError`` attributes that tell the list/watch loop how to react:

- ``watch_end``: the reason to report in logs and metrics if the error ends a watch.
- ``is_resumable``: only the connection failed, so the watch can resume without a relist.
- ``is_denied``: retries will fail until the credentials, permissions or certificates change.
"""

import http.client
from http import HTTPStatus

from agent.proxy.cluster.source import ApiError, WatchEndReason


class UnreachableError(ApiError):
    """The server cannot be reached, or the connection broke."""

    watch_end = WatchEndReason.BROKEN
    is_resumable = True


class UntrustedServerError(UnreachableError):
    """The server's TLS certificate failed verification."""

    is_denied = True
    is_resumable = False  # the address may now belong to another cluster's API server


class ReadTimeoutError(ApiError):
    """The connection was established, but no data arrived within the read timeout."""

    watch_end = WatchEndReason.TIMEOUT
    is_resumable = True


class WatchClosedError(ApiError):
    """The server closed a watch before the requested time, without giving a reason."""

    watch_end = WatchEndReason.CLOSED


class WatchInterruptedError(ApiError):
    """A watch that was working has been cut short by ``cause``: closed, lost or silent."""

    def __init__(self, cause: ApiError) -> None:
        super().__init__(str(cause))
        self.watch_end = cause.watch_end


class MalformedResponseError(ApiError):
    """The response is truncated, too large, or not a valid list or watch event."""

    watch_end = WatchEndReason.MALFORMED


class VersionAheadError(ApiError):
    """Our last seen resourceVersion is newer than the server's, as after an etcd restore."""

    watch_end = WatchEndReason.EXPIRED

    def __init__(self, known: str, current: str) -> None:
        super().__init__(
            f"the API server's resource version went back from {known} to {current}; it may have"
            " been restored from a backup"
        )


class StatusError(ApiError):
    """The server returned an error status.

    Attributes:
        status: The HTTP status code, or the code in a watch's ERROR event.
        retry_after: How many seconds the server asked us to wait, or 0 if it didn't say.
        is_namespace_terminating: Whether it refused to create an object in a namespace that is
            being deleted. The status is then 403, as for a missing permission.
    """

    def __init__(self, status: int, message: str, *, retry_after: float = 0.0) -> None:
        super().__init__(f"{status} {http.client.responses.get(status, '')}: {message}")
        self.status = status
        self.retry_after = retry_after
        self.is_namespace_terminating = "because it is being terminated" in message
        self.is_denied = status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}
        self.watch_end = (
            WatchEndReason.EXPIRED if status == HTTPStatus.GONE else WatchEndReason.ERROR
        )
