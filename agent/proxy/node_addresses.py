"""Tell the node's own IP addresses from the Service IPs that another proxy has left on it."""

from typing import NamedTuple

from agent.linux.interface_addresses import InterfaceAddress, interface_names, list_addresses

#: kube-proxy's ipvs mode adds the addresses of all Services to this interface. When onenth replaces
#: that mode, the interface stays until the last IPVS connection ends.
IPVS_INTERFACE = "kube-ipvs0"
#: Cilium creates this interface in every mode.
CILIUM_INTERFACE = "cilium_host"


class NodeAddresses(NamedTuple):
    """The addresses on all interfaces but ``IPVS_INTERFACE``, and whether that one exists."""

    own: list[InterfaceAddress]
    has_service_ips: bool


def read_node_addresses() -> NodeAddresses:
    """List the interfaces and their addresses. Raises KernelError on failure."""
    names = interface_names()
    own = [item for item in list_addresses() if names.get(item.interface) != IPVS_INTERFACE]
    return NodeAddresses(own, has_service_ips=IPVS_INTERFACE in names.values())


def list_node_addresses() -> list[InterfaceAddress]:
    """Return the node's own addresses. Raises KernelError on failure."""
    return read_node_addresses().own
