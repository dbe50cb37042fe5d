"""Tests for reading the endpoints that the failover table has recorded as unresponsive."""

import pytest

from agent.addresses import Family
from agent.diagnostics.testbed.namespaces import Namespace
from agent.failover.table.reader import ReplyReader
from agent.linux.netlink import NetlinkSocket


@pytest.mark.parametrize(("limit", "expected"), [(1, 1), (3, 2)])
def test_unresponsive_endpoints_are_only_listed_up_to_the_limit(
    namespace: Namespace, limit: int, expected: int
) -> None:
    declaration = "typeof ip daddr; elements = { 10.0.0.1, 10.0.0.2 };"
    namespace.run(["nft", f"table ip onenth-failover {{ set unresponsive {{ {declaration} }}; }}"])
    with namespace.call(NetlinkSocket) as channel:
        durations = ReplyReader(channel).unresponsive(Family.V4, limit)
    assert len(durations.keys() & {"10.0.0.1", "10.0.0.2"}) == expected
