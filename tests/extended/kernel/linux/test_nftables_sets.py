"""Tests for reading and writing nftables set elements over netlink, cross-checked with ``nft``."""

from collections.abc import Iterable

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.errors import NetlinkError
from agent.linux.netlink import FAMILIES, NetlinkSocket
from agent.linux.nftables_sets import NftSet, Request, SetKey, transactions


def commit(channel: NetlinkSocket, family: Family, table: str, requests: Iterable[Request]) -> None:
    for transaction in transactions(requests):
        channel.commit(f"changing elements of {table}", FAMILIES[family], transaction)


@pytest.mark.parametrize(
    ("family", "expression", "key"),
    [
        (Family.V4, "ip daddr", ("10.0.0.1",)),
        (Family.V4, "tcp dport", (30080,)),
        (Family.V4, "ip daddr . tcp dport", ("10.0.0.1", 80)),
        (Family.V6, "ip6 daddr . tcp dport", ("fd00::1", 65535)),
        (Family.V6, "ip6 daddr . ip6 daddr", ("fd00::1", "fd00::2")),
    ],
)
def test_element_is_added_read_and_deleted(
    namespace: Namespace, family: Family, expression: str, key: SetKey
) -> None:
    table = "ip t" if family is Family.V4 else "ip6 t"
    namespace.run(["nft", f"table {table} {{ set s {{ typeof {expression}; timeout 1h; }}; }}"])
    elements = NftSet(family, "t", "s", [type(part) for part in key])
    with namespace.call(NetlinkSocket) as channel:
        commit(channel, family, "t", elements.adding([key]))
        commit(channel, family, "t", elements.adding([key]))
        assert " . ".join(map(str, key)) in namespace.run(["nft", "list ruleset"]).stdout
        assert elements.read(channel) == {key: pytest.approx(3600, abs=300)}
        assert elements.expirations(channel, [key] * 100) == {key: pytest.approx(3600, abs=300)}
        commit(channel, family, "t", elements.deleting([key]))
        assert elements.expirations(channel, [key] * 100) == {}
        with pytest.raises(NetlinkError, match="changing elements"):
            commit(channel, family, "t", elements.deleting([key]))


@pytest.mark.parametrize(
    ("declaration", "old", "new", "listed"),
    [
        ("ip daddr . tcp dport : tcp dport", ("10.0.0.1", 80, 1), ("10.0.0.1", 80, 81), "80 : 81"),
        ("tcp dport : ip daddr", (80, "10.0.0.1"), (80, "10.0.0.2"), "80 : 10.0.0.2"),
    ],
)
def test_value_in_a_map_is_replaced_and_flushed(
    namespace: Namespace, declaration: str, old: SetKey, new: SetKey, listed: str
) -> None:
    namespace.run(["nft", f"table ip t {{ map m {{ typeof {declaration}; }}; }}"])
    *fields, value = map(type, old)
    elements = NftSet(Family.V4, "t", "m", fields, [value])
    with namespace.call(NetlinkSocket) as channel:
        commit(channel, Family.V4, "t", elements.adding([old]))
        commit(channel, Family.V4, "t", [*elements.deleting([old]), *elements.adding([new])])
        assert listed in namespace.run(["nft", "list ruleset"]).stdout
        assert elements.read(channel).keys() == {new}
        assert elements.expirations(channel, [new]).keys() == {new}
        commit(channel, Family.V4, "t", [elements.flushing()])
        assert elements.read(channel) == {}


def test_elements_that_exceed_one_netlink_message_are_all_added(namespace: Namespace) -> None:
    namespace.run(["nft", "table ip6 t { set s { typeof ip6 daddr . ip6 daddr; }; }"])
    elements = NftSet(Family.V6, "t", "s", [str, str])
    keys = {("fd00::1", f"fd00::{number:x}") for number in range(1, 2500)}
    with namespace.call(NetlinkSocket) as channel:
        commit(channel, Family.V6, "t", elements.adding(keys))
        assert elements.read(channel).keys() == keys


def test_missing_set_is_empty_but_cannot_be_written(namespace: Namespace) -> None:
    elements = NftSet(Family.V4, "t", "s", [int])
    with namespace.call(NetlinkSocket) as channel:
        assert elements.read(channel) == {}
        with pytest.raises(NetlinkError, match="changing elements"):
            commit(channel, Family.V4, "t", elements.adding([(80,)]))


def test_scan_yields_the_counter_and_time_left_of_each_element(namespace: Namespace) -> None:
    declaration = "typeof tcp dport; timeout 1h; elements = { 80 counter packets 7 bytes 9 };"
    namespace.run(["nft", f"table ip t {{ set s {{ counter; {declaration} }}; }}"])
    with namespace.call(NetlinkSocket) as channel:
        (entry,) = NftSet(Family.V4, "t", "s", [int]).scan(channel)
    assert (entry.key, entry.packets) == ((80,), 7)
    assert entry.ttl == pytest.approx(3600, abs=300)
