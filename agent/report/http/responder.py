"""Serve one HTTP request per connection with aiohttp.

As in kube-proxy, handlers are read-only and ignore the request method. Load balancers rely on
that: HAProxy's health checks use OPTIONS by default.
"""

import asyncio
import contextlib
import logging
from contextvars import ContextVar
from typing import TYPE_CHECKING

from aiohttp import hdrs, web
from aiohttp.http import HttpProcessingError

from agent import logs
from agent.report.http.responses import text

if TYPE_CHECKING:
    import socket

    from aiohttp.typedefs import Handler

#: The handler for the current connection. ``Responder.respond`` sets it, and the tasks that aiohttp
#: creates for the connection inherit it.
_HANDLER: ContextVar[Handler] = ContextVar("handler")
#: Maximum length of the request URL. It is kept short because a client could waste CPU by sending
#: ``GET http://<long hostname>/``. aiohttp decodes punycode in quadratic time: 20 ms for 1 KB.
_MAX_TARGET_BYTES = 256
#: Maximum number of reads per connection, and bytes per read. A health probe fits in one read.
_MAX_READS = 32
_READ_BYTES = 512
#: Exceptions that a client can cause. For an Expect header, aiohttp raises UnicodeError if the
#: value isn't UTF-8, and ConnectionError if the client is gone before the 100 Continue is sent.
_CLIENT_ERRORS = (HttpProcessingError, UnicodeError, ConnectionError)


def _is_server_error(record: logging.LogRecord) -> bool:
    """Filter out log records about malformed requests, so that clients can't flood the log."""
    return not (record.exc_info and isinstance(record.exc_info[1], _CLIENT_ERRORS))


class Responder:
    """An aiohttp server for connections that the caller has already accepted.

    A connection that is still open after ``seconds`` is aborted.
    """

    def __init__(self, name: str, seconds: float) -> None:
        self._seconds = seconds
        self._logger = logs.get(component=name)
        aiohttp_log = logging.getLogger(__name__)
        aiohttp_log.addFilter(_is_server_error)
        application = web.Application()
        application.router.add_route(hdrs.METH_ANY, r"/{path:[\s\S]*}", self._handle)
        application.on_response_prepare.append(_set_headers)
        self._runner = web.AppRunner(
            application,
            logger=aiohttp_log,
            access_log=None,
            handler_cancellation=True,
            keepalive_timeout=0,
            max_line_size=_MAX_TARGET_BYTES,
            max_field_size=_MAX_READS * _READ_BYTES,
            auto_decompress=False,
            lingering_time=0,  # close without draining an unread request body
        )

    async def start(self) -> None:
        """Set up the aiohttp application. Must be awaited before ``respond``."""
        await self._runner.setup()

    async def respond(self, sock: socket.socket, handler: Handler) -> None:
        """Serve one request with ``handler``, and then close the connection.

        Cancellation aborts the connection immediately. If the handler raises, the exception is
        logged and the client gets a 500 response.
        """
        if self._runner.server is None:
            raise RuntimeError("the responder is not started")

        _HANDLER.set(handler)
        protocol = _LimitedInput(self._runner.server())
        loop = asyncio.get_running_loop()
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, sock)
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(protocol.closed.wait(), self._seconds)
        finally:
            if not protocol.closed.is_set():
                transport.abort()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        try:
            response = await _HANDLER.get()(request)
        except Exception:  # a broken handler must not affect other paths and ports
            self._logger.exception("request failed", path=request.path)
            response = text(500, "internal error; see the agent's log")
        response.force_close()
        return response


async def _set_headers(_: web.Request, response: web.StreamResponse) -> None:
    response.headers["X-Content-Type-Options"] = "nosniff"
    del response.headers[hdrs.SERVER]  # would reveal the versions of Python and aiohttp


class _LimitedInput(asyncio.BufferedProtocol):
    """Passes input to aiohttp in small chunks, and disconnects after ``_MAX_READS`` chunks.

    Otherwise aiohttp would parse up to 256 KB of body or pipelined requests in one go, blocking all
    other connections.
    """

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self.closed = asyncio.Event()
        self._protocol = protocol
        self._buffer = bytearray(_READ_BYTES)
        self._reads = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._protocol.connection_made(transport)

    def get_buffer(self, _: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._reads += 1
        if self._reads > _MAX_READS:
            self._transport.close()
        else:
            self._protocol.data_received(bytes(self._buffer[:nbytes]))

    def eof_received(self) -> bool:
        return self._reads > 0  # stay open to respond if the client half-closes after its request

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        self._protocol.connection_lost(exc)
