"""Tests for the list requests of ``ApiSource`` ("the source"), the agent's list-and-watch loop.

The ``source`` fixture starts one against a fake API server, and returns it with a sink that
collects its events. The agent's own Node is named "here".
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agent.proxy.cluster.api_source import ApiSource
from agent.proxy.cluster.client import make_client
from agent.proxy.cluster.objects import (
    LABEL_HEADLESS,
    LABEL_PROXY_NAME,
    REQUIRED_KINDS,
    EndpointSlice,
    Key,
    Kind,
)
from agent.proxy.cluster.source import ListReplaced, ObjectRejected
from tests.extended.proxy.cluster.api_client import FAST, RecordingObserver, Sink
from tests.support.fakes.apiserver import FakeAPIServer, Fault, write_kubeconfig
from tests.support.objects import endpoint_slice, generated_cluster, named_node, service
from tests.support.report.serving import free_ports

Start = Callable[..., tuple[ApiSource, Sink]]


def test_list_is_consistent_and_comes_from_the_watch_cache(
    server: FakeAPIServer, source: Start
) -> None:
    """The source sends a single request that sets neither ``resourceVersion`` nor ``limit``.

    Setting a version could return stale data, and a limit could make the server read from etcd.
    """
    server.put(*(service(f"s{i}", f"10.96.0.{i + 1}") for i in range(7)))
    _, sink = source()

    assert [len(e.objects) for e in sink.of(Kind.SERVICE) if isinstance(e, ListReplaced)] == [7]
    (request,) = server.seen("list", "services")
    assert request.query == {"labelSelector": f"!{LABEL_PROXY_NAME}"}


def test_only_lists_ask_for_compression(server: FakeAPIServer, source: Start) -> None:
    """Watches don't ask for gzip, because a compression buffer could delay their small events."""
    _, sink = source()
    sink.wait(lambda: server.seen("watch", "services"))

    encodings = [request.headers["accept-encoding"] for request in server.seen("", "services")]
    assert encodings == ["gzip", "identity"]


def test_selectors_filter_out_irrelevant_objects(server: FakeAPIServer, source: Start) -> None:
    """Another proxy's Services, headless EndpointSlices and other Nodes never reach the agent.

    Only EndpointSlices are filtered by the ``service.kubernetes.io/headless`` label. A Service with
    that label is still listed.
    """
    server.put(
        service("mine", "10.96.0.1"),
        service("theirs", "10.96.0.1", labels={LABEL_PROXY_NAME: "other"}),
    )
    server.put(service("so-called", "10.96.0.1", labels={LABEL_HEADLESS: ""}))
    headless = endpoint_slice("headless", "10.0.0.1", name="headless")
    headless["metadata"]["labels"][LABEL_HEADLESS] = ""
    server.put(endpoint_slice("mine", "10.0.0.1", name="mine"), headless)
    _, sink = source()

    assert sink.names(Kind.SERVICE) == {"mine", "so-called"}
    assert sink.names(Kind.SLICE) == {"mine"}
    assert sink.names(Kind.NODE) == {"here"}


@pytest.mark.parametrize("form", [{"endpoints": None, "ports": None}, {"endpoints": []}, {}])
def test_a_slice_without_endpoints_is_an_empty_slice(
    server: FakeAPIServer, source: Start, form: dict[str, object]
) -> None:
    """``endpoints`` can be null, empty or absent without affecting other slices in the list."""
    empty = endpoint_slice("empty", name="empty")
    del empty["endpoints"], empty["ports"]
    server.put(endpoint_slice("full", "10.0.0.1", name="full"), empty | form)
    _, sink = source()

    assert sink.names(Kind.SLICE) == {"empty", "full"}
    empty_slice = sink.current_objects[Kind.SLICE][Key("default", "empty")]
    assert isinstance(empty_slice, EndpointSlice)
    assert not empty_slice.endpoints
    assert not empty_slice.ports


def test_invalid_object_in_a_list_does_not_affect_the_others(
    server: FakeAPIServer, source: Start
) -> None:
    """A Service whose ``ports`` is a string is reported as rejected, and the rest are delivered."""
    bad = service("bad", "10.96.0.1")
    bad["spec"]["ports"] = "http"
    server.put(service("a", "10.96.0.1"), bad, service("z", "10.96.0.1"))
    _, sink = source()

    (event,) = sink.of(Kind.SERVICE)
    assert isinstance(event, ListReplaced)
    assert sink.names() == {"a", "z"}
    assert [r.key for r in event.rejected] == [Key("default", "bad")]
    assert "spec.ports" in event.rejected[0].reason
    assert isinstance(event.rejected[0], ObjectRejected)


def test_watch_starts_from_the_resource_version_of_the_list(
    server: FakeAPIServer, source: Start
) -> None:
    """The watch must use the list's own resourceVersion, not that of the newest Service in it.

    The test updates a Node to make the two differ.
    """
    server.put(service("old", "10.96.0.1"))
    server.put(named_node("elsewhere", "192.0.2.99"), named_node("elsewhere", "192.0.2.98"))
    version = server.store.version
    _, sink = source()
    sink.wait(lambda: server.seen("watch", "services"))

    assert server.seen("watch", "services")[0].query["resourceVersion"] == str(version)


def test_the_source_retries_until_the_server_starts(tmp_path: Path) -> None:
    """A refused connection at startup isn't fatal."""
    (port,) = free_ports(1)
    late = FakeAPIServer(port=port)
    late.stop_listening()
    client = make_client(str(write_kubeconfig(tmp_path / "kubeconfig", late)))
    source = ApiSource(client, node_name="here", settings=FAST)
    sink = Sink()
    source.start(sink.put)
    time.sleep(0.3)
    assert sink.events == []
    with FakeAPIServer(port=port) as server:
        server.put(service("s", "10.96.0.1"))
        sink.wait(lambda: sink.names() == {"s"})
        source.stop()


@pytest.mark.parametrize(
    ("status", "advice"), [(401, "token or certificate"), (403, "grant the agent list and watch")]
)
def test_denied_access_at_startup_is_logged_with_a_remedy_and_retried(
    server: FakeAPIServer, source: Start, logs: list[Any], status: int, advice: str
) -> None:
    server.fail(Fault(status=status), plural="endpointslices", times=4)
    source()

    first = next(line for line in logs if line["event"] == "list failed")
    assert (first["log_level"], first["kind"]) == ("error", "EndpointSlice")
    assert advice in first["remedy"]


def test_a_401_is_retried_with_fresh_credentials(server: FakeAPIServer, source: Start) -> None:
    """A single 401 isn't counted as a failure, because the credentials may have been rotated."""
    server.put(service("s", "10.96.0.1"))
    server.fail(Fault(status=401), plural="services")
    _, sink = source()

    assert sink.names() == {"s"}
    assert len(server.seen("list", "services")) == 2


def test_denied_access_after_the_first_list_is_retried(
    server: FakeAPIServer, source: Start, observer: RecordingObserver
) -> None:
    """An ERROR event forces a relist, which gets three 403s and then succeeds."""
    server.put(service("s", "10.96.0.1"))
    _, sink = source()
    server.fail(Fault(status=403), verb="list", plural="services", times=3)
    sink.wait(lambda: server.watching("services"))
    server.inject_bytes("services", b'{"type":"ERROR","object":{"code":500,"message":"lost"}}\n')

    sink.wait(lambda: sink.lists() == 2)
    assert sink.names() == {"s"}
    assert observer.failed_lists == [Kind.SERVICE] * 3


@pytest.mark.parametrize(
    "fault",
    [
        Fault(status=500),
        Fault(status=404),
        Fault(cut=True),
        Fault(body=b"<html>welcome</html>"),
        Fault(body=b'{"kind":"ServiceList","metadata":{"resourceVersion":"1"},"items":[{}'),
        Fault(body=b'{"kind":"ServiceList","metadata":{},"items":[]}'),
        Fault(body=b'{"kind":"Status","metadata":{"resourceVersion":"1"},"code":500}'),
    ],
    ids=["500", "404", "cut", "html", "half", "no version", "status"],
)
def test_failed_list_is_retried(
    server: FakeAPIServer, source: Start, observer: RecordingObserver, fault: Fault
) -> None:
    """A failed list request delivers nothing to the sink, not even an empty or partial list."""
    server.put(service("s", "10.96.0.1"))
    server.fail(fault, verb="list", plural="services", times=2)
    _, sink = source()

    assert sink.names() == {"s"}
    assert sink.lists() == 1
    assert observer.failed_lists == [Kind.SERVICE] * 2


def test_list_may_take_longer_than_the_read_timeout(server: FakeAPIServer, source: Start) -> None:
    """A busy server can be slow to start a large list, and asking again would only add load."""
    server.stall()
    _, sink = source(listed=False, read_timeout=2.0)
    sink.wait(lambda: server.seen("list", "services"))
    time.sleep(2.2)
    server.resume()

    sink.wait_listed()
    assert len(server.seen("list", "services")) == 1


def test_retry_after_is_honored(server: FakeAPIServer, source: Start) -> None:
    """After a 429 with ``Retry-After: 1``, the source waits at least a second before retrying."""
    server.fail(Fault(status=429, retry_after="1"), verb="list", plural="services")
    source()

    first, second = server.seen("list", "services")
    assert second.at - first.at >= 1.0


def test_a_large_cluster_is_listed_completely(server: FakeAPIServer, source: Start) -> None:
    """5,000 Services and 5,000 slices with ten endpoints each are listed without pagination."""
    server.put(*generated_cluster(5000, 10))
    _, sink = source(listed=False)
    sink.wait(lambda: len(sink.current_objects) == len(REQUIRED_KINDS))

    assert len(sink.names(Kind.SERVICE)) == 5000
    slices = sink.current_objects[Kind.SLICE].values()
    assert sum(len(s.endpoints or ()) for s in slices if isinstance(s, EndpointSlice)) == 50_000
    assert len(server.seen("list", "services")) == 1
