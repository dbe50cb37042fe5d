"""Run one of the agent's HTTP servers on loopback, and send requests to it."""

import contextlib
import http.client
import itertools
import os
import socket
from collections.abc import Iterator

from agent.report.http.http_server import HttpServer

ANY_PORT = "127.0.0.1:0"
#: Each pytest-xdist worker (gw0, gw1, ...) gets its own block of ports, below the ephemeral range.
_PORTS_PER_WORKER = 200
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_FIRST_PORT = 11_000 + _WORKER * _PORTS_PER_WORKER


def free_ports(count: int) -> list[int]:
    """Return ``count`` unbound TCP ports from this pytest-xdist worker's block.

    The ports can't collide with other workers' ports or with ephemeral ports. Bind them before
    calling this again, or it will return the same ones.
    """
    candidates = range(_FIRST_PORT, _FIRST_PORT + _PORTS_PER_WORKER)
    ports = list(itertools.islice(filter(_can_bind, candidates), count))
    assert len(ports) == count, f"not enough free ports in {candidates}"
    return ports


def _can_bind(port: int) -> bool:
    try:
        socket.create_server(("", port)).close()
    except OSError:
        return False
    return True


def port_of(server: HttpServer) -> int | None:
    """Return the port that a server has bound, or None if it isn't listening."""
    return next((sock.getsockname()[1] for sock in list(server.sockets.values())), None)


@contextlib.contextmanager
def serving(server: HttpServer) -> Iterator[int]:
    """Run a server during the block, and yield its port."""
    server.start()
    try:
        port = port_of(server)
        assert port is not None
        yield port
    finally:
        server.stop()


def ask(
    port: int, path: str = "/", method: str = "GET", host: str = "127.0.0.1", **headers: str
) -> tuple[int, bytes, dict[str, str]]:
    """Send one HTTP request, and return the response's status code, body and headers."""
    connection = http.client.HTTPConnection(host, port, timeout=5)
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read(), dict(response.getheaders())
    finally:
        connection.close()
