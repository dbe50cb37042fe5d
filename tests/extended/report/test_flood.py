"""Check that a flooded HTTP server still responds to health probes and limits its CPU usage."""

import contextlib
import socket
import subprocess
import threading
import time
from collections.abc import Iterator

import pytest
from aiohttp import web
from prometheus_client import CollectorRegistry, Metric
from prometheus_client.registry import Collector

from agent.report.http.http_server import HttpServer, Limits
from agent.report.http.responses import constant
from agent.report.metrics.route import MetricsRoute
from tests.long.soak import flooder
from tests.support.paths import ROOT
from tests.support.report.serving import ANY_PORT, ask, serving


@contextlib.contextmanager
def flooded(kind: str, port: int, connections: int) -> Iterator[None]:
    """Flood ``port`` from a subprocess during the block. ``kind`` is a key of ``flooder.KINDS``."""
    argv = flooder.command(kind, port, "/flood", connections)
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, cwd=ROOT) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()  # wait until the flood has started
            yield
        finally:
            process.kill()


def send(port: int, path: str, source: str) -> socket.socket:
    """Send a GET request from IP ``source``, and return the socket without reading the response."""
    client = socket.create_connection(("127.0.0.1", port), 10, (source, 0))
    client.sendall(f"GET {path} HTTP/1.1\r\nHost: node\r\n\r\n".encode())
    return client


@pytest.mark.parametrize("kind", flooder.KINDS)
def test_probes_succeed_during_a_flood(kind: str) -> None:
    """Probes get a response even though the flood's 400 connections exceed the server's limits.

    This test doesn't check how long they take. Use ``make flood`` to measure that.
    """
    routes = {"/flood": constant("flood"), "/probe": constant("ok")}
    with serving(HttpServer("test", ANY_PORT, routes)) as port, flooded(kind, port, 400):
        assert [ask(port, "/probe")[1] for _ in range(5)] == [b"ok"] * 5


def test_a_probe_does_not_wait_for_all_queued_flood_requests() -> None:
    """While the server is blocked, one IP queues 200 requests ahead of the probe.

    The server keeps only 64 connections per IP, so at most that many are served before the probe.
    """
    paths: list[str] = []
    is_blocked, proceed = threading.Event(), threading.Event()

    async def block(_: web.Request) -> web.Response:
        is_blocked.set()
        proceed.wait(10)
        return web.Response()

    async def record(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.Response()

    server = HttpServer("test", ANY_PORT, {"/block": block, "/flood": record, "/probe": record})
    with serving(server) as port, contextlib.ExitStack() as stack:
        stack.enter_context(send(port, "/block", "127.0.0.2"))
        assert is_blocked.wait(10)
        for _ in range(200):
            stack.enter_context(send(port, "/flood", "127.0.0.2"))
        probe = stack.enter_context(send(port, "/probe", "127.0.0.1"))
        proceed.set()
        assert probe.recv(100).startswith(b"HTTP/1.1 200 ")

    assert paths.index("/probe") <= 64


@pytest.mark.parametrize("kind", ["requests", "body"])
def test_a_flood_gets_less_than_half_a_core(kind: str) -> None:
    """The server throttles itself by sleeping, and typically uses about 20% of a core here."""
    server = HttpServer("test", ANY_PORT, {"/flood": constant("flood")})
    with serving(server) as port, flooded(kind, port, 200):
        assert server._thread.ident is not None
        clock = time.pthread_getcpuclockid(server._thread.ident)
        started, before = time.monotonic(), time.clock_gettime(clock)
        time.sleep(1)
        share = (time.clock_gettime(clock) - before) / (time.monotonic() - started)

    assert share < 0.5


def test_clients_that_do_not_read_do_not_block_a_probe() -> None:
    """Ten clients request 20 MB each and stop reading, on a server limited to four connections."""
    routes = {"/large": constant("x" * 20_000_000), "/probe": constant("ok")}
    server = HttpServer("test", ANY_PORT, routes, limits=Limits(connections=4, seconds=60))
    with serving(server) as port, contextlib.ExitStack() as stack:
        for _ in range(10):
            assert stack.enter_context(send(port, "/large", "127.0.0.2")).recv(1)

        assert ask(port, "/probe")[1] == b"ok"


class SlowCollector(Collector):
    """A metrics collector that signals ``started``, then blocks until ``may_end`` is released."""

    def __init__(self) -> None:
        self.started, self.may_end = threading.Semaphore(0), threading.Semaphore(0)

    def collect(self) -> list[Metric]:
        self.started.release()
        assert self.may_end.acquire(timeout=10)
        return []


@contextlib.contextmanager
def slow_metrics(collector: SlowCollector) -> Iterator[int]:
    """Serve /metrics from ``collector`` and /healthz on the same port, and yield the port."""
    registry = CollectorRegistry()
    registry.register(collector)
    routes = {"/metrics": MetricsRoute(registry), "/healthz": constant("ok")}
    with serving(HttpServer("test", ANY_PORT, routes, limits=Limits(seconds=60))) as port:
        try:
            yield port
        finally:
            collector.may_end.release(100)


def test_a_probe_does_not_wait_for_a_scrape() -> None:
    collector = SlowCollector()
    with slow_metrics(collector) as port, send(port, "/metrics", "127.0.0.2"):
        assert collector.started.acquire(timeout=10)

        assert ask(port, "/healthz")[1] == b"ok"


def test_scrapers_take_turns() -> None:
    """One IP sends ten scrapes, yet a later scrape from another IP is served second."""
    collector = SlowCollector()
    with slow_metrics(collector) as port, contextlib.ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(send(port, "/metrics", "127.0.0.2"))
        assert collector.started.acquire(timeout=10)
        scrape = stack.enter_context(send(port, "/metrics", "127.0.0.1"))
        # Wait for the scrape's handler to start, by completing a request that was sent after it.
        ask(port, "/healthz")
        collector.may_end.release(2)

        assert scrape.recv(100).startswith(b"HTTP/1.1 200 ")
