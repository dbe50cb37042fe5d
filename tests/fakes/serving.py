"""Run a server of the agent on loopback, and send requests to it."""

from __future__ import annotations

import contextlib
import http.client
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from agent.serve.http_server import HttpServer

ANY_PORT = "127.0.0.1:0"


@contextlib.contextmanager
def serving(server: HttpServer) -> Iterator[int]:
    """Run a server during the block, and yield its port."""
    server.start()
    try:
        assert server.port is not None
        yield server.port
    finally:
        server.stop()


def ask(
    port: int, path: str = "/", method: str = "GET", host: str = "127.0.0.1", **headers: str
) -> tuple[int, bytes, dict[str, str]]:
    """Return status, body and headers of the response to one request."""
    connection = http.client.HTTPConnection(host, port, timeout=5)
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read(), dict(response.getheaders())
    finally:
        connection.close()
