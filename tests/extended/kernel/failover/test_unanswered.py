"""Test a race in the conntrack cleanup that follows the removal of an endpoint.

The cleaner deletes the conntrack entries of SYNs that the removed endpoint hasn't answered.
"""

import pytest

from agent.addresses import Family
from agent.failover.table.reader import fast_open_connections
from agent.linux import conntrack
from agent.proxy.conntrack.cleaner import UnansweredCleaner
from agent.proxy.sync.events import RulesMissing
from tests.support.destinations import IndexedStore
from tests.support.failover.failover_cluster import FailoverCluster
from tests.support.netns.running import NFTABLES


def test_connection_established_during_the_cleanup_survives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The handshakes complete after the cleaner has listed their entries as unanswered.

    Deleting the entries based on that stale list would break the established connections.
    """
    list_entries = conntrack.connections
    with FailoverCluster(NFTABLES, "none") as cluster:
        draining, successor = cluster.endpoints(2)
        service = cluster.service([draining])
        draining.filter("tcp flags == syn drop")
        with cluster.connect(service, 3) as clients:

            def list_then_complete_handshakes(
                family: Family, protocol: str, **kind: bool
            ) -> list[conntrack.ConntrackEntry]:
                entries = list(list_entries(family, protocol, **kind))
                assert len(entries) >= 3
                draining.filter()
                assert clients.wait() == {draining.ip: 3}
                cluster.set_endpoints(service, [successor])
                return entries

            monkeypatch.setattr(conntrack, "connections", list_then_complete_handshakes)
            cleaner = UnansweredCleaner(lambda *_: None, fast_open_connections)
            event = IndexedStore().put(successor.ip, ip=service.address()[0])
            cleaner.observe(event._replace(rules_missing=RulesMissing.UNTIL_NOW))
            cluster.node.call(cleaner.run_once)
            clients.expect(clients.sockets, ask=True)
            assert clients.wait() == {draining.ip: 3}
