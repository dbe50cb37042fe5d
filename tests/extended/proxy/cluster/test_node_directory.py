"""Tests for the API requests made by ``NodeDirectory``, the agent's cache of node IPs.

The directory lists all Nodes, and then looks up individual ones on demand. Lookups run in batches,
called rounds, with backoff in between. Tenants can trigger lookups by putting bogus node names in
EndpointSlices, so the number of requests must stay bounded.

``test_both_servers.py`` covers the Table response of a real API server.
"""

import itertools
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.failover.ejection.node_directory import NodeDirectory
from agent.proxy.cluster.client import make_client
from tests.support.fakes.apiserver import FakeAPIServer, Fault, write_kubeconfig
from tests.support.fakes.handler import Request
from tests.support.objects import named_node, node
from tests.support.wait import stays, until


@pytest.fixture(name="directory")
def _directory(
    server: FakeAPIServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[NodeDirectory]:
    """A running directory that has already cached the Nodes "here" and "elsewhere".

    Its initial backoff is shortened to speed up the tests.
    """
    monkeypatch.setattr("agent.failover.ejection.node_directory._MIN_BACKOFF_SECONDS", 0.05)
    directory = NodeDirectory(make_client(str(write_kubeconfig(tmp_path / "kubeconfig", server))))
    directory.start()
    directory.look_up("here")
    until(lambda: directory.addresses)
    yield directory
    directory.stop()


def test_lookup_fetches_only_the_named_node(
    server: FakeAPIServer, directory: NodeDirectory
) -> None:
    server.put(named_node("wanted", "192.0.2.7"), named_node("unwanted"))
    directory.look_up("wanted")
    until(lambda: "wanted" in directory.addresses)
    assert sorted(directory.addresses) == ["elsewhere", "here", "wanted"]


def test_only_a_limited_number_of_short_addresses_is_cached(
    server: FakeAPIServer, directory: NodeDirectory
) -> None:
    ips = [f"fd00::{number}" for number in range(300)]
    greedy = named_node("greedy")
    greedy["status"] = {
        "addresses": [{"type": "InternalIP", "address": ip} for ip in ("x" * 10_000, *ips)]
    }
    server.put(greedy)
    directory.look_up("greedy")

    assert until(lambda: directory.addresses.get("greedy")) == tuple(ips[:256])


def test_delay_between_rounds_doubles_up_to_the_maximum(
    server: FakeAPIServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = make_client(str(write_kubeconfig(tmp_path / "kubeconfig", server)))
    directory = NodeDirectory(client)
    delays: list[float] = []

    def record_delay(seconds: float) -> bool:
        """Queue another lookup instead of waiting, and stop the loop after six rounds."""
        delays.append(seconds)
        directory.look_up("invented")
        return len(delays) == 6

    monkeypatch.setattr(directory._stopping, "wait", record_delay)
    directory.look_up("invented")
    directory._run(client)

    assert delays == [1, 2, 4, 8, 15, 15]


def test_repeated_lookups_cause_few_requests(
    server: FakeAPIServer, directory: NodeDirectory
) -> None:
    """Backoff limits the request rate even if lookups are queued nonstop.

    The delay between rounds starts at 0.05 s and doubles each time, so the test's one second
    leaves room for only about five rounds.
    """

    def has_few_requests() -> bool:
        directory.look_up("invented")
        return len(server.seen("list", "nodes")) < 10

    assert stays(has_few_requests, 1)


def test_failures_keep_the_addresses_and_are_logged_once(
    server: FakeAPIServer, directory: NodeDirectory, logs: list[Any]
) -> None:
    server.fail(Fault(status=500), verb="list", times=None)
    directory.look_up("here")
    until(lambda: len(server.seen("list", "nodes")) >= 4)
    assert sorted(directory.addresses) == ["elsewhere", "here"]
    assert [line["event"] for line in logs].count("cannot read node addresses, retrying") == 1


@pytest.fixture(name="fast_rounds")
def _fast_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cap the delay between rounds of lookups at 0.05 s."""
    monkeypatch.setattr("agent.failover.ejection.node_directory._MAX_BACKOFF_SECONDS", 0.05)


def is_full_list(request: Request) -> bool:
    return not (request.query.get("fieldSelector") or request.query.get("labelSelector"))


def count_relists(server: FakeAPIServer) -> int:
    """Count the requests that listed all Nodes, excluding the initial one."""
    return sum(map(is_full_list, server.seen("list", "nodes"))) - 1


def look_up_bogus_names(directory: NodeDirectory) -> None:
    """Flood the directory's queue with lookups of Nodes that don't exist."""
    for number in range(500):
        directory.look_up(f"invented-{number}")


def test_burst_of_new_nodes_causes_no_relist(
    server: FakeAPIServer, directory: NodeDirectory
) -> None:
    names = {f"new-{number}" for number in range(30)}
    server.put(*map(named_node, names))
    for name in names:
        directory.look_up(name)
    until(lambda: names <= directory.addresses.keys())
    assert count_relists(server) == 0


@pytest.mark.usefixtures("fast_rounds")
def test_failed_lookup_is_retried_by_name(server: FakeAPIServer, directory: NodeDirectory) -> None:
    server.put(named_node("new"))
    server.fail(Fault(status=500), verb="list", times=10)
    directory.look_up("new")
    until(lambda: "new" in directory.addresses)
    assert count_relists(server) == 0


def test_control_plane_is_read_by_label(server: FakeAPIServer, directory: NodeDirectory) -> None:
    role = {"node-role.kubernetes.io/control-plane": ""}
    server.put(node("192.0.2.7", name="control", labels=role))
    directory.look_up_control_plane()
    until(lambda: "control" in directory.addresses)
    assert count_relists(server) == 0


def test_lookup_evicts_a_deleted_node(server: FakeAPIServer, directory: NodeDirectory) -> None:
    server.delete("Node", "elsewhere", "")
    directory.look_up("elsewhere")
    until(lambda: list(directory.addresses) == ["here"])


@pytest.mark.usefixtures("fast_rounds")
def test_node_queued_after_bogus_names_is_found_with_few_requests(
    server: FakeAPIServer, directory: NodeDirectory
) -> None:
    """The directory relists all Nodes instead of working through 500 bogus names.

    A round stops after two lookups that find nothing. Once a name has been queued for eight rounds,
    the directory relists. So the server sees at most the initial list, 8 * 2 lookups, and the
    relist.
    """
    server.put(named_node("real"))
    look_up_bogus_names(directory)
    directory.look_up("real")
    until(lambda: "real" in directory.addresses)
    assert stays(lambda: len(server.seen("list", "nodes")) <= 1 + 8 * 2 + 1, 0.2)


@pytest.mark.usefixtures("fast_rounds")
def test_relist_keeps_additional_ips_unless_the_first_ip_changed(
    server: FakeAPIServer, directory: NodeDirectory
) -> None:
    """A relist returns a Table (kubectl's columns), which has only each Node's first InternalIP.

    Nodes n1 and n2 start with two cached IPs each. The Table shows the same first IP for n1, so n1
    keeps both. It shows a different first IP for n2, so n2 is left with only that one.
    """
    server.put(node("192.0.2.1", "192.0.2.101", name="n1"))
    server.put(node("192.0.2.102", "192.0.2.2", name="n2"))
    directory.look_up("n1")
    directory.look_up("n2")
    until(lambda: "n2" in directory.addresses)
    table = {
        "kind": "Table",
        "columnDefinitions": [{"name": "Name"}, {"name": "Internal-IP"}],
        "rows": [{"cells": [f"n{number}", f"192.0.2.{number}"]} for number in range(1, 31)],
    }
    server.fail(Fault(body=json.dumps(table).encode()), when=is_full_list)

    look_up_bogus_names(directory)  # the backlog forces a relist
    until(lambda: "n30" in directory.addresses)

    assert directory.addresses["n1"] == ("192.0.2.1", "192.0.2.101")
    assert directory.addresses["n2"] == ("192.0.2.2",)


class Simulation:
    """Runs a directory in the test's thread, on a clock that jumps ahead whenever it waits.

    Attributes:
        requests: The time of each request, and whether it listed all Nodes.
    """

    def __init__(
        self, server: FakeAPIServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self.requests: list[tuple[float, bool]] = []
        self._server = server
        self._client = make_client(str(write_kubeconfig(tmp_path / "kubeconfig", server)))
        self._monkeypatch = monkeypatch

    def grow_to(self, size: int) -> None:
        """Create ``size`` Nodes. If the agent would use a Table of them, serve one."""
        rows = [
            [f"n{number}", f"10.0.{number // 250}.{number % 250 + 1}"] for number in range(size)
        ]
        self._server.put(*(named_node(name, ip) for name, ip in rows))
        table = {
            "kind": "Table",
            "columnDefinitions": [{"name": "Name"}, {"name": "Internal-IP"}],
            "rows": [{"cells": cells} for cells in rows],
        }
        if size > 25:
            self._server.fail(Fault(body=json.dumps(table).encode()), when=is_full_list, times=None)

    def run(self, seconds: float, event: Callable[[NodeDirectory], None] | None = None) -> None:
        """Start a new agent 100 s before time 0, when ``event`` happens and recording begins."""
        directory = NodeDirectory(self._client)
        now = -100.0
        seen = len(self._server.seen("list", "nodes"))
        self.requests = []

        def wait(timeout: float = 0, *, is_idle: bool = False) -> bool:
            nonlocal now, seen, event
            requests = self._server.seen("list", "nodes")
            if now >= 0:
                self.requests += [(now, is_full_list(request)) for request in requests[seen:]]
            seen = len(requests)
            now += max(0, timeout)
            if event and is_idle and now >= 0:
                event(directory)
                now, event = 0.0, None
            if now > seconds:
                directory.stop()
            return now > seconds

        clock = SimpleNamespace(monotonic=lambda: now + 100)
        self._monkeypatch.setattr("agent.failover.ejection.node_directory.time", clock)
        self._monkeypatch.setattr(directory._stopping, "wait", wait)
        self._monkeypatch.setattr(directory._woken, "wait", lambda t=0: wait(t, is_idle=True))
        directory._run(self._client)


@pytest.fixture(name="simulation")
def _simulation(
    server: FakeAPIServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Simulation:
    return Simulation(server, tmp_path, monkeypatch)


@pytest.mark.parametrize("size", [100, 1000])
def test_idle_agent_lists_800_rows_an_hour_and_nothing_else(
    simulation: Simulation, size: int
) -> None:
    simulation.grow_to(size)
    simulation.run(size * 30)

    times = [at for at, is_list in simulation.requests if is_list]
    assert len(times) == len(simulation.requests) > 3
    for earlier, later in itertools.pairwise(times):
        assert size * 3600 / (later - earlier) == pytest.approx(800, rel=0.02)


@pytest.mark.parametrize(("size", "window"), [(20, 0), (1000, 19.5)])
def test_agents_spread_their_lookups_of_a_new_node_by_cluster_size(
    simulation: Simulation, size: int, window: float
) -> None:
    simulation.grow_to(size)
    times = []
    for _agent in range(20):
        simulation.run(60, lambda directory: directory.look_up("new"))
        times += [at for at, _ in simulation.requests]

    assert len(times) == 20
    assert window / 3 <= max(times) - min(times) <= max(times) <= window


def test_zone_outage_costs_one_list_instead_of_a_lookup_per_node(simulation: Simulation) -> None:
    def fail_zone(directory: NodeDirectory) -> None:
        for number in range(333):
            directory.recheck(f"n{number}")

    simulation.grow_to(1000)
    simulation.run(3600, fail_zone)

    assert [is_list for _, is_list in simulation.requests] == [False, False, True]
