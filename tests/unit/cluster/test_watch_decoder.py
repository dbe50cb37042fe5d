from __future__ import annotations

import sys
import tracemalloc

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.cluster.api_errors import MalformedResponseError, StatusError
from agent.cluster.objects import Key, Kind
from agent.cluster.source import Deleted, ObjectRejected, Upserted
from agent.cluster.watch_decoder import read_line, read_list

_OBJECT = b'{"metadata":{"name":"s","namespace":"n","resourceVersion":"41"}}'


def _line(kind: bytes, obj: bytes = _OBJECT) -> bytes:
    return b'{"type":"' + kind + b'","object":' + obj + b"}"


def _list(*items: bytes) -> bytes:
    head = b'{"kind":"ServiceList","metadata":{"resourceVersion":"100"},"items":['
    return head + b",".join(items) + b"]}"


def _chunks(body: bytes, size: int) -> list[bytes]:
    return [body[start : start + size] for start in range(0, len(body), size)]


def test_list_has_its_own_version() -> None:
    """The version is the list's, 100, and not that of its newest item, 41."""
    assert read_list(Kind.SERVICE, [_list(_OBJECT)]).version == "100"


def test_a_list_without_items_is_empty() -> None:
    """Null items are how Go writes an empty list."""
    listed = read_list(Kind.NODE, [b'{"metadata":{"resourceVersion":"1"},"items":null}'])

    assert listed.objects == []


_CONFUSING_ITEMS = (
    b'{"metadata":{"name":"a"}}',
    b'{"metadata":{"name":"b"},"nested":[{},{"metadata":{"name":"x"}}]}',
    b'{"metadata":{"name":"c","annotations":{"k":"},{\\"metadata\\":{}}]}"}}}',
    b'{"metadata":{"name":"invalid"},"spec":7}',
    b'{"kind":"Service","metadata":{"name":"d"}}',
    b'{"metadata":{"name":"e"}}',
)


def test_chunk_size_does_not_change_a_list() -> None:
    """Text that looks like the beginning of an item starts no item inside another one."""
    body = _list(*_CONFUSING_ITEMS)
    for size in range(1, len(body) + 1):
        listed = read_list(Kind.SERVICE, _chunks(body, size))

        assert [obj.metadata.name for obj in listed.objects] == ["a", "b", "c", "d", "e"]
        assert [rejected.key for rejected in listed.rejected] == [Key("", "invalid")]


def test_version_may_follow_the_items() -> None:
    """JSON does not fix the order of keys."""
    body = b'{"items":[' + _OBJECT + b"," + _OBJECT + b'],"metadata":{"resourceVersion":"7"}}'

    assert read_list(Kind.SERVICE, _chunks(body, 10)).version == "7"


def test_every_truncated_list_is_malformed() -> None:
    """Items that were already decoded never pass for the whole list."""
    body = _list(*_CONFUSING_ITEMS)
    for length in range(len(body)):
        with pytest.raises(MalformedResponseError):
            read_list(Kind.SERVICE, _chunks(body[:length], 16))


def test_text_of_a_list_does_not_stay_in_memory() -> None:
    """Reading 50 MB, of which the agent needs nearly nothing, takes less than 3 MB."""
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
    """An answer that is not a list of the kind, with a version, is never taken for empty."""
    with pytest.raises(MalformedResponseError):
        read_list(Kind.SERVICE, [body])


def test_events_and_bookmarks_are_decoded_with_their_version() -> None:
    """The next watch resumes from this version."""
    added = read_line(Kind.SERVICE, _line(b"ADDED"))
    modified = read_line(Kind.SERVICE, _line(b"MODIFIED"))
    deleted = read_line(Kind.SERVICE, _line(b"DELETED"))
    bookmark = read_line(Kind.SERVICE, _line(b"BOOKMARK", b'{"metadata":{"resourceVersion":"99"}}'))

    assert isinstance(added.event, Upserted)
    assert isinstance(modified.event, Upserted)
    assert deleted.event == Deleted(Kind.SERVICE, Key("n", "s"))
    assert {added.version, modified.version, deleted.version} == {"41"}
    assert (bookmark.event, bookmark.version, bookmark.unknown) == (None, "99", "")


def test_an_unusable_object_still_has_a_version() -> None:
    """The watch goes on from behind it; only its deletion needs no more than its name."""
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
    """It produces no event, and its object is not decoded."""
    line = read_line(Kind.SERVICE, _line(b"PONDERED", b"7"))

    assert (line.event, line.version, line.unknown) == (None, "", "PONDERED")


def test_error_events_have_their_code() -> None:
    """410 in a stream is distinguished from other errors. An invalid Status has code 0."""
    gone = b'{"kind":"Status","code":410,"reason":"Expired","message":"too old"}'
    with pytest.raises(StatusError, match="too old") as caught:
        read_line(Kind.SERVICE, _line(b"ERROR", gone))
    assert caught.value.status == 410
    with pytest.raises(StatusError) as caught:
        read_line(Kind.SERVICE, _line(b"ERROR", b'"what"'))
    assert caught.value.status == 0


@given(st.binary(max_size=60))
def test_arbitrary_bytes_give_a_line_or_a_malformed_response_error(raw: bytes) -> None:
    """Whatever comes in place of a line is garbled, or a line of an unknown type."""
    try:
        line = read_line(Kind.SERVICE, raw)
    except MalformedResponseError:
        return
    assert line.unknown or line.event


def _nested(levels: int, rest: bytes = b"") -> bytes:
    """Return the Service ``n/deep``. Brackets and quotes in its keys are no part of the nesting."""
    fields = b'{"f:]}\\"\\\\":' * levels + b"{}" + b"}" * levels
    return (
        b'{"metadata":{"managedFields":[{"fieldsV1":%b}],"name":"deep","namespace":"n",'
        b'"resourceVersion":"42"}%b}' % (fields, rest)
    )


@pytest.mark.parametrize("size", [1000, 256 * 1024])
def test_nesting_in_an_unused_field_has_no_effect_on_a_list(size: int) -> None:
    """All three Services are read, whether or not the deep one arrives in one chunk."""
    body = _list(_OBJECT, _nested(20_000, b',"spec":{"clusterIP":"10.96.0.66"}'), _OBJECT)

    listed = read_list(Kind.SERVICE, _chunks(body, size))

    assert [obj.metadata.name for obj in listed.objects] == ["s", "deep", "s"]
    assert b'"clusterIP":"10.96.0.66"' in msgspec.json.encode(listed.objects[1])


def test_no_depth_of_nesting_fails_a_watch_event() -> None:
    """Near the recursion limit, the line can be decoded while its object cannot."""
    limit = sys.getrecursionlimit()
    for levels in (*range(limit - 100, limit), 9_993):
        line = read_line(Kind.SERVICE, _line(b"ADDED", _nested(levels)))

        assert (type(line.event), line.version) == (Upserted, "42")


def test_an_invalid_nested_object_is_reported_by_name() -> None:
    """The name follows the deep field."""
    listed = read_list(Kind.SERVICE, [_list(_nested(20_000, b',"spec":7'))])

    assert [rejected.key for rejected in listed.rejected] == [Key("n", "deep")]
