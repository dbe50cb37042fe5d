"""Fixtures for testing the agent's Kubernetes client against a fake API server."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog.testing

from agent.proxy.cluster.api_source import ApiSource
from agent.proxy.cluster.client import make_client
from tests.extended.proxy.cluster.api_client import FAST, MaxDelayRandom, RecordingObserver, Sink
from tests.support.fakes.apiserver import FakeAPIServer, write_kubeconfig
from tests.support.objects import named_node
from tests.support.paths import ROOT

_TLS = ROOT / "tests/data/tls"


@pytest.fixture(name="logs", autouse=True)
def _logs() -> Iterator[list[Any]]:
    """The structlog entries that the test emits, as dicts."""
    with structlog.testing.capture_logs() as logs:
        yield logs


@pytest.fixture(name="server")
def _server(request: pytest.FixtureRequest) -> Iterator[FakeAPIServer]:
    """A running fake API server with two Nodes: "here", the agent's own, and "elsewhere".

    Parametrize the fixture indirectly with "https" to enable TLS.
    """
    is_secure = getattr(request, "param", "http") == "https"
    tls = (_TLS / "server.pem", _TLS / "server.key") if is_secure else None
    with FakeAPIServer(bookmark_seconds=0.1, tls=tls) as server:
        server.put(named_node("here"), named_node("elsewhere"))
        yield server
    assert server.crashes == []


@pytest.fixture(name="observer")
def _observer() -> RecordingObserver:
    """Records the requests, watches and failures of the ``ApiSource`` under test."""
    return RecordingObserver()


@pytest.fixture(name="source")
def _source(
    server: FakeAPIServer, observer: RecordingObserver, tmp_path: Path
) -> Iterator[Callable[..., tuple[ApiSource, Sink]]]:
    """A function to start an ``ApiSource``, the agent's list-and-watch loop, against ``server``.

    It returns the source and a sink that collects the source's events. Unless ``listed`` is False,
    it first waits for the initial lists of Services, EndpointSlices and the Node.

    ``service_cidrs`` enables the ServiceCIDR watch. Other keyword arguments override fields of
    ``FAST``, the shortened timeouts and delays used in tests. Wherever the source would pick a
    random delay from a range, it gets the maximum, so that timing is predictable.
    """
    sources = []

    def start(
        *, listed: bool = True, service_cidrs: bool = False, **settings: Any
    ) -> tuple[ApiSource, Sink]:
        kubeconfig = write_kubeconfig(tmp_path / "kubeconfig", server, _TLS / "ca.pem")
        client = make_client(str(kubeconfig), tls_server_name="kubernetes.default.svc")
        values = {field: getattr(FAST, field) for field in FAST.__struct_fields__}
        source = ApiSource(
            client,
            node_name="here",
            settings=type(FAST)(**(values | settings)),
            observer=observer,
            rng=MaxDelayRandom(),
            service_cidrs=service_cidrs,
        )
        sources.append(source)
        sink = Sink()
        source.start(sink.put)
        if listed:
            sink.wait_listed()
        return source, sink

    yield start
    for source in sources:
        source.stop()
