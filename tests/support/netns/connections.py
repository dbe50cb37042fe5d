"""Make connections to the testbed's echo servers, and report their outcomes.

``call`` makes one connection, ``dial`` makes many at once, and ``no_connection_fails`` keeps
traffic flowing during a change. A failed connection has one of these outcomes:

- ``refused``
- ``dropped``, if the attempt timed out
- ``reset``, if the connection was reset or closed without a response
- the errno name of any other error, such as ``EHOSTUNREACH``
"""

import asyncio
import contextlib
import dataclasses
import errno
import socket
import struct
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from agent.diagnostics.testbed.namespaces import Namespace
from agent.diagnostics.testbed.testbed import Testbed
from tests.support.wait import DEADLINE, until

#: An IP address and a TCP port.
Target = tuple[str, int]

#: Number of connections that are held open throughout the change.
_HELD_CONNECTIONS = 60
#: Minimum number of new connections to each target, both before and after the change.
_MIN_NEW_CONNECTIONS = 20
#: TCP handshake timeout. The kernel retransmits a lost SYN after one second, so a longer timeout
#: would hide the loss. A timeout this short is safe even on a busy machine, because the kernel
#: completes handshakes without waiting for a process.
_HANDSHAKE_TIMEOUT_SECONDS = 0.9
#: How long to wait for a target with ``may_be_dropped`` before reporting it as dropped.
_DROP_SECONDS = 1.2
#: The timeout for targets that should respond. Only a failing test waits this long.
_DEADLINE_SECONDS = 20.0
#: Maximum number of UDP requests in flight, to avoid overflowing a server's receive buffer. Targets
#: with ``may_be_dropped`` set are exempt, so that waiting for their timeouts doesn't delay others.
_MAX_UDP_IN_FLIGHT = 16
#: ``IP_RECVERR`` and ``IPV6_RECVERR`` (linux/in.h, linux/in6.h), which the socket module lacks.
_RECVERR = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}


def failure_outcome(error: OSError) -> str:
    """Return the outcome of a connection that failed with ``error``."""
    if isinstance(error, TimeoutError):
        return "dropped"
    if error.errno == errno.ECONNREFUSED:
        return "refused"
    if error.errno in {errno.ECONNRESET, errno.EPIPE}:
        return "reset"
    return errno.errorcode.get(error.errno or 0, "unknown")


class Connection:
    """A TCP connection to an echo server, which responds to each request with its name."""

    def __init__(self, target: Target, connect_timeout: float = DEADLINE) -> None:
        self._socket = socket.create_connection(target, connect_timeout)
        self._socket.settimeout(DEADLINE)
        # Close with an RST, so that no socket or conntrack entry lingers in TIME_WAIT.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def request(self) -> str:
        self._socket.sendall(b"who\n")
        return self._socket.recv(4096).decode().partition(" ")[0] or "reset"

    def close(self) -> None:
        self._socket.close()


def call(target: Target, connect_timeout: float = DEADLINE) -> str:
    """Connect, send a request and close. Return the server's name, or the failure."""
    try:
        with contextlib.closing(Connection(target, connect_timeout)) as connection:
            return connection.request()
    except OSError as error:
        return failure_outcome(error)


@dataclasses.dataclass(frozen=True)
class DialTarget:
    """A connection to attempt.

    Attributes:
        source: The source IP to bind to, or an empty string to let the kernel choose.
        may_be_dropped: Whether getting no reply is an expected outcome. This shortens the timeout.
    """

    address: str
    port: int
    protocol: str = "tcp"
    source: str = ""
    may_be_dropped: bool = False


def dial(namespace: Namespace, calls: Mapping[str, DialTarget]) -> dict[str, str]:
    """Connect to the named targets concurrently, and map each name to its outcome.

    A successful outcome is the server's name and the source IP that it saw: ``pod-1 192.168.0.1``.
    """
    outcomes = namespace.call(lambda: asyncio.run(_dial_concurrently(calls.values())))
    return dict(zip(calls, outcomes, strict=True))


def dial_all(calls: Sequence[tuple[Namespace, Mapping[str, DialTarget]]]) -> dict[str, str]:
    """Run ``dial`` in several namespaces concurrently, and merge the results.

    Target names must be unique across the namespaces.
    """
    with ThreadPoolExecutor(len(calls)) as pool:
        results = pool.map(lambda arguments: dial(*arguments), calls)
        return {name: outcome for outcomes in results for name, outcome in outcomes.items()}


async def _dial_concurrently(targets: Iterable[DialTarget]) -> list[str]:
    datagrams = asyncio.Semaphore(_MAX_UDP_IN_FLIGHT)

    async def dial_throttled(target: DialTarget) -> str:
        if target.protocol != "udp" or target.may_be_dropped:
            return await _dial_one(target)
        async with datagrams:
            return await _dial_one(target)

    return await asyncio.gather(*map(dial_throttled, targets))


async def _dial_one(target: DialTarget) -> str:
    kind = socket.SOCK_DGRAM if target.protocol == "udp" else socket.SOCK_STREAM
    family = socket.AF_INET6 if ":" in target.address else socket.AF_INET
    loop = asyncio.get_running_loop()
    with socket.socket(family, kind) as sock:
        sock.settimeout(0)
        if target.protocol == "udp":  # report every ICMP error, not just "port unreachable"
            sock.setsockopt(*_RECVERR[family], 1)
        try:
            if target.source:
                sock.bind((target.source, 0))
            async with asyncio.timeout(
                _DROP_SECONDS if target.may_be_dropped else _DEADLINE_SECONDS
            ):
                await loop.sock_connect(sock, (target.address, target.port))
                # Both DROP and REJECT in OUTPUT make the send fail with EPERM. Ignore that and go
                # on to receive, which tells them apart: only REJECT produces an ICMP error.
                with contextlib.suppress(PermissionError):
                    await loop.sock_sendall(sock, b"who\n")
                response = await loop.sock_recv(sock, 4096)
        except OSError as error:  # includes TimeoutError
            return failure_outcome(error)
    return " ".join(response.decode().split()[:2]) or "reset"


class _Stream:
    """Opens connections to a target one after another, and counts the attempts and failures."""

    def __init__(self, testbed: Testbed, target: Target) -> None:
        self._servers = {pod.name for pod in (*testbed.pods, *testbed.remote_pods)}
        self._target = target
        self.count = 0
        self.failures: Counter[str] = Counter()

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(0.005):
            outcome = call(self._target, _HANDSHAKE_TIMEOUT_SECONDS)
            if outcome not in self._servers:
                self.failures[f"{self._target}: {outcome}"] += 1
            self.count += 1

    def wait_for_more(self) -> None:
        """Wait for ``_MIN_NEW_CONNECTIONS`` more connections, unless one has failed."""
        wanted = self.count + _MIN_NEW_CONNECTIONS
        until(lambda: self.count >= wanted or self.failures)


@contextlib.contextmanager
def no_connection_fails(testbed: Testbed, *targets: Target) -> Iterator[None]:
    """Assert that no connection from the testbed's external client fails during the block.

    New connections are opened continuously to every target, from before the block until after it.
    Long-lived connections to the first target must still reach the same pods afterward.
    """
    stop = threading.Event()
    streams = [_Stream(testbed, target) for target in targets]
    # Bind the long-lived connections to reserve their source ports. Otherwise, a new connection to
    # another target could get the same source port and reach the same pod. Replies on the two
    # connections would then have identical IPs and ports. In tests that migrate from IPVS, that
    # would break the long-lived connection, because IPVS can't tell such replies apart.
    any_address = "::" if ":" in targets[0][0] else "0.0.0.0"
    with (
        testbed.start_client(
            testbed.client, *targets[0], count=_HELD_CONNECTIONS, hold=True, source=any_address
        ) as established,
        ThreadPoolExecutor(len(streams)) as threads,
    ):
        before = established.tally()
        assert (before.answered, before.failures) == (_HELD_CONNECTIONS, {}), before
        futures = [threads.submit(testbed.client.call, stream.run, stop) for stream in streams]
        try:
            for stream in streams:
                stream.wait_for_more()
            yield
            for stream in streams:
                stream.wait_for_more()
        finally:
            stop.set()
        after = established.ask()
    for future in futures:
        future.result()
    for stream in streams:
        assert not stream.failures, f"of {stream.count} new connections: {stream.failures}"
    assert (after.answers, after.failures) == (before.answers, {}), after
