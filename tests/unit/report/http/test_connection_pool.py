"""Test which connection ``ConnectionPool`` evicts when a limit is exceeded.

The goal is that a flooding client can't lock out a health probe. The pool accepts queued
connections in batches called *rounds*, which these tests run by hand on real sockets.
"""

import asyncio
import contextlib
import socket
from collections.abc import Iterator

import pytest

from agent.report.http.connection_pool import BACKLOG, ConnectionPool, HttpConnection

PROBER, FLOODER = "127.0.0.1", "127.0.0.2"


class Server:
    """A pool that listens on six ports and holds connections open without responding.

    It allows five connections in total, and three from any one IP to any one port. Clients are
    numbered from 0 in the order in which they connect.
    """

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self._runner = stack.enter_context(asyncio.Runner())
        self._pool = stack.enter_context(contextlib.closing(ConnectionPool(5, 3, self._serve)))
        self._ports = [socket.create_server(("127.0.0.1", 0), backlog=BACKLOG) for _ in range(6)]
        self._clients: list[socket.socket] = []
        self.tasks: list[asyncio.Task[None]] = []
        for port in self._ports:
            port.settimeout(0)
            self._pool.add_port(port)
            stack.callback(self._pool.close_port, port)

    def _serve(self, _: HttpConnection) -> asyncio.Task[None]:
        self.tasks.append(self._runner.get_loop().create_task(asyncio.sleep(60)))
        return self.tasks[-1]

    def connect(self, source: str, port: int = 0) -> None:
        """Connect from IP ``source`` to the port at index ``port``, without running a round."""
        client = socket.create_connection(self._ports[port].getsockname(), 5, (source, 0))
        client.settimeout(0)
        self._clients.append(self._stack.enter_context(client))

    def finish(self, number: int) -> None:
        """Cancel the connection handler ``self.tasks[number]``, as if it had served its request."""
        self.tasks[number].cancel()
        self._runner.run(asyncio.wait([self.tasks[number]]))

    def run_round(self) -> list[int]:
        """Accept all connections. Return the numbers of the clients that are still connected."""
        self._runner.run(self._pool.accept())
        return [number for number, client in enumerate(self._clients) if is_open(client)]


def is_open(client: socket.socket) -> bool:
    """Return whether the server has yet to close this non-blocking client's connection."""
    try:
        return bool(client.recv(1))
    except BlockingIOError:
        return True


@pytest.fixture(name="server")
def _server() -> Iterator[Server]:
    with contextlib.ExitStack() as stack:
        yield Server(stack)


def test_one_round_reaches_a_probe_behind_a_flood(server: Server) -> None:
    """The probe is queued after 200 flood connections, of which only the last three are served."""
    for source in [FLOODER] * 200 + [PROBER]:
        server.connect(source)

    assert server.run_round() == [197, 198, 199, 200]
    assert len(server.tasks) == 4


def test_one_round_drains_a_long_queue_alongside_short_ones(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A port with a long queue can use the part of a round's budget that other ports don't need.

    A round accepts up to 120 connections here. Five ports have one client each, and on the sixth,
    the probe (client 115) waits behind 110 others. If the budget were split evenly (20 per port),
    reaching the probe would take six rounds.
    """
    monkeypatch.setattr("agent.report.http.connection_pool._MAX_PER_BATCH", 120)
    for port in [1, 2, 3, 4, 5] + [0] * 110:
        server.connect(FLOODER, port)
    server.connect(PROBER)

    assert 115 in server.run_round()


def test_a_new_connection_evicts_the_oldest_from_the_same_ip(server: Server) -> None:
    """Behind NAT, a probe can share its IP with idle clients, which must not lock it out."""
    for _ in range(3):
        server.connect(PROBER)
    server.run_round()
    server.connect(PROBER)

    assert server.run_round() == [1, 2, 3]


def test_the_per_ip_limit_applies_to_each_port_separately(server: Server) -> None:
    """A load balancer may probe many ports at the same time."""
    for port in range(5):
        server.connect(PROBER, port)

    assert server.run_round() == [0, 1, 2, 3, 4]


def test_a_flood_across_many_ports_does_not_evict_a_probe(server: Server) -> None:
    """When the pool is full, the IP with the most connections loses its oldest one."""
    server.connect(PROBER)
    for port in range(6):
        server.connect(FLOODER, port)
        still_open = server.run_round()

    assert still_open == [0, 3, 4, 5, 6]


def test_a_finished_connection_no_longer_counts_toward_the_limit(server: Server) -> None:
    for _ in range(3):
        server.connect(PROBER)
    server.run_round()
    server.finish(2)
    server.connect(PROBER)

    assert server.run_round() == [0, 1, 3]
