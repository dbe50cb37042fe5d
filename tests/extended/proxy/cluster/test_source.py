"""Tests for shutdown, crash reporting and metrics in ``ApiSource``, the list-and-watch loop."""

import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from agent.addresses import Family
from agent.proxy.cluster.api_source import ApiSource
from agent.proxy.cluster.client import make_client
from agent.report.metrics.catalog import Metrics
from agent.report.metrics.watches import WatchMetrics
from tests.extended.proxy.cluster.api_client import FAST, Sink
from tests.support.fakes.apiserver import FakeAPIServer, Fault, write_kubeconfig
from tests.support.objects import service

Start = Callable[..., tuple[ApiSource, Sink]]

#: A delay so long that a test would time out if it had to wait for it.
HOUR = 3600.0


@pytest.mark.parametrize("state", ["watching", "no answer", "waiting to retry", "asked to wait"])
def test_stop_returns_immediately_and_no_events_follow(
    server: FakeAPIServer, source: Start, state: str
) -> None:
    """``stop`` works whether the watch threads are blocked on the server or waiting to retry.

    Each thread must exit, at the latest when its connection is closed.
    """
    threads_before = set(threading.enumerate())
    if state == "no answer":
        server.stall()
    if state == "waiting to retry":
        server.fail(Fault(status=500), times=None)
    if state == "asked to wait":
        server.fail(Fault(status=429, retry_after="60"), times=None)
    source_, sink = source(
        listed=state == "watching", backoff_first=HOUR, backoff_cap=HOUR, read_timeout=HOUR
    )
    sink.wait(lambda: len(server.requests) >= 3)
    threads = [
        t for t in set(threading.enumerate()) - threads_before if t.name.startswith("watch-")
    ]
    assert {t.name for t in threads} == {"watch-Service", "watch-EndpointSlice", "watch-Node"}

    source_.stop()
    count = len(sink.events)
    server.resume()
    server.put(service("late", "10.96.0.1"))
    server.cut()
    # Allow only 30 s, to catch a thread that sleeps through the 60 s Retry-After.
    sink.wait(lambda: not any(t.is_alive() for t in threads), 30)
    assert len(sink.events) == count


def test_lists_watches_events_and_requests_are_exported_as_metrics(
    server: FakeAPIServer, tmp_path: Path
) -> None:
    metrics = Metrics([Family.V4])
    client = make_client(str(write_kubeconfig(tmp_path / "kubeconfig", server)))
    server.put(service("a", "10.96.0.1"), service("b", "10.96.0.1"))
    server.fail(Fault(status=500), verb="list", plural="endpointslices")
    source = ApiSource(client, node_name="here", settings=FAST, observer=WatchMetrics(metrics))
    sink = Sink()
    source.start(sink.put)
    sink.wait_listed()
    sink.wait(lambda: server.watching("services"))
    server.put(service("c", "10.96.0.1"))
    server.delete("Service", "a")
    sink.wait(lambda: sink.names() == {"b", "c"})
    source.stop()

    def value(name: str, **labels: str) -> float | None:
        return metrics.registry.get_sample_value(f"onenth_source_{name}", labels)

    assert value("lists_total", kind="EndpointSlice", result="failed") == 1
    assert value("lists_total", kind="Service", result="complete") == 1
    assert value("listed_objects", kind="Service") == 2
    assert value("list_duration_seconds_count", kind="Node") == 1
    sink.wait(lambda: value("events_total", kind="Service", type="upserted") == 1)
    sink.wait(lambda: value("events_total", kind="Service", type="deleted") == 1)
    assert value("watches_total", kind="Service")
    assert value("last_contact_seconds", kind="Node") is not None
    request = {"code": "500", "method": "GET", "host": server.url.removeprefix("http://")}
    assert metrics.registry.get_sample_value("rest_client_requests_total", request) == 1
