"""Let other processes on the node detect that an onenth agent is running.

The agent joins a netfilter netlink multicast group that the kernel doesn't use, and other processes
look for that socket in /proc. Unlike a PID file, the socket is visible in every host-network
container, needs no volume, and disappears even if the agent crashes. Unlike binding an abstract
Unix socket, joining the group requires CAP_NET_ADMIN (netlink(7)), so an unprivileged process can't
pose as the agent.
"""

from __future__ import annotations

import contextlib
import socket
from typing import TYPE_CHECKING

from agent.kernel.listeners import list_listeners, socket_rows

if TYPE_CHECKING:
    from collections.abc import Iterator

_NETLINK_NETFILTER = 12
#: Bitmask for multicast group 32, the highest that /proc shows. The kernel uses groups 1 to 9
#: (linux/nfnetlink.h).
_GROUP_MASK = 1 << 31
#: kube-proxy's default metrics and health check ports.
_KUBE_PROXY_PORTS = (10249, 10256)


@contextlib.contextmanager
def announce() -> Iterator[None]:
    """Make ``agent_is_running`` return True for the duration of the ``with`` block.

    Does nothing if the netlink socket can't be opened or bound.
    """
    with contextlib.ExitStack() as sockets:
        with contextlib.suppress(OSError):  # an iptables-legacy node may not have nfnetlink
            member = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)
            sockets.enter_context(member).bind((0, _GROUP_MASK))
        yield


def agent_is_running() -> bool:
    """Return whether any process in this network namespace is inside an ``announce`` block."""
    return any(
        int(protocol) == _NETLINK_NETFILTER and int(groups, 16) == _GROUP_MASK
        for _, protocol, _, groups, *_ in socket_rows("netlink")
    )


def kube_proxy_is_running() -> bool:
    """Return whether a root process listens on a kube-proxy port while no agent is running.

    The agent uses the same ports by default, so a listener alone doesn't imply kube-proxy.
    """
    root_ports = {listener.port for listener in list_listeners("tcp") if listener.uid == 0}
    return not root_ports.isdisjoint(_KUBE_PROXY_PORTS) and not agent_is_running()
