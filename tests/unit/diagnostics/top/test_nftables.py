"""Tests for counting connections per endpoint in nftables mode.

For N endpoints, a ``counters`` tuple has 2N values. The first N count the connections that load
balancing sent to each endpoint. The rest count those that session affinity sent there, and are
always zero in these tests.
"""

from agent.diagnostics.readers.nftables import Table, read_counters

ONENTH = """table ip onenth {
\tmap services {
\t\telements = { 10.96.0.1 . tcp . 80 comment "shop/web" : goto tcp-cluster-2 }
\t}
\tmap node-ports {
\t\telements = { tcp . 30080 comment "shop/web" : goto tcp-node-port-external-2 }
\t}
\tchain tcp-cluster-2 {
\t\tdnat ip to ip daddr . tcp dport . numgen random mod 2 map @tcp-endpoints
\t}
\tchain tcp-node-port-external-2 {
\t\tdnat ip to tcp dport . numgen random mod 2 map @tcp-node-port-endpoints
\t}
\tmap tcp-endpoints {
\t\telements = { 10.96.0.1 . 80 . 0 counter packets 3 bytes 180 : 10.64.0.1 . 8080,
\t\t\t     10.96.0.1 . 80 . 1 counter packets 4 bytes 240 : 10.64.0.2 . 8080 }
\t}
\tmap tcp-node-port-endpoints {
\t\telements = { 30080 . 0 counter packets 10 bytes 600 : 10.64.0.2 . 8080 }
\t}
}
"""


def test_endpoint_connections_are_summed_across_cluster_ip_and_node_port() -> None:
    (web,) = read_counters(Table(ONENTH)).chains.values()

    assert (web.service, web.endpoints) == ("shop/web", ("10.64.0.1:8080", "10.64.0.2:8080"))
    assert web.counters == (3, 14, 0, 0)
