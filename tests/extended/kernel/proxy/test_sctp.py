"""Test SCTP Services with raw packets, which doesn't require SCTP sockets."""

import socket

import pytest

from tests.support import objects
from tests.support.netns import raw
from tests.support.netns.small_cluster import SmallCluster
from tests.support.objects import TARGET, endpoint, endpoint_slice, port, service

CLUSTER_IPS = ("10.96.2.9", "fd00:96::2:9")
BRIDGE_IPS = ("10.64.0.1", "fd00:10:64::1")
SOCKET_FAMILIES = (socket.AF_INET, socket.AF_INET6)


@pytest.mark.parametrize("family", [0, 1], ids=objects.FAMILIES)
def test_sctp_packets_are_translated(cluster: SmallCluster, family: int) -> None:
    """The INIT (chunk type 1) reaches the pod, and the INIT ACK (2) comes from the cluster IP."""
    testbed, ip = cluster.testbed, CLUSTER_IPS[family]
    known = cluster.testbed.node.run(
        ["ls", "/proc/sys/net/netfilter/nf_conntrack_sctp_timeout_established"], check=False
    )
    if known.returncode != 0:
        pytest.skip("needs SCTP: load the kernel's module, or run `make vm`")
    pod = testbed.pods[0]
    client = testbed.client.call(raw.SctpEnd, SOCKET_FAMILIES[family])
    server = pod.namespace.call(raw.SctpEnd, SOCKET_FAMILIES[family])
    try:
        with cluster.putting(
            service("sctp", ip, ports=[port(9000, protocol="SCTP")]),
            endpoint_slice(
                "sctp", endpoint(pod.ips[family]),
                ports=[{"name": "", "port": TARGET, "protocol": "SCTP"}],
            ),
        ):  # fmt: skip
            client.send_init(4321, (ip, 9000))
            kind, to, sender = server.receive()
            server.send_init_ack(to, sender)
            answer = client.receive()
    finally:
        client.close()
        server.close()

    assert (kind, to, sender[0]) == (1, TARGET, BRIDGE_IPS[family])
    assert answer == (2, 4321, (ip, 9000))
