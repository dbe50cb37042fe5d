"""Read and write the elements of nftables sets and maps over netlink.

This bypasses the nft binary, which starts by reading the chains of all tables. That alone can take
longer than the change itself. Only keys and values made up of IPs and ports are supported.

Everything that takes a socket raises KernelError if a request fails. The message format is defined
in ``linux/netfilter/nf_tables.h``.
"""

import errno
import functools
import socket
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from agent.addresses import Family, canonical_addresses
from agent.errors import DumpInterruptedError, NetlinkError, error_from_errno
from agent.linux.netlink import (
    FAMILIES,
    NetlinkSocket,
    attribute,
    messages,
    nested_values,
    string,
    values,
)
from agent.text import batched_by_length

#: An element's IPs and ports, such as ``("10.0.0.1", 80)``. IPs are in canonical notation.
SetKey = tuple[str | int, ...]

_SUBSYSTEM = 10 << 8
_NEW_ELEMENTS = _SUBSYSTEM | 12
_GET_ELEMENTS = _SUBSYSTEM | 13
_DELETE_ELEMENTS = _SUBSYSTEM | 14
_NFTA_SET_ELEM_LIST_TABLE = 1
_NFTA_SET_ELEM_LIST_SET = 2
_NFTA_SET_ELEM_LIST_ELEMENTS = 3
_NFTA_LIST_ELEM = 1
_NFTA_SET_ELEM_KEY = 1
_NFTA_SET_ELEM_DATA = 2
_NFTA_SET_ELEM_EXPIRATION = 5
_NFTA_SET_ELEM_EXPR = 7
_NFTA_EXPR_DATA = 2
_NFTA_COUNTER_PACKETS = 2
_NFTA_DATA_VALUE = 1

#: The size of ``struct nlattr``.
_HEADER_SIZE = 4
#: In a key or value with several fields, a 2-byte port is padded to fill a 4-byte register.
_PORT_SIZE = 4
#: A request's elements all go into one attribute, which is limited to 64 KiB.
_MAX_ELEMENTS_PER_REQUEST = 1000
#: The replies to a batch of lookups must all fit in the socket's receive buffer.
_MAX_LOOKUPS_PER_BATCH = 16
#: A transaction must fit in the socket's send buffer, which is 208 KiB by default.
_MAX_TRANSACTION_BYTES = 1 << 16


class Request(NamedTuple):
    """An encoded change to one set, built by ``NftSet`` and applied by ``NetlinkSocket.commit``."""

    kind: int
    body: bytes


class Entry(NamedTuple):
    """An element, the seconds until it expires, and its counter's value. Either is 0 if absent."""

    key: SetKey
    ttl: float
    packets: int


def transactions(requests: Iterable[Request]) -> Iterator[list[Request]]:
    """Group the requests, in order, into transactions of about 64 KiB.

    A change of a few hundred elements is therefore atomic, but a larger one can fail halfway.
    """
    return batched_by_length(
        requests, length=lambda request: len(request.body), limit=lambda: _MAX_TRANSACTION_BYTES
    )


class NftSet(NamedTuple):
    """The name and element layout of a set or map in the kernel.

    A map element is represented as one flat tuple: the key's fields followed by the value.

    Attributes:
        fields: The type of each field of the key: ``str`` for an IP and ``int`` for a port. A key
            that is only read can also have ``bytes``, for the one byte of an IP protocol number.
        value: The type of a map's value, in the same notation. Empty for a set.
    """

    family: Family
    table: str
    name: str
    fields: Sequence[type]
    value: Sequence[type] = ()

    def adding(self, elements: Iterable[SetKey]) -> Iterator[Request]:
        """Yield requests that add the elements. Adding an existing element is not an error."""
        return self._requests(_NEW_ELEMENTS, elements)

    def deleting(self, elements: Iterable[SetKey]) -> Iterator[Request]:
        """Yield requests that delete the elements. The commit fails if any of them is missing."""
        keys = (element[: len(self.fields)] for element in elements)
        return self._requests(_DELETE_ELEMENTS, keys)

    def flushing(self) -> Request:
        """Return the request that deletes all elements."""
        return Request(_DELETE_ELEMENTS, self._names())

    def read(self, channel: NetlinkSocket) -> dict[SetKey, float]:
        """Map each element to the seconds until it expires, or to 0 if it has no timeout.

        A missing set is treated as empty.
        """
        try:
            data = channel.dump_despite_changes(
                self._action(), FAMILIES[self.family], _GET_ELEMENTS, self._names()
            )
        except NetlinkError as error:
            if error.number != errno.ENOENT:
                raise
            return {}
        return {key: ttl for key, ttl, _ in self._decode(messages(data))}

    def scan(self, channel: NetlinkSocket) -> Iterator[Entry]:
        """Yield the well-formed elements. The socket can't be reused if the caller stops early.

        The kernel marks a dump as interrupted if any nftables table changes while it runs. Unlike
        ``read``, this method doesn't retry in that case, so it may miss elements.
        """
        parts = channel.dump(self._action(), FAMILIES[self.family], _GET_ELEMENTS, self._names())
        try:
            for part in parts:
                yield from (entry for entry in self._decode(messages(part)) if entry.key)
        except NetlinkError as error:
            if error.number != errno.ENOENT and not isinstance(error, DumpInterruptedError):
                raise

    def expirations(self, channel: NetlinkSocket, keys: Sequence[SetKey]) -> dict[SetKey, float]:
        """Look up the given keys, and map each element found to the seconds until it expires."""
        action = self._action()
        names = self._names()
        elements: dict[SetKey, float] = {}
        for first in range(0, len(keys), _MAX_LOOKUPS_PER_BATCH):
            bodies = [
                names + self._encode([key]) for key in keys[first : first + _MAX_LOOKUPS_PER_BATCH]
            ]
            replies, errors = channel.query_batch(
                action, FAMILIES[self.family], _GET_ELEMENTS, bodies
            )
            if failures := set(errors) - {errno.ENOENT}:
                raise error_from_errno(action, min(failures))
            elements.update((key, ttl) for key, ttl, _ in self._decode(replies))
        return elements

    def _requests(self, kind: int, elements: Iterable[SetKey]) -> Iterator[Request]:
        remaining = iter(elements)
        while batch := list(islice(remaining, _MAX_ELEMENTS_PER_REQUEST)):
            yield Request(kind, self._names() + self._encode(batch))

    def _action(self) -> str:
        return f"reading the {self.family.value} set {self.table} {self.name}"

    def _names(self) -> bytes:
        return string(_NFTA_SET_ELEM_LIST_TABLE, self.table) + string(
            _NFTA_SET_ELEM_LIST_SET, self.name
        )

    def _encode(self, elements: Sequence[SetKey]) -> bytes:
        """Encode a nonempty list of elements, all with the same field types, as one attribute."""
        size = len(self.fields)
        pack = functools.partial(_pack, FAMILIES[self.family])

        # For speed, build the attribute headers and padding for the first element, and reuse them
        # for all the others. Three nested headers precede the key (LIST_ELEM, SET_ELEM_KEY and
        # DATA_VALUE), and two precede the value (SET_ELEM_DATA and DATA_VALUE).
        key, value = pack(elements[0][:size]), pack(elements[0][size:])
        key_part = attribute(_NFTA_SET_ELEM_KEY, attribute(_NFTA_DATA_VALUE, key), nested=True)
        data_part = (
            attribute(_NFTA_SET_ELEM_DATA, attribute(_NFTA_DATA_VALUE, value), nested=True)
            if value
            else b""
        )
        before_key = attribute(_NFTA_LIST_ELEM, key_part, data_part, nested=True)[
            : 3 * _HEADER_SIZE
        ]
        before_value = bytes(-len(key) % 4) + data_part[: 2 * _HEADER_SIZE]
        end = bytes(-len(value) % 4)

        encoded = [
            before_key + pack(element[:size]) + before_value + pack(element[size:]) + end
            for element in elements
        ]
        return attribute(_NFTA_SET_ELEM_LIST_ELEMENTS, *encoded, nested=True)

    def _decode(self, replies: Iterable[bytes]) -> Iterator[Entry]:
        for reply in replies:
            for element in nested_values(values(reply).get(_NFTA_SET_ELEM_LIST_ELEMENTS, b"")):
                attributes = values(element, 0)
                packed = _nested(attributes, _NFTA_SET_ELEM_KEY, _NFTA_DATA_VALUE)
                if self.value:
                    packed = packed.ljust(_PORT_SIZE, b"\0")  # a port-only key arrives unpadded
                    packed += _nested(attributes, _NFTA_SET_ELEM_DATA, _NFTA_DATA_VALUE)
                milliseconds = int.from_bytes(attributes.get(_NFTA_SET_ELEM_EXPIRATION, b""), "big")
                packets = _packets(attributes) if _NFTA_SET_ELEM_EXPR in attributes else 0
                yield Entry(self._unpack(packed), milliseconds / 1000, packets)

    def _unpack(self, packed: bytes) -> SetKey:
        """Decode an element's fields, or return ``()`` if the data is too short for an IP field.

        That can happen if another program has recreated the set with a different type.
        """
        parts: list[str | int] = []
        for field in (*self.fields, *self.value):
            size = self.family.host_bits // 8 if field is str else _PORT_SIZE
            part = packed[:size]
            packed = packed[size:]
            if field is int:
                parts.append(int.from_bytes(part[:2], "big"))
            elif field is bytes:
                parts.append(int.from_bytes(part[:1], "big"))
            elif len(part) == size:
                parts.append(canonical_addresses(socket.inet_ntop(FAMILIES[self.family], part)))
            else:
                return ()
        return tuple(parts)


def _packets(attributes: dict[int, bytes]) -> int:
    counter = values(_nested(attributes, _NFTA_SET_ELEM_EXPR, _NFTA_EXPR_DATA), 0)
    return int.from_bytes(counter.get(_NFTA_COUNTER_PACKETS, b""), "big")


def _nested(attributes: dict[int, bytes], outer: int, inner: int) -> bytes:
    return values(attributes.get(outer, b""), 0).get(inner, b"")


def _pack(family: int, fields: SetKey) -> bytes:
    """Encode a key or a value. Ports are padded to 4 bytes only if there are several fields."""
    packed = b""
    for field in fields:
        if isinstance(field, str):
            packed += socket.inet_pton(family, field)
        else:
            packed += field.to_bytes(2, "big") + (b"\0\0" if len(fields) > 1 else b"")
    return packed
