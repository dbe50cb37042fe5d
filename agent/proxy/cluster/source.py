"""The interface between a source of Kubernetes objects and the code that consumes them.

A source (the API server or manifest files) first sends a ``ListReplaced`` with all objects of each
kind, and then sends changes. It can send another ``ListReplaced`` at any time, in which case any
object missing from the new list has been deleted.

Sending a ``ListReplaced`` may block until the consumer catches up. This keeps large lists from
piling up in memory.
"""

import enum
from typing import NamedTuple

import msgspec

from agent.proxy.cluster.objects import Key, Kind, Object

#: How long a watch must stay open to be considered successful, as in client-go's reflector.
MIN_WATCH_SECONDS = 1.0


class ObjectRejected(msgspec.Struct, frozen=True):
    """An invalid object, which the consumer should report and treat as deleted.

    ``key`` is None if even the object's name couldn't be decoded.
    """

    kind: Kind
    key: Key | None
    reason: str


class ListReplaced(msgspec.Struct, frozen=True):
    """The complete list of one kind's objects, superseding all earlier events for that kind."""

    kind: Kind
    objects: tuple[Object, ...]
    rejected: tuple[ObjectRejected, ...] = ()


class Upserted(msgspec.Struct, frozen=True):
    """An object that was added or changed."""

    kind: Kind
    object: Object


class Deleted(msgspec.Struct, frozen=True):
    """An object is gone. Unlike the API's DELETED event, this doesn't carry its last state."""

    kind: Kind
    key: Key


Event = ListReplaced | Upserted | Deleted | ObjectRejected


class SourceError(Exception):
    """The manifests, credentials or API server URL are unusable. The message is for the user."""


class WatchEndReason(enum.Enum):
    """Why a watch ended; the values are used as metric labels."""

    CLOSED = "closed"  # the server closed it normally
    TIMEOUT = "timeout"  # no data came within the read timeout
    EXPIRED = "expired"  # the resource version is too old (410), or is ahead of the server
    ERROR = "error"  # the server responded with an error, or sent one in the stream
    BROKEN = "broken"  # the connection failed
    MALFORMED = "malformed"  # the data was not a watch event


class ApiError(Exception):
    """A request failed. It can be retried after ``retry_after`` seconds."""

    retry_after = 0.0
    #: Whether retries will keep failing until the credentials, permissions or certificate change.
    is_denied = False
    #: Whether the failure was just a connection problem, in which case the watch can resume from
    #: its last resourceVersion.
    is_resumable = False
    watch_end = WatchEndReason.ERROR


class ApiFailure(NamedTuple):
    """An ongoing failure that keeps the agent from receiving updates from the API server."""

    is_denied: bool  # access is denied or the certificate is untrusted, so waiting does not help
    seconds: float  # how long it has lasted; starts over when ``is_denied`` changes
    error: str  # the most recent error message


class WatchObserver:
    """Hooks for monitoring API requests. They do nothing by default, and may run on any thread."""

    def requested(self, method: str, *, host: str, code: str, seconds: float) -> None:
        """A request got its response headers, or failed, after ``seconds``.

        ``code`` is the HTTP status, or ``<error>`` if there was no response.
        """

    def listed(self, kind: Kind, objects: int, seconds: float) -> None:
        """A list request completed in ``seconds``. ``objects`` is the number of objects."""

    def list_failed(self, kind: Kind) -> None:
        """A list failed, and will be requested again."""

    def watch_started(self, kind: Kind) -> None:
        """The server accepted a watch."""

    def event_received(self, kind: Kind, change: str) -> None:
        """A watch delivered an event. ``change`` is ``upserted``, ``deleted`` or ``rejected``."""

    def watch_ended(self, kind: Kind, end: WatchEndReason) -> None:
        """A watch ended, whether normally or with an error."""

    def idle_timeout_measured(self, kind: Kind, seconds: float | None) -> None:
        """A load balancer closes this kind's watches after ``seconds`` of silence, or none does."""

    def contact(self, kind: Kind) -> None:
        """The server accepted a watch, or sent a list, an event or a bookmark."""

    def retrying(self, kind: Kind, error: ApiError) -> None:
        """A list or watch failed. Objects may be stale until a new watch is established."""
