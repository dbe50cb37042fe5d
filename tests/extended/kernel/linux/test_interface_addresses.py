"""Tests for reading the IP addresses of a node from the kernel."""

from agent.diagnostics.testbed.namespaces import Namespace
from agent.failover.ejection.local_ips import LocalIPs
from agent.linux.interface_addresses import list_addresses
from agent.proxy.kernel_facts import FactsReader


def test_addresses_of_all_interfaces_are_listed(namespace: Namespace) -> None:
    """Addresses include the prefix length. On a point-to-point link, the local end is listed."""
    for cidr in ("192.0.2.7/24", "2001:db8::7/64"):
        namespace.run(["ip", "address", "add", cidr, "dev", "lo"])
    namespace.run(["ip", "link", "add", "name", "left", "type", "veth", "peer", "name", "right"])
    namespace.run(["ip", "address", "add", "198.51.100.1", "peer", "198.51.100.2", "dev", "left"])

    cidrs = {address.cidr for address in namespace.call(list_addresses)}

    assert cidrs == {"127.0.0.1/8", "::1/128", "192.0.2.7/24", "2001:db8::7/64", "198.51.100.1/32"}


def test_service_ips_on_kube_ipvs0_are_not_node_addresses(namespace: Namespace) -> None:
    namespace.run(["ip", "link", "add", "kube-ipvs0", "type", "bridge"])
    namespace.run(["ip", "address", "add", "10.96.0.10/32", "dev", "kube-ipvs0"])
    namespace.run(["ip", "address", "add", "198.51.100.10/32", "dev", "lo"])

    addresses = namespace.call(FactsReader(localnet=False).read).addresses

    assert "198.51.100.10/32" in addresses
    assert "10.96.0.10/32" not in addresses


def test_local_ips_exclude_loopback_link_local_and_peer_addresses(namespace: Namespace) -> None:
    for address in ("2001:db8::7/64", "fe80::7/64", "198.51.100.1 peer 198.51.100.2"):
        namespace.run(f"ip address add {address} dev lo".split())

    assert namespace.call(LocalIPs().read) == {"2001:db8::7", "198.51.100.1"}
