"""Tests for decoding the API server's streamed list responses and watch events."""

import sys
import tracemalloc

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.proxy.cluster.api_errors import MalformedResponseError, StatusError
from agent.proxy.cluster.objects import Key, Kind
from agent.proxy.cluster.source import Deleted, ObjectRejected, Upserted
from agent.proxy.cluster.watch_decoder import read_line, read_list

_OBJECT = b'{"metadata":{"name":"s","namespace":"n","resourceVersion":"41"}}'


def _line(kind: bytes, obj: bytes = _OBJECT) -> bytes:
    """Return one line of a watch response. ``kind`` is the event type, such as ``ADDED``."""
    return b'{"type":"' + kind + b'","object":' + obj + b"}"


def _list(*items: bytes) -> bytes:
    """Return the JSON body of a ServiceList with these items and resourceVersion 100."""
    head = b'{"kind":"ServiceList","metadata":{"resourceVersion":"100"},"items":['
    return head + b",".join(items) + b"]}"


def _chunks(body: bytes, size: int) -> list[bytes]:
    return [body[start : start + size] for start in range(0, len(body), size)]


def test_resource_version_comes_from_the_list_and_not_its_items() -> None:
    assert read_list(Kind.SERVICE, [_list(_OBJECT)]).version == "100"


def test_a_list_with_null_items_is_empty() -> None:
    """Go serializes a nil slice as null."""
    listed = read_list(Kind.NODE, [b'{"metadata":{"resourceVersion":"1"},"items":null}'])

    assert listed.objects == []


#: List items meant to confuse the decoder, which finds the next item by searching for
#: ``,{"metadata":``. The item named "b" contains those bytes, "c" has an escaped copy of them in a
#: string, and "d" doesn't start with ``metadata``.
_CONFUSING_ITEMS = (
    b'{"metadata":{"name":"a"}}',
    b'{"metadata":{"name":"b"},"nested":[{},{"metadata":{"name":"x"}}]}',
    b'{"metadata":{"name":"c","annotations":{"k":"},{\\"metadata\\":{}}]}"}}}',
    b'{"metadata":{"name":"invalid"},"spec":7}',
    b'{"kind":"Service","metadata":{"name":"d"}}',
    b'{"metadata":{"name":"e"}}',
)


def test_chunk_size_does_not_affect_the_decoded_list() -> None:
    """Wherever a chunk ends, bytes inside an item must not be mistaken for an item boundary."""
    body = _list(*_CONFUSING_ITEMS)
    for size in range(1, len(body) + 1):
        listed = read_list(Kind.SERVICE, _chunks(body, size))

        assert [obj.metadata.name for obj in listed.objects] == ["a", "b", "c", "d", "e"]
        assert [rejected.key for rejected in listed.rejected] == [Key("", "invalid")]


def test_resource_version_may_follow_the_items() -> None:
    """JSON doesn't guarantee the order of keys."""
    body = b'{"items":[' + _OBJECT + b"," + _OBJECT + b'],"metadata":{"resourceVersion":"7"}}'

    assert read_list(Kind.SERVICE, _chunks(body, 10)).version == "7"


def test_every_truncated_list_is_malformed() -> None:
    """Returning only the items decoded so far would make the remaining objects look deleted."""
    body = _list(*_CONFUSING_ITEMS)
    for length in range(len(body)):
        with pytest.raises(MalformedResponseError):
            read_list(Kind.SERVICE, _chunks(body[:length], 16))


def test_the_list_body_is_not_kept_in_memory() -> None:
    """The body is 50 MB, but nearly all of it is in a field that the decoder discards."""
    item = b'{"metadata":{"name":"s"},"unknown":"' + b"x" * 50_000 + b'"}'
    chunks = _chunks(_list(*[item] * 1000), 256 * 1024)
    tracemalloc.start()
    try:
        listed = read_list(Kind.SERVICE, chunks)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert len(listed.objects) == 1000
    assert peak < 3_000_000


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"null",
        b"[]",
        b"{}",
        b'{"metadata":{},"items":[]}',
        b'{"kind":"NodeList","metadata":{"resourceVersion":"1"},"items":[]}',
        b'{"kind":"Status","metadata":{"resourceVersion":"1"}}',
        b'{"metadata":{"resourceVersion":"1"},"items":{}}',
        b'{"metadata":{"resourceVersion":"1","continue":"next"},"items":[]}',
        b'{"metadata":{"resourceVersion":"1"},"items":[{}',
        b"[" * 100_000,
    ],
)
def test_a_response_that_is_not_the_expected_list_is_malformed(body: bytes) -> None:
    """Treating such a response as an empty list would make every Service look deleted."""
    with pytest.raises(MalformedResponseError):
        read_list(Kind.SERVICE, [body])


def test_events_and_bookmarks_carry_their_resource_version() -> None:
    """The agent needs the latest resourceVersion to resume an interrupted watch."""
    added = read_line(Kind.SERVICE, _line(b"ADDED"))
    modified = read_line(Kind.SERVICE, _line(b"MODIFIED"))
    deleted = read_line(Kind.SERVICE, _line(b"DELETED"))
    bookmark = read_line(Kind.SERVICE, _line(b"BOOKMARK", b'{"metadata":{"resourceVersion":"99"}}'))

    assert isinstance(added.event, Upserted)
    assert isinstance(modified.event, Upserted)
    assert deleted.event == Deleted(Kind.SERVICE, Key("n", "s"))
    assert {added.version, modified.version, deleted.version} == {"41"}
    assert (bookmark.event, bookmark.version, bookmark.unknown) == (None, "99", "")


def test_an_invalid_object_still_advances_the_resource_version() -> None:
    """A resumed watch must start after the invalid object instead of receiving it again.

    Deleting an invalid object works as usual, provided that its name can be read.
    """
    bad = b'{"metadata":{"name":"s","namespace":"n","resourceVersion":"42"},"spec":7}'

    added = read_line(Kind.SERVICE, _line(b"ADDED", bad))
    assert isinstance(added.event, ObjectRejected)
    assert (added.event.key, added.version) == (Key("n", "s"), "42")
    assert read_line(Kind.SERVICE, _line(b"DELETED", bad)).event == Deleted(
        Kind.SERVICE, Key("n", "s")
    )
    nameless = read_line(Kind.SERVICE, _line(b"DELETED", b"7"))
    assert isinstance(nameless.event, ObjectRejected)
    assert nameless.version == ""


def test_an_unknown_event_type_is_reported() -> None:
    """The unrecognized type is returned in the ``unknown`` field, and the object isn't decoded."""
    line = read_line(Kind.SERVICE, _line(b"PONDERED", b"7"))

    assert (line.event, line.version, line.unknown) == (None, "", "PONDERED")


def test_an_error_event_raises_with_its_status_code() -> None:
    """Callers need to tell 410 Gone from other errors. An undecodable Status gets code 0."""
    gone = b'{"kind":"Status","code":410,"reason":"Expired","message":"too old"}'
    with pytest.raises(StatusError, match="too old") as caught:
        read_line(Kind.SERVICE, _line(b"ERROR", gone))
    assert caught.value.status == 410
    with pytest.raises(StatusError) as caught:
        read_line(Kind.SERVICE, _line(b"ERROR", b'"what"'))
    assert caught.value.status == 0


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_raise_malformed_response_error(raw: bytes) -> None:
    try:
        line = read_line(Kind.SERVICE, raw)
    except MalformedResponseError:
        return
    assert line.unknown or line.event


def _nested(levels: int, rest: bytes = b"") -> bytes:
    """Return JSON for the Service ``n/deep``, whose managedFields are nested ``levels`` deep.

    The nested keys contain brackets and escaped quotes, which the decoder must not mistake for JSON
    structure. ``rest`` is inserted after the metadata, for example ``,"spec":{}``.
    """
    fields = b'{"f:]}\\"\\\\":' * levels + b"{}" + b"}" * levels
    return (
        b'{"metadata":{"managedFields":[{"fieldsV1":%b}],"name":"deep","namespace":"n",'
        b'"resourceVersion":"42"}%b}' % (fields, rest)
    )


@pytest.mark.parametrize("size", [1000, 256 * 1024])
def test_deep_nesting_in_an_unused_field_does_not_affect_a_list(size: int) -> None:
    """The deeply nested Service is decoded regardless of how many chunks it spans."""
    body = _list(_OBJECT, _nested(20_000, b',"spec":{"clusterIP":"10.96.0.66"}'), _OBJECT)

    listed = read_list(Kind.SERVICE, _chunks(body, size))

    assert [obj.metadata.name for obj in listed.objects] == ["s", "deep", "s"]
    assert b'"clusterIP":"10.96.0.66"' in msgspec.json.encode(listed.objects[1])


def test_a_watch_event_is_decoded_at_any_nesting_depth() -> None:
    """Deeply nested JSON must not make the decoder fail on Python's recursion limit.

    An event and its object are decoded in separate passes, and at some depths only the second pass
    hits the limit. The test therefore tries the 100 depths just below the recursion limit, as well
    as a depth near the API server's maximum of 10,000.
    """
    limit = sys.getrecursionlimit()
    for levels in (*range(limit - 100, limit), 9_993):
        line = read_line(Kind.SERVICE, _line(b"ADDED", _nested(levels)))

        assert (type(line.event), line.version) == (Upserted, "42")


def test_an_invalid_deeply_nested_object_is_reported_by_name() -> None:
    """The decoder has to get past the deeply nested field, because the name comes after it."""
    listed = read_list(Kind.SERVICE, [_list(_nested(20_000, b',"spec":7'))])

    assert [rejected.key for rejected in listed.rejected] == [Key("n", "deep")]
