"""Decodes pages of lists and lines of watches, and leaves their objects undecoded.

Each object is decoded by itself, so that an invalid one affects no other. Data that is not a page
with a version, or not a line of a watch, raises ``MalformedResponseError``.
"""

from __future__ import annotations

from typing import TypeVar

import msgspec

from agent.cluster.client import StatusError
from agent.cluster.objects import Kind, Object, UnusableObjectError, decode, key_of
from agent.cluster.source import ApiError, Deleted, Event, ObjectRejected, Upserted, WatchEnd

T = TypeVar("T")


class MalformedResponseError(ApiError):
    """The server sent something else than an API server sends."""

    watch_end = WatchEnd.GARBLED


class Page(msgspec.Struct, frozen=True):
    """A page of a list; ``token`` asks for the next one and is empty on the last."""

    objects: list[Object]
    rejected: list[ObjectRejected]
    version: str
    token: str


class WatchEvent(msgspec.Struct, frozen=True):
    """A line of a watch."""

    event: Event | None  # what happened to an object; None for a bookmark or an unknown type
    version: str  # to watch from after this line; empty if the line has none
    unknown: str = ""  # the type, if the API does not document it


class _Metadata(msgspec.Struct):
    resource_version: str = msgspec.field(default="", name="resourceVersion")
    token: str = msgspec.field(default="", name="continue")


class _Line(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _Common(msgspec.Struct):
    """The fields of lists, objects and errors that the decoder reads."""

    metadata: _Metadata = msgspec.field(default_factory=_Metadata)
    kind: str = ""
    items: list[msgspec.Raw] | None = None
    code: int = 0
    message: str = ""
    reason: str = ""


_LINE, _COMMON = msgspec.json.Decoder(_Line), msgspec.json.Decoder(_Common)


def read_page(kind: Kind, body: bytes) -> Page:
    """Decode a page of a list."""
    page = _decode(_COMMON, body)
    if page.kind not in {"", "List", f"{kind.value}List"} or not page.metadata.resource_version:
        raise MalformedResponseError(f"not a {kind.value}List with a version: {body[:120]!r}")
    objects: list[Object] = []
    rejected: list[ObjectRejected] = []
    for item in page.items or ():
        try:
            objects.append(decode(kind, item))
        except UnusableObjectError as error:
            rejected.append(ObjectRejected(kind, error.key, error.reason))
    return Page(objects, rejected, page.metadata.resource_version, page.metadata.token)


def read_line(kind: Kind, raw: bytes) -> WatchEvent:
    """Decode a line of a watch.

    Raises:
        StatusError: it is an ERROR event; its status is 410 if the version is too old.
    """
    line = _decode(_LINE, raw)
    if line.type == "ERROR":
        try:
            status = _decode(_COMMON, line.object)
        except MalformedResponseError as error:
            raise StatusError(0, str(error), in_stream=True) from error
        raise StatusError(status.code, status.message or status.reason, in_stream=True)
    if line.type not in {"ADDED", "MODIFIED", "DELETED", "BOOKMARK"}:
        return WatchEvent(None, "", line.type)
    try:
        version = _decode(_COMMON, line.object).metadata.resource_version
    except MalformedResponseError:
        version = ""  # the object is rejected below, and the next event has a version
    return WatchEvent(None if line.type == "BOOKMARK" else _event(kind, line), version)


def _event(kind: Kind, line: _Line) -> Event:
    deleted = line.type == "DELETED"
    try:
        obj = decode(kind, line.object)
    except UnusableObjectError as error:
        if deleted and error.key is not None:
            return Deleted(kind, error.key)
        return ObjectRejected(kind, error.key, error.reason)
    return Deleted(kind, key_of(obj)) if deleted else Upserted(kind, obj)


def _decode(decoder: msgspec.json.Decoder[T], raw: bytes | msgspec.Raw) -> T:
    try:
        return decoder.decode(raw)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise MalformedResponseError(f"{error}: {bytes(raw)[:120]!r}") from error
