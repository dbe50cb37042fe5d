"""Tests for parsing nf_tables netlink replies, using hand-built messages.

``tests/extended/kernel`` covers replies from the real kernel.
"""

import struct
from collections.abc import Iterator
from typing import Self

import pytest

from agent.addresses import Family
from agent.errors import DumpInterruptedError
from agent.linux import nftables_netlink
from agent.linux.netlink import NetlinkSocket, attribute, string

TABLE, OTHER_TABLE = string(1, "nat"), string(1, "filter")


def message(*attributes: bytes) -> bytes:
    body = b"".join((bytes(4), *attributes))
    return struct.pack("=IHHII", 16 + len(body), 0xA06, 2, 1, 0) + body


class FakeNetlinkSocket:
    """Replaces the ``NetlinkSocket`` class. Every dump returns all of the given messages."""

    def __init__(self, *replies: bytes) -> None:
        self.replies = replies

    def __call__(self) -> Self:
        return self

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def dump_despite_changes(self, _: str, __: int, ___: int, ____: bytes = b"") -> bytes:
        return b"".join(self.replies)


def test_sets_are_listed_even_if_every_dump_is_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    """With thousands of session affinity sets, a dump may never fit between two commits."""

    def dump(*_: object, **__: object) -> Iterator[bytes]:
        yield message(TABLE, string(2, "clients"))
        raise DumpInterruptedError("the table changed")

    monkeypatch.setattr(NetlinkSocket, "dump", dump)

    assert nftables_netlink.set_names(Family.V4, "nat") == {"clients"}


def chain(*attributes: bytes) -> bytes:
    """Build a chain message with one extra trailing attribute that the parser should ignore."""
    return message(*attributes, attribute(4, b"more"))


CHAIN_HANDLE = attribute(2, bytes(8))


@pytest.mark.parametrize(
    "reply",
    [
        pytest.param(chain(TABLE, CHAIN_HANDLE, string(3, "ONE")), id="kernel order"),
        pytest.param(chain(TABLE, string(3, "ONE")), id="no handle"),
        pytest.param(chain(TABLE, attribute(9, b"new."), string(3, "ONE")), id="unknown attribute"),
        pytest.param(chain(string(3, "ONE"), CHAIN_HANDLE, TABLE), id="another order"),
    ],
)
def test_chain_names_lists_only_the_chains_of_the_table(
    monkeypatch: pytest.MonkeyPatch, reply: bytes
) -> None:
    """The parser must cope with missing, unknown and reordered netlink attributes."""
    other_tables = [
        chain(OTHER_TABLE, CHAIN_HANDLE, string(3, "TWO")),
        chain(string(3, "TWO"), OTHER_TABLE),
    ]
    monkeypatch.setattr(
        nftables_netlink,
        "NetlinkSocket",
        FakeNetlinkSocket(*other_tables, reply, chain(), message(TABLE)),
    )

    assert nftables_netlink.chain_names(Family.V4, "nat") == {"ONE"}
