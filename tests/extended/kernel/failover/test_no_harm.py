"""Check that clients are no worse off with onenth's default failover than with a real kube-proxy.

Failover retries a failed TCP handshake on another endpoint, and *ejects* (stops using) dead nodes.
Each proxy gets its own cluster with the same Services. Endpoint selection is random, so connections
are compared by the kind of endpoint that got their first SYN. With kube-proxy, that endpoint alone
determines the outcome.

These are black-box tests. They assume nothing about the failover rules, and count SYNs instead of
measuring time.
"""

import asyncio
import contextlib
import errno
import itertools
import re
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from agent.diagnostics.testbed.testbed import CLUSTER_CIDRS
from tests.extended.kernel.failover.slow_link import SlowLink
from tests.support import programs
from tests.support.failover.endpoints import (
    REFUSED,
    REQUEST,
    Clients,
    Endpoint,
    address_family,
    set_sequence,
)
from tests.support.failover.failover_cluster import V4, V6, FailoverCluster, OtherNode, Service
from tests.support.netns.kubeproxy import KubeProxy
from tests.support.netns.running import KUBE_PROXY, NFTABLES, RunningAgent
from tests.support.objects import TARGET
from tests.support.wait import DEADLINE

#: The ways an endpoint can behave. REFUSES sends an RST, SILENT drops everything, and DENIED sends
#: ICMP "port unreachable", like a NetworkPolicy implemented with ``-j REJECT``.
ACCEPTS, REFUSES, SILENT, SLOW, DENIED = KINDS = "accepts", "refuses", "silent", "slow", "denied"
ANSWERED = "answered"
TIMED_OUT = "timed out"
#: Maps the kind of endpoint that gets the first SYN to the connection's outcome with kube-proxy.
WITH_KUBE_PROXY = {
    ACCEPTS: ANSWERED,
    SLOW: ANSWERED,
    REFUSES: REFUSED,
    DENIED: REFUSED,
    SILENT: TIMED_OUT,
}
PROXIES = (KUBE_PROXY, "nft", NFTABLES)
#: Minimum length of the node outage, in seconds. Ejecting a node takes less than two seconds.
OUTAGE = 4
PATHS = ("pod cluster-ip", "host cluster-ip", "external node-port")
#: The number of connections to each Service over each of the PATHS (client and address type).
CONNECTIONS_PER_PATH = 6
#: A slow endpoint's round-trip time in seconds, just above the 1 s SYN retransmission timeout.
ROUND_TRIP = 1.2
#: How long a client tries to connect, in seconds. Since Linux 6.5, that is enough for eight SYNs.
CONNECT_TIMEOUT = 12
#: ``tcpi_total_retrans`` and ``tcpi_segs_in`` of ``struct tcp_info`` (linux/tcp.h).
TCP_INFO = struct.Struct("100xI36xI")
#: An nft table that maps each source port to the endpoint that got its first SYN. The chain runs
#: after DNAT, but before masquerading can change the port.
RECORDER = """
table {ip} recorder {{
    map first {{ typeof tcp sport : {ip} daddr; flags dynamic; size 65536; }}
    chain record {{
        type filter hook postrouting priority 0;
        tcp flags == syn tcp dport {port} add @first {{ tcp sport : {ip} daddr }}
    }}
}}
"""


class Case(NamedTuple):
    """A Service to test, with one endpoint for each item in ``kinds``.

    If ``has_worked`` is set, the Service serves some connections before any endpoints are broken.
    """

    kinds: tuple[str, ...]
    family: int
    has_worked: bool


class Connection(NamedTuple):
    """The result of opening one TCP connection and sending a request on it.

    Attributes:
        first: The kind of endpoint that the first SYN went to.
        outcome: ANSWERED, TIMED_OUT, an errno name, or a description of a failure after connecting.
        syns: The number of SYNs that the client sent.
        timeouts: How many of those SYNs followed a retransmission timeout (a second or more).
    """

    proxy: str
    case: Case
    path: str
    first: str
    outcome: str
    syns: int
    timeouts: int


ENDPOINTS = (
    *((kind,) * count for kind in KINDS for count in (1, 2)),
    *itertools.combinations(KINDS, 2),
    *((kind,) * 7 for kind in (REFUSES, SLOW, DENIED)),
    (ACCEPTS, ACCEPTS, REFUSES),
    (*[ACCEPTS] * 6, REFUSES, REFUSES),
    (ACCEPTS, *KINDS),
)
#: Each entry of ``ENDPOINTS`` is tested once over IPv4 and once over IPv6. ``has_worked`` is set
#: for IPv6 in the first entry, for IPv4 in the second, and so on.
CASES = [
    Case(kinds, (V4, V6)[(number + has_worked) % 2], has_worked)
    for number, kinds in enumerate(ENDPOINTS)
    for has_worked in (False, True)
]


class Cluster(FailoverCluster):
    """A cluster that runs either kube-proxy in iptables mode or onenth with default failover."""

    def __init__(self, proxy: str) -> None:
        super().__init__(proxy, "")
        self._source_ports = itertools.count(20000)

    def new_agent(self, directory: Path) -> RunningAgent:
        if self._backend == KUBE_PROXY:
            return KubeProxy(self.node, directory, self.api)
        flags = "--cluster-cidr", ",".join(CLUSTER_CIDRS)
        return RunningAgent(self.node, directory, self.api, *flags, backend=self._backend)

    def run_cases(self) -> list[Connection]:
        """Create a Service for each of the ``CASES``, and connect to all of them concurrently."""
        self._link = SlowLink(self.node, self.testbed.pods[0].namespace, ROUND_TRIP)
        self.enter_context(self._link)
        self._kinds: dict[str, str] = {}  # keyed by endpoint IP
        with ThreadPoolExecutor(len(CASES)) as pool:
            services = list(pool.map(self._create_service, CASES))
        self.nft("".join(RECORDER.format(ip=ip, port=TARGET) for ip in ("ip", "ip6")))
        wanted = [
            (case, path, self._socket(path, service), service.address(path.split()[1]))
            for case, service in zip(CASES, services, strict=True)
            for path in PATHS * CONNECTIONS_PER_PATH
        ]
        ports = [sock.getsockname()[1] for _, _, sock, _ in wanted]
        results = asyncio.run(connect_all((sock, address) for _, _, sock, address in wanted))
        listing = "".join(self.nft(f"list map {ip} recorder first") for ip in ("ip", "ip6"))
        first = dict(re.findall(r"(\d+) : ([\da-f.:]+)", listing))
        return [
            Connection(self._backend, case, path, self._kinds[first[str(port)]], *result)
            for (case, path, _, _), port, result in zip(wanted, ports, results, strict=True)
        ]

    def moved_by_an_outage(self) -> dict[str, int]:
        """Take a node down briefly, and count the clients that end up on a different endpoint.

        The result is keyed by the type of client, such as "idle UDP flows".
        """
        node = self.other_node(2)
        endpoints = [*node.pods, *self.endpoints(2)]
        plain = self.service(endpoints)
        timeout = {"clientIP": {"timeoutSeconds": 10800}}
        sticky = self.service(endpoints, sessionAffinity="ClientIP", sessionAffinityConfig=timeout)
        self.clients["external"].run(["ip", "route", "add", "local", "172.20.0.0/24", "dev", "lo"])

        with contextlib.ExitStack() as stack:

            def begin_sessions() -> list[Clients]:
                sources = (f"172.20.0.{number}" for number in range(1, 25))
                connections = (self.connect(sticky, 1, PATHS[-1], source=ip) for ip in sources)
                return list(map(stack.enter_context, connections))

            groups = {
                "idle connections": stack.enter_context(self.connect(plain, 24)),
                "idle UDP flows": stack.enter_context(self.connect(plain, 24, udp=True)),
                "running UDP flows": stack.enter_context(self.connect(plain, 24, udp=True)),
            }
            before = {name: group.peers() for name, group in groups.items()}
            sessions = [session.wait() for session in begin_sessions()]
            with self._outage(node, plain):
                groups["running UDP flows"].peers(seconds=0.1)
                during = begin_sessions()
            moved = {name: differences(before[name], g.peers()) for name, g in groups.items()}
            moved["waiting sessions"] = differences(sessions, [each.wait() for each in during])
            moved["sessions"] = differences(sessions, [each.wait() for each in begin_sessions()])
        return moved

    @contextlib.contextmanager
    def _outage(self, node: OtherNode, service: Service) -> Iterator[None]:
        """Take a node and its pods down for the ``with`` block, and for at least OUTAGE seconds.

        With onenth, the outage also lasts until traffic to ``service`` has gotten the node ejected.
        """
        if self._backend != KUBE_PROXY:
            node.wait_probed()
        end = time.monotonic() + OUTAGE
        for endpoint in (*node.pods, node.host):
            endpoint.die()
        yield

        def is_over() -> bool:
            is_ejected = self._backend == KUBE_PROXY or self.ejected(service)
            return bool(is_ejected) and time.monotonic() >= end

        self.use_until(service, is_over)
        node.recover()

    def _create_service(self, case: Case) -> Service:
        endpoints = self.endpoints(len(case.kinds), case.family)
        kinds = dict(zip(endpoints, case.kinds, strict=True))
        self._kinds.update((endpoint.ip, kind) for endpoint, kind in kinds.items())
        for endpoint in endpoints:
            if kinds[endpoint] == SLOW:
                self._link.route(endpoint.ip)
        service = self.service(endpoints)
        if case.has_worked:
            self._warm_up(service, has_slow=SLOW in case.kinds)
        for endpoint in endpoints:
            break_endpoint(endpoint, kinds[endpoint])
        return service

    def _warm_up(self, service: Service, *, has_slow: bool) -> None:
        """Connect successfully to the node port and the cluster IP.

        With ``has_slow``, open enough connections that one is all but sure to get a slow endpoint.
        """
        with (
            self.connect(service, 1, PATHS[-1]) as external,
            self.connect(service, 50 if has_slow else 1) as internal,
        ):
            outcomes = external.wait() + internal.wait()
        assert outcomes.keys() <= self._kinds.keys(), outcomes

    def _socket(self, path: str, service: Service) -> socket.socket:
        """Return a non-blocking socket whose unique source port identifies it to RECORDER."""
        family = address_family(service.address()[0])
        client, _ = path.split()
        sock = self.enter_context(self.clients[client].call(socket.socket, family))
        sock.settimeout(0)
        set_sequence(sock)
        sock.bind(("", next(self._source_ports)))
        return sock


def differences(before: Iterable[object], after: Iterable[object]) -> int:
    return sum(old != new for old, new in zip(before, after, strict=True))


def break_endpoint(endpoint: Endpoint, kind: str) -> None:
    if kind == REFUSES:
        endpoint.refuse()
    elif kind == SILENT:
        endpoint.die()
    elif kind == DENIED:
        endpoint.filter("reject")


async def connect_all(
    sockets: Iterable[tuple[socket.socket, tuple[str, int]]],
) -> list[tuple[str, int, int]]:
    tasks = []
    for sock, address in sockets:
        tasks.append(asyncio.create_task(connect(sock, address)))
        await asyncio.sleep(0.001)
    return await asyncio.gather(*tasks)


async def connect(sock: socket.socket, address: tuple[str, int]) -> tuple[str, int, int]:
    """Connect and send a request. Return ``(outcome, SYNs sent, retransmission timeouts)``."""
    loop = asyncio.get_running_loop()
    try:
        await asyncio.wait_for(loop.sock_connect(sock, address), CONNECT_TIMEOUT)
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, TIMED_OUT), *count_syns(sock)
    counts = count_syns(sock)
    try:
        await loop.sock_sendall(sock, REQUEST)
        answer = await asyncio.wait_for(loop.sock_recv(sock, 100), DEADLINE)
    except OSError as error:
        return f"connected, then {error!r}", *counts
    return ANSWERED if answer else "connected, then EOF", *counts


def count_syns(sock: socket.socket) -> tuple[int, int]:
    """Return the number of SYNs that a socket sent, and how many of them followed a timeout.

    Not every retransmission follows a timeout: once per handshake, an unexpected ACK makes Linux
    retransmit its SYN early. A connecting socket normally receives at most one segment (the SYN-ACK
    or RST), so an extra segment is assumed to be such an ACK.
    """
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
    repeated, received = TCP_INFO.unpack(info)
    return 1 + repeated, max(repeated - (received > 1), 0)


@pytest.fixture(scope="module")
def clusters() -> Iterator[list[Cluster]]:
    programs.require("kube-proxy")
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(Cluster(proxy)) for proxy in PROXIES]


@pytest.fixture(scope="module")
def connections(clusters: list[Cluster]) -> list[Connection]:
    with ThreadPoolExecutor() as pool:
        return list(itertools.chain(*pool.map(Cluster.run_cases, clusters)))


def with_kinds(connections: list[Connection], *kinds: str) -> list[Connection]:
    """Return the connections to Services that have all of these endpoint kinds and no others."""
    return [conn for conn in connections if set(conn.case.kinds) == set(kinds)]


def is_known_limitation(conn: Connection) -> bool:
    """Return whether failover is allowed to do worse than kube-proxy for this connection.

    There are two such cases. Failover may give up on a slow endpoint after one second and retry on
    a broken endpoint. It may also retry a failed handshake on a SILENT endpoint, so that the client
    times out instead of getting a prompt error.
    """
    kinds = set(conn.case.kinds)
    if conn.first == SLOW:  # a slow endpoint looks dead until its first reply
        return not conn.case.has_worked and bool(kinds - {SLOW, ACCEPTS})
    return conn.first != ACCEPTS and conn.outcome == TIMED_OUT and SILENT in kinds


def test_first_endpoint_determines_the_outcome_with_kube_proxy(
    connections: list[Connection],
) -> None:
    outcomes = {(c.first, c.outcome) for c in connections if c.proxy == KUBE_PROXY}
    assert outcomes == set(WITH_KUBE_PROXY.items())


def test_connection_that_succeeds_with_kube_proxy_still_succeeds(
    connections: list[Connection],
) -> None:
    same = [
        c
        for c in connections
        if WITH_KUBE_PROXY[c.first] == ANSWERED and not is_known_limitation(c)
    ]
    assert [conn for conn in same if conn.outcome != ANSWERED] == []


def test_connection_refused_with_kube_proxy_succeeds_or_is_refused(
    connections: list[Connection],
) -> None:
    same = [
        c for c in connections if WITH_KUBE_PROXY[c.first] == REFUSED and not is_known_limitation(c)
    ]
    assert [conn for conn in same if conn.outcome not in {ANSWERED, REFUSED}] == []


def test_connection_to_a_healthy_endpoint_needs_one_syn(connections: list[Connection]) -> None:
    assert [conn for conn in connections if conn.first == ACCEPTS and conn.syns > 1] == []


def test_refusal_costs_at_most_one_timeout(connections: list[Connection]) -> None:
    refused = with_kinds(connections, REFUSES) + with_kinds(connections, REFUSES, ACCEPTS)
    assert [conn for conn in refused if conn.syns > 3 or conn.timeouts > 1] == []


def test_service_that_has_never_worked_refuses_without_a_timeout(
    connections: list[Connection],
) -> None:
    """A prompt refusal lets clients of a dual-stack Service fall back to the other IP family."""
    refused = [conn for conn in with_kinds(connections, REFUSES) if not conn.case.has_worked]
    assert [conn for conn in refused if conn.timeouts] == []


def test_one_refusing_endpoint_costs_no_timeout(connections: list[Connection]) -> None:
    harmed = [
        conn
        for conn in with_kinds(connections, REFUSES, ACCEPTS)
        if conn.proxy != KUBE_PROXY and conn.case.kinds.count(REFUSES) == 1
        if conn.outcome != ANSWERED or conn.timeouts
    ]
    assert harmed == []


def test_denied_client_sends_no_more_syns_than_with_kube_proxy(
    connections: list[Connection],
) -> None:
    """A client rejected by ICMP may send at most as many SYNs as the worst case with kube-proxy.

    That worst case can be two SYNs, because an ICMP error that arrives during the connect(2) call
    doesn't abort the handshake.

    Both IP families share the limit, although IPv4 clients usually see the error in poll(2) and
    stop at one SYN. A separate IPv4 limit would be flaky: if the test process stalls for a second
    before polling, the kernel sends the second SYN.
    """
    denied = with_kinds(connections, DENIED)
    most = max(conn.syns for conn in denied if conn.proxy == KUBE_PROXY)
    assert [conn for conn in denied if conn.syns > most] == []


def test_short_outage_moves_no_connections_flows_or_sessions(clusters: list[Cluster]) -> None:
    with ThreadPoolExecutor() as pool:
        with_kube_proxy, *with_agents = pool.map(Cluster.moved_by_an_outage, clusters)
    assert set(with_kube_proxy.values()) == {0}
    assert with_agents == [with_kube_proxy] * 2
