"""HTTP servers that stay available and cheap, however many connections there are.

Anyone who reaches the node can connect, and the responses decide whether the node receives traffic
or is restarted. So each server has one thread, a deadline for every connection and a limit on their
number. At the limit, a new connection closes the oldest one: a real client has sent its request
within a round trip, so a flood of silent connections only evicts itself.

The thread that writes rules needs the same interpreter lock. So a server accepts connections only
as fast as its share of a CPU core allows; the others wait in the kernel. Each port accepts one
connection after every pause, so that a flood of one port does not make another one unavailable.
"""

from __future__ import annotations

import asyncio
import email.utils
import functools
import socket
import threading
import time
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from agent import logs
from agent.config.value_types import split_host_port
from agent.serve.http_message import Request, Response, encode, parse_head, text

if TYPE_CHECKING:
    import concurrent.futures
    from collections.abc import Awaitable, Callable, Mapping

    from agent.cluster.objects import Key
    from agent.serve.http_message import AsyncHandler

#: A probe's request has some hundred bytes.
MAX_REQUEST_BYTES = 16 * 1024
#: Long enough that a probe behind a flood is accepted before it gives up.
BACKLOG = 1024
#: Part of a CPU core that a server may use in the long run, and seconds that it may use at once.
CPU_SHARE = 0.1
CPU_BURST = 0.2
_STOP_SECONDS = 5.0


class BindError(Exception):
    """A server cannot bind its address, and the configuration says to exit in this case."""


class CpuBudget:
    """CPU time that a thread may use: a share of the elapsed time, and a burst."""

    def __init__(
        self,
        share: float,
        clock: Callable[[], float] = time.monotonic,
        cpu_time: Callable[[], float] = time.thread_time,
    ) -> None:
        self._share, self._clock, self._cpu_time = share, clock, cpu_time
        self._used = self._paid_until = 0.0

    def delay(self) -> float:
        """Return the seconds to wait until the CPU time used so far is within the budget."""
        before, self._used = self._used, self._cpu_time()
        now = self._clock()
        start = max(self._paid_until, now - CPU_BURST / self._share)
        self._paid_until = start + (self._used - before) / self._share
        return max(self._paid_until - now, 0.0)


class Limits(msgspec.Struct, frozen=True):
    """Limits of one server."""

    connections: int = 128  # open at the same time
    seconds: float = 5.0  # for each connection
    cpu_share: float = CPU_SHARE
    retry_seconds: float = 5.0  # between two attempts to bind an address


class Listener(NamedTuple):
    """A port to listen on."""

    service: Key | None  # for its health check node port
    address: str  # empty for all addresses
    port: int


class HttpThread:
    """A thread that serves HTTP on any number of ports. Its handlers must not block.

    ``on_failure`` is called in the thread with a port that cannot be bound and the reason, once
    until the port is available again. The default is a log line.
    """

    def __init__(
        self,
        name: str,
        limits: Limits | None = None,
        on_failure: Callable[[Listener, str], None] | None = None,
    ) -> None:
        self.log = logs.get(component=name)
        self._on_failure = on_failure or self._log_failure
        self.sockets: dict[Listener, socket.socket] = {}
        self.failed: dict[Listener, str] = {}  # reasons of ports that cannot be bound at present
        self.bind_failures = 0  # number of attempts
        self._limits = limits or Limits()
        self._budget = CpuBudget(self._limits.cpu_share)
        self._connections: dict[asyncio.Task[None], None] = {}  # the oldest first
        self._tasks: dict[Listener, asyncio.Task[None]] = {}
        self._retry: asyncio.TimerHandle | None = None
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._loop = self._runner.get_loop()
        self._thread.start()

    def stop(self) -> None:
        """Close all sockets and connections, and end the thread."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            self._thread.join(_STOP_SECONDS)

    def listen(self, handlers: Mapping[Listener, AsyncHandler]) -> concurrent.futures.Future[None]:
        """Open these ports and close all others. A port that is open keeps its handler."""

        def check(future: concurrent.futures.Future[None]) -> None:
            if not future.cancelled() and (error := future.exception()):
                self.log.error("server failed", exc_info=error)

        future = asyncio.run_coroutine_threadsafe(self._listen(handlers), self._loop)
        future.add_done_callback(check)
        return future

    def _log_failure(self, listener: Listener, reason: str) -> None:
        self.log.warning(
            "cannot bind address, retrying",
            address=f"{listener.address}:{listener.port}",
            error=reason,
            remedy="stop the program that uses it, such as kube-proxy or another agent",
        )

    async def _listen(self, handlers: Mapping[Listener, AsyncHandler]) -> None:
        for listener in self.sockets.keys() - handlers.keys():
            sock = self.sockets.pop(listener)
            self._loop.remove_reader(sock)
            self._tasks.pop(listener).cancel()
            sock.close()  # now, because another Service may need the port
        failed, self.failed = self.failed, {}
        for listener in sorted(handlers.keys() - self.sockets.keys()):
            try:
                sock = _open_socket(listener.address, listener.port)
            except OSError as error:
                self.bind_failures += 1
                self.failed[listener] = error.strerror or str(error)
                if listener not in failed:
                    self._on_failure(listener, self.failed[listener])
                continue
            if listener in failed:
                self.log.info("address bound", address=f"{listener.address}:{listener.port}")
            self.sockets[listener] = sock
            self._tasks[listener] = self._loop.create_task(self._accept(sock, handlers[listener]))
        if self._retry is not None:
            self._retry.cancel()
        seconds = self._limits.retry_seconds
        self._retry = self._loop.call_later(seconds, self.listen, handlers) if self.failed else None

    def _run(self) -> None:
        with self._runner:
            self._runner.run(self._stopping.wait())
        for sock in self.sockets.values():
            sock.close()

    async def _accept(self, sock: socket.socket, handler: AsyncHandler) -> None:
        while True:
            try:
                client, _ = await self._loop.sock_accept(sock)
            except OSError as error:  # such as too many open files
                self.log.error("cannot accept connection", error=error.strerror)  # noqa: TRY400
                await asyncio.sleep(1.0)
                continue
            if len(self._connections) >= self._limits.connections:
                oldest = next(iter(self._connections))
                del self._connections[oldest]
                oldest.cancel()
            task = self._loop.create_task(self._exchange(client, handler))
            self._connections[task] = None
            task.add_done_callback(functools.partial(self._forget, client))
            await asyncio.sleep(self._budget.delay())

    def _forget(self, client: socket.socket, task: asyncio.Task[None]) -> None:
        self._connections.pop(task, None)
        client.close()  # still open if the task was cancelled before it began

    async def _exchange(self, client: socket.socket, handler: AsyncHandler) -> None:
        """Respond to one request, and wait until the client closes the connection."""
        writer = None
        try:
            async with asyncio.timeout(self._limits.seconds):
                reader, writer = await asyncio.open_connection(sock=client, limit=MAX_REQUEST_BYTES)
                try:
                    head = await reader.readuntil(b"\r\n\r\n")
                    response = await self._respond(head, client.getpeername()[0], handler)
                except asyncio.LimitOverrunError:
                    response = encode(text(431, "the request is too long"), date="")
                writer.write(response)
                writer.write_eof()
                # The kernel would reset a connection with unread bytes, and the response be lost.
                while await reader.read(MAX_REQUEST_BYTES):
                    pass
                writer.close()
                await writer.wait_closed()
        except (TimeoutError, OSError, asyncio.IncompleteReadError):
            pass  # the client's concern
        finally:
            if writer is not None:
                writer.transport.abort()

    async def _respond(self, head: bytes, client: str, handler: AsyncHandler) -> bytes:
        date = email.utils.formatdate(usegmt=True)
        request = parse_head(head.removesuffix(b"\r\n\r\n"))
        if isinstance(request, Response):
            return encode(request, date=date)
        request = msgspec.structs.replace(request, client=client.removeprefix("::ffff:"))
        try:
            response = handler(request)
            if not isinstance(response, Response):
                response = await response
        except Exception:  # the other paths and ports keep working
            self.log.exception("request failed", path=request.path)
            response = text(500, "internal error; see the agent's log")
        return encode(response, date=date, body=request.method != "HEAD")


class HttpServer(HttpThread):
    """A server of some paths on one configured address, ``IP:port``.

    With ``hard_fail``, ``start`` fails if the address is not available. Otherwise it is retried.
    """

    def __init__(
        self,
        name: str,
        address: str,
        routes: Mapping[str, AsyncHandler],
        *,
        hard_fail: bool = False,
        limits: Limits | None = None,
    ) -> None:
        super().__init__(f"serve-{name}", limits)
        self.name = name
        self._address = address
        self._listener = Listener(None, *split_host_port(address))
        self._routes = routes
        self._hard_fail = hard_fail

    @property
    def port(self) -> int | None:
        """The port; None while it cannot be bound."""
        sock = self.sockets.get(self._listener)
        return None if sock is None else int(sock.getsockname()[1])

    def start(self) -> None:
        """Start the thread, and bind the address now or later.

        Raises:
            BindError: the address is not available, and ``hard_fail`` is set.
        """
        super().start()
        self.listen({self._listener: self._route}).result()
        if self._hard_fail and self.failed:
            raise BindError(
                f"cannot listen on {self._address}: {self.failed[self._listener]}; stop what uses"
                " it, configure another address, or set bindAddressHardFail to false"
            )

    def _route(self, request: Request) -> Response | Awaitable[Response]:
        handler = self._routes.get(request.path)
        if handler is None:
            return text(404, f"not found; available: {', '.join(sorted(self._routes))}")
        return handler(request)


def _open_socket(host: str, port: int) -> socket.socket:
    """Listen on an address. As in kube-proxy, a wildcard address includes both families.

    Raises:
        OSError: the address cannot be bound.
    """
    dual = host in {"", "0.0.0.0", "::"} and socket.has_dualstack_ipv6()  # noqa: S104  compared
    family = socket.AF_INET6 if dual or ":" in host else socket.AF_INET
    where = ("" if dual else host, port)
    sock = socket.create_server(where, family=family, backlog=BACKLOG, dualstack_ipv6=dual)
    sock.settimeout(0)
    return sock
