"""Find and remove what kube-proxy's ipvs mode left behind in the kernel.

The leftovers are IPVS virtual servers, the dummy interface ``kube-ipvs0`` that holds their IPs, and
IP sets. They go in that order, with the iptables chains before the sets, which those refer to (see
``agent.proxy.iptables.kernel.leftovers``). One chain and its sets stay as long as the interface,
because they keep clients from reaching the node's own servers on its IPs.

Deleting a virtual server breaks its connections, so removal can be postponed until those
connections have drained. The virtual servers get no new connections, because onenth's DNAT happens
before IPVS sees the packet. The interface is also kept for as long as the node depends on its IPs
(see ``agent.migration.ipvs_addresses``).

Everything here operates on the calling thread's network namespace.
"""

import errno
import socket
from collections.abc import Container, Iterator
from functools import partial
from pathlib import Path

from pyroute2 import IPVS, IPRoute, IPSet, IPVSService
from pyroute2 import NetlinkError as PyrouteError

from agent.addresses import Family, canonical_addresses
from agent.errors import (
    LeftoverError,
    NetlinkError,
)
from agent.linux import ip_sets
from agent.linux.interface_addresses import has_interface, list_addresses
from agent.linux.netlink import FAMILIES
from agent.linux.pyroute2_query import query
from agent.migration.ipvs_addresses import reasons_to_keep
from agent.proxy.ipvs_sets import ipvs_set_names
from agent.proxy.node_addresses import IPVS_INTERFACE
from agent.proxy.state.node import NODE_PORTS
from agent.proxy.sync.takeover import Leftover

_CONNECTIONS = Path("/proc/thread-self/net/ip_vs_conn")
#: The attributes that identify a virtual server (linux/ip_vs.h).
_SERVER_KEY = ("af", "protocol", "addr", "port")


def interface_leftovers(family: Family, *, keep_connections: bool) -> Iterator[Leftover]:
    """Yield a ``Leftover`` for ``kube-ipvs0``, if it exists.

    With ``keep_connections``, its removal does nothing while any of kube-proxy's virtual servers
    still has a connection, and leaves the other IP family's virtual servers alone.

    Raises:
        KernelError: The interfaces can't be listed.
    """
    if has_interface(IPVS_INTERFACE):
        remove = partial(_remove_virtual_servers, family, keep_connections=keep_connections)
        yield Leftover(f"interface {IPVS_INTERFACE} with its virtual servers", remove)


def set_leftovers(family: Family) -> Iterator[Leftover]:
    """Yield a ``Leftover`` for each IP set. Raises KernelError if they can't be listed."""
    for name in ipvs_set_names(family):
        yield Leftover(f"IP set {name}", partial(_destroy_set, name))


def _remove_virtual_servers(family: Family, *, keep_connections: bool) -> None:
    """Delete the family's virtual servers, and ``kube-ipvs0`` if nothing else needs it."""
    try:
        with IPRoute() as route:
            index = next(iter(route.link_lookup(ifname=IPVS_INTERFACE)), None)
            if index is None:  # an administrator has just deleted it
                return
            addresses = {item.ip for item in list_addresses() if item.interface == index}
            if keep_connections and has_connection(_CONNECTIONS, addresses):
                return
            for each in [family] if keep_connections else Family:
                remaining = delete_virtual_servers(FAMILIES[each], addresses)
            if not remaining:
                _require_no_dependency()
                route.link("del", index=index)
    except (OSError, PyrouteError) as error:
        raise LeftoverError(
            f"cannot remove the interface {IPVS_INTERFACE} and its virtual servers: {error}"
        ) from error


def _require_no_dependency() -> None:
    """Raise LeftoverError if the node needs the addresses on ``kube-ipvs0``."""
    if reasons := reasons_to_keep():
        raise LeftoverError(
            f"keeping the interface {IPVS_INTERFACE} because {'; and because '.join(reasons)}."
            " Fix this before the next reboot, which removes the interface. To remove it now"
            f" anyway, run 'ip link delete {IPVS_INTERFACE}'"
        )


def _destroy_set(name: str) -> None:
    try:
        query(f"deleting IP set {name}", IPSet, lambda sock: sock.destroy(name))
    except NetlinkError as error:
        if error.number not in ip_sets.BUSY_ERRORS:
            raise
        if has_interface(IPVS_INTERFACE):
            return  # KUBE-IPVS-FILTER may still need it
        raise LeftoverError(
            f"cannot delete IP set {name}: another program's rule uses it; find that rule with"
            f" 'iptables-save | grep {name}' and delete it"
        ) from error


def has_connection(table: Path, addresses: Container[str]) -> bool:
    """Return whether any of kube-proxy's virtual servers has a connection.

    Args:
        table: The IPVS connection table, in the format of ``/proc/net/ip_vs_conn``.
        addresses: The IPs on ``kube-ipvs0``. A virtual server is considered kube-proxy's if it uses
            one of these IPs, or a port in the default node port range.
    """
    try:
        with table.open(encoding="ascii") as lines:
            next(lines, "")  # skip the header line
            return any(
                _belongs_to_kube_proxy(*_parse_virtual_server(line), addresses) for line in lines
            )
    except FileNotFoundError:
        return False  # no IPVS in this kernel


def _parse_virtual_server(line: str) -> tuple[str, int]:
    """Parse the virtual server's IP and port, both in hex, from a line of ``ip_vs_conn``."""
    address, port = line.split()[3:5]
    packed = bytes.fromhex(address.strip("[]").replace(":", ""))
    family = socket.AF_INET if len(packed) == 4 else socket.AF_INET6
    return socket.inet_ntop(family, packed), int(port, 16)


def delete_virtual_servers(family: int, addresses: Container[str]) -> int:
    """Delete kube-proxy's virtual servers in one IP family (``AF_INET`` or ``AF_INET6``).

    A virtual server is considered kube-proxy's if its IP is in ``addresses`` or its port is in the
    default node port range. Exceptions from pyroute2 propagate to the caller.

    Returns:
        How many of kube-proxy's virtual servers remain in the other IP family.
    """
    other_family_count = 0
    try:
        ipvs = IPVS()
    except PyrouteError as error:
        if error.code != errno.ENOENT:
            raise
        return 0  # no IPVS in this kernel

    with ipvs:
        for message in [*ipvs.service("dump")]:
            server = message.get_attr("IPVS_CMD_ATTR_SERVICE")
            key = {name: server.get_attr(f"IPVS_SVC_ATTR_{name.upper()}") for name in _SERVER_KEY}
            if not _belongs_to_kube_proxy(key["addr"], key["port"], addresses):
                continue  # also skips fwmark-based virtual servers, which have no IP
            if key["af"] == family:
                ipvs.service("del", service=IPVSService(**key))
            else:
                other_family_count += 1
    return other_family_count


def _belongs_to_kube_proxy(address: str | None, port: int, addresses: Container[str]) -> bool:
    """Return whether a virtual server is on a Service IP or in the default node port range."""
    is_service_ip = address is not None and canonical_addresses(address) in addresses
    return is_service_ip or port in NODE_PORTS
