"""Test the server for Services' ``healthCheckNodePort``, using real sockets."""

import contextlib
import json
import socket
import threading
from collections.abc import Iterator

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.report.health.node_ports import HealthCheckServer, service_health_response
from agent.report.http.http_server import Limits, Listener
from tests.support.report.serving import ask, free_ports
from tests.support.threads import running_threads
from tests.support.wait import DEADLINE, until

A, B = Key("shop", "a"), Key("shop", "b")
LOCAL = "127.0.0.1"
V4, V6 = Family.V4, Family.V6


class Node:
    """A ``HealthCheckServer`` that records its bind failures. ``healthy`` is the agent's health."""

    def __init__(self) -> None:
        self.healthy = True
        self.failures: list[Listener] = []
        self.reasons: list[str] = []
        self.ports = HealthCheckServer(lambda: self.healthy, self.fail)

    def fail(self, port: Listener, reason: str) -> None:
        self.failures.append(port)
        self.reasons.append(reason)

    def sync(self, desired: dict[Key, int], local_ready: dict[Key, int]) -> None:
        self.apply(V4, desired, local_ready)

    def apply(self, family: Family, desired: dict[Key, int], local_ready: dict[Key, int]) -> None:
        """Replace one IP family's Services, and wait until the server has applied the change.

        ``desired`` maps each Service to its port, and ``local_ready`` to its number of ready local
        endpoints (0 if omitted).
        """
        ports = {key: (port, local_ready.get(key, 0)) for key, port in desired.items()}
        self.ports.set_services(family, ports).result(DEADLINE)


@pytest.fixture(name="node")
def _node() -> Iterator[Node]:
    """Yield a running server that has no Services yet and binds its ports on 127.0.0.1."""
    node = Node()
    node.ports.start()
    node.ports.set_addresses(V4, [LOCAL])
    yield node
    node.ports.stop()


@pytest.mark.parametrize(
    ("count", "healthy", "status"),
    [(0, True, 503), (1, True, 200), (3, True, 200), (3, False, 503), (0, False, 503)],
)
def test_the_response_matches_kube_proxy(count: int, status: int, *, healthy: bool) -> None:
    """The status is 200 only if there is a ready local endpoint and the agent is healthy.

    Even a 503 includes the header that gives load balancers the number of local endpoints.
    """
    response = service_health_response(A, count, healthy=healthy)
    assert response.status == status
    assert response.content_type == "application/json"
    assert response.headers["X-Load-Balancing-Endpoint-Weight"] == str(count)
    assert response.text == (
        '{\n\t"service": {\n\t\t"namespace": "shop",\n\t\t"name": "a"\n\t},\n'
        f'\t"localEndpoints": {count},\n\t"serviceProxyHealthy": {str(healthy).lower()}\n}}'
    )


def test_a_port_tracks_its_service(node: Node) -> None:
    """The port reports the current endpoint count on any path, until the Service is removed."""
    first, second = free_ports(2)
    node.sync({A: first, B: second}, {A: 2})
    status, body, headers = ask(first, "/any/path")
    assert status == 200
    assert json.loads(body)["localEndpoints"] == 2
    assert headers["X-Load-Balancing-Endpoint-Weight"] == "2"
    assert headers["X-Content-Type-Options"] == "nosniff"
    assert ask(second)[0] == 503
    node.sync({A: first, B: second}, {B: 1})
    assert ask(first)[0] == 503
    assert ask(second)[0] == 200
    node.sync({B: second}, {B: 1})
    with pytest.raises(ConnectionRefusedError):
        ask(first)
    assert node.failures == []
    assert len(node.ports.sockets) == 1


def test_each_ip_family_of_a_service_is_checked_separately(node: Node) -> None:
    """Restricting the IPv4 addresses, as the fixture does, leaves the IPv6 ones unrestricted."""
    (port,) = free_ports(1)
    node.sync({A: port}, {A: 0})
    node.apply(V6, {A: port}, {A: 3})

    assert (ask(port)[0], ask(port, host="::1")[0]) == (503, 200)


def test_a_port_is_closed_in_an_ip_family_that_its_service_does_not_have(node: Node) -> None:
    (port,) = free_ports(1)
    node.apply(V6, {A: port}, {A: 1})

    with pytest.raises(ConnectionRefusedError):
        ask(port)


def test_an_unhealthy_agent_fails_the_check_without_a_sync(node: Node) -> None:
    """Health is evaluated on each request, since an unhealthy agent may be unable to sync."""
    (port,) = free_ports(1)
    node.sync({A: port}, {A: 1})
    assert ask(port)[0] == 200
    node.healthy = False
    status, body, _ = ask(port)
    assert status == 503
    assert json.loads(body)["serviceProxyHealthy"] is False


def test_a_changed_port_number_closes_the_old_port(node: Node) -> None:
    old, new = free_ports(2)
    node.sync({A: old}, {A: 1})
    node.sync({A: new}, {A: 1})
    assert ask(new)[0] == 200
    with pytest.raises(ConnectionRefusedError):
        ask(old)


def test_two_services_can_swap_ports_in_one_sync(node: Node) -> None:
    """This only works if the old sockets are closed before the new ones are bound."""
    first, second = free_ports(2)
    node.sync({A: first, B: second}, {A: 1, B: 2})
    node.sync({A: second, B: first}, {A: 1, B: 2})
    assert json.loads(ask(second)[1])["service"]["name"] == "a"
    assert json.loads(ask(first)[1])["service"]["name"] == "b"
    assert node.failures == []


def test_a_port_in_use_is_reported_once_and_retried(node: Node) -> None:
    """Other ports keep working. If the conflict clears and then recurs, it is reported again."""
    taken, other = free_ports(2)
    with socket.create_server((LOCAL, taken)):
        for _ in range(3):
            node.sync({A: taken, B: other}, {A: 1, B: 1})
        assert ask(other)[0] == 200
        assert [(failure.service, failure.port, failure.address) for failure in node.failures] == [
            (A, taken, LOCAL)
        ]
        assert "in use" in node.reasons[0]
        assert len(node.ports.failed) == 1
    node.sync({A: taken, B: other}, {A: 1, B: 1})
    assert ask(taken)[0] == 200
    assert not node.ports.failed
    node.sync({B: other}, {})
    with socket.create_server((LOCAL, taken)):
        node.sync({A: taken, B: other}, {})
    assert [failure.port for failure in node.failures] == [taken, taken]


def test_a_port_conflict_between_two_services_is_reported(node: Node) -> None:
    """The API server normally prevents this. If it happens anyway, one Service gets the port."""
    (port,) = free_ports(1)
    node.sync({B: port, A: port}, {A: 1, B: 2})
    assert json.loads(ask(port)[1])["service"]["name"] == "a"
    assert [failure.service for failure in node.failures] == [B]


def test_a_missing_address_is_reported_and_the_others_are_served(node: Node) -> None:
    """192.0.2.1 isn't assigned to any local interface, so it can't be bound."""
    (port,) = free_ports(1)
    node.ports.set_addresses(V4, [LOCAL, "192.0.2.1"])
    node.sync({A: port}, {A: 1})
    assert ask(port)[0] == 200
    assert [failure.address for failure in node.failures] == ["192.0.2.1"]


def test_ports_are_rebound_when_the_node_addresses_change(node: Node) -> None:
    """``None`` means that the server listens on all addresses."""
    (port,) = free_ports(1)
    node.sync({A: port}, {A: 1})
    node.ports.set_addresses(V4, ["127.0.0.2"])
    node.sync({A: port}, {A: 1})
    assert ask(port, host="127.0.0.2")[0] == 200
    with pytest.raises(ConnectionRefusedError):
        ask(port)
    node.ports.set_addresses(V4, None)
    node.sync({A: port}, {A: 1})
    assert ask(port)[0] == 200
    assert ask(port, host="127.0.0.3")[0] == 200


def test_many_ports_share_one_thread(node: Node) -> None:
    threads_before = running_threads()
    ports = free_ports(100)
    services = {Key("shop", f"s{index}"): port for index, port in enumerate(ports)}
    node.sync(services, dict.fromkeys(services, 1))
    assert {ask(port)[0] for port in ports} == {200}
    assert running_threads() <= threads_before


def test_syncing_never_waits_for_clients(node: Node) -> None:
    """``set_services`` returns even with 300 idle clients and a blocked server thread."""
    first, second = free_ports(2)
    node.sync({A: first}, {A: 1})
    with contextlib.ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(socket.create_connection((LOCAL, first), timeout=DEADLINE))
        resume = threading.Event()
        node.ports._loop.call_soon_threadsafe(resume.wait, DEADLINE)
        done = node.ports.set_services(V4, {A: (first, 1), B: (second, 1)})
        assert not done.done()
        resume.set()
        done.result(DEADLINE)
        assert ask(second)[0] == 200


def test_the_last_of_many_quick_syncs_wins(node: Node) -> None:
    """Syncs are applied in order even if the caller does not wait for them."""
    ports = free_ports(5)
    for port in ports * 10:
        last = node.ports.set_services(V4, {A: (port, 1)})
    last.result(DEADLINE)
    assert ask(ports[-1])[0] == 200
    assert len(node.ports.sockets) == 1
    assert node.failures == []


def test_a_bind_retry_does_not_close_a_port_that_was_just_added(node: Node) -> None:
    """The server thread is held up until both the retry and the new set of ports are due."""
    taken, added = free_ports(2)
    loop = node.ports._loop
    node.ports._limits = Limits(retry_seconds=0.0)
    is_held, resume = threading.Event(), threading.Event()

    def hold() -> None:
        is_held.set()
        resume.wait(DEADLINE)

    with socket.create_server((LOCAL, taken)):
        node.sync({A: taken}, {})
        loop.call_soon_threadsafe(hold)
        is_held.wait(DEADLINE)
        done = node.ports.set_services(V4, {A: (taken, 0), B: (added, 1)})
        resume.set()
        done.result(DEADLINE)
        failures = node.ports.bind_failures
        until(lambda: node.ports.bind_failures > failures + 3)

        assert ask(added)[0] == 200


def test_namespaces_share_the_socket_limit_fairly() -> None:
    """Namespace "a" holds all three sockets, and must give one up when namespace "z" needs one."""
    *numbers, last = free_ports(4)
    tenant = {Key("a", f"s{n}"): (port, 1) for n, port in enumerate(numbers)}
    closed: dict[Key | None, str] = {}
    server = HealthCheckServer(
        lambda: True, lambda port, reason: closed.update({port.service: reason}), max_sockets=3
    )
    server.start()
    try:
        server.set_addresses(V4, [LOCAL])
        server.set_services(V4, tenant).result(DEADLINE)
        server.set_services(V4, tenant | {Key("z", "web"): (last, 1)}).result(DEADLINE)
        served = {str(listener.service) for listener in server.sockets}
    finally:
        server.stop()

    assert served == {"a/s0", "a/s1", "z/web"}
    assert list(closed) == [Key("a", "s2")]
    assert "open file limit" in closed[Key("a", "s2")]
