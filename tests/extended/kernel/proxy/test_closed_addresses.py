"""Test that a UDP flow ends once the agent stops serving its address, although its Service stays.

Each datagram renews the flow's conntrack entry, so it would never expire.
"""

import pytest

from tests.support.netns.running import HOST_IPS, NFTABLES, flows
from tests.support.objects import endpoint_slice, port, service
from tests.support.wait import until

CLUSTER_IP, EXTERNAL_IP, SECOND_IP, POD = "10.96.0.10", "198.51.100.1", "192.0.2.11", "10.64.0.11"
NODE_PORT = 30053


@pytest.fixture(autouse=True)
def _dns(host):
    host.namespace.run(["ip", "address", "add", SECOND_IP, "dev", "lo"])
    ports = [port(53, protocol="UDP", node_port=NODE_PORT)]
    host.api.put(
        service("dns", CLUSTER_IP, type="NodePort", ports=ports, externalIPs=[EXTERNAL_IP]),
        endpoint_slice("dns", POD, ports=[port(8080, protocol="UDP")]),
    )


def add_flow_to_each(host, *addresses):
    for source_port, address in enumerate(addresses, 5000):
        ip, number = address
        original = f"-s 172.16.0.1 --sport {source_port} -d {ip} --dport {number}"
        reply = f"-r {POD} --reply-port-src 8080 -q 172.16.0.1 --reply-port-dst {source_port}"
        host.namespace.run(f"conntrack -I -p udp -t 3000 -u SEEN_REPLY {original} {reply}".split())


def has_flow(host, ip):
    return bool(flows(host.namespace, "-p", "udp", "-d", ip))


@pytest.mark.parametrize(
    ("backend", "closed", "before", "after"),
    [
        ("nft", (EXTERNAL_IP, 53), ["--allowed-external-ips=all"], []),
        (NFTABLES, (EXTERNAL_IP, 53), ["--allowed-external-ips=all"], []),
        ("nft", ("127.0.0.1", NODE_PORT), ["--iptables-localhost-nodeports=true"], []),
        ("nft", (SECOND_IP, NODE_PORT), [], [f"--nodeport-addresses={HOST_IPS[0]}/32"]),
    ],
)
def test_a_restart_ends_only_the_flows_to_addresses_that_it_closes(
    host, backend, closed, before, after
):
    host.agent(*before, backend=backend, allow_external_ips=False).start().stop()
    add_flow_to_each(host, (HOST_IPS[0], NODE_PORT), closed)
    agent = host.agent(*after, backend=backend, allow_external_ips=False).start()
    until(lambda: not has_flow(host, closed[0]), what=agent.recent_log)

    assert has_flow(host, HOST_IPS[0])


def test_flows_to_a_node_port_end_when_the_node_loses_that_ip(host):
    agent = host.agent("--iptables-sync-period=500ms").start()
    add_flow_to_each(host, (HOST_IPS[0], NODE_PORT), (SECOND_IP, NODE_PORT))
    host.namespace.run(["ip", "address", "delete", f"{SECOND_IP}/32", "dev", "lo"])
    until(lambda: not has_flow(host, SECOND_IP), what=agent.recent_log)

    assert has_flow(host, HOST_IPS[0])
