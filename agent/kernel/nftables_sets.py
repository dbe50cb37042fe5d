"""Read and write the elements of nftables sets over netlink.

nft would first read the chains of all tables, which takes longer than a sync of one Service.
Keys are concatenations of addresses and ports. All functions raise the errors of ``Channel``.

Messages and attributes: ``linux/netfilter/nf_tables.h``.
"""

from __future__ import annotations

import errno
import socket
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from agent.errors import NetlinkError
from agent.kernel.netlink import (
    FAMILIES,
    Channel,
    attribute,
    listed_values,
    messages,
    string,
    values,
)
from agent.state.addresses import canonical_addresses

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from agent.state.model import Family

#: Addresses as canonical text, and ports.
SetKey = tuple[str | int, ...]

_SUBSYSTEM = 10 << 8
_NEW_ELEMENTS = _SUBSYSTEM | 12
_GET_ELEMENTS = _SUBSYSTEM | 13
_DELETE_ELEMENTS = _SUBSYSTEM | 14
_TABLE = 1
_SET = 2
_ELEMENTS = 3
_ELEMENT = 1
_KEY = 1
_EXPIRATION = 5
_VALUE = 1
#: Each part of a concatenation is padded to the size of a register.
_PORT_SIZE = 4
#: Elements in one transaction. An attribute has at most 64 KiB.
_BATCH = 1000


class NftSet(NamedTuple):
    """A set in the kernel. ``fields`` has ``str`` for each address and ``int`` for each port."""

    family: Family
    table: str
    name: str
    fields: Sequence[type]

    def add(self, channel: Channel, keys: Iterable[SetKey]) -> None:
        """Add elements, in one or more transactions. They may exist."""
        self._commit(channel, _NEW_ELEMENTS, keys, "adding to")

    def delete(self, channel: Channel, keys: Iterable[SetKey]) -> None:
        """Delete elements, in one or more transactions. They must exist."""
        self._commit(channel, _DELETE_ELEMENTS, keys, "deleting from")

    def read(self, channel: Channel) -> dict[SetKey, float]:
        """Return the elements, each with the seconds until it expires. A missing set is empty."""
        try:
            data = channel.dump_whole(
                self._action("reading"), FAMILIES[self.family], _GET_ELEMENTS, self._names()
            )
        except NetlinkError as error:
            if error.number != errno.ENOENT:
                raise
            return {}
        return dict(self._decode(messages(data)))

    def expiration(self, channel: Channel, key: SetKey) -> float | None:
        """Return the seconds until an element expires; None if it does not exist."""
        body = self._names() + self._encode([key])
        try:
            answers = channel.request(
                self._action("reading"), FAMILIES[self.family], _GET_ELEMENTS, body
            )
        except NetlinkError as error:
            if error.number != errno.ENOENT:
                raise
            return None
        return dict(self._decode(answers)).get(key)

    def _commit(self, channel: Channel, kind: int, keys: Iterable[SetKey], verb: str) -> None:
        remaining = iter(keys)
        while batch := list(islice(remaining, _BATCH)):
            body = self._names() + self._encode(batch)
            channel.commit(self._action(verb), FAMILIES[self.family], kind, body)

    def _action(self, verb: str) -> str:
        return f"{verb} the {self.family.value} set {self.table} {self.name}"

    def _names(self) -> bytes:
        return string(_TABLE, self.table) + string(_SET, self.name)

    def _encode(self, keys: Iterable[SetKey]) -> bytes:
        elements = []
        for key in keys:
            value = attribute(_KEY, attribute(_VALUE, self._pack(key)), nested=True)
            elements.append(attribute(_ELEMENT, value, nested=True))
        return attribute(_ELEMENTS, *elements, nested=True)

    def _pack(self, key: SetKey) -> bytes:
        padding = bytes(2 if len(key) > 1 else 0)
        return b"".join(
            socket.inet_pton(FAMILIES[self.family], part)
            if isinstance(part, str)
            else part.to_bytes(2, "big") + padding
            for part in key
        )

    def _decode(self, answers: Iterable[bytes]) -> Iterator[tuple[SetKey, float]]:
        for answer in answers:
            for element in listed_values(values(answer).get(_ELEMENTS, b"")):
                attributes = values(element, 0)
                packed = values(attributes.get(_KEY, b""), 0).get(_VALUE, b"")
                milliseconds = int.from_bytes(attributes.get(_EXPIRATION, b""), "big")
                yield self._unpack(packed), milliseconds / 1000

    def _unpack(self, packed: bytes) -> SetKey:
        """Return a key. It is empty if another program has declared the set with other fields."""
        parts: list[str | int] = []
        for field in self.fields:
            size = self.family.host_bits // 8 if field is str else _PORT_SIZE
            part = packed[:size]
            packed = packed[size:]
            if field is int:
                parts.append(int.from_bytes(part[:2], "big"))
            elif len(part) == size:
                parts.append(canonical_addresses(socket.inet_ntop(FAMILIES[self.family], part)))
            else:
                return ()
        return tuple(parts)
