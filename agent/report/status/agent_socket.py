"""Let other processes on the node detect a running onenth agent, and ask it for an audit.

The agent joins a netfilter netlink multicast group that the kernel doesn't use, and other processes
look for that socket in /proc. Unlike a PID file, the socket is visible in every host-network
container, needs no volume, and disappears even if the agent crashes.

Unlike with an abstract Unix socket, the kernel requires CAP_NET_ADMIN both to join the group and to
send a datagram to another process's socket (netlink(7)). A process that can't change the node's
rules can therefore neither send requests nor pose as the agent, even if it runs as user 0.

An agent that has failover, or no status page, offers its status on a second such socket.
"""

import contextlib
import socket
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator

from agent import logs
from agent.linux.listeners import socket_rows

_NETLINK_NETFILTER = 12
#: Bitmask for multicast group 32, the highest that /proc shows. The kernel uses groups 1 to 9
#: (linux/nfnetlink.h).
_GROUP_MASK = 1 << 31
_STATUS_GROUP_MASK = 1 << 30
_REQUEST = b"audit"
#: Leaves room for a Service's namespace and name after ``_REQUEST``.
_MAX_REQUEST_BYTES = 256
#: The kernel's default send buffer limits a datagram to a little less than this.
_MAX_REPLY_BYTES = 1 << 18
#: How many requests are answered together. The rest wait in the socket's receive buffer.
_MAX_REQUESTS = 256


@contextlib.contextmanager
def announce() -> Iterator[socket.socket | None]:
    """Make ``agent_is_running`` return True for the duration of the ``with`` block.

    Yields the agent's nonblocking socket, or None if it can't be opened or bound.
    """
    with contextlib.ExitStack() as sockets:
        try:
            member = sockets.enter_context(_open_socket())
            member.bind((0, _GROUP_MASK))
            member.setblocking(False)  # noqa: FBT003  positional-only
        except OSError:  # an iptables-legacy node may not have nfnetlink
            member = None
        yield member


def serve_status(status: Callable[[str], bytes]) -> None:
    """Answer ``ask_status`` on a background thread, for as long as the process runs."""

    def answer(server: socket.socket) -> None:
        while True:
            with contextlib.suppress(OSError):  # ENOBUFS, if requests were dropped
                request, (port, _) = server.recvfrom(_MAX_REQUEST_BYTES)
                about = request.removeprefix(_REQUEST).decode(errors="replace")
                send_reply(server, [port], status(about))

    try:
        server = _open_socket()
        server.bind((0, _STATUS_GROUP_MASK))
    except OSError as error:
        logs.get().warning("cannot offer the status over netlink", error=str(error))
        return
    threading.Thread(target=answer, args=[server], name="status", daemon=True).start()


def take_requests(member: socket.socket) -> set[int]:
    """Return the netlink port IDs of the clients that have sent a request since the last call."""
    clients = set()
    with contextlib.suppress(OSError):  # normally EAGAIN, once the socket is empty
        for _ in range(_MAX_REQUESTS):
            _, (port, _) = member.recvfrom(len(_REQUEST))
            clients.add(port)
    return clients


def send_reply(member: socket.socket, clients: Iterable[int], reply: bytes) -> None:
    """Send ``reply`` to each client that is still waiting for it."""
    datagram = zlib.compress(reply)
    for port in clients:
        try:
            member.sendto(datagram, socket.MSG_DONTWAIT, (port, 0))
        except OSError as error:
            logs.get().info("cannot reply to a local client", error=str(error))


def ask_agent(timeout: float) -> bytes:
    """Ask the agent for an audit, and wait up to ``timeout`` seconds for its reply.

    Raises:
        ConnectionRefusedError: No agent is running, or it exited before replying.
        PermissionError: This process doesn't have CAP_NET_ADMIN.
        TimeoutError: The agent didn't reply in time.
    """
    return _ask(_GROUP_MASK, _REQUEST, timeout)


def ask_status(timeout: float, about: str = "") -> bytes:
    """Like ``ask_agent``, but get the status of an agent that has called ``serve_status``.

    ``about`` is passed to the agent's ``status`` function.
    """
    return _ask(_STATUS_GROUP_MASK, _REQUEST + about.encode(errors="replace"), timeout)


def _ask(group_mask: int, request: bytes, timeout: float) -> bytes:
    deadline = time.monotonic() + timeout
    # /proc can skip a socket if another one is closed during the read, so a miss isn't proof.
    agent = min(_agent_ports(group_mask) or _agent_ports(group_mask), default=None)
    if agent is None:
        raise ConnectionRefusedError
    with _open_socket() as client:
        client.settimeout(min(timeout, 1.0))
        client.connect((agent, 0))  # from now on, the kernel rejects datagrams from anyone else
        client.send(request)
        while time.monotonic() < deadline:
            with contextlib.suppress(TimeoutError):
                return zlib.decompress(client.recv(_MAX_REPLY_BYTES))
            if agent not in _agent_ports(group_mask):
                client.send(request)  # fails if the agent is really gone
    raise TimeoutError


def agent_is_running() -> bool:
    """Return whether any process in this network namespace is inside an ``announce`` block."""
    return bool(_agent_ports(_GROUP_MASK))


def _agent_ports(group_mask: int) -> set[int]:
    return {
        int(port)
        for _, protocol, port, groups, *_ in socket_rows("netlink")
        if int(protocol) == _NETLINK_NETFILTER and int(groups, 16) == group_mask
    }


def _open_socket() -> socket.socket:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)
