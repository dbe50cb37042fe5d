from __future__ import annotations

from typing import TYPE_CHECKING

from agent.kernel.interface_addresses import list_addresses

if TYPE_CHECKING:
    from agent.testbed.namespaces import Namespace


def test_addresses_of_all_interfaces_are_listed(namespace: Namespace) -> None:
    """Both families, each with its prefix; on a point-to-point link our own end."""
    for cidr in ("192.0.2.7/24", "2001:db8::7/64"):
        namespace.run(["ip", "address", "add", cidr, "dev", "lo"])
    namespace.run(["ip", "link", "add", "name", "left", "type", "veth", "peer", "name", "right"])
    namespace.run(["ip", "address", "add", "198.51.100.1", "peer", "198.51.100.2", "dev", "left"])

    assert namespace.call(list_addresses) == tuple(
        sorted(["127.0.0.1/8", "::1/128", "192.0.2.7/24", "2001:db8::7/64", "198.51.100.1/32"])
    )
