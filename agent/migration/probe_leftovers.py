"""What the probes of ``explain --connect`` leave on a node, and how to remove it.

Probes are sent through a temporary veth pair, which only stays if the sending process is killed.
Its name contains the port ID of a netlink socket that the process holds, so any container on the
node can tell whether it is still in use.
"""

import contextlib
import errno
import functools
import re
import socket
from collections.abc import Iterator

from pyroute2 import IPRoute

from agent.errors import NetlinkError
from agent.linux.interface_addresses import interface_names
from agent.linux.listeners import socket_rows
from agent.linux.pyroute2_query import query
from agent.proxy.sync.takeover import Leftover, LeftoverList

_VETH_NAME = re.compile(r"onenth([0-9a-f]{8})")


@contextlib.contextmanager
def temporary_veth() -> Iterator[str]:
    """Create a veth pair for the duration of the block, and yield the name of one end.

    Raises:
        KernelError: The interfaces can't be created or deleted.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as owner:
        owner.bind((0, 0))
        name = f"onenth{owner.getsockname()[0]:08x}"
        _delete_interface(name)  # a killed process may have had the same port ID
        pair = {"kind": "veth", "ifname": name, "peer": f"{name}p"}
        query("creating a veth", IPRoute, lambda routes: routes.link("add", **pair))
        try:
            yield name
        finally:
            _delete_interface(name)


def list_temporary_veths() -> LeftoverList:
    """List the temporary veths whose process has exited."""

    def read() -> Iterator[Leftover]:
        # List the interfaces first, because each is created after its owner's socket.
        matches = list(filter(None, map(_VETH_NAME.fullmatch, interface_names().values())))
        rows = socket_rows("netlink")
        owners = {int(port) for _, kind, port, *_ in rows if int(kind) == socket.NETLINK_ROUTE}
        for match in matches:
            if int(match[1], 16) not in owners:
                name = match[0]
                yield Leftover(f"interface {name}", functools.partial(_delete_interface, name))

    return LeftoverList(read)


def _delete_interface(name: str) -> None:
    """Delete an interface, unless it is already gone."""
    try:
        query(f"deleting {name}", IPRoute, lambda routes: routes.link("del", ifname=name))
    except NetlinkError as error:
        if error.number != errno.ENODEV:
            raise
