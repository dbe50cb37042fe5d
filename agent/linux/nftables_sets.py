"""Read and write the elements of nftables sets and maps over netlink.

This bypasses the nft binary, which starts by reading the chains of all tables. That alone can take
longer than the change itself. Only keys and values made up of IPs and ports are supported.

Everything that takes a socket raises KernelError if a request fails. The message format is defined
in ``linux/netfilter/nf_tables.h``.
"""

import functools
import socket
from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from typing import NamedTuple

from agent.addresses import Family, canonical_addresses
from agent.linux.netlink import FAMILIES, NetlinkSocket, attribute
from agent.linux.nftables_netlink import Element, dump_elements, find_elements, set_selector
from agent.text import batched_by_length

#: An element's IPs and ports, such as ``("10.0.0.1", 80)``. IPs are in canonical notation.
SetKey = tuple[str | int, ...]

_SUBSYSTEM = 10 << 8
_NEW_ELEMENTS = _SUBSYSTEM | 12
_DELETE_ELEMENTS = _SUBSYSTEM | 14
_NFTA_SET_ELEM_LIST_ELEMENTS = 3
_NFTA_LIST_ELEM = 1
_NFTA_SET_ELEM_KEY = 1
_NFTA_SET_ELEM_DATA = 2
_NFTA_DATA_VALUE = 1

#: The size of ``struct nlattr``.
_HEADER_SIZE = 4
#: In a key or value with several fields, a 2-byte port is padded to fill a 4-byte register.
_PORT_SIZE = 4
#: A request's elements all go into one attribute, which is limited to 64 KiB.
_MAX_ELEMENTS_PER_REQUEST = 1000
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
        return Request(_DELETE_ELEMENTS, set_selector(self.table, self.name))

    def read(self, channel: NetlinkSocket) -> dict[SetKey, float]:
        """Map each element to the seconds until it expires, or to 0 if it has no timeout.

        A missing set is treated as empty.
        """
        elements = dump_elements(channel, self.family, self.table, self.name, retries=True)
        return {self._unpack(element): element.ttl for element in elements}

    def scan(self, channel: NetlinkSocket) -> Iterator[Entry]:
        """Yield the well-formed elements. The socket can't be reused if the caller stops early.

        Unlike ``read``, this method doesn't repeat an interrupted dump, so it may miss elements.
        """
        for element in dump_elements(channel, self.family, self.table, self.name, retries=False):
            if key := self._unpack(element):
                yield Entry(key, element.ttl, element.packets)

    def expirations(self, channel: NetlinkSocket, keys: Sequence[SetKey]) -> dict[SetKey, float]:
        """Look up the given keys, and map each element found to the seconds until it expires.

        A key may be a whole map element, whose value is ignored.
        """
        packed = (_pack(FAMILIES[self.family], key[: len(self.fields)]) for key in keys)
        elements = find_elements(channel, self.family, self.table, self.name, packed)
        return {self._unpack(element): element.ttl for element in elements}

    def _requests(self, kind: int, elements: Iterable[SetKey]) -> Iterator[Request]:
        for batch in batched(elements, _MAX_ELEMENTS_PER_REQUEST, strict=False):
            yield Request(kind, set_selector(self.table, self.name) + self._encode(batch))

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

    def _unpack(self, element: Element) -> SetKey:
        """Decode an element's fields, or return ``()`` if the data is too short for an IP field.

        That can happen if another program has recreated the set with a different type.
        """
        packed = element.key
        if self.value:  # a port-only key arrives unpadded
            packed = packed.ljust(_PORT_SIZE, b"\0") + element.value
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


def _pack(family: int, fields: SetKey) -> bytes:
    """Encode a key or a value. Ports are padded to 4 bytes only if there are several fields."""
    packed = b""
    for field in fields:
        if isinstance(field, str):
            packed += socket.inet_pton(family, field)
        else:
            packed += field.to_bytes(2, "big") + (b"\0\0" if len(fields) > 1 else b"")
    return packed
