"""List network interfaces and their IP addresses.

Addresses are listed with our own netlink client. They are polled every second, and pyroute2 is
too slow to decode one for every pod's veth. The message format is defined in ``linux/if_addr.h``.
"""

import socket
import struct
import sys
from typing import NamedTuple

from agent.addresses import canonical_addresses
from agent.errors import as_kernel_error
from agent.linux.netlink import (
    HEADER_SIZE,
    NetlinkSocket,
    attribute,
    messages,
    values,
)

_RTM_GETADDR = 22
#: ``struct ifaddrmsg``: the family, prefix length, flags and scope (skipped), and interface index.
_IFADDRMSG = struct.Struct("=BBxxI")
#: A request's interface index. ``NetlinkSocket`` fills in the preceding fields.
_ANY_INTERFACE = bytes(4)
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_IFA_TARGET_NETNSID = 10


class InterfaceAddress(NamedTuple):
    """An IP in canonical notation, with its prefix length and the index of its interface."""

    ip: str
    prefix_length: int
    interface: int

    @property
    def cidr(self) -> str:
        """The address in the form ``192.0.2.7/24``."""
        return f"{self.ip}/{self.prefix_length}"


def interface_names() -> dict[int, str]:
    """Map the index of each interface to its name. Raises KernelError on failure."""
    with as_kernel_error("listing interfaces"):
        return dict(socket.if_nameindex())


def has_interface(name: str) -> bool:
    """Return whether an interface exists. Raises KernelError if the interfaces can't be listed."""
    return name in interface_names().values()


def list_addresses(namespace: int | None = None) -> list[InterfaceAddress]:
    """Return the IPv4 and IPv6 addresses of all interfaces.

    ``namespace`` is the ID of the network namespace to read, by default the calling thread's.

    Raises:
        KernelError: The netlink request failed.
    """
    body = _ANY_INTERFACE
    if namespace is not None:
        body += attribute(_IFA_TARGET_NETNSID, namespace.to_bytes(4, sys.byteorder, signed=True))
    with NetlinkSocket(socket.NETLINK_ROUTE) as channel:
        if namespace is not None:
            channel.enable_dump_filters()
        dump = channel.dump_all("listing addresses", socket.AF_UNSPEC, _RTM_GETADDR, body)

    addresses = []
    for message in messages(dump):
        family, prefix_length, interface = _IFADDRMSG.unpack_from(message, HEADER_SIZE)
        if family in {socket.AF_INET, socket.AF_INET6}:
            attributes = values(message, HEADER_SIZE + _IFADDRMSG.size)
            # On a point-to-point link, IFA_ADDRESS is the peer's address.
            packed = attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS]
            ip = canonical_addresses(socket.inet_ntop(family, packed))
            addresses.append(InterfaceAddress(ip, prefix_length, interface))
    return addresses
