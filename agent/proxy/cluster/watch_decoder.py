"""Streaming decoders for the API server's list and watch responses.

Each object is decoded separately, so an invalid one doesn't affect the others. The public functions
raise ``MalformedResponseError`` if the response itself is bad: for example, a list that is
truncated or has no resourceVersion, or a line that isn't a watch event.
"""

from collections.abc import Iterable, Iterator

import msgspec

from agent.proxy.cluster.api_errors import MalformedResponseError, StatusError
from agent.proxy.cluster.deep_json import decode_json
from agent.proxy.cluster.objects import InvalidObjectError, Kind, Object, decode, key_of
from agent.proxy.cluster.source import Deleted, Event, ObjectRejected, Upserted

#: Maximum size of a watch event. This is well above etcd's default limit of 1.5 MiB per object.
_MAX_LINE_BYTES = 16 << 20
#: Give up on a list response if this much is buffered and still no item can be decoded.
_MAX_BUFFER_BYTES = 256 << 20
#: Marks a likely boundary between list items: the API server starts each item with ``metadata``.
_ITEM_BOUNDARY = b',{"metadata":'


class ObjectList(msgspec.Struct, frozen=True):
    """All objects of a kind, and the ``resourceVersion`` from which to watch them."""

    objects: list[Object]
    rejected: list[ObjectRejected]
    version: str


class WatchEvent(msgspec.Struct, frozen=True):
    """An update from a watch, and the point from which to resume if the watch then breaks."""

    event: Event | None  # what happened to an object; None for a bookmark or an unknown type
    version: str  # the resourceVersion to resume from; empty if the line has none
    unknown: str = ""  # the event's ``type``, set only if we don't recognize it


class _Metadata(msgspec.Struct):
    resource_version: str = msgspec.field(default="", name="resourceVersion")
    continue_token: str = msgspec.field(default="", name="continue")


class _WatchLine(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _Common(msgspec.Struct):
    """The top-level fields that we need from a list, a single object or an error Status."""

    metadata: _Metadata = msgspec.field(default_factory=_Metadata)
    kind: str = ""
    items: list[msgspec.Raw] | None = None
    code: int = 0
    message: str = ""
    reason: str = ""


_LINE = msgspec.json.Decoder(_WatchLine)
_COMMON = msgspec.json.Decoder(_Common)


def read_list(kind: Kind, chunks: Iterable[bytes]) -> ObjectList:
    """Decode the body of a list, without keeping all of its text in memory."""
    objects: list[Object] = []
    rejected: list[ObjectRejected] = []
    version = ""
    for part in _list_parts(chunks):
        if part.kind not in {"", "List", f"{kind.value}List"}:
            raise MalformedResponseError(f"expected a {kind.value}List, got {part.kind[:64]!r}")
        # Reject a paginated list. We read only one page, so objects on the later pages would be
        # treated as deleted.
        if part.metadata.continue_token:
            raise MalformedResponseError(f"the {kind.value}List is incomplete")
        version = version or part.metadata.resource_version
        for item in part.items or ():
            try:
                objects.append(decode(kind, item))
            except InvalidObjectError as error:
                rejected.append(ObjectRejected(kind, error.key, error.reason))
    if not version:
        raise MalformedResponseError(f"the {kind.value}List has no resourceVersion")
    return ObjectList(objects, rejected, version)


def read_version(chunks: Iterable[bytes]) -> str:
    """Return the ``resourceVersion`` of a list, or of its first page."""
    version = "".join(part.metadata.resource_version for part in _list_parts(chunks))
    if not version:
        raise MalformedResponseError("the list has no resourceVersion")
    return version


def _list_parts(chunks: Iterable[bytes]) -> Iterator[_Common]:
    """Decode a streamed list response as a series of shorter lists.

    msgspec can only decode complete JSON documents, so we cut the buffer at the last boundary
    between two items. The text before the cut is closed with ``]}`` and decoded. The text after it
    is prefixed with ``{"items":[`` and becomes the start of the next list.

    What looks like a boundary may be inside an item, in which case decoding fails. We then wait for
    the buffer to double before trying again, which keeps the total time linear.
    """
    text = bytearray()
    retry_at_size = 0
    for chunk in chunks:
        text += chunk
        if len(text) > _MAX_BUFFER_BYTES:
            raise MalformedResponseError(f"a list item exceeds {_MAX_BUFFER_BYTES >> 20} MiB")
        if len(text) < retry_at_size:
            continue

        cut = text.rfind(_ITEM_BOUNDARY)
        part = _decode_list_prefix(text[:cut]) if cut > 0 else None
        if part is None:
            retry_at_size = 2 * len(text)
            continue
        yield part
        text = bytearray(b'{"items":[') + text[cut + 1 :]
        retry_at_size = 0
    yield _decode(_COMMON, text)


def _decode_list_prefix(prefix: bytearray) -> _Common | None:
    """Decode a prefix of a list response, or return None if it doesn't end right after an item."""
    try:
        part = _decode(_COMMON, prefix + b"]}")
    except MalformedResponseError:
        return None
    return part if part.items else None


def split_lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the non-blank lines of a watch response, without their newlines.

    Raises:
        MalformedResponseError: The stream ends in the middle of a line, or a line is too long.
    """
    rest = bytearray()
    for chunk in chunks:
        rest += chunk
        if b"\n" in chunk:
            *lines, rest = rest.split(b"\n")
            yield from (bytes(line) for line in lines if line.strip())
        if len(rest) > _MAX_LINE_BYTES:
            raise MalformedResponseError(f"a watch event exceeds {_MAX_LINE_BYTES >> 20} MiB")
    if rest.strip():
        raise MalformedResponseError(f"the stream ended mid-line: {bytes(rest[:120])!r}")


def read_line(kind: Kind, raw: bytes) -> WatchEvent:
    """Decode one watch event. An invalid object is reported in the result rather than raised.

    Raises:
        StatusError: The line is an ERROR event. Status 410 means the resourceVersion is too old.
    """
    line = _decode(_LINE, raw)
    if line.type == "ERROR":
        try:
            status = _decode(_COMMON, line.object)
        except MalformedResponseError as error:
            raise StatusError(0, str(error)) from error
        raise StatusError(status.code, status.message or status.reason)
    if line.type not in {"ADDED", "MODIFIED", "DELETED", "BOOKMARK"}:
        return WatchEvent(None, "", line.type)
    try:
        version = _decode(_COMMON, line.object).metadata.resource_version
    except MalformedResponseError:
        version = ""  # not fatal: the next event will supply a resourceVersion
    return WatchEvent(None if line.type == "BOOKMARK" else _event(kind, line), version)


def _event(kind: Kind, line: _WatchLine) -> Event:
    deleted = line.type == "DELETED"
    try:
        obj = decode(kind, line.object)
    except InvalidObjectError as error:
        if deleted and error.key is not None:
            return Deleted(kind, error.key)
        return ObjectRejected(kind, error.key, error.reason)
    return Deleted(kind, key_of(obj)) if deleted else Upserted(kind, obj)


def _decode[T](decoder: msgspec.json.Decoder[T], raw: bytes | bytearray | msgspec.Raw) -> T:
    try:
        return decode_json(decoder.decode, raw)
    except ValueError as error:
        raise MalformedResponseError(f"{error}: {bytes(raw)[:120]!r}") from error
