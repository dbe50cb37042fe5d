"""Accept and limit an HTTP server's connections so that a flood can't starve health probes.

- Connections are accepted in batches, each of which drains the kernel's accept
  queues. The queues are FIFO, so the only way to reach a probe is to accept everything ahead of it.
  This is cheap: accepting and closing a connection costs about a tenth as much as responding to it.
- When a limit is exceeded, the pool doesn't turn away the new connection. It evicts the
  oldest connection of the client that has the most. A flooding client thus displaces only its own
  connections, and idle connections can't lock out a probe.
"""

import asyncio
import math
import selectors
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass

#: The listen(2) backlog of each port. This is the default value of net.core.somaxconn.
BACKLOG = 4096
#: Limit on the connections accepted per batch. The ports share it proportionally: if twice this
#: many connections are waiting, a batch accepts half of each port's queue, rounded up.
_MAX_PER_BATCH = 2 * BACKLOG
#: Extracts ``tcpi_unacked`` from ``struct tcp_info``. For a listening socket, that field holds the
#: length of the accept queue.
_QUEUE_LENGTH = struct.Struct("=24xI")


@dataclass(eq=False)
class HttpConnection:
    """An accepted connection, which may be evicted before it is ever served."""

    sock: socket.socket
    address: str  # the client's IP
    port: socket.socket  # the listening socket
    task: asyncio.Task[None] | None = None  # serves the request; None until the batch ends


class ConnectionPool:
    """Accepts connections on any number of ports. Must be used from a single event loop.

    Args:
        size: The maximum number of open connections.
        per_address: The maximum number of open connections from one IP to one port. The limit is
            per port because a load balancer may probe many ports at the same time.
        serve: Starts a task to serve a connection. The pool closes the socket when the task ends.
    """

    def __init__(
        self, size: int, per_address: int, serve: Callable[[HttpConnection], asyncio.Task[None]]
    ) -> None:
        self._size = size
        self._per_address = per_address
        self._serve = serve
        self._ports = selectors.EpollSelector()
        self._by_address: dict[str, list[HttpConnection]] = {}  # per client IP, oldest first

    def add_port(self, port: socket.socket) -> None:
        """Start accepting connections on a listening socket, which must be non-blocking."""
        self._ports.register(port, selectors.EVENT_READ, port)

    def close_port(self, port: socket.socket) -> None:
        """Close a listening socket and its connections."""
        self._ports.unregister(port)
        port.close()
        for connection in self._connections():
            if connection.port is port:
                self._abort(connection)

    def close(self) -> None:
        """Release the pool's epoll descriptor. Call this after closing all ports."""
        self._ports.close()

    async def wait_for_client(self) -> None:
        """Wait until at least one port has a connection to accept."""
        loop = asyncio.get_running_loop()
        has_client = asyncio.Event()
        loop.add_reader(self._ports.fileno(), has_client.set)
        try:
            await has_client.wait()
        finally:
            loop.remove_reader(self._ports.fileno())

    async def accept(self) -> None:
        """Handle one batch: accept the queued connections, and start serving those not evicted.

        Raises:
            OSError: accept(2) failed, for example because there are too many open files.
        """
        ports = [key.data for key, _ in self._ports.select(0)]
        # Accept only as many as are queued right now. A client can reconnect as fast as we close
        # its connections, so the queue might never become empty.
        queued = {port: _queue_length(port) for port in ports}
        share = min(1.0, _MAX_PER_BATCH / (sum(queued.values()) or 1))

        try:
            for port, length in queued.items():
                for _ in range(math.ceil(share * length)):
                    await self._accept_one(port)
        finally:
            for connection in self._connections():
                if connection.task is None:
                    self._start(connection)

    def _connections(self) -> list[HttpConnection]:
        return [connection for group in self._by_address.values() for connection in group]

    async def _accept_one(self, port: socket.socket) -> None:
        if port.fileno() < 0:  # closed during this batch
            return
        try:
            sock, (address, *_) = port.accept()
        except BlockingIOError, ConnectionError:
            return
        self._by_address.setdefault(address, []).append(HttpConnection(sock, address, port))
        if evicted := self._connection_to_evict(address, port):
            self._abort(evicted)
            if evicted.task is not None:
                await asyncio.wait([evicted.task])  # wait until the evicted socket is closed

    def _connection_to_evict(self, address: str, port: socket.socket) -> HttpConnection | None:
        """Return the connection to evict after accepting a new one, or None if within limits."""
        to_port = [other for other in self._by_address[address] if other.port is port]
        if len(to_port) > self._per_address:
            return to_port[0]
        if sum(map(len, self._by_address.values())) > self._size:
            return max(self._by_address.values(), key=len)[0]
        return None

    def _start(self, connection: HttpConnection) -> None:
        connection.task = self._serve(connection)
        connection.task.add_done_callback(lambda _: self._close(connection))

    def _abort(self, connection: HttpConnection) -> None:
        if connection.task is None:
            self._close(connection)
        else:  # the event loop is still using the socket, so let the task's callback close it
            self._untrack(connection)
            connection.task.cancel()

    def _close(self, connection: HttpConnection) -> None:
        self._untrack(connection)
        connection.sock.close()

    def _untrack(self, connection: HttpConnection) -> None:
        group = self._by_address.get(connection.address, [])
        if connection in group:
            group.remove(connection)
            if not group:
                del self._by_address[connection.address]


def _queue_length(port: socket.socket) -> int:
    """Return the number of connections in a listening socket's accept queue."""
    info = port.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _QUEUE_LENGTH.size)
    return int(_QUEUE_LENGTH.unpack(info)[0])
