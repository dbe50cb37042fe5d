"""Measure how connections fare at each failover level when pods and nodes die without warning.

Each level includes the previous ones. ``none`` disables failover. ``retry`` selects an endpoint
again when a SYN is refused or unanswered. ``eject`` stops using a dead node's endpoints before
Kubernetes notices the failure, and resets their stalled connections once they are terminating or
gone. ``full`` resets all of their connections, without waiting for Kubernetes.

onenth's agents run at their default level, unless pytest's ``--failover`` option overrides it. The
tests create a Service for each level that those agents allow, all selecting the same four pods.
Clients on an iptables node and an nftables node connect to all the Services concurrently. A
*stream* is the traffic from one client to one Service in one IP family.

The measurements are written to failover.json in the artifacts directory. With ``--kube-proxy``, the
same scenarios measure kube-proxy instead, but don't assert on its failure rates.
"""

import collections
import dataclasses
import functools
import json
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from agent.proxy.config.click_options import default_config
from agent.proxy.state.model import FAILOVER_LEVELS
from e2e.framework import http2
from e2e.framework.cluster import Cluster
from e2e.framework.connection_streams import (
    LONG_TIMEOUT,
    SHORT_TIMEOUT,
    Stream,
    max_expected_failures,
    streams_from,
    streams_to,
)
from e2e.framework.docker import Docker
from e2e.framework.host import Host
from e2e.framework.kube_proxy import kube_proxy
from e2e.framework.kubectl import NAMESPACE
from e2e.framework.rules import wait_programmed
from e2e.framework.services import Service, ServicePort, expose
from e2e.framework.shell import wait_equal
from e2e.framework.traffic import connect
from e2e.framework.workloads import Workload
from e2e.providers.kind import KindCluster

LEVELS = tuple(FAILOVER_LEVELS)
PORTS = (ServicePort(80, name="web"), ServicePort(53, protocol="UDP", name="dns"))
ENDPOINTS = 4
HTTP2_ENDPOINTS = 3
ROLLOUTS = 6
SECONDS_AFTER_REMOVAL = 110
#: How long a dead node's endpoints stay unready before they are gone. This outlasts a reset's wait.
UNREADY_SECONDS = 30
PARTITION_SECONDS = 90
EJECTION_SECONDS = 3
RESET_AFTER_GONE_SECONDS = 15
RESET_AFTER_FAILURE_SECONDS = 10
#: Slack added to each time limit, because a process on a busy machine can stall for this long.
SLACK_SECONDS = 10
#: The tolerated failure rate at the ``retry`` level when half of the endpoints are dead. A
#: connection fails only if every SYN picks a dead endpoint. Since Linux 6.5, a client sends five
#: SYNs in 5 s, so 1/32 of the connections fail. Older kernels send three, so 1/8 do. The values
#: below add a small margin. ``tcp_syn_linear_timeouts`` exists only since Linux 6.5.
DEAD_NODE_FAILURE_RATE = (
    0.04 if Path("/proc/sys/net/ipv4/tcp_syn_linear_timeouts").exists() else 0.135
)


class Results:
    """The measurements for failover.json, keyed by scenario, IP family and failover level."""

    def __init__(self) -> None:
        self.figures: dict[str, dict[str, Any]] = collections.defaultdict(dict)

    def add_counts(self, scenario: str, streams: Iterable[Stream]) -> None:
        """Add the streams' connection and query counts to a scenario, summing across clients."""
        for stream in streams:
            by_level = self.figures[scenario].setdefault(stream.family, {})
            by_level.setdefault(stream.service, collections.Counter()).update(stream.counts)

    def add_seconds(self, scenario: str, stream: Stream | http2.Session, seconds: float) -> None:
        """Record a duration for a scenario, keeping the longest across clients."""
        by_level = self.figures[scenario].setdefault(stream.family, {})
        by_level[stream.service] = max(round(seconds, 1), by_level.get(stream.service, 0))


@dataclasses.dataclass(frozen=True)
class NodeFailure:
    """The traffic recorded during a node failure, and its timeline as Unix timestamps.

    Attributes:
        dead_pods: The names of the endpoint pods on the failed node.
        cut_off: When the node was disconnected.
        noticed: When Kubernetes marked the node as not ready.
        removed: When its unready endpoints were removed from the client nodes' rules.
        gone: When they began to leave the EndpointSlices.
    """

    streams: list[Stream]
    dead_pods: set[str]
    cut_off: float
    noticed: float
    removed: float
    gone: float


@pytest.fixture(scope="module", name="results")
def _results(pytestconfig: pytest.Config) -> Iterator[Results]:
    """Collect measurements, and write them to failover.json after the module's last test."""
    results = Results()
    yield results
    directory = pytestconfig.getoption("--artifacts")
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "failover.json").write_text(json.dumps(results.figures, indent=2) + "\n", "utf-8")


@pytest.fixture(scope="module", name="levels")
def _levels(cluster: Cluster, pytestconfig: pytest.Config) -> Iterator[dict[str, str]]:
    """Map the failover levels to compare, lowest first, to the annotation that selects each.

    The agents' own level needs no annotation, and maps to "".

    With ``--kube-proxy``, this replaces the agents with kube-proxy as the only "level".
    """
    if not pytestconfig.getoption("--kube-proxy"):
        own = pytestconfig.getoption("--failover") or default_config().failover
        allowed = LEVELS if own == "eject" else LEVELS[: LEVELS.index(own) + 1]
        yield {level: "" if level == own else level for level in allowed}
        return
    with cluster.agents.removed():
        for node in cluster.nodes:
            node.run("onenth", "cleanup")
        with kube_proxy(cluster, "iptables"):
            yield {"kube-proxy": ""}


@pytest.fixture(scope="module", name="client_nodes")
def _client_nodes(cluster: Cluster) -> list[Host]:
    """The first and last nodes, which host the clients while the second node is down.

    In kind, the two client nodes use different proxy modes.
    """
    return [*cluster.nodes[:1], *cluster.nodes[1:][-1:]]


@pytest.fixture(scope="module", name="clients")
def _clients(cluster: Cluster, client_nodes: list[Host]) -> list[Host]:
    """One client pod on each of ``client_nodes``, for the dead node scenario."""
    return cluster.workload("clients", len(client_nodes), client_nodes).pods()


@pytest.fixture(scope="module", name="worker_clients")
def _worker_clients(cluster: Cluster) -> list[Host]:
    """Clients on the first two nodes. In kind, these are workers with different proxy modes.

    No client runs on the control plane node, because during a rollout its agent has to compete for
    CPU with the control plane components.
    """
    return cluster.workload("worker-clients", 2, cluster.nodes[:2]).pods()


@pytest.fixture(scope="module", name="web")
def _web(cluster: Cluster) -> Workload:
    """Echo servers that have no preStop hook and exit immediately on SIGTERM."""
    return cluster.workload("web", ENDPOINTS, cluster.nodes[:3])


@pytest.fixture(scope="module", name="services")
def _services(cluster: Cluster, web: Workload, levels: dict[str, str]) -> dict[str, Service]:
    """One TCP Service for the web pods per failover level, keyed by level."""
    return expose_and_wait(cluster, web, levels, cluster.nodes[:2], PORTS[:1])


def expose_at_levels(
    workload: Workload, levels: dict[str, str], ports: Sequence[ServicePort]
) -> dict[str, Service]:
    """Create a Service for each level, with the annotation that ``levels`` maps it to."""
    return {
        level: expose(workload, ports, {"onenth.dev/failover": annotation} if annotation else {})
        for level, annotation in levels.items()
    }


def expose_and_wait(
    cluster: Cluster,
    workload: Workload,
    levels: dict[str, str],
    nodes: list[Host],
    ports: Sequence[ServicePort],
) -> dict[str, Service]:
    """Create a Service for each level, and wait until ``nodes`` have its rules."""
    services = expose_at_levels(workload, levels, ports)
    for service in services.values():
        wait_programmed(cluster, service, ENDPOINTS, nodes)
    return services


def assert_refusals_are_hidden(streams: list[Stream], ipv6_timeout: float = SHORT_TIMEOUT) -> None:
    """Assert that Services with failover shield their clients from refused connections.

    Allowing for random variation, at most 0.1% of handshakes may fail or take longer than 250 ms
    (``ipv6_timeout`` seconds for IPv6).
    """
    for stream in streams_to(streams, *LEVELS[1:]):
        counts = stream.counts
        timeout = SHORT_TIMEOUT if stream.family == "IPv4" else ipv6_timeout
        assert stream.failed(timeout) <= max_expected_failures(counts["total"], 0.001), stream
        # A "lost" connection was accepted by a server that exited before responding. No proxy can
        # prevent that, and it happens more often when the server is busy, so allow 1%.
        assert counts["lost"] <= max_expected_failures(counts["total"], 0.01), stream


def test_connection_attempts_succeed_during_rollouts(
    worker_clients: list[Host], web: Workload, services: dict[str, Service], results: Results
) -> None:
    """Old pods exit before the nodes remove their endpoints, so failover must retry elsewhere."""
    with streams_from(worker_clients, services) as streams:
        for _ in range(ROLLOUTS):
            old_pods = web.pod_names()
            web.restart()
            assert not old_pods & web.pod_names()

    results.add_counts("rollouts", streams)
    # Give IPv6 a longer timeout, because with any proxy, a new pod can be unreachable for up to a
    # second. Its node can't resolve the pod's MAC address until duplicate address detection has
    # finished on the node's end of the veth pair.
    assert_refusals_are_hidden(streams, ipv6_timeout=LONG_TIMEOUT)


def test_new_connections_avoid_a_killed_server(
    cluster: Cluster,
    worker_clients: list[Host],
    web: Workload,
    services: dict[str, Service],
    results: Results,
) -> None:
    """Each server gets SIGKILL in turn, and refuses connections until the kubelet notices."""
    with streams_from(worker_clients, services) as streams:
        for pod in web.pods():
            cluster.kill(pod)

    results.add_counts("killed server", streams)
    assert_refusals_are_hidden(streams)
    if unprotected := streams_to(streams, "none"):
        assert any(stream.failed(LONG_TIMEOUT) for stream in unprotected)


@pytest.fixture(scope="module", name="failure")
def _failure(
    cluster: Cluster, clients: list[Host], client_nodes: list[Host], levels: dict[str, str]
) -> NodeFailure:
    """Disconnect a worker that hosts half of the endpoints, and return the recorded traffic.

    Recording continues for ``SECONDS_AFTER_REMOVAL`` after Kubernetes marks those endpoints
    unready. After ``UNREADY_SECONDS`` of that, their pods leave the Services. The worker is then
    reconnected, and is serving again by the time this returns.
    """
    if not isinstance(cluster, KindCluster):
        pytest.skip("disconnecting a node needs --provider kind")
    node = cluster.nodes[1]
    living = cluster.workload("living", ENDPOINTS // 2, client_nodes)
    dying = cluster.workload("dying", ENDPOINTS // 2, [node])
    both = dataclasses.replace(living, name="both", selector="group=both")
    dead_pods, all_pods = dying.pod_names(), dying.pod_names() | living.pod_names()
    label_pods = functools.partial(cluster.kubectl, "-n", NAMESPACE, "label", "pods")
    label_pods(*all_pods, both.selector)
    services = expose_and_wait(cluster, both, levels, client_nodes, PORTS)
    lowest = next(iter(services.values()))

    with cluster.default_node_grace_period():
        try:
            with streams_from(clients, services, persistent=24) as streams:
                cluster.cut_off(node.name)
                cut_off = time.time()
                cluster.wait_node(node, ready="Unknown")
                noticed = time.time()
                # To tell when Kubernetes removes the dead endpoints, watch the Service without
                # failover. At higher levels, ejection can drop them from the rules sooner.
                wait_programmed(cluster, lowest, ENDPOINTS // 2, client_nodes)
                removed = time.time()
                time.sleep(UNREADY_SECONDS)
                gone = time.time()
                label_pods(*dead_pods, "group-")
                time.sleep(SECONDS_AFTER_REMOVAL - UNREADY_SECONDS)
        finally:
            cluster.reconnect(node.name)
            cluster.wait_node(node, ready="True")

    label_pods(*dead_pods, both.selector)
    for client in clients:
        answering = functools.partial(responders, client, [*services.values()][-1])
        wait_equal(f"{client.name} reaches all endpoints again", answering, all_pods)
    return NodeFailure(streams, dead_pods, cut_off, noticed, removed, gone)


def responders(client: Host, service: Service) -> set[str]:
    """Return the names of the pods that respond to a batch of connections to the Service."""
    return set(connect(client, service.ip, 80, 80, timeout=2).answers)


def test_retries_save_most_connections_before_kubernetes_notices_a_dead_node(
    failure: NodeFailure, results: Results
) -> None:
    """With a 5 s timeout, about half of the connections fail at ``none``, but few at ``retry``."""
    streams = [stream.between(failure.cut_off, failure.noticed) for stream in failure.streams]

    results.add_counts("dead node", streams)
    for stream in streams:
        results.add_seconds("seconds until noticed", stream, failure.noticed - failure.cut_off)
    for stream in streams_to(streams, "none"):
        assert stream.failed(LONG_TIMEOUT) > 0.38 * stream.counts["total"], stream
    for stream in streams_to(streams, "retry"):
        limit = max_expected_failures(stream.counts["total"], DEAD_NODE_FAILURE_RATE)
        assert stream.failed(LONG_TIMEOUT) + stream.counts["lost"] <= limit, stream


def test_the_endpoints_of_a_dead_node_are_ejected(failure: NodeFailure, results: Results) -> None:
    """At the ``eject`` and ``full`` levels, traffic recovers within seconds of the node's death.

    From then on, no handshake is slow, and no request or DNS query is lost.
    """
    for stream in streams_to(failure.streams, "eject", "full"):
        during = stream.between(failure.cut_off, failure.removed)
        affected = {
            "slow connect": [c for c in during.connects if c.fails(SHORT_TIMEOUT)],
            "lost request": [c for c in during.connects if c.outcome == "lost"],
            "lost query": [query for query in during.queries if query.fails(LONG_TIMEOUT)],
        }
        for what, calls in affected.items():
            last = max((call.start for call in calls), default=failure.cut_off)
            results.add_seconds(f"seconds until the last {what}", stream, last - failure.cut_off)
            assert last - failure.cut_off <= EJECTION_SECONDS + SLACK_SECONDS, (what, stream)


def test_no_connection_fails_after_dead_endpoints_are_removed(
    failure: NodeFailure, results: Results
) -> None:
    """Stale conntrack entries must not steer new connections to the dead node.

    A new connection can match a stale entry if the client reuses a source port.
    """
    end = failure.removed + SECONDS_AFTER_REMOVAL
    streams = [stream.between(failure.removed, end) for stream in failure.streams]

    results.add_counts("after the removal", streams)
    for stream in streams_to(streams, *LEVELS):
        assert {connect.outcome for connect in stream.connects} == {"answered"}, stream


@pytest.mark.parametrize(("kind", "resetting"), [("idle", {"full"}), ("busy", {"eject", "full"})])
def test_connections_to_dead_pods_are_reset_if_busy_at_eject_and_always_at_full(
    failure: NodeFailure, kind: str, resetting: set[str]
) -> None:
    for stream in failure.streams:
        connections = stream.idle if kind == "idle" else stream.busy
        dead = [connection for connection in connections if connection.server in failure.dead_pods]
        ended = [connection for connection in connections if connection.end is not None]
        assert dead
        assert ended == (dead if stream.service in resetting else []), stream


def test_resets_wait_until_the_endpoint_is_gone_at_eject_but_not_at_full(
    failure: NodeFailure, results: Results
) -> None:
    windows = {
        "eject": (failure.gone, failure.gone + RESET_AFTER_GONE_SECONDS),
        "full": (failure.cut_off, failure.cut_off + RESET_AFTER_FAILURE_SECONDS),
    }
    for stream in streams_to(failure.streams, *windows):
        earliest, latest = windows[stream.service]
        ends = [held.end for held in (*stream.idle, *stream.busy) if held.end is not None]
        assert ends, stream
        results.add_seconds("seconds until the last reset", stream, max(ends) - failure.cut_off)
        assert min(ends) >= earliest, stream
        assert max(ends) <= latest + SLACK_SECONDS, stream


@dataclasses.dataclass(frozen=True)
class Http2Setup:
    """HTTP/2 clients, and Services that have two of their three pods on ``victim``.

    Attributes:
        services: A Service at ``eject`` and one at ``full``, keyed by level.
        doomed: The names of the pods on ``victim``.
    """

    cluster: KindCluster
    clients: list[Host]
    services: dict[str, Service]
    victim: Host
    doomed: set[str]

    def affected(self, sessions: list[http2.Session], level: str) -> list[http2.Session]:
        """Return the sessions of one Service that began on ``victim``."""
        found = [s for s in sessions if s.service == level and s.first_server in self.doomed]
        streams = len(self.clients) * len(self.cluster.families)
        assert len({(session.node, session.family) for session in found}) == streams
        return found


@pytest.fixture(scope="module", name="http2_setup")
def _http2_setup(
    request: pytest.FixtureRequest,
    cluster: Cluster,
    client_nodes: list[Host],
    levels: dict[str, str],
) -> Http2Setup:
    if not isinstance(cluster, KindCluster):
        pytest.skip("disconnecting a node needs --provider kind")
    if "full" not in levels:
        pytest.skip("these agents don't allow the level full")
    docker: Docker = request.getfixturevalue("docker")
    http2.load_image(docker, cluster)

    victim = cluster.nodes[1]
    clients = http2.deploy(cluster, "curl", len(client_nodes), client_nodes).pods()
    living = http2.deploy(cluster, "nginx-living", 1, client_nodes[:1])
    doomed = http2.deploy(cluster, "nginx-doomed", 2, [victim]).pod_names()
    both = dataclasses.replace(living, name="nginx", selector="group=nginx")
    cluster.kubectl("-n", NAMESPACE, "label", "pods", *living.pod_names(), *doomed, both.selector)
    wanted = {level: levels[level] for level in ("eject", "full")}
    return Http2Setup(cluster, clients, expose_at_levels(both, wanted, PORTS[:1]), victim, doomed)


def test_http2_sessions_survive_a_partition_beside_a_service_at_full(
    http2_setup: Http2Setup, client_nodes: list[Host]
) -> None:
    """The partition lasts long enough for Kubernetes to mark the node's pods unready."""
    cluster, victim = http2_setup.cluster, http2_setup.victim
    for service in http2_setup.services.values():
        wait_programmed(cluster, service, HTTP2_ENDPOINTS, client_nodes)

    with (
        cluster.default_node_grace_period(),
        http2.sessions_from(http2_setup.clients, http2_setup.services) as sessions,
    ):
        try:
            cluster.cut_off(victim.name)
            heal_at = time.monotonic() + PARTITION_SECONDS
            unready = ("--for=condition=Ready=False", "--timeout=-1s")
            cluster.kubectl("-n", NAMESPACE, "wait", *unready, "pods", *http2_setup.doomed)
            time.sleep(max(UNREADY_SECONDS, heal_at - time.monotonic()))
        finally:
            cluster.reconnect(victim.name)
            cluster.wait_node(victim, ready="True")

    assert all(session.reconnected_at for session in http2_setup.affected(sessions, "full"))
    assert [s for s in http2_setup.affected(sessions, "eject") if s.reconnected_at] == []


def test_http2_clients_of_a_service_at_full_recover_within_ten_seconds_of_a_power_failure(
    http2_setup: Http2Setup, client_nodes: list[Host], results: Results
) -> None:
    """No client opens a new connection that could help the agents to notice the failure."""
    cluster, service = http2_setup.cluster, http2_setup.services["full"]
    wait_programmed(cluster, service, HTTP2_ENDPOINTS, client_nodes)

    try:
        with http2.sessions_from(http2_setup.clients, {"full": service}) as sessions:
            failed_at = time.time()
            cluster.power_off(http2_setup.victim.name)
    finally:
        cluster.restart_node(http2_setup.victim)

    for session in http2_setup.affected(sessions, "full"):
        assert session.reconnected_at, session
        seconds = session.reconnected_at - failed_at
        results.add_seconds("seconds until HTTP/2 recovers", session, seconds)
        assert seconds <= RESET_AFTER_FAILURE_SECONDS, session
