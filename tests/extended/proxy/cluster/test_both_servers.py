"""Run the same list and watch tests against the fake API server and a real kube-apiserver.

This keeps the fake realistic: if the two behave differently, fix the fake. "The source" is the
agent's list-and-watch loop, ``ApiSource``, and "version" means ``resourceVersion``.
"""

import contextlib
import itertools
import json
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
import yaml

from agent.diagnostics.testbed.namespaces import Namespace, owned_name
from agent.failover.ejection.node_directory import NodeDirectory
from agent.proxy.cluster.api_source import ApiSource
from agent.proxy.cluster.client import Client, make_client
from agent.proxy.cluster.objects import LABEL_PROXY_NAME, Kind
from agent.proxy.cluster.source import Deleted, Upserted, WatchEndReason
from tests.extended.proxy.cluster.api_client import FAST, RecordingObserver, Sink
from tests.extended.proxy.cluster.relay import Relay
from tests.support.fakes.apiserver import FakeAPIServer, Fault
from tests.support.kubeconfig import single_context
from tests.support.objects import named_node, node, service
from tests.support.real_api_server import PORT, RealApiServer
from tests.support.wait import DEADLINE, until

Start = Callable[..., Sink]


TIMEOUTS = (DEADLINE, DEADLINE)
_SERVICES = itertools.count(1)
_NODES = itertools.count(1)


class FakeServer:
    """Wraps the fake API server so that tests can control it in the same way as the real one."""

    def __init__(self, api: FakeAPIServer, directory: Path) -> None:
        self.api = api
        self._directory = directory

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", int(self.api.url.rpartition(":")[2])))

    def kubeconfig(self, address: str) -> Path:
        path = self._directory / "kubeconfig"
        config = single_context(cluster={"server": f"http://{address}"}, user={})
        path.write_text(yaml.safe_dump(config), "utf-8")
        return path

    def back_up(self) -> None:
        self.api.store.back_up()

    def restart(self, *, from_backup: bool = False) -> None:
        self.api.stop()
        if from_backup:
            self.api.store.restore()
        self.api.revive()

    def allow(self, *verbs: str) -> None:
        self.api.heal()
        for verb in {"list", "watch"}.difference(verbs):
            self.api.fail(Fault(status=403), verb=verb, times=None)

    @contextlib.contextmanager
    def throttled(self) -> Iterator[None]:
        self.api.fail(Fault(status=429, retry_after="1"), times=None)
        try:
            yield
        finally:
            self.api.heal()


class RealServer:
    """Controls a real kube-apiserver and its etcd, which run in a network namespace."""

    def __init__(self, api: RealApiServer) -> None:
        self.api = api
        api.grant("proxy", "reader")
        self.allow("list", "watch")

    def connect(self) -> socket.socket:
        return self.api.namespace.call(socket.create_connection, ("127.0.0.1", PORT))

    def kubeconfig(self, address: str) -> Path:
        return self.api.kubeconfig(address=address)

    def back_up(self) -> None:
        self.api.back_up()

    def restart(self, *, from_backup: bool = False) -> None:
        self.api.stop()
        if from_backup:
            self.api.restore()
        self.api.start()

    def allow(self, *verbs: str) -> None:
        self.api.put_role("reader", ["get", *verbs], ["services", "endpointslices", "nodes"])

        def is_in_effect(verb: str, query: str) -> bool:
            """Return whether the API server already enforces the updated role for ``verb``."""
            response = self.api.request("GET", f"/api/v1/nodes?{query}", user="proxy")
            return (response.status != 403) is (verb in verbs)

        until(
            lambda: is_in_effect("list", "") and is_in_effect("watch", "watch=1&resourceVersion=x")
        )

    def throttled(self) -> contextlib.AbstractContextManager[None]:
        return self.api.throttled("proxy")


Server = FakeServer | RealServer


@pytest.fixture(
    name="server",
    scope="module",
    params=["fake", pytest.param("real", marks=pytest.mark.root)],
)
def _server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """The fake or the real API server. It is shared, so objects persist from test to test."""
    directory = tmp_path_factory.mktemp("server")
    if request.param == "fake":
        with FakeAPIServer(bookmark_seconds=0.1) as fake:
            yield FakeServer(fake, directory)
        return
    with contextlib.closing(Namespace.create(owned_name("api"))) as namespace:
        namespace.run(["ip", "link", "set", "lo", "up"])
        with RealApiServer(namespace, directory / "api") as real:
            yield RealServer(real)


@pytest.fixture(name="relay")
def _relay(server: Server) -> Iterator[Relay]:
    """A TCP proxy between the client and the API server.

    ``relay.interrupted()`` drops all connections and holds new ones until the block exits. The
    client sees only a disconnect, even if the server restarts in the meantime.
    """
    with Relay(server.connect) as relay:
        yield relay


@pytest.fixture(name="client")
def _client(server: Server, relay: Relay) -> Client:
    return make_client(str(server.kubeconfig(relay.address)))


@pytest.fixture(name="start")
def _start(client: Client, observer: RecordingObserver) -> Iterator[Start]:
    """A function that starts a source and returns the sink that collects its events.

    Unless ``wait`` is False, the function waits until Services, EndpointSlices and the Node are
    being watched. Other keyword arguments override the watch settings.
    """
    with contextlib.ExitStack() as stack:

        def start(*, wait: bool = True, **overrides: float) -> Sink:
            long_timeouts = {"connect_timeout": DEADLINE, "read_timeout": DEADLINE}
            settings = msgspec.structs.replace(FAST, **(long_timeouts | overrides))
            source = ApiSource(client, node_name="here", settings=settings, observer=observer)
            stack.callback(source.stop)
            sink = Sink()
            source.start(sink.put)
            until(lambda: not wait or len(set(observer.started)) == 3)
            return sink

        yield start


def add_service(server: Server, **options: Any) -> str:
    """Create a Service with a unique name and cluster IP, and return the name."""
    number = next(_SERVICES)
    server.api.put(service(f"s{number}", f"10.96.1.{number}", **options))
    return f"s{number}"


def advance_version(server: Server, versions: int) -> None:
    """Advance the server's version by creating Nodes that the source doesn't watch."""
    for _ in range(versions):
        server.api.put(named_node(f"other-{next(_NODES)}"))


def current_version(client: Client) -> int:
    with client.list(Kind.SERVICE, TIMEOUTS, limit=1) as response:
        return int(response.json()["metadata"]["resourceVersion"])


def watch(client: Client, version: int, seconds: int) -> list[dict[str, Any]]:
    """Watch Services from ``version`` for ``seconds``, and return the decoded events."""
    parameters = {"resource_version": str(version), "timeout_seconds": seconds}
    with client.watch(Kind.SERVICE, TIMEOUTS, **parameters) as response:
        return [json.loads(line) for line in response.read().splitlines()]


def test_changes_arrive_as_events(server: Server, start: Start) -> None:
    """A Service is added, stops matching the label selector, matches again, and is deleted."""
    sink = start()
    ip = "10.96.0.200"
    server.api.put(service("web", ip))
    server.api.put(service("web", ip, labels={LABEL_PROXY_NAME: "other"}))
    server.api.put(service("web", ip))
    server.api.delete("Service", "web")
    until(lambda: len(sink.of(Kind.SERVICE)) == 5)

    assert [type(e) for e in sink.of(Kind.SERVICE)[1:]] == [Upserted, Deleted, Upserted, Deleted]


def test_interrupted_watch_resumes_without_relisting(
    server: Server, relay: Relay, start: Start
) -> None:
    """A Service that was added while the client was disconnected arrives as a watch event."""
    sink = start()
    with relay.interrupted():
        name = add_service(server)
    until(lambda: name in sink.names())

    assert sink.lists() == 1


def test_bookmark_advances_the_version_past_filtered_objects(
    server: Server, client: Client, start: Start
) -> None:
    """Creating a filtered-out Service causes no event, but still advances the source's version.

    The newer version comes from a bookmark, which kube-apiserver sends about 2 s before the watch
    times out.
    """
    with mock.patch.object(client, "watch", wraps=client.watch) as spy:
        sink = start(watch_min=5.0, watch_max=5.0)

        def versions() -> set[str]:
            watches = (call for call in spy.call_args_list if call.args[0] is Kind.SERVICE)
            return {call.kwargs["resource_version"] for call in watches}

        add_service(server, labels={LABEL_PROXY_NAME: "other"})
        until(lambda: len(versions()) >= 2)

    assert len(sink.of(Kind.SERVICE)) == 1


def test_watch_from_a_future_version_delivers_nothing(client: Client) -> None:
    """The server sends neither bookmarks nor an error for a version that it hasn't reached.

    A watch alone therefore can't tell a server that was restored from a backup from an idle one.
    """
    assert watch(client, current_version(client) + 1000, 3) == []


def test_watch_that_ends_normally_causes_no_relist_and_no_log_line(
    client: Client, start: Start, observer: RecordingObserver, logs: list[Any]
) -> None:
    start(watch_min=2.0, watch_max=2.0)
    logs.clear()
    with mock.patch.object(client, "list", wraps=client.list) as spy:
        until(lambda: len(observer.ends()) >= 2)

    assert observer.ends()[:2] == [WatchEndReason.CLOSED] * 2
    # A watch this short gets no bookmark, so a list of one object checks the version after it.
    relists = [call for call in spy.call_args_list if call.kwargs.get("limit") != 1]
    assert (relists, logs) == ([], [])


def test_watch_is_resumed_after_its_connection_goes_silent(
    server: Server, relay: Relay, start: Start, observer: RecordingObserver
) -> None:
    """A load balancer keeps the connections to a dead server open, while new connections work."""
    sink = start(read_timeout=3.0)
    relay.freeze()
    name = add_service(server)
    until(lambda: name in sink.names())

    assert WatchEndReason.TIMEOUT in observer.ends()
    assert sink.lists() == 1


def test_throttled_watch_is_resumed_without_relisting(
    server: Server, relay: Relay, start: Start, observer: RecordingObserver
) -> None:
    sink = start()
    with server.throttled():
        with relay.interrupted():
            name = add_service(server)
        until(lambda: any(error.startswith("429") for error in observer.errors))
    until(lambda: name in sink.names())

    assert sink.lists() == 1


def test_changes_arrive_after_a_restart(server: Server, start: Start) -> None:
    """The client sees the whole outage, including the responses of a server that is starting."""
    sink = start()
    server.restart()
    name = add_service(server)
    until(lambda: name in sink.names())


def test_expired_version_causes_a_relist(
    server: Server, relay: Relay, start: Start, observer: RecordingObserver
) -> None:
    """While the client is disconnected, a Service is deleted and the server restarts.

    The restarted server can't replay the missed event, so resuming the watch fails with 410 Gone.
    """
    name = add_service(server)
    sink = start()
    with relay.interrupted():
        server.api.delete("Service", name)
        server.restart()
    until(lambda: name not in sink.names())

    assert any(error.startswith("410 Gone: too old") for error in observer.errors)


def test_restored_server_with_a_lower_version_causes_a_relist(
    server: Server, relay: Relay, start: Start
) -> None:
    """The server is restored from a backup, while the client sees only a dropped connection.

    A resumed watch would deliver nothing, so the source must notice that the version went backward.
    """
    server.back_up()
    advance_version(server, 50)
    name = add_service(server)
    sink = start()
    with relay.interrupted():
        server.restart(from_backup=True)

    until(lambda: name not in sink.names())


def test_restored_server_with_a_higher_version_causes_a_relist(
    server: Server, relay: Relay, start: Start, observer: RecordingObserver
) -> None:
    """The source relists after any long outage, because the version may not reveal a restore.

    Here, restoring a backup removes a Service, and new writes then push the server's version past
    the client's. A resumed watch would work, but would never report that the Service is gone.
    """
    server.back_up()
    advance_version(server, 50)
    name = add_service(server)
    sink = start()
    server.api.stop()
    until(lambda: Kind.SERVICE in observer.failed_lists)
    with relay.interrupted():
        server.restart(from_backup=True)
        advance_version(server, 100)

    until(lambda: name not in sink.names())


@pytest.fixture(name="allow")
def _allow(server: Server) -> Iterator[Callable[..., None]]:
    """A function that sets which of "list" and "watch" the source may use during this test."""
    yield server.allow
    server.allow("list", "watch")


def test_objects_arrive_after_access_was_denied_at_startup(
    server: Server, start: Start, observer: RecordingObserver, allow: Callable[..., None]
) -> None:
    name = add_service(server)
    allow()
    sink = start(wait=False)
    until(lambda: any(error.startswith("403 Forbidden") for error in observer.errors))
    allow("list", "watch")

    until(lambda: name in sink.names())


def test_changes_arrive_once_access_is_restored(
    server: Server,
    relay: Relay,
    start: Start,
    observer: RecordingObserver,
    allow: Callable[..., None],
) -> None:
    sink = start()
    with relay.interrupted():
        allow()
    name = add_service(server)
    until(lambda: Kind.SERVICE in observer.failed_lists)
    allow("list", "watch")
    until(lambda: name in sink.names())


def test_changes_arrive_by_relisting_if_only_watch_is_denied(
    server: Server,
    relay: Relay,
    start: Start,
    observer: RecordingObserver,
    allow: Callable[..., None],
) -> None:
    """Like kube-proxy, the source relists after each denied watch, which amounts to polling."""
    sink = start()
    with relay.interrupted():
        allow("list")
    until(lambda: any(error.startswith("403") for error in observer.errors))
    name = add_service(server)

    until(lambda: name in sink.names())


def test_node_directory_has_one_ip_per_worker_and_all_control_plane_ips(
    server: Server, client: Client
) -> None:
    """``NodeDirectory``, the agent's cache of node IPs, gets the same IPs from both servers.

    The directory requests the Nodes in Table format (kubectl's columns). The fake server ignores
    the format and returns full Nodes. The real server returns only each Node's first InternalIP, so
    the directory has to fetch the control plane Nodes separately to get their other IPs.
    """
    role = {"node-role.kubernetes.io/control-plane": ""}
    server.api.put(node("198.51.100.200", "2001:db8::c", name="control", labels=role))
    server.api.put(node(name="without-address"))
    server.api.put(*(node(f"198.51.100.{n}", name=f"worker-{n}") for n in range(1, 31)))

    def list_nodes() -> NodeDirectory | None:
        """Return a populated directory, or None if the server's watch cache hasn't caught up."""
        directory = NodeDirectory(client)
        directory.start()
        directory.look_up("control")
        try:
            return directory if "worker-30" in until(lambda: directory.addresses) else None
        finally:
            directory.stop()

    directory = until(list_nodes)
    assert directory
    assert directory.addresses["control"] == ("198.51.100.200", "2001:db8::c")
    assert directory.addresses["worker-7"] == ("198.51.100.7",)
    assert directory.addresses["without-address"] == ()
