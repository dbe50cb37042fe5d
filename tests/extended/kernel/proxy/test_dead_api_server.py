"""Tests that the API client notices when a server dies without resetting its connections.

This happens when an API server's machine fails behind a load balancer: open connections stop
receiving packets, while new connections reach another server.
"""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.diagnostics.testbed.namespaces import Namespace
from agent.proxy.cluster.api_errors import UnreachableError
from agent.proxy.cluster.client import Client, make_client
from agent.proxy.cluster.objects import Kind
from tests.support.fakes.apiserver import FakeAPIServer, write_kubeconfig
from tests.support.paths import ROOT

PORT = 6443
TLS = ROOT / "tests/data/tls"
#: Connect and read timeouts, in seconds. If the kernel doesn't close a dead connection first, the
#: read raises ReadTimeoutError instead of UnreachableError, which fails the test.
TIMEOUTS = (20.0, 20.0)


@pytest.fixture(name="server", params=["http", "https"])
def _server(request: pytest.FixtureRequest, namespace: Namespace) -> Iterator[FakeAPIServer]:
    """Run a fake API server in the test's network namespace, with and without TLS."""
    tls = (TLS / "server.pem", TLS / "server.key") if request.param == "https" else None
    namespace.run(["ip", "link", "set", "lo", "up"])
    with namespace.call(FakeAPIServer, port=PORT, tls=tls) as server:
        yield server


@pytest.fixture(name="short_keepalive")
def _short_keepalive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the kernel give up on a dead connection after 2 seconds instead of 30."""
    monkeypatch.setattr("agent.proxy.cluster.client._KEEPALIVE", (1, 1, 1))


@pytest.fixture(name="client")
def _client(server: FakeAPIServer, tmp_path: Path) -> Client:
    kubeconfig = write_kubeconfig(tmp_path / "kubeconfig", server, TLS / "ca.pem")
    return make_client(str(kubeconfig), tls_server_name="kubernetes.default.svc")


def drop_open_connection(namespace: Namespace) -> None:
    """Drop all packets of the server's only open connection. New connections still work."""
    (line,) = namespace.run(["ss", "-Htn", f"sport = {PORT}"]).stdout.splitlines()
    port = int(line.rpartition(":")[2])
    chain = f"type filter hook input priority 0; tcp sport {port} drop; tcp dport {port} drop;"
    namespace.run(["nft", "-f", "-"], stdin=f"table ip dead {{ chain input {{ {chain} }}; }}")


def list_services(client: Client) -> bytes:
    with client.list(Kind.SERVICE, TIMEOUTS) as response:
        return response.read()


def test_socket_is_configured_to_time_out_after_30_seconds(
    namespace: Namespace, client: Client
) -> None:
    options = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_USER_TIMEOUT

    with namespace.call(client.open_socket, 20.0) as connection:
        values = [connection.getsockopt(socket.IPPROTO_TCP, option) for option in options]

    assert values == [15, 5, 30_000]


@pytest.mark.usefixtures("short_keepalive")
def test_watch_fails_with_a_lost_connection_error(namespace: Namespace, client: Client) -> None:
    def watch() -> None:
        with client.watch(Kind.SERVICE, TIMEOUTS, timeout_seconds=300) as response:
            drop_open_connection(namespace)
            response.read()

    with pytest.raises(UnreachableError, match="was lost"):
        namespace.call(watch)


@pytest.mark.usefixtures("short_keepalive")
def test_an_unacknowledged_request_does_not_wait_for_the_read_timeout(
    namespace: Namespace, client: Client
) -> None:
    """A request on a dead pooled connection must not raise ReadTimeoutError.

    It normally raises UnreachableError. It may also succeed on a new connection, if TCP keepalive
    has already closed the idle one.
    """
    namespace.call(list_services, client)
    drop_open_connection(namespace)

    with contextlib.suppress(UnreachableError):
        namespace.call(list_services, client)
