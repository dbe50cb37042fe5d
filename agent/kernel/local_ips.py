"""Poll the IP addresses of this node's interfaces.

The addresses can change at any time, as when keepalived moves a virtual IP to this node.

This module decodes netlink messages itself. There is an address for every pod's veth, and pyroute2
is too slow to decode that many on each poll. The message format is defined in ``linux/if_addr.h``.
"""

from __future__ import annotations

import socket

from agent import logs
from agent.errors import KernelError
from agent.kernel.netlink import ATTRIBUTES_OFFSET, NetlinkSocket, messages, values
from agent.state.addresses import can_be_endpoint, canonical_addresses

_RTM_GETADDR = 22
#: The last field of ``struct ifaddrmsg``: an ``ifa_index`` of 0, meaning all interfaces.
#: ``NetlinkSocket`` fills in the other fields.
_ANY_INTERFACE = bytes(4)
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_FAMILY_BY_ADDRESS_SIZE = {4: socket.AF_INET, 16: socket.AF_INET6}


class LocalIPs:
    """Reads the node's IPs, remembering the last result as a fallback. Not thread-safe."""

    def __init__(self) -> None:
        self._ips = frozenset[str]()
        self._is_failing = False

    def read(self) -> frozenset[str]:
        """Return the node's IPs in canonical notation, except loopback and link-local ones.

        Service IPs left on kube-ipvs0 are included, because this node replies to pings for them.
        If netlink fails, returns the last known IPs. Only the first failure in a row is logged.
        """
        try:
            self._ips = _list_ips()
        except KernelError as error:
            if not self._is_failing:
                logs.get().warning("cannot read node addresses", error=str(error))
            self._is_failing = True
        else:
            self._is_failing = False
        return self._ips


def _list_ips() -> frozenset[str]:
    with NetlinkSocket(socket.NETLINK_ROUTE) as channel:
        dump = channel.dump_all("listing addresses", socket.AF_UNSPEC, _RTM_GETADDR, _ANY_INTERFACE)

    ips = []
    for message in messages(dump):
        attributes = values(message, ATTRIBUTES_OFFSET + len(_ANY_INTERFACE))
        # On a point-to-point link, IFA_ADDRESS is the peer's address.
        packed = attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS, b"")
        if family := _FAMILY_BY_ADDRESS_SIZE.get(len(packed)):
            ips.append(socket.inet_ntop(family, packed))
    return frozenset(canonical_addresses(ip) for ip in ips if can_be_endpoint(ip))
