"""Check the HTTP status of every health endpoint in each state of the agent, over real sockets.

As in kube-proxy, ``/healthz`` says whether to send traffic to this node, ``/livez`` whether the
process is alive, and a health check node port whether this node can serve one Service. ``/readyz``
is specific to onenth: it succeeds once all objects have been listed and their rules written.

A change is *overdue* once it has waited ``TIMEOUT`` seconds (twice ``syncPeriod``) to be synced.
"""

import contextlib
import dataclasses
import http.client
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from agent.addresses import Family
from agent.proxy.cluster.objects import Key
from agent.proxy.state.node import node_info
from agent.proxy.sync.events import NodeChanged
from agent.proxy.sync.progress import Progress
from agent.report.health.agent_health import HealthState, health_routes
from agent.report.health.node_ports import HealthCheckServer
from agent.report.http.http_server import HttpServer
from agent.report.metrics.catalog import Metrics
from tests.support.decoded import node
from tests.support.report.health import fail_sync, finish_lists, finish_sync, request_sync
from tests.support.report.serving import free_ports, port_of
from tests.support.wait import DEADLINE

TIMEOUT = 60.0
V4, V6 = Family.V4, Family.V6
WEB = Key("shop", "web")
GONE: dict[str, Any] = {}
PRESENT: dict[str, Any] = {"name": "node-a"}
TAINTED = {"spec": {"taints": [{"key": "ToBeDeletedByClusterAutoscaler"}]}}
CORDONED = {
    "spec": {"unschedulable": True, "taints": [{"key": "node.kubernetes.io/unschedulable"}]}
}


class Agent:
    """An agent's health servers, with fake clocks and methods that simulate its main loop."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.wall_time = 1_777_636_800.0
        self.is_hung = False
        self.has_old_rules = False
        self.state = HealthState(
            TIMEOUT,
            Progress([V4, V6], lambda: self.now, lambda: self.wall_time),
            find_rules=lambda: self.has_old_rules,
            is_hung=lambda: self.is_hung,
        )
        self.ports = HealthCheckServer(lambda: self.state.healthy, lambda _port, _reason: None)
        self.server = HttpServer(
            "health", "127.0.0.1:0", health_routes(self.state, Metrics([V4, V6]))
        )

    def queue(self, *families: Family) -> None:
        for family in families or (V4, V6):
            request_sync(self.state, family)

    def sync(self, *families: Family) -> None:
        for family in families or (V4, V6):
            finish_sync(self.state, family)

    def wait(self, seconds: float) -> None:
        self.now += seconds

    def set_node(self, fields: dict[str, Any]) -> None:
        """Simulate a Node with these fields, and update whether load balancers should use it.

        An empty dict means that the Node doesn't exist.
        """
        info = node_info(node(**fields)) if fields else None
        self.state.observe(NodeChanged(info))

    def start(self) -> None:
        """Finish the initial lists from the API server, and leave the first sync pending."""
        finish_lists(self.state)
        self.queue()

    def run(self) -> None:
        """Reach normal operation: start up, and sync both IP families."""
        self.start()
        self.sync()


def wall_clock_jump(agent: Agent, seconds: float) -> None:
    """Start up, then step the wall clock without moving the monotonic clock."""
    agent.run()
    agent.wall_time += seconds


def recovered(agent: Agent) -> None:
    """Leave an IPv4 change pending for two hours, then sync it."""
    agent.run()
    agent.queue(V4)
    agent.wait(7200)
    agent.sync(V4)


def change_overdue(agent: Agent, *families: Family) -> None:
    """Start up, then let a change become overdue in ``families`` (by default, both)."""
    agent.run()
    agent.queue(*families)
    agent.wait(TIMEOUT)


def change_almost_overdue(agent: Agent) -> None:
    agent.run()
    agent.queue()
    agent.wait(TIMEOUT - 0.1)


def idle(agent: Agent) -> None:
    """Start up, then let a day pass without any changes."""
    agent.run()
    agent.wait(86_400)


def restarted(agent: Agent) -> None:
    agent.has_old_rules = True
    agent.state.step()
    agent.wait(3600)


def first_sync_overdue(agent: Agent) -> None:
    restarted(agent)
    agent.start()
    agent.wait(TIMEOUT)


def first_ipv6_sync_overdue(agent: Agent) -> None:
    agent.start()
    agent.sync(V4)
    agent.wait(TIMEOUT)


def hung(agent: Agent) -> None:
    """Start up, then hang the main loop while no change is waiting to be synced."""
    agent.run()
    agent.is_hung = True


def ipv6_failing(agent: Agent, *, has_services: bool) -> None:
    """Simulate an agent whose IPv6 syncs have all failed, while IPv4 works."""
    first_ipv6_sync_overdue(agent)
    fail_sync(agent.state, V6, has_services=has_services)


def with_node(agent: Agent, fields: dict[str, Any], before: Callable[[Agent], None]) -> None:
    """Run the scenario ``before``, then give the agent a Node with the given ``fields``."""
    before(agent)
    agent.set_node(fields)


@dataclasses.dataclass(frozen=True)
class Row:
    """One test case: an agent state, the function that produces it, and the expected HTTP statuses.

    ``local`` is the status of a Service's health check node port if the Service has endpoints on
    this node. ``elsewhere`` is the status if it has none here.
    """

    state: str
    scenario: Callable[[Agent], None]
    healthz: int
    livez: int
    readyz: int
    local: int
    elsewhere: int = 503


TABLE = [
    # During startup, /healthz passes only if an earlier agent left its rules in place.
    Row("started, no list is complete", lambda _: None, 503, 200, 503, 503),
    Row("lists complete, first sync runs", Agent.start, 503, 200, 503, 503),
    Row("restarted, an hour without an API server", restarted, 200, 200, 503, 200),
    Row("first sync fails for a minute", first_sync_overdue, 503, 200, 503, 503),
    Row("first sync fails in one family", first_ipv6_sync_overdue, 503, 200, 503, 503),
    Row(
        "IPv6 fails and has Services",
        lambda a: ipv6_failing(a, has_services=True),
        503, 200, 503, 503,
    ),
    Row(
        "IPv6 fails without Services",
        lambda a: ipv6_failing(a, has_services=False),
        200, 200, 200, 200,
    ),
    # After a successful first sync.
    Row("the main loop hangs", hung, 503, 503, 200, 503),
    Row("fully synced", Agent.run, 200, 200, 200, 200),
    Row("idle for a day", idle, 200, 200, 200, 200),
    Row("a change is almost overdue", change_almost_overdue, 200, 200, 200, 200),
    Row("a change is overdue", change_overdue, 503, 200, 200, 503),
    Row("overdue in one family", lambda a: change_overdue(a, V6), 503, 200, 200, 503),
    Row("overdue for hours, then synced", recovered, 200, 200, 200, 200),
    Row("the clock jumps forward", lambda a: wall_clock_jump(a, 86_400), 200, 200, 200, 200),
    Row("the clock jumps back", lambda a: wall_clock_jump(a, -86_400), 200, 200, 200, 200),
    # Removing the Node fails only /healthz, so that load balancers drain the node. /livez passes
    # because the agent needs no restart, and health check node ports are unaffected because local
    # endpoints can keep serving until they terminate.
    Row("Node present", lambda a: with_node(a, PRESENT, Agent.run), 200, 200, 200, 200),
    Row("Node cordoned", lambda a: with_node(a, CORDONED, Agent.run), 200, 200, 200, 200),
    Row("Node missing", lambda a: with_node(a, GONE, Agent.run), 503, 200, 200, 200),
    Row(
        "Node being deleted",
        lambda a: with_node(a, {"deletionTimestamp": "2026-05-01T12:00:00Z"}, Agent.run),
        503, 200, 200, 200,
    ),
    Row(
        "autoscaler removes the Node",
        lambda a: with_node(a, TAINTED, Agent.run),
        503, 200, 200, 200,
    ),
    Row(
        "Node missing and a change overdue",
        lambda a: with_node(a, GONE, change_overdue),
        503, 200, 200, 503,
    ),
    Row(
        "Node came back",
        lambda a: with_node(a, PRESENT, lambda a: with_node(a, GONE, Agent.run)),
        200, 200, 200, 200,
    ),
]  # fmt: skip


def get_status(port: int, path: str) -> int:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE)
    with contextlib.closing(connection):
        connection.request("GET", path)
        return connection.getresponse().status


@pytest.fixture(name="agent")
def _agent() -> Iterator[Agent]:
    agent = Agent()
    agent.server.start()
    agent.ports.start()
    yield agent
    agent.ports.stop()
    agent.server.stop()


@pytest.mark.parametrize("row", TABLE, ids=[row.state for row in TABLE])
def test_each_port_returns_the_expected_status_in_each_state(agent: Agent, row: Row) -> None:
    row.scenario(agent)
    port = port_of(agent.server)
    assert port is not None
    (check,) = free_ports(1)
    statuses = {path: get_status(port, f"/{path}") for path in ("healthz", "livez", "readyz")}
    for name, count in (("local", 2), ("elsewhere", 0)):
        agent.ports.set_services(V4, {WEB: (check, count)}).result(DEADLINE)
        statuses[name] = get_status(check, "/")
    assert statuses == {
        name: getattr(row, name) for name in ("healthz", "livez", "readyz", "local", "elsewhere")
    }
